//! Real processes as the site of the careless operator. `METASTORE_TEST_MISTAKES` sets the number of mistakes.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use metastore_checkers::careless::{self, Flags, MACHINES, Network, Site, Status};
use metastore_core::api::history::History;
use metastore_links::Condition;
use metastore_proto::etcdserverpb::{MoveLeaderRequest, PutRequest};
use metastore_proto::metastorepb::{OverviewRequest, OverviewResponse};
use metastore_test_support::connection::{Connection, single_threaded_runtime};
use metastore_test_support::forgery::forge;
use metastore_test_support::random::{Random, number_from_environment};
use metastore_test_support::server_process::copy_directory;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::harness::cluster::{Cluster, write_atomically};
use crate::harness::history::pass;
use crate::harness::{random, snapshot};

const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
const TIMEOUT_FLAGS: [&str; 2] = ["--election-timeout=500", "--heartbeat-interval=50"];

#[test]
fn a_careless_operator_leaves_one_cluster_and_loses_no_write() {
    let mistakes = number_from_environment("METASTORE_TEST_MISTAKES").unwrap_or(2);
    let mut site = Processes {
        cluster: Cluster::new(MACHINES, &[]),
        snapshots: 0,
        forged: BTreeSet::new(),
        random: random(),
        runtime: single_threaded_runtime(),
        began: Instant::now(),
    };
    pass(careless::run(&mut site, mistakes.try_into().unwrap()));
    println!("{mistakes} mistakes survived");
}

struct Processes {
    /// Its folder holds the lists and the snapshot.
    cluster: Cluster,
    /// Tells apart the restores of different snapshots.
    snapshots: u32,
    /// The machines and numbers of the forged writes. The WAL keeps the bytes of the entry that a forgery has replaced.
    forged: BTreeSet<(usize, u64)>,
    random: Random,
    runtime: Runtime,
    began: Instant,
}

impl Processes {
    fn peer_url(&self, machine: usize) -> String {
        self.cluster.member(machine).peer_url()
    }

    fn list(&self, flags: &Flags) -> String {
        let entry = |(name, at): &(String, usize)| format!("{name}={}", self.peer_url(*at));
        Vec::from_iter(flags.list.iter().map(entry)).join(",")
    }

    fn file(&self, name: impl ToString) -> PathBuf {
        self.cluster.folder.path().join(name.to_string())
    }

    /// Returns `None` if the member cannot be reached.
    fn call<T>(&self, machine: usize, call: impl AsyncFnOnce(Connection) -> T) -> Option<T> {
        let connection = self.runtime.block_on(self.cluster.connect(machine)).ok()?;
        Some(self.runtime.block_on(call(connection)))
    }

    fn describe(&self, overview: OverviewResponse) -> Option<Status> {
        let (header, members) = (overview.header?, &overview.members);
        let own = members.iter().find(|it| it.id == header.member_id)?;
        let machine = |url: &String| (0..MACHINES).find(|it| self.peer_url(*it) == *url);
        let voters = members.iter().filter(|it| !it.is_learner);
        Some(Status {
            history: History {
                cluster_id: header.cluster_id,
                id: own.history_id,
            },
            id: own.id,
            voters: voters
                .filter_map(|it| Some((it.id, machine(&it.peer_urls[0])?)))
                .collect(),
            learners: members.iter().filter(|it| it.is_learner).count(),
            desired: overview.desired_members.iter().cloned().collect(),
            leader: Some(own.leader).filter(|it| *it != 0),
            is_fenced: own.is_fenced,
            awaits_majority: own
                .problems
                .iter()
                .any(|it| it.what.contains("a majority of its list")),
            has_conflict: own.problems.iter().any(|it| it.is_critical),
        })
    }
}

impl Site for Processes {
    type Volume = TempDir;

    fn election_timeout(&self) -> Duration {
        ELECTION_TIMEOUT
    }

    fn slack(&self) -> Duration {
        Duration::from_secs(15)
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn draw(&mut self, count: usize) -> usize {
        self.random.index(count)
    }

    fn tell(&mut self, words: String) {
        println!("{:9.3} the operator {words}", self.now().as_secs_f64());
    }

    fn wait(&mut self, time: Duration) {
        std::thread::sleep(time);
    }

    fn start(&mut self, machine: usize, flags: &Flags) {
        self.set_list(machine, flags);
        let (list, mut server) = (self.list(flags), self.cluster.member(machine));
        match flags.is_manual {
            true => server.set_cluster(&list, "new"),
            false => server.set_cluster_file(&self.file(machine)),
        }
        let force = flags.forces.then_some("--force-new-cluster");
        server.set_extra_flags(&Vec::from_iter(TIMEOUT_FLAGS.into_iter().chain(force)));
        server.set_name(&flags.name);
        server.omit_peer_url(flags.omits_url);
        drop(server);
        self.cluster.start([machine]);
    }

    fn set_list(&mut self, machine: usize, flags: &Flags) {
        write_atomically(&self.file(machine), &self.list(flags));
    }

    fn kill(&mut self, machine: usize) {
        if self.cluster.member(machine).is_started() {
            self.cluster.member(machine).kill();
        }
    }

    fn is_running(&mut self, machine: usize) -> bool {
        let mut server = self.cluster.member(machine);
        server.is_started() && server.is_running()
    }

    fn set_network(&mut self, network: &Network) {
        let unresolved = network.unresolved.or(network.misdirected.map(|it| it.0));
        for (from, to) in (0..MACHINES).flat_map(|from| (0..MACHINES).map(move |to| (from, to))) {
            let condition = Condition {
                cut: network.cut_off.contains(&from) != network.cut_off.contains(&to),
                refuses_dials: unresolved == Some(to),
                ..Condition::default()
            };
            self.cluster.links.set(from, to, condition);
        }
    }

    fn copy(&mut self, machine: usize) -> Option<TempDir> {
        let dir = self
            .has_owner(machine)
            .then(|| self.cluster.member(machine).data_dir())?;
        let copy = TempDir::new().expect("a folder");
        copy_directory(&dir, copy.path());
        Some(copy)
    }

    fn has_owner(&mut self, machine: usize) -> bool {
        self.cluster.member(machine).has_identity()
    }

    fn mount(&mut self, machine: usize, volume: Option<&TempDir>) {
        self.forged.retain(|it| it.0 != machine);
        let mut server = self.cluster.member(machine);
        if server.data_dir().exists() {
            server.wipe();
        }
        volume.inspect(|it| copy_directory(it.path(), &server.data_dir()));
    }

    fn take_snapshot(&mut self, machine: usize) -> bool {
        let (next, url) = (
            self.file("next.db"),
            self.cluster.member(machine).client_url(),
        );
        let is_saved = self.status(machine).is_some_and(|it| it.leader.is_some())
            && snapshot(&format!("save {} --endpoints {url}", next.display())).is_ok();
        self.snapshots += 1;
        is_saved && fs::rename(next, self.file("snapshot.db")).is_ok()
    }

    fn restore(&mut self, machine: usize, flags: &Flags) {
        let data = self.cluster.member(machine).data_dir();
        let arguments = format!(
            "restore {} --name {} --data-dir {} --initial-advertise-peer-urls {} --initial-cluster {} --initial-cluster-token {}",
            self.file("snapshot.db").display(),
            flags.name,
            data.display(),
            self.peer_url(machine),
            self.list(flags),
            self.snapshots
        );
        snapshot(&arguments).expect(&arguments);
    }

    fn force(&mut self, machine: usize) {
        let url = format!("--initial-advertise-peer-urls={}", self.peer_url(machine));
        self.cluster
            .member(machine)
            .run_on_data("force-new-cluster", &[&url]);
    }

    fn unfence(&mut self, machine: usize) {
        self.cluster.member(machine).run_on_data("unfence", &[]);
    }

    fn forge(&mut self, machine: usize, write: u64) -> bool {
        forge(&self.cluster.member(machine).data_dir(), write)
            && self.forged.insert((machine, write))
    }

    /// The stores are too small for a checkpoint, so every write is in the WAL, or in the snapshot of a restore.
    fn writes_on(&mut self, machine: usize) -> BTreeSet<u64> {
        let dir = self.cluster.member(machine).data_dir();
        let files = |name| dir.join(name).read_dir().into_iter().flatten().flatten();
        let all = files("member/wal").chain(files("member/snap"));
        all.flat_map(|it| Vec::from_iter(careless::writes_in(&head_of(&it.path()))))
            .filter(|it| !self.forged.contains(&(machine, *it)))
            .collect()
    }

    fn put(&mut self, machine: usize, write: u64) -> bool {
        let put = PutRequest {
            key: careless::key(write).into(),
            value: careless::key(write).into(),
            ..PutRequest::default()
        };
        let call = async |mut it: Connection| timeout(ELECTION_TIMEOUT, it.kv.put(put)).await;
        matches!(self.call(machine, call), Some(Ok(Ok(_))))
    }

    fn move_leader(&mut self, machine: usize, target_id: u64) {
        let request = MoveLeaderRequest { target_id };
        self.call(machine, async |mut it| {
            it.maintenance.move_leader(request).await
        });
    }

    fn add_learner(&mut self, machine: usize, target: usize) {
        let url = self.peer_url(target);
        self.call(machine, async |mut it| it.add_member(&url, true).await);
    }

    fn status(&mut self, machine: usize) -> Option<Status> {
        let call = async |mut it: Connection| it.admin.overview(OverviewRequest {}).await;
        self.describe(self.call(machine, call)?.ok()?.into_inner())
    }
}

/// The first 256 KiB of a file, which hold all writes of a run. The rest of a WAL segment is zeros.
fn head_of(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    // A running member may have deleted the file.
    if let Ok(file) = fs::File::open(path) {
        std::io::Read::read_to_end(&mut std::io::Read::take(file, 256 << 10), &mut bytes)
            .expect("a readable file");
    }
    bytes
}
