//! Real processes as the site of the careless operator. `METASTORE_TEST_MISTAKES` sets the number of mistakes.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use metastore_checkers::careless::{self, Flags, MACHINES, Network, Site, Status};
use metastore_core::api::history::History;
use metastore_links::{Condition, Links};
use metastore_proto::etcdserverpb::{MemberAddRequest, MoveLeaderRequest};
use metastore_proto::metastorepb::{OverviewRequest, OverviewResponse};
use metastore_test_support::cluster::put;
use metastore_test_support::connection::{Connection, single_threaded_runtime};
use metastore_test_support::forgery::forge;
use metastore_test_support::random::{Random, number_from_environment, seed_of_this_run};
use metastore_test_support::server_process::{
    ServerProcess, copy_directory, program_under_test, run_to_exit,
};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::time::timeout;

const ELECTION_TIMEOUT: Duration = Duration::from_millis(500);
const TIMEOUT_FLAGS: [&str; 2] = ["--election-timeout=500", "--heartbeat-interval=50"];

#[test]
fn a_careless_operator_leaves_one_cluster_and_loses_no_write() {
    let seed = seed_of_this_run();
    let mistakes = number_from_environment("METASTORE_TEST_MISTAKES").unwrap_or(2);
    println!("seed {seed}: a careless operator");
    let mut site = Processes::new(seed);
    if let Err(failure) = careless::run(
        &mut site,
        usize::try_from(mistakes).expect("a small number"),
    ) {
        panic!("{}: {}\nseed {seed}", failure.checker, failure.details);
    }
    println!("{mistakes} mistakes survived");
}

struct Processes {
    servers: Vec<ServerProcess>,
    links: Links,
    /// Holds the lists and the snapshot.
    folder: TempDir,
    /// Tells apart the restores of different snapshots.
    snapshots: u32,
    /// The machines and numbers of the forged writes. The WAL keeps the bytes of the entry that a forgery has replaced.
    forged: BTreeSet<(usize, u64)>,
    random: Random,
    runtime: Runtime,
    began: Instant,
}

impl Processes {
    fn new(seed: u64) -> Self {
        let mut servers = Vec::from_iter((0..MACHINES).map(|_| ServerProcess::metastore(&[])));
        let links = Links::open(&Vec::from_iter(
            servers.iter().map(ServerProcess::peer_address),
        ));
        for (at, server) in servers.iter_mut().enumerate() {
            server.advertise_peer_url(&format!("http://{}", links.address(at)));
        }
        Self {
            servers,
            links,
            folder: TempDir::new().expect("a folder"),
            snapshots: 0,
            forged: BTreeSet::new(),
            random: Random::seeded(seed),
            runtime: single_threaded_runtime(),
            began: Instant::now(),
        }
    }

    fn list(&self, flags: &Flags) -> String {
        let entry =
            |(name, at): &(String, usize)| format!("{name}={}", self.servers[*at].peer_url());
        Vec::from_iter(flags.list.iter().map(entry)).join(",")
    }

    fn file(&self, name: impl ToString) -> PathBuf {
        self.folder.path().join(name.to_string())
    }

    fn run_command(&self, words: &str) -> bool {
        let mut command = Command::new(program_under_test());
        run_to_exit(command.args(words.split(' '))).status.success()
    }

    fn describe(&self, overview: OverviewResponse) -> Option<Status> {
        let (header, members) = (overview.header?, &overview.members);
        let own = members.iter().find(|it| it.id == header.member_id)?;
        let machine = |url: &String| self.servers.iter().position(|it| it.peer_url() == *url);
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
            has_yielded: own.has_yielded,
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
        let (list, file, server) = (
            self.list(flags),
            self.file(machine),
            &mut self.servers[machine],
        );
        match flags.is_manual {
            true => server.set_cluster(&list, "new"),
            false => server.set_cluster_file(&file),
        }
        let force = flags.forces.then_some("--force-new-cluster");
        server.set_extra_flags(&Vec::from_iter(TIMEOUT_FLAGS.into_iter().chain(force)));
        server.set_name(&flags.name);
        server.spawn();
        self.links.set_pid(machine, server.pid().cast_unsigned());
    }

    fn set_list(&mut self, machine: usize, flags: &Flags) {
        fs::write(self.file("next"), self.list(flags)).expect("a file");
        fs::rename(self.file("next"), self.file(machine)).expect("a file");
    }

    fn kill(&mut self, machine: usize) {
        if self.servers[machine].is_started() {
            self.servers[machine].kill();
        }
    }

    fn is_running(&mut self, machine: usize) -> bool {
        self.servers[machine].is_started() && self.servers[machine].is_running()
    }

    fn set_network(&mut self, network: &Network) {
        let unresolved = network.unresolved.or(network.misdirected.map(|it| it.0));
        for (from, to) in (0..MACHINES).flat_map(|from| (0..MACHINES).map(move |to| (from, to))) {
            let condition = Condition {
                cut: network.cut_off.contains(&from) != network.cut_off.contains(&to),
                refuses_dials: unresolved == Some(to),
                ..Condition::default()
            };
            self.links.set(from, to, condition);
        }
    }

    fn copy(&mut self, machine: usize) -> Option<TempDir> {
        let dir = self
            .has_owner(machine)
            .then(|| self.servers[machine].data_dir())?;
        let copy = TempDir::new().expect("a folder");
        copy_directory(&dir, copy.path());
        Some(copy)
    }

    fn has_owner(&mut self, machine: usize) -> bool {
        self.servers[machine].has_identity()
    }

    fn mount(&mut self, machine: usize, volume: Option<&TempDir>) {
        self.forged.retain(|it| it.0 != machine);
        let server = &mut self.servers[machine];
        if server.data_dir().exists() {
            server.wipe();
        }
        volume.inspect(|it| copy_directory(it.path(), &server.data_dir()));
    }

    fn take_snapshot(&mut self, machine: usize) -> bool {
        let (next, url) = (self.file("next.db"), self.servers[machine].client_url());
        let is_saved = self.status(machine).is_some_and(|it| it.leader.is_some())
            && self.run_command(&format!(
                "snapshot save {} --endpoints {url}",
                next.display()
            ));
        self.snapshots += 1;
        is_saved && fs::rename(next, self.file("snapshot.db")).is_ok()
    }

    fn restore(&mut self, machine: usize, flags: &Flags) {
        let server = &self.servers[machine];
        let words = format!(
            "snapshot restore {} --name {} --data-dir {} --initial-advertise-peer-urls {} --initial-cluster {} --initial-cluster-token {}",
            self.file("snapshot.db").display(),
            flags.name,
            server.data_dir().display(),
            server.peer_url(),
            self.list(flags),
            self.snapshots
        );
        assert!(self.run_command(&words), "{words}");
    }

    fn forge(&mut self, machine: usize, write: u64) -> bool {
        forge(&self.servers[machine].data_dir(), write) && self.forged.insert((machine, write))
    }

    /// The stores are too small for a checkpoint, so every write is in the WAL, or in the snapshot of a restore.
    fn writes_on(&mut self, machine: usize) -> BTreeSet<u64> {
        let dir = self.servers[machine].data_dir();
        let files = |name| dir.join(name).read_dir().into_iter().flatten().flatten();
        let all = files("member/wal").chain(files("member/snap"));
        all.flat_map(|it| Vec::from_iter(careless::writes_in(&head_of(&it.path()))))
            .filter(|it| !self.forged.contains(&(machine, *it)))
            .collect()
    }

    fn put(&mut self, machine: usize, write: u64) -> bool {
        let key = careless::key(write);
        let put =
            async { timeout(ELECTION_TIMEOUT, put(&self.servers[machine], &key, &key)).await };
        self.runtime.block_on(put) == Ok(Ok(()))
    }

    fn move_leader(&mut self, machine: usize, target_id: u64) {
        self.runtime.block_on(async {
            let mut connection = Connection::open(self.servers[machine].client_address())
                .await
                .ok()?;
            connection
                .maintenance
                .move_leader(MoveLeaderRequest { target_id })
                .await
                .ok()
        });
    }

    fn add_learner(&mut self, machine: usize, target: usize) {
        let request = MemberAddRequest {
            peer_ur_ls: vec![self.servers[target].peer_url()],
            is_learner: true,
        };
        self.runtime.block_on(async {
            let mut connection = Connection::open(self.servers[machine].client_address())
                .await
                .ok()?;
            connection.cluster.member_add(request).await.ok()
        });
    }

    fn status(&mut self, machine: usize) -> Option<Status> {
        let overview = self.runtime.block_on(async {
            let mut connection = Connection::open(self.servers[machine].client_address())
                .await
                .ok()?;
            connection.admin.overview(OverviewRequest {}).await.ok()
        });
        self.describe(overview?.into_inner())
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
