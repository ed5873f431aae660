//! Words what a member has found out about other clusters and other data, for its log and for `metastore status`.

use std::sync::Arc;

use metastore_core::api::history::History;
use metastore_core::api::standing::{Conflict, Fence, FenceCause, Findings, Rival};
use metastore_core::member::Report;
use metastore_proto::metastorepb::Problem;

use crate::metrics;
use crate::sync::Mutex;

/// The member's current findings. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Conflicts {
    name: String,
    is_managed: bool,
    found: Arc<Mutex<Found>>,
}

#[derive(Default)]
struct Found {
    findings: Arc<Findings>,
    /// The member has given way in a corruption check, without a majority.
    is_disputed: bool,
}

impl Conflicts {
    /// `name` is that of this member, and `is_managed` says whether it is in the state `auto`.
    pub(crate) fn new(name: String, is_managed: bool) -> Self {
        Self {
            name,
            is_managed,
            found: Arc::default(),
        }
    }

    /// The problems, most important first.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let found = self.found.lock();
        let mut problems = self.describe(&found.findings);
        problems.extend(found.is_disputed.then(|| Problem {
            is_critical: true,
            what: format!(
                "The data of {} differ from those of another member, and no majority of independent copies confirms either. It rejects writes and linearizable reads.",
                self.name
            ),
            remedy: "Start all members. If that does not decide it, compare their data with `etcdctl get --consistency=s`, and replace the member that is wrong. If most are wrong, stop those, move their data directories aside, stop the right one too, run `metastore force-new-cluster` on its directory, and start it.".into(),
        }));
        problems
    }

    /// Logs the problems that are new.
    pub(super) fn set_findings(&self, findings: Arc<Findings>) {
        let now = self.describe(&findings);
        metrics::SPLIT_BRAIN.set(findings.is_critical().into());
        let before = std::mem::replace(&mut self.found.lock().findings, findings);
        let before = self.describe(&before);
        for problem in now.iter().filter(|it| !before.contains(it)) {
            match problem.is_critical {
                true => tracing::error!("{} {}", problem.what, problem.remedy),
                false => tracing::warn!("{} {}", problem.what, problem.remedy),
            }
        }
    }

    pub(super) fn note_dispute(&self, report: &Report) {
        match report {
            Report::Corrupt { by_majority, .. } => self.found.lock().is_disputed = !by_majority,
            Report::CorruptionCleared => self.found.lock().is_disputed = false,
            _ => {}
        }
    }

    fn describe(&self, findings: &Findings) -> Vec<Problem> {
        if let Some(fence) = &findings.fence {
            return vec![self.of_fence(fence)];
        }
        let waits = findings.awaits_majority.then(|| Problem {
            is_critical: true,
            what: format!("{} refuses clients, because its cluster comes from a force, a restore or a bootstrap, and has yet to get a majority of its list.", self.name),
            remedy: "Start the other listed members. Those that have the data of another cluster must not run, or must be emptied. If the other machines are gone, list only this member.".into(),
        });
        let refused = findings.refused_leaders.iter().map(|it| Problem {
            is_critical: true,
            what: format!("{} refuses {} as its leader, because that member lacks committed entries.", self.name, it.escape_debug()),
            remedy: format!("Keep the data directory of this member, which may be the only one with those entries. If that leader runs on an old copy of its data directory, {}. Otherwise most members have lost acknowledged writes; see docs/operating/lost-disks.md.", self.giving_up("it")),
        });
        let conflicts = findings.conflicts.iter();
        let conflicts = conflicts.map(|(conflict, it)| self.of_conflict(*conflict, &rival(it)));
        let mut all = Vec::from_iter(waits.into_iter().chain(refused).chain(conflicts));
        all.sort_by_key(|it| !it.is_critical);
        all
    }

    fn of_conflict(&self, conflict: Conflict, rival: &str) -> Problem {
        let name = &self.name;
        let (what, remedy) = match conflict {
            Conflict::SplitBrain => (
                format!("{name} has found a second cluster that acknowledges writes: {rival}."),
                format!("Unless one side is fenced soon, choose one. For each member of the other: {}. If this member is a drill, that is expected, and only the drill is to be stopped. If both are meant to run, take them off each other's lists, or keep them from reaching each other.", self.giving_up("it")),
            ),
            Conflict::Original => (
                format!("{name} runs on a copy of the data directory of a member that is running too: {rival}. They do not serve the same data."),
                "Never give a client both endpoints. Stop this copy. For a drill, run `metastore force-new-cluster` on it with its own peer URL, and list only the copy.".into(),
            ),
            Conflict::OtherData => (
                format!("{name} has found the data of another cluster: {rival}, which does not serve."),
                format!("It may have writes that this cluster lacks. To go on without them, {}.", self.giving_up("that member")),
            ),
            Conflict::Claim => (
                format!("Another cluster counts {name} among its present or former members: {rival}."),
                "Check that clients do not use both. If the other cluster is a drill, that is all. If the other cluster was started from a member that this cluster had removed, its data are out of date, so stop the other cluster. If the other cluster was forced in order to replace this cluster, stop this cluster. If this member was restored alone, replace either this member or the others. Otherwise take this member off the other cluster's list.".into(),
            ),
        };
        Problem {
            is_critical: conflict.is_critical(),
            what,
            remedy,
        }
    }

    fn of_fence(&self, fence: &Fence) -> Problem {
        let reason = match fence.cause {
            FenceCause::Force => {
                "One of its members was forced into that cluster. This member keeps its data, which may have acknowledged writes that the other cluster lacks"
            }
            FenceCause::Superseded => {
                "That cluster has a later membership, so this member runs on an old copy of its data directory. It keeps its data, which may have acknowledged writes that the other cluster lacks"
            }
            FenceCause::Minority => {
                "That cluster serves on its list, of which this member's cluster has never had a majority. This member keeps its data, and has acknowledged no write since its force or restore"
            }
        };
        Problem {
            is_critical: true,
            what: format!(
                "{} is fenced, and refuses all clients: {}. {reason}.",
                self.name,
                rival(&fence.by)
            ),
            remedy: format!(
                "To go on with the other cluster, {}. To go on with this member's data, stop the members of the other cluster and move their data directories aside, run `metastore unfence` on the data directory of each fenced member, and restart those.",
                self.giving_up("this member")
            ),
        }
    }

    /// The steps with which a member gives up its data and joins another cluster.
    fn giving_up(&self, member: &str) -> String {
        let join = match self.is_managed {
            true => "start it again with the list of the cluster that goes on",
            false => "add it as a new member with `etcdctl member add`",
        };
        format!(
            "stop {member}, save what you need with `metastore snapshot export` (or etcd's tools, if it runs etcd), move its data directory aside with any `--wal-dir`, and {join}"
        )
    }
}

/// Names and URLs come from other processes, which may be anybody's.
pub(crate) fn rival(Rival { name, url, history }: &Rival) -> String {
    let History { cluster_id, id } = history;
    let (name, url) = (name.escape_debug(), url.escape_debug());
    match id {
        0 => format!("{name} at {url} is in cluster {cluster_id:x}"),
        _ => format!("{name} at {url} is in cluster {cluster_id:x} with the history {id:016x}"),
    }
}
