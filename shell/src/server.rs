//! Starts and stops one member: opens its data, starts its threads, and ends them in order.
//!
//! All threads:
//!
//! | thread | what it does |
//! |---|---|
//! | main | waits for a signal, or for a thread that cannot go on |
//! | `recovery` | loads the checkpoint at a start, see `shell/disk/src/recovery.rs` |
//! | `member` | runs the core and the connections to other members, see `member/driver.rs` and `peers.rs` |
//! | `wal` | writes the WAL, see `disk/wal_thread.rs` |
//! | `wal-segments` | prepares and removes WAL segments, see `disk/segment_thread.rs` |
//! | `checkpoint` | writes checkpoints, see `disk/checkpoint_thread.rs` |
//! | `read-small`, `read-large` | read values and old entries for the member, see `disk/read_threads.rs` |
//! | `disk-monitor` | scrubs the value files and watches the free space and the memory limit, see `server/disk_monitor.rs` |
//! | `disk-check`, `disk-probe` | check that the files exist and that the disks work, see `server/disk_check.rs` |
//! | `membership` | reloads the list of members in the state `auto`, see `server/membership_monitor.rs` |
//! | `take-over` | opens etcd's former addresses after a migration, see `server/take_over.rs` |
//! | `backup` | writes and checks backups, see `backup.rs` |
//! | `snapshot` | encodes one snapshot, see `snapshot/stream.rs` |
//! | `drop` | frees replaced views |
//! | `hashes` | hashes the history before each compaction, see `member/compaction_hashes.rs` |
//! | `access-log` | writes the access log, see `access_log.rs` |
//! | `conn-N` | serve the connections of clients, see `server/connections.rs` |
//! | tokio's own | run expensive reads, see `admission/blocking_read.rs`, and DNS lookups |
//! | `tls-client`, `tls-peer` | do the TLS handshakes, see `tls.rs` |
//! | `bcrypt`, `jwt` | hash one password, or sign one token, see `auth/worker.rs` |
//! | `traces`, and one of the SDK | export spans, see `traces.rs` |
//! | `log` | one for each output of the log, see `logging/queue.rs` |
//! | `watchdog` | tells systemd that the process runs, see `notify.rs` |
//! | `optional` | does what may hang during a start or an exit, see `background.rs` |
//! | `log-rotation` | compresses and deletes old log files |
//! | `signals` | turns signals into messages |
//! | `reload` | waits for SIGHUP |

mod announcement;
mod client_connection;
mod condition_monitor;
mod connections;
mod data;
mod disk_check;
mod disk_monitor;
mod early_resets;
mod http2;
mod http2_response;
mod membership_monitor;
mod one_chunk;
mod options;
mod readiness;
mod root_user;
mod router;
mod take_over;
mod tasks;
mod threads;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use metastore_core::state::checkpoint::BadMetadata;
use metastore_disk::data_dir::MemberIdentity;
use metastore_disk::data_dir::{DataDir, DataDirError};
use metastore_disk::files::{PinnedPath, RealFiles};
use metastore_disk::recovery::{OpenedData, RecoveryError};
use metastore_disk::store::StoreFiles;
use metastore_disk::wal_reader::WalReader;
use tokio::sync::watch;

use self::connections::{ConnectionOptions, Connections, ThreadQueues};
use self::readiness::{first_failure, wait_until_ready, wait_until_voting};
use self::root_user::RootUser;
use self::threads::MemberThread;
use crate::access_log::AccessLog;
use crate::admin::AdminState;
use crate::admission::{Context, HeaderIds};
use crate::auth::Authenticator;
use crate::backup::location::Location;
use crate::backup::{self, Backups};
use crate::cluster::bootstrap::Bootstrap;
use crate::cluster::peer_urls::check_advertised;
use crate::config::{ClusterState, Config, Side};
use crate::disk::checkpoint_thread::Job;
use crate::disk::troubles::Troubles;
use crate::disk::wal_thread::WalThread;
use crate::dispatch::Dispatcher;
use crate::member::compacted_views::CompactedViews;
use crate::member::compaction_hashes::CompactionHashes;
use crate::member::conflicts::Conflicts;
use crate::member::handle::{MemberCall, MemberHandle};
use crate::member::membership_log::MembershipLog;
use crate::member::queue::{self, CallQueue};
use crate::memory::MemoryBudget;
use crate::overload::Budgets;
use crate::peers::admin::AdminQueue;
use crate::peers::{Dialer, PeerConnectivity, PeerThread};
use crate::sync::Instant;
use crate::sync::mpsc::Sender;
use crate::sync::mpsc::{Receiver, channel, sync_channel};
use crate::tls::Tls;
use crate::transport::connection_limits::ConnectionLimits;
use crate::transport::connection_limits::{TooFewFiles, raise_file_limit};
use crate::transport::listeners::{ListenError, Listeners};
use crate::transport::panic_hook;
use crate::{background, metrics, traces};

/// Why a server cannot start. Each text is one line that says what to change.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A listener cannot be opened.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The configuration does not describe a cluster that can be bootstrapped or joined.
    #[error("{0}")]
    Bootstrap(String),
    /// A certificate or a key cannot be used.
    #[error("{0:#}")]
    Security(anyhow::Error),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The WAL or the checkpoint cannot be used.
    #[error("{0}")]
    Data(String),
    /// The backup location cannot be used.
    #[error("--backup-url: {0:#}")]
    Backup(anyhow::Error),
    /// A file with keys for backups cannot be used.
    #[error("{0:#}")]
    BackupKeys(anyhow::Error),
    /// The directory of the access log cannot be used.
    #[error("--access-log: cannot write in {0}: {1}")]
    AccessLog(PathBuf, io::Error),
    /// The system allows too few open files.
    #[error(transparent)]
    FileLimit(#[from] TooFewFiles),
    /// See [`Stopped::Restarts`].
    #[error("this member must start again")]
    Restarts,
    /// The system refused a thread or a runtime.
    #[error("cannot start a thread: {0}; raise the limit on processes or memory")]
    Thread(#[from] io::Error),
}

impl From<RecoveryError> for StartError {
    fn from(error: RecoveryError) -> Self {
        Self::Data(error.to_string())
    }
}

impl From<BadMetadata> for StartError {
    fn from(error: BadMetadata) -> Self {
        Self::Data(error.to_string())
    }
}

/// Why a running server stopped.
#[derive(Debug, PartialEq, Eq)]
pub enum Stopped {
    /// It received this signal.
    Signal(i32),
    /// The disk failed, so nothing more could be acknowledged.
    DiskFailed(String),
    /// The member was removed from its cluster.
    Removed,
    /// This member has retired or must load a snapshot, which its data directory records. Start a new process.
    Restarts,
    /// The member's data do not fit its cluster: it has lost data, its leader lacks data, or the data are from a newer
    /// release. The text says what to do.
    Diverged(String),
    /// The member thread panicked. Only builds whose panics unwind get here; a release build ends at once.
    Panicked,
}

/// A running member.
pub struct Server {
    connections: Connections,
    peers: PeerThread,
    calls: CallQueue,
    member: MemberHandle,
    wal: WalThread,
    access_log: AccessLog,
    stopped: Receiver<Stopped>,
    signals_end_at_once: Arc<AtomicBool>,
    /// Their threads end when these are dropped.
    _monitors: [std::sync::mpsc::Sender<()>; 2],
    /// Kept for its lock.
    _data: DataDir,
}

/// How long a stop waits until another member leads, in addition to four round trips.
const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(1);

impl Server {
    /// Checks what a start would check, except ports and data. It writes nothing, so a member may be running.
    ///
    /// # Errors
    /// The first reason why the start would fail.
    pub fn check(config: &Config) -> Result<(), StartError> {
        let mut config = config.clone();
        (
            config.security.client_tls.auto_tls,
            config.security.peer_tls.auto_tls,
        ) = (false, false);
        load_keys(&config).map_err(StartError::Security)?;
        check_backup_keys(&config)?;
        if let Some(backup) = &config.backup
            && backup.url.contains("://")
        {
            Location::open(&backup.url).map_err(StartError::Backup)?;
        }
        DataDir::check_layout(&config.data_dir)?;
        let has_data = config
            .data_dir
            .read_dir()
            .is_ok_and(|mut it| it.next().is_some());
        if has_data || config.discovery.is_some() {
            return Ok(());
        }
        let checked = match config.initial_cluster_state {
            ClusterState::New | ClusterState::Auto => check_advertised(&config, Duration::ZERO),
            ClusterState::Existing => config.listed_peer_urls().map(drop),
        };
        checked.map_err(|error| StartError::Bootstrap(error.to_string()))
    }

    /// Starts a member and returns when its ports are open. Each port 0 in `config` is replaced with the port that was chosen.
    /// `convert` runs before the data directory is opened, and must leave it free of etcd's data.
    ///
    /// # Errors
    /// The listeners are opened first, so a port in use leaves the data untouched.
    pub fn start(
        config: &mut Config,
        convert: fn(&Config) -> anyhow::Result<()>,
    ) -> Result<Self, StartError> {
        metrics::start(config);
        let ((stop, stopped), (ready, readiness)) = (channel(), sync_channel(2));
        let signals_end_at_once = threads::spawn_signals(stop.clone())?;
        check_and_convert(config, convert)?;
        let (mut listeners, limits) = (Listeners::open(config)?, raise_file_limit()?);
        let (origin, mut data) = (Instant::now(), DataDir::open(&config.data_dir)?);
        let (shared, bootstrap, opened) = prepare(config, &mut data, limits)?;
        let (identity, (calls, receiver)) = (&bootstrap.identity, queue::new());
        let backups = open_backups(config, identity, &data)?;
        let local = options::local_member(config, &bootstrap, &shared);
        let sockets = listeners.take_peers(config)?;
        let known = Arc::clone(&bootstrap.known_members);
        let peers = PeerThread::start(local, sockets, limits.peers, calls.clone(), known)?;
        let (memory, wal_reader) = (shared.memory, opened.wal.reader());
        let (wal, reads) = threads::spawn_wal(opened.wal, calls.clone())?;
        let queues = ThreadQueues::for_threads(options::connection_threads());
        let member = MemberThread {
            settings: memory.apply_to(options::member_settings(config, &bootstrap)),
            recovered: opened.recovered,
            origin,
            calls: receiver,
            wal: wal.ops(),
            checkpoints: shared.spawn_checkpoints(opened.store, &calls)?,
            reads,
            replaced: threads::spawn_dropper()?,
            compaction_hasher: shared.compaction_hashes.spawn()?,
            compacted_views: shared.compacted_views.clone(),
            compactions: backups.as_ref().and_then(|it| it.compaction_sender.clone()),
            queues: queues.clone(),
            outbound: peers.outbound(),
            tokens: Arc::clone(&shared.auth.tokens),
            membership_log: shared.membership_log.clone(),
            conflicts: shared.conflicts.clone(),
            troubles: shared.troubles.clone(),
            condition: Default::default(),
            data_dir: config.data_dir.clone(),
            ready,
        };
        let condition = member.condition.subscribe();
        member.start_on(&peers, stop);
        let published = readiness.recv().map_err(|_| first_failure(&stopped))??;
        let handle = MemberHandle::new(calls.clone(), published).with_condition(condition);
        let _monitors = shared.spawn_monitors(config, &data, wal_reader, &handle)?;
        wait_until_voting(config, identity, &handle, &shared, &stopped)?;
        wait_until_ready(config, &handle, &readiness, &queues, &stopped)?;
        let options = shared.connection_options(config, &peers.connectivity());
        let dispatcher = shared.into_dispatcher(config, &bootstrap, handle, peers.connectivity());
        let (clients, context) = (listeners.take_clients(config)?, &dispatcher.context);
        let connections = Connections::start(clients, limits, queues, &dispatcher, &options)?;
        let (member, requests) = (context.member.clone(), connections.runtime());
        backups.map_or(Ok(()), |it| it.spawn(member, requests))?;
        signals_end_at_once.store(false, Ordering::Relaxed);
        Ok(Self {
            connections,
            peers,
            calls,
            member: context.member.clone(),
            wal,
            access_log: context.access_log.clone(),
            stopped,
            signals_end_at_once,
            _monitors,
            _data: data,
        })
    }

    /// Calls `report` once this member has joined its cluster and caught up, which may be at once or never.
    pub fn when_ready(&self, report: impl FnOnce() + Send + 'static) {
        let member = self.member.clone();
        if !member.published().condition.is_catching_up {
            return report();
        }
        self.connections.runtime().spawn(async move {
            member.wait_for_condition(|it| !it.is_catching_up).await;
            // The socket of the service manager may be full.
            tokio::task::spawn_blocking(report);
        });
    }

    /// Waits for a signal or a failure, and then stops the client connections, the member and the WAL, in that order. A
    /// second signal during the shutdown exits the process at once.
    pub fn run(self) -> Stopped {
        if cfg!(panic = "abort") {
            panic_hook::install();
        }
        let stopped = self
            .stopped
            .recv()
            .expect("the signals thread has a sender");
        self.signals_end_at_once.store(true, Ordering::Relaxed);
        if let Stopped::Signal(signal) = stopped {
            tracing::info!(signal, "received signal; shutting down");
            tracing::info!("closing etcd server");
            self.step_down();
        }
        if let Stopped::DiskFailed(_) = stopped {
            // The member has ended. The others elect a new leader once its sockets close, which must not wait for clients.
            self.peers.stop();
            self.connections.stop();
        } else {
            self.connections.stop();
            // An error means that the member has ended already.
            let _ = self.calls.send(MemberCall::Stop);
            self.peers.stop();
        }
        self.wal.stop();
        metrics::log_wal_summary();
        let access_log = self.access_log;
        background::within(background::EXIT_TIMEOUT, move || access_log.flush());
        traces::flush();
        tracing::info!("closed etcd server");
        let signal = || {
            self.stopped
                .try_iter()
                .find(|it| matches!(it, Stopped::Signal(_)))
        };
        match stopped {
            Stopped::Restarts => signal().unwrap_or(stopped),
            other => other,
        }
    }

    /// Transfers leadership if this member has it, so that the others need not wait for an election.
    fn step_down(&self) {
        let (done, stepped_down) = channel();
        let timeout = STEP_DOWN_TIMEOUT + 4 * self.peers.connectivity().distance.get();
        if self.calls.send(MemberCall::StepDown(done)).is_ok()
            && stepped_down.recv_timeout(timeout).is_err()
        {
            tracing::warn!(waited = ?timeout, "no other member took over leadership; stopping anyway");
        }
    }
}

/// The parts of the context that are there before the member runs.
struct Shared {
    pins: [Arc<PinnedPath>; 2],
    memory: MemoryBudget,
    client_tls: Option<Tls>,
    membership_log: MembershipLog,
    conflicts: Conflicts,
    troubles: Troubles,
    /// Those of the client listeners.
    budgets: Budgets,
    auth: Authenticator,
    dialer: Dialer,
    queries: AdminQueue,
    compaction_hashes: CompactionHashes,
    has_obsolete_files: watch::Sender<bool>,
    compacted_views: Option<CompactedViews>,
    access_log: AccessLog,
}

/// Loads the keys, joins the cluster if necessary, and opens the data.
fn prepare(
    config: &mut Config,
    dir: &mut DataDir,
    limits: ConnectionLimits,
) -> Result<(Shared, Bootstrap, OpenedData<RealFiles>), StartError> {
    traces::start(config);
    disk_monitor::prepare_memory(&dir.snap_dir());
    let memory =
        MemoryBudget::find(config.value_memory_bytes).on_disk(disk_monitor::smallest_disk(config));
    let (auth, client_tls, dialer) = load_keys(config).map_err(StartError::Security)?;
    if let Some(path) = &config.wal_dir {
        dir.set_wal_dir(path)?;
    }
    let pins = dir.pin()?;
    let (bootstrap, opened) = data::open(config, dir, (memory, limits), &dialer)?;
    data::check_after_wait(dir)?;
    let member_id = bootstrap.identity.member_id;
    let access_log = AccessLog::start(config, member_id).map_err(|error| {
        let dir = config.access_log.as_ref().map(|it| it.dir.clone());
        StartError::AccessLog(dir.unwrap_or_default(), error)
    })?;
    let dirs = [config.data_dir.clone(), dir.wal_dir()];
    let shared = Shared {
        memory,
        client_tls,
        membership_log: MembershipLog::default(),
        conflicts: Conflicts::new(config.name.clone(), config.is_managed()),
        troubles: Troubles::new(config.name.clone(), config.is_managed(), dirs),
        budgets: Budgets::new(options::load_limits(config, memory)),
        auth,
        dialer,
        queries: AdminQueue::default(),
        compaction_hashes: CompactionHashes::default(),
        has_obsolete_files: watch::Sender::default(),
        compacted_views: config.pages.retention.map(CompactedViews::new),
        access_log,
        pins,
    };
    Ok((shared, bootstrap, opened))
}

impl Shared {
    fn spawn_checkpoints(
        &self,
        store: StoreFiles<RealFiles>,
        calls: &CallQueue,
    ) -> io::Result<Sender<Job>> {
        threads::spawn_checkpoints(
            store,
            self.has_obsolete_files.clone(),
            self.troubles.clone(),
            calls.clone(),
        )
    }

    fn spawn_monitors(
        &self,
        config: &Config,
        data: &DataDir,
        wal_reader: WalReader<RealFiles>,
        member: &MemberHandle,
    ) -> io::Result<[std::sync::mpsc::Sender<()>; 2]> {
        let limit = disk_monitor::MemoryLimit::new(config, self.memory, self.budgets.clone());
        let segments = (wal_reader, self.memory.log_bytes);
        let probe =
            disk_check::Probe::new(config, self.pins.clone(), segments, self.troubles.clone());
        Ok([
            disk_monitor::spawn(member.clone(), data.snap_dir(), limit)?,
            disk_check::spawn(member.clone(), probe)?,
        ])
    }

    fn connection_options(&self, config: &Config, peers: &PeerConnectivity) -> ConnectionOptions {
        let budgets = self.budgets.clone().at_distance(peers.distance.clone());
        options::connection_options(config, self.memory, self.client_tls.clone(), budgets)
    }

    fn into_dispatcher(
        self,
        config: &Config,
        bootstrap: &Bootstrap,
        member: MemberHandle,
        connectivity: PeerConnectivity,
    ) -> Dispatcher {
        let (ids, limits) = (
            HeaderIds::new(&bootstrap.identity),
            options::request_limits(config),
        );
        let is_learner = bootstrap.joins_as_learner();
        let context = Context::new(member, self.auth, ids, limits, self.access_log, is_learner);
        Dispatcher {
            admin: Arc::new(AdminState::new(
                context.clone(),
                config,
                self.client_tls,
                self.dialer,
                connectivity.clone(),
                self.queries,
                (self.membership_log, self.conflicts, self.troubles),
            )),
            context: Arc::new(context),
            connectivity,
            compaction_hashes: self.compaction_hashes,
            has_obsolete_files: self.has_obsolete_files,
            compacted_views: self.compacted_views,
        }
    }
}

impl From<Stopped> for StartError {
    fn from(stopped: Stopped) -> Self {
        Self::Data(match stopped {
            Stopped::Restarts => return Self::Restarts,
            Stopped::DiskFailed(reason) | Stopped::Diverged(reason) => reason,
            Stopped::Removed => threads::REMOVED.into(),
            Stopped::Panicked => "the member thread panicked before it was ready".into(),
            Stopped::Signal(_) => unreachable!("a signal ends the process until the member serves"),
        })
    }
}

/// A start that will fail for its keys or for an old directory must not convert anything first.
fn check_and_convert(
    config: &Config,
    convert: fn(&Config) -> anyhow::Result<()>,
) -> Result<(), StartError> {
    check_backup_keys(config)?;
    DataDir::check_layout(&config.data_dir)?;
    convert(config).map_err(|it| StartError::Data(format!("{it:#}")))
}

fn check_backup_keys(config: &Config) -> Result<(), StartError> {
    let keys = config.backup.as_ref().map(backup::load_keys).transpose();
    keys.map(drop).map_err(StartError::BackupKeys)
}

fn open_backups(
    config: &Config,
    identity: &MemberIdentity,
    data: &DataDir,
) -> Result<Option<Backups>, StartError> {
    Backups::new(config, identity, &data.wal_dir()).map_err(StartError::Backup)
}

/// The keys of tokens, and the TLS of clients and of members. A missing password of root is found here too, before any join.
fn load_keys(config: &Config) -> anyhow::Result<(Authenticator, Option<Tls>, Dialer)> {
    RootUser::of(&config.auth)?;
    Ok((
        Authenticator::new(&config.auth)?,
        Tls::start(config, Side::Client)?,
        Dialer::new(config)?,
    ))
}
