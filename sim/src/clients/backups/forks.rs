//! Tests the backups of a member whose history forks. The member starts from a state of the simulated cluster, and then
//! runs separately with its own clock.
//!
//! Its data directory is copied, rolled back, wiped and forced into a new cluster, and its clock jumps by a year. The
//! bucket damages uploads and may forbid deletes, and the process can die between any two requests. Its keys change, and
//! it is replaced by other members, whose backups are pruned.

mod pruning;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metastore_checkers::Failure;
use metastore_checkers::backup_histories::{BackupHistories, Lineage, Truth};
use metastore_checkers::backups;
use metastore_checkers::revision_history::RevisionHistory;
use metastore_core::api::auth::{AuthChange, AuthRequest, Caller};
use metastore_core::api::command::{Command, Request};
use metastore_core::api::history::Stamp;
use metastore_core::backup::{
    BackupFile, Bookmark, Catalog, Clocks, Folder, MemberState, NewSeries, Object, Plan, Policy,
    RecoveryPoint, SelectError, SeriesId, Step, Writer,
};
use metastore_core::etcd_snapshot::{Export, LeaseTime};
use metastore_core::mvcc::Record;
use metastore_core::state::{State, StateView};
use metastore_proto::etcdserverpb::{CompactionRequest, LeaseGrantRequest, PutRequest};

use super::{bytes_of, restore};
use crate::cluster::Cluster;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;

const STEPS: usize = 60;
const INTERVAL_MS: i64 = 5000;
const YEAR_MS: i64 = 365 * 24 * 3600 * 1000;
const START_MS: i64 = 50 * YEAR_MS;

/// What a copy of the data directory has.
#[derive(Clone)]
struct Directory {
    member: u64,
    state: StateView,
    bookmark: Option<Bookmark>,
    lineage: Lineage,
}

/// What a file and its marker have.
struct Upload {
    state: StateView,
    /// `None` for a snapshot.
    changes: Option<Vec<Record>>,
    stamp: Option<Stamp>,
    keys: u64,
}

struct Drill<'a> {
    cluster: &'a Cluster,
    rng: &'a mut Rng,
    policy: Policy,
    forbids_deletes: bool,
    directory: Directory,
    copies: Vec<Directory>,
    writer: Writer,
    /// The true time.
    now_ms: i64,
    clock_error_ms: i64,
    bucket: BTreeMap<SeriesId, BTreeSet<Object>>,
    /// The member of each series.
    owners: BTreeMap<SeriesId, u64>,
    uploads: BTreeMap<BackupFile, Upload>,
    /// The fingerprint of the present keys.
    keys: u64,
    checker: BackupHistories,
}

/// Runs one such member, starting from `state`.
///
/// # Errors
/// Returns the first failure that the checkers report.
pub(super) fn run(cluster: &Cluster, mut state: StateView, rng: &mut Rng) -> Result<(), Failure> {
    state.cluster.alarms.clear();
    state.cluster.history_id = state.cluster.history_id.max(1);
    let policy = Policy {
        interval: Duration::from_millis(INTERVAL_MS.unsigned_abs()),
        writes_changes: rng.permille(750),
        retention: if rng.permille(500) { 1 } else { 3 },
    };
    let forks = rng.permille(700);
    let mut drill = Drill {
        cluster,
        policy,
        forbids_deletes: rng.permille(300),
        rng,
        directory: Directory {
            member: 0,
            state,
            bookmark: None,
            lineage: vec!["the cluster".into()],
        },
        copies: Vec::new(),
        writer: Writer::new(policy, None),
        now_ms: START_MS,
        clock_error_ms: 0,
        bucket: BTreeMap::new(),
        uploads: BTreeMap::new(),
        owners: BTreeMap::new(),
        keys: 0,
        checker: BackupHistories::default(),
    };
    for _ in 0..STEPS {
        drill.now_ms += drill.draw(1, 2000);
        match drill.rng.index(20) {
            0 => drill.clock_error_ms = [0, 0, YEAR_MS, -YEAR_MS][drill.rng.index(4)],
            1 | 2 => drill.restart(),
            3 => drill.copies.push(drill.directory.clone()),
            4 if forks => drill.fork(),
            5 if forks => drill.replace_member(),
            6 => drill.keys = drill.rng.between(0, 2),
            _ => drill.change(),
        }
        if drill.rng.permille(600) {
            drill.back_up()?;
            drill.prune()?;
            drill.check_restores()?;
        }
    }
    drill.check_contents()
}

fn path(series: SeriesId) -> String {
    format!("{:x}", series.random)
}

impl Drill<'_> {
    fn draw(&mut self, low: i64, high: i64) -> i64 {
        low + self.rng.between(0, high.abs_diff(low)).cast_signed()
    }

    fn clocks(&self) -> Clocks {
        Clocks {
            wall_ms: self.now_ms + self.clock_error_ms,
            monotonic_ms: self.now_ms - START_MS,
        }
    }

    /// There are few different changes, so that two forks often have the same revision with the same records.
    fn change(&mut self) {
        let (choice, view) = (self.draw(1, 2), &self.directory.state);
        let request = match self.rng.index(6) {
            0 => Request::Compact(CompactionRequest {
                revision: view.kv.revision(),
                physical: false,
            }),
            1 => Request::Auth(AuthRequest {
                change: Some(AuthChange::RoleAdd(format!("{}-{choice}", view.applied))),
            }),
            2 => Request::LeaseGrant(LeaseGrantRequest {
                id: view.applied.cast_signed() * 2 + choice,
                ttl: 60,
            }),
            _ => Request::Put(PutRequest {
                key: format!("fork{choice}").into(),
                ..PutRequest::default()
            }),
        };
        let mut state = State::from_view(view, view.applied);
        let event = format!("{request:?}");
        let result = state.apply(view.applied + 1, &Command::new(request, Caller::Server));
        state.remove_compacted(usize::MAX);
        self.directory
            .lineage
            .push(result.map_or("rejected".into(), |_| event));
        self.directory.state = state.view();
    }

    fn fork(&mut self) {
        self.checker.forked();
        let mut cluster = self.directory.state.cluster.clone();
        cluster.history_id = self.rng.next_u64() | 1;
        match self.rng.index(4) {
            0 => {
                cluster.encoded_stamps.clear();
                self.directory = Directory {
                    member: self.directory.member,
                    lineage: vec![format!("wiped {}", cluster.history_id)],
                    state: StateView {
                        cluster,
                        ..State::new().view()
                    },
                    bookmark: None,
                };
            }
            // The server also removes the bookmark. The new id alone must be enough.
            1 => {
                self.directory
                    .lineage
                    .push(format!("forced {}", cluster.history_id));
                self.directory.state.cluster = cluster;
            }
            _ if !self.copies.is_empty() => {
                let at = self.rng.index(self.copies.len());
                std::mem::swap(&mut self.directory, &mut self.copies[at]);
            }
            _ => {}
        }
        // It may run without backups for a while.
        for _ in 0..self.rng.index(12).saturating_sub(4) {
            self.change();
        }
        self.restart();
    }

    fn restart(&mut self) {
        self.writer = Writer::new(self.policy, self.directory.bookmark);
        self.list();
    }

    fn list(&mut self) {
        let folder = self.writer.series().and_then(|it| self.bucket.get(&it));
        let objects: Vec<_> = folder.into_iter().flatten().copied().collect();
        self.writer.observe(&objects, self.clocks());
    }

    /// Whether the process dies here, and starts again.
    fn crashes(&mut self) -> bool {
        let crashes = self.rng.permille(30);
        if crashes {
            self.restart();
        }
        crashes
    }

    fn back_up(&mut self) -> Result<(), Failure> {
        let state = self.directory.state.clone();
        let member = MemberState {
            state: &state,
            earlier_views: &[],
        };
        self.writer.set_keys(self.keys);
        let is_complete = loop {
            match self.writer.plan(member, self.clocks()) {
                Step::Idle => break true,
                Step::Wait => {
                    return Err(Failure::new(
                        "backup-histories",
                        "the member waits for a history id that it has",
                    ));
                }
                Step::BeginSeries(reason) => {
                    let is_rolled_back = reason == NewSeries::OtherFiles;
                    self.cluster
                        .sometimes
                        .saw_if(is_rolled_back, Situation::BackupsForked);
                    self.writer.begin_series(self.rng.next_u64());
                }
                Step::Write(plan) => {
                    if !self.write(*plan, state.clone())? {
                        break false;
                    }
                }
            }
        };
        if is_complete {
            self.check_keys()?;
        }
        let (folder, now) = (self.writer.series().map(path), self.clocks());
        let reported = self.writer.snapshot_time_ms(now).map(|it| now.wall_ms - it);
        for age_ms in reported
            .into_iter()
            .chain(is_complete.then_some(INTERVAL_MS))
        {
            let folder = folder.as_deref().unwrap_or_default();
            self.checker
                .check_age(folder, &self.directory.lineage, age_ms, self.now_ms)?;
        }
        Ok(())
    }

    /// Performs a plan as the server does. Returns whether all of it succeeded.
    fn write(&mut self, plan: Plan, state: StateView) -> Result<bool, Failure> {
        let Plan { series, file, .. } = plan;
        let stamp = self.stamp(&plan);
        self.owners.insert(series, self.directory.member);
        self.directory.bookmark = Some(plan.bookmark);
        if self.crashes() {
            return Ok(false);
        }
        self.bucket
            .entry(series)
            .or_default()
            .insert(Object::Data(file));
        self.uploads.insert(
            file,
            Upload {
                state,
                changes: plan.changes,
                stamp,
                keys: self.keys,
            },
        );
        if self.crashes() {
            return Ok(false);
        }
        let folder = self.bucket.entry(series).or_default();
        let is_damaged = self.rng.permille(80);
        if is_damaged {
            if self.forbids_deletes {
                self.cluster.sometimes.saw(Situation::DamagedBackupStayed);
            } else {
                folder.remove(&Object::Data(file));
            }
            self.list();
            return Ok(false);
        }
        folder.insert(Object::Marker(file));
        let truth = Truth {
            lineage: self.directory.lineage.clone(),
            time_ms: self.now_ms,
            clock_error_ms: self.clock_error_ms,
        };
        self.checker.verified(&path(series), file, truth)?;
        if self.crashes() {
            return Ok(false);
        }
        self.writer.confirm(file, self.clocks(), self.clocks());
        match file.is_snapshot() {
            true => self.remove_expired(series),
            false => Ok(true),
        }
    }

    fn remove_expired(&mut self, series: SeriesId) -> Result<bool, Failure> {
        self.list();
        let retention = self.policy.retention as usize;
        for object in self.writer.take_expired() {
            if self.forbids_deletes || self.crashes() {
                self.list();
                return Ok(false);
            }
            self.bucket.entry(series).or_default().remove(&object);
            self.checker.deleted(
                &path(series),
                object.file(),
                &self.directory.lineage,
                retention,
            )?;
        }
        self.checker.check_retention(&path(series), retention)?;
        Ok(true)
    }

    fn catalog(&self) -> Catalog {
        let folders = self.bucket.iter().map(|(series, objects)| Folder {
            path: path(*series),
            series: Some(*series),
            objects: objects.iter().copied().collect(),
            ..Folder::default()
        });
        Catalog::new(&folders.collect::<Vec<_>>())
    }

    fn check_restores(&mut self) -> Result<(), Failure> {
        let catalog = self.catalog();
        let revision = self.directory.state.kv.revision() - self.draw(0, 3);
        let time = RecoveryPoint::Time {
            time_ms: self.now_ms - self.draw(0, 3 * INTERVAL_MS),
            now_ms: self.now_ms,
        };
        let is_doubted = matches!(
            catalog.select(time, None),
            Err(SelectError::WrongClock { .. })
        );
        self.cluster
            .sometimes
            .saw_if(is_doubted, Situation::BackupClockWrong);
        [
            RecoveryPoint::Newest,
            RecoveryPoint::Revision(revision),
            time,
        ]
        .into_iter()
        .try_for_each(|point| self.checker.check_restores(&catalog, point))
    }

    /// The chains of the series that the member continues.
    fn chains(&self) -> Vec<Vec<&Upload>> {
        let (catalog, folder) = (self.catalog(), self.writer.series().map(path));
        let own = catalog
            .series()
            .iter()
            .filter(|it| Some(&it.path) == folder.as_ref());
        let chains = own.flat_map(|it| it.chains());
        chains
            .map(|chain| chain.iter().map(|it| &self.uploads[it]).collect())
            .collect()
    }

    fn check_keys(&self) -> Result<(), Failure> {
        match self
            .chains()
            .pop()
            .into_iter()
            .flatten()
            .all(|it| it.keys == self.keys)
        {
            true => Ok(()),
            false => Err(Failure::new(
                "backup-histories",
                "nothing is due, but the newest backup needs earlier keys",
            )),
        }
    }

    /// Restores the last chain, and the last one with several keys.
    fn check_contents(&self) -> Result<(), Failure> {
        let chains = self.chains();
        let mixed = chains
            .iter()
            .rfind(|all| all.iter().any(|it| it.keys != all[0].keys));
        self.cluster
            .sometimes
            .saw_if(mixed.is_some(), Situation::RestoredMixedKeys);
        chains
            .last()
            .into_iter()
            .chain(mixed)
            .try_for_each(|it| Self::check_chain(it))
    }

    /// The files of a chain give the state that the last of them was taken of.
    fn check_chain(chain: &[&Upload]) -> Result<(), Failure> {
        let files = chain.iter().map(|it| match &it.changes {
            None => bytes_of(Export::snapshot(&it.state, LeaseTime::Remaining)),
            Some(records) => bytes_of(Export::changes(&it.state, records)),
        });
        let (restored, _) = restore(&files.collect::<Vec<_>>(), None, |_| ())
            .map_err(|error| Failure::new("backups", format!("a restore fails: {error}")))?;
        let taken = &chain[chain.len() - 1].state;
        backups::check(&restored.state, taken, &RevisionHistory::default())
    }
}
