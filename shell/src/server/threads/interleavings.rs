//! Models of a whole member of a cluster of one: the core on its thread, the threads of the log, of checkpoints and of
//! replaced views, and two connection threads. Only the disk and the sockets are left out.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::path::Path;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use metastore_core::api::auth::Caller;
use metastore_core::api::command::{MemberAttributes, Request};
use metastore_core::api::error::RequestError;
use metastore_core::api::response::CommandResponse;
use metastore_core::config::ValueConfig;
use metastore_core::config::{AutoCompaction, MemberLimits};
use metastore_core::state::cluster::VERSION;
use metastore_core::watch::HubConfig;
use metastore_disk::checkpoint_file::Checkpoints;
use metastore_disk::store::StoreOptions;
use metastore_proto::etcdserverpb::{
    PutRequest, ResponseHeader, WatchCreateRequest, WatchResponse,
};
use prost::Message;
use tempfile::TempDir;

use super::*;
use crate::disk::scheduled_files::ScheduledFiles;
use crate::member::compaction_hashes::CompactionHashes;
use crate::member::handle::MemberHandle;
use crate::member::waiter::Parking;
use crate::member::{pending_calls, queue};
use crate::services::watch_streams::{self, WatchStream};
use crate::sync::model::{block_on, check, draw, run_tasks};
use crate::sync::mpsc::Receiver;
use crate::sync::mpsc::sync_channel;
use crate::sync::thread::JoinHandle;

const KEY: &[u8] = b"key";
/// Longer than the timeouts that expire in one schedule.
const LONG: Duration = Duration::from_secs(3600);

/// The threads that [`crate::server::Server::start`] starts.
struct Threads {
    client: Client,
    calls: CallQueue,
    queues: Vec<ThreadQueues>,
    member: JoinHandle<()>,
    wal: WalThread,
    stopped: Receiver<Stopped>,
}

#[derive(Clone)]
struct Client {
    member: MemberHandle,
    files: Arc<ScheduledFiles>,
}

fn settings() -> MemberConfig {
    MemberConfig {
        id: 1,
        version: VERSION,
        directory_id: 1,
        attributes: Some(MemberAttributes {
            member_id: 1,
            version: VERSION,
            ..MemberAttributes::default()
        }),
        initial_members: BTreeMap::from([(1, vec!["http://one".into()])]),
        known_members: BTreeMap::new(),
        survey: Default::default(),
        heartbeat: Duration::from_millis(100),
        election_timeout: Duration::from_secs(1),
        pre_vote: true,
        request_timeout: LONG,
        snapshot_entries: 100,
        catch_up_entries: 50,
        values: ValueConfig::with_budget(1 << 30),
        checkpoint_wal_bytes: 1 << 30,
        checkpoint_entries: Some(1),
        lease_record_interval: None,
        auto_compaction: AutoCompaction::Off,
        learners_max: 1,
        auto_promote_learners: false,
        avoids_leadership: false,
        strict_reconfiguration: true,
        comparison_interval: None,
        limits: MemberLimits::default(),
        seed: 1,
        incarnation: 1,
    }
}

impl Threads {
    /// Returns when the member is ready.
    fn start(dir: &Path) -> io::Result<Self> {
        let files = Arc::<ScheduledFiles>::default();
        let (calls, receiver) = queue::new();
        let (wal, reads) = spawn_wal(files.create_wal(dir, 4096), calls.clone())?;
        let checkpoints = Checkpoints::at(Arc::clone(&files), dir);
        let store = StoreFiles::open(checkpoints, StoreOptions::default()).expect("a directory");
        let queues = ThreadQueues::for_threads(2);
        let ((ready, readiness), (stop, stopped)) = (sync_channel(2), channel());
        let member = MemberThread {
            membership_log: Default::default(),
            conflicts: Default::default(),
            condition: Default::default(),
            data_dir: dir.to_owned(),
            settings: settings(),
            recovered: Recovered::default(),
            origin: Instant::now(),
            calls: receiver,
            wal: wal.ops(),
            checkpoints: spawn_checkpoints(
                store,
                watch::Sender::default(),
                Troubles::default(),
                calls.clone(),
            )?,
            troubles: Troubles::default(),
            reads,
            replaced: spawn_dropper()?,
            compaction_hasher: CompactionHashes::default().spawn()?,
            compacted_views: None,
            compactions: None,
            queues: queues.clone(),
            outbound: OutboundQueue::default(),
            tokens: Arc::new(Tokens::new(LONG)),
            ready,
        };
        let run = move || {
            member
                .run_and_report(Parking, stop)
                .now_or_never()
                .expect("it blocks instead of yielding")
        };
        let member = thread::Builder::new().name("member".into()).spawn(run)?;
        let [_, published] = [(); 2].map(|()| readiness.recv().expect("the member runs"));
        let handle = MemberHandle::new(calls.clone(), published.expect("there is no bad data"));
        Ok(Self {
            client: Client {
                member: handle,
                files,
            },
            calls,
            queues,
            member,
            wal,
            stopped,
        })
    }

    /// Starts a connection thread, which ends with its handlers.
    fn connect<T: Send + 'static>(
        &self,
        index: usize,
        handlers: impl FnOnce(&Client) -> Vec<LocalBoxFuture<'_, T>> + Send + 'static,
    ) -> JoinHandle<Vec<T>> {
        let client = self.client.clone();
        let ThreadQueues { responses, views } = self.queues[index].clone();
        thread::spawn(move || {
            let settings = HubConfig::new(LONG, 1 << 20);
            watch_streams::start(client.member.clone(), views.clone(), settings);
            let background = [
                pending_calls::dispatch_responses(index, responses).boxed_local(),
                watch_streams::run(views).boxed_local(),
            ];
            run_tasks(background, handlers(&client))
        })
    }

    /// Ends the threads in the order of [`crate::server::Server::run`], and returns what the member has reported.
    fn stop(self) -> Vec<Stopped> {
        let (done, stepped_down) = channel();
        let _ = self.calls.send(MemberCall::StepDown(done));
        let _ = stepped_down.recv();
        let _ = self.calls.send(MemberCall::Stop);
        self.member.join().expect("no panic");
        self.wal.stop();
        self.stopped.into_iter().collect()
    }
}

impl Client {
    /// Puts a value and returns its revision.
    async fn put(&self, value: &str) -> Result<i64, RequestError> {
        let put = PutRequest {
            key: KEY.into(),
            value: value.into(),
            ..PutRequest::default()
        };
        let response = self.member.propose(None, Request::Put(put).into()).await?;
        let CommandResponse::Put(response) = response else {
            unreachable!("not the response to a put");
        };
        let revision = response.header.expect("a header").revision;
        assert!(self.revision() >= revision, "a response before its view");
        let is_durable = self.files.is_durable(value.as_bytes());
        assert!(is_durable, "a response before its sync");
        Ok(revision)
    }

    fn revision(&self) -> i64 {
        self.member.published().view.revision()
    }
}

/// Watches the key from now on, until it has seen this revision.
async fn watch(until: i64) {
    let stream = WatchStream::open(None, Caller::Anonymous);
    stream.create(&WatchCreateRequest {
        key: KEY.into(),
        ..WatchCreateRequest::default()
    });
    let next = || poll_fn(|cx| stream.poll_next(cx)).map(|it| it.expect("it is open").0);
    let mut seen = next().await.revision;
    while seen < until {
        let mut bytes = Vec::new();
        next().await.encode(&ResponseHeader::default(), &mut bytes);
        for event in WatchResponse::decode(&bytes[..]).expect("a message").events {
            seen += 1;
            assert_eq!(event.kv.map(|it| it.mod_revision), Some(seen));
        }
    }
}

fn join<T>(thread: JoinHandle<T>) -> T {
    thread.join().expect("no panic")
}

#[test]
fn a_write_is_durable_and_visible_before_its_response_and_reaches_a_new_watcher() {
    let dir = TempDir::new().expect("a directory");
    check(1000, move || {
        let threads = Threads::start(dir.path()).expect("threads");
        let writer = threads.connect(0, |client| {
            let puts = ["first", "second"].map(|value| client.put(value).boxed_local());
            puts.into()
        });
        let watcher = threads.connect(1, |_| vec![watch(3).boxed_local()]);
        let mut revisions = Vec::from_iter(join(writer).into_iter().flatten());
        revisions.sort_unstable();
        assert_eq!(revisions, [2, 3]);
        join(watcher);
        assert_eq!(threads.stop(), []);
    });
}

/// Otherwise a thread that subscribes could miss the view, and a read could be older than an event before it.
#[test]
fn a_view_reaches_a_feed_only_when_readers_can_see_it() {
    let dir = TempDir::new().expect("a directory");
    check(400, move || {
        let threads = Threads::start(dir.path()).expect("threads");
        let feed = &threads.queues[0].views;
        feed.subscribe(true);
        let writer = threads.connect(1, |client| vec![client.put("value").boxed_local()]);
        let mut seen = 0;
        while seen < 2 {
            // A busy stream takes views without being woken.
            shuttle::thread::yield_now();
            seen = feed.take().last().map_or(seen, |it| it.view.revision());
            assert!(threads.client.revision() >= seen);
        }
        assert_eq!(join(writer), [Ok(2)]);
        assert_eq!(threads.stop(), []);
    });
}

/// The member starts a checkpoint only when it has learnt that the one before is written.
#[test]
fn checkpoints_follow_each_other_until_the_last_entry_is_covered() {
    let dir = TempDir::new().expect("a directory");
    check(400, move || {
        let threads = Threads::start(dir.path()).expect("threads");
        join(threads.connect(0, |client| vec![client.put("value").boxed_local()]));
        let Client { member, files } = &threads.client;
        let checkpoints = Checkpoints::at(Arc::clone(files), dir.path());
        files.wait_for_name(&checkpoints.path(member.published().applied));
        assert_eq!(threads.stop(), []);
    });
}

/// Starts callers of each kind: a writer, a reader, and a thread that asks for the state, as that of backups does.
fn start_callers(threads: &Threads) -> [JoinHandle<Vec<Result<(), RequestError>>>; 3] {
    let writer = threads.connect(0, |client| {
        let puts = async {
            for value in ["first", "second", "third"] {
                if client.put(value).await.is_err() {
                    // A client repeats its call, which then races with the end of the member thread.
                    client.put(value).await?;
                }
            }
            Ok(())
        };
        vec![puts.boxed_local()]
    });
    let reader = threads.connect(1, |client| {
        vec![client.member.read_index(None).boxed_local()]
    });
    let member = threads.client.member.clone();
    let backup = thread::spawn(move || vec![block_on(member.state_view()).map(drop)]);
    [writer, reader, backup]
}

#[test]
fn every_caller_is_answered_when_the_member_stops() {
    let dir = TempDir::new().expect("a directory");
    check(400, move || {
        let threads = Threads::start(dir.path()).expect("threads");
        let callers = start_callers(&threads);
        assert_eq!(threads.stop(), []);
        for result in callers.into_iter().flat_map(join) {
            assert!(matches!(result, Ok(()) | Err(RequestError::Stopped)));
        }
    });
}

#[test]
fn every_caller_is_answered_when_the_wal_fails() {
    let dir = TempDir::new().expect("a directory");
    check(400, move || {
        let threads = Threads::start(dir.path()).expect("threads");
        // The writer needs three.
        threads.client.files.fail_after(draw(3));
        let [writer, ..] = start_callers(&threads).map(join);
        assert_eq!(writer, [Err(RequestError::Stopped)]);
        assert!(matches!(threads.stop()[..], [Stopped::DiskFailed(_)]));
    });
}
