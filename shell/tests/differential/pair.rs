//! The server under test (the subject) and a real etcd (the reference), which receive each request at the same time.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use metastore_proto::etcdserverpb::{
    RangeRequest, RangeResponse,
    range_request::{SortOrder, SortTarget},
};
use metastore_test_support::{
    connection::{Connection, single_threaded_runtime},
    operation::{Operation, Response},
    server_process::{ServerProcess, program_under_test},
};

use super::{
    comparison::Difference,
    lease_expiry::{Expiry, expire_leases},
    long_histories::{WatchResult, fill, watch, watch_on_etcd},
    notifications::{Notifications, read_notifications},
    watch_generator::WatchStep,
    watchers::Watchers,
};

/// A step of a run.
#[derive(Clone, Debug)]
pub(crate) enum Step {
    Send(Operation),
    Watch(WatchStep),
    /// Restarts the subject, by SIGKILL or SIGTERM.
    Restart {
        kill: bool,
        /// Waits first until all watchers have all their events.
        settled: bool,
    },
}

impl Step {
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Send(operation) => operation.kind(),
            Self::Watch(step) => step.kind(),
            Self::Restart { .. } => "restart",
        }
    }
}

/// The server under test.
#[derive(Clone, Copy)]
pub(crate) enum Subject<'a> {
    Metastore,
    /// A second reference, to show that the test finds no false differences.
    Reference(&'a Path),
}

/// A new subject and a new reference, both empty.
pub(crate) struct Pair {
    pub(crate) subject: Connection,
    pub(crate) reference: Connection,
    pub(crate) watchers: Watchers,
    /// That of the reference, such as 7 for etcd 3.7.
    pub(crate) minor_release: u32,
    /// The time since which the countdowns of one lease may differ: since the start, if the subject was restarted.
    started: Instant,
    restarted: bool,
    subject_is_etcd: bool,
    runtime: tokio::runtime::Runtime,
    // Dropped last, after the connections above.
    subject_process: ServerProcess,
    reference_process: ServerProcess,
}

impl Pair {
    pub(crate) fn start(subject: Subject<'_>, etcd: &Path) -> Self {
        Self::start_with(subject, etcd, [&FLAGS, &FLAGS])
    }

    /// Both servers send progress notifications every tenth of a second.
    pub(crate) fn start_notifying(subject: Subject<'_>, etcd: &Path) -> Self {
        let interval = "--watch-progress-notify-interval=100ms";
        Self::start_with(subject, etcd, [&[interval]; 2])
    }

    fn start_with(subject: Subject<'_>, etcd: &Path, flags: [&[&str]; 2]) -> Self {
        let program = match subject {
            Subject::Metastore => program_under_test(),
            Subject::Reference(program) => program.to_owned(),
        };
        let subject_is_etcd = matches!(subject, Subject::Reference(_));
        let mut subject_process = ServerProcess::of(&program, flags[0]);
        let mut reference_process = ServerProcess::of(etcd, flags[1]);
        subject_process.spawn();
        reference_process.spawn();
        subject_process.wait_until_healthy();
        reference_process.wait_until_healthy();
        let runtime = single_threaded_runtime();
        let (subject, reference, watchers) = runtime.block_on(async {
            let subject = subject_process.connect().await;
            let mut reference = reference_process.connect().await;
            let watchers = Watchers::start(&mut reference).await;
            (subject, reference, watchers)
        });
        Self {
            subject,
            reference,
            watchers,
            minor_release: super::releases::minor_release(etcd),
            started: Instant::now(),
            restarted: false,
            subject_is_etcd,
            runtime,
            subject_process,
            reference_process,
        }
    }

    /// Runs one step. Returns the two responses to an operation; compares the results of other steps itself.
    ///
    /// # Errors
    ///
    /// A difference between the watchers.
    pub(crate) fn take(&mut self, step: &Step) -> Result<Option<(Response, Response)>, Difference> {
        let servers = [&mut self.subject, &mut self.reference];
        match step {
            Step::Send(operation) => {
                let ready = self.watchers.prepare_for(operation, servers);
                self.runtime.block_on(ready)?;
                let responses = self.send(operation);
                self.watchers.observe(operation, &responses.1);
                Ok(Some(responses))
            }
            Step::Watch(step) => {
                let taken = self.watchers.take(step, servers);
                self.runtime.block_on(taken).map(|()| None)
            }
            Step::Restart { kill, settled } => self.restart_subject(*kill, *settled).map(|()| None),
        }
    }

    /// Restarts the subject. Its clients must see no other difference.
    fn restart_subject(&mut self, kill: bool, settled: bool) -> Result<(), Difference> {
        self.runtime
            .block_on(self.watchers.before_restart(settled))?;
        if kill {
            self.subject_process.kill();
        } else {
            self.subject_process.stop();
        }
        self.subject_process.start();
        self.restarted = true;
        let address = self.subject_process.client_address();
        let opened = self.runtime.block_on(Connection::open(address));
        self.subject = opened.expect("the subject is back");
        let servers = [&mut self.subject, &mut self.reference];
        self.runtime.block_on(self.watchers.after_restart(servers))
    }

    /// Compares all watch responses that are not yet compared.
    ///
    /// # Errors
    ///
    /// A difference between the watchers.
    pub(crate) fn finish(&mut self) -> Result<(), Difference> {
        let servers = [&mut self.subject, &mut self.reference];
        self.runtime.block_on(self.watchers.finish(servers))
    }

    /// How far the countdowns of one lease may be apart. A restarted server starts the countdown anew.
    pub(crate) fn seconds_apart(&self) -> i64 {
        let since_start = if self.restarted {
            self.started.elapsed().as_secs()
        } else {
            0
        };
        SECONDS_APART + i64::try_from(since_start).expect("a run is short")
    }

    /// Lets leases expire on both servers. With `restart` the subject is killed meanwhile.
    pub(crate) fn expire_leases(&mut self, restart: bool) -> [Expiry; 2] {
        let address = self.subject_process.client_address();
        let process = &mut self.subject_process;
        let after_the_writes = async |connection| {
            if !restart {
                return connection;
            }
            process.kill();
            process.start();
            Connection::open(address)
                .await
                .expect("the subject is back")
        };
        let subject = expire_leases(self.subject.clone(), after_the_writes);
        let reference = expire_leases(self.reference.clone(), async |connection| connection);
        let both = async { tokio::join!(subject, reference) };
        self.runtime.block_on(both).into()
    }

    pub(crate) fn read_notifications(&mut self) -> [Notifications; 2] {
        let subject = read_notifications(self.subject.clone());
        let reference = read_notifications(self.reference.clone());
        let both = async { tokio::join!(subject, reference) };
        self.runtime.block_on(both).into()
    }

    /// Puts `count` values of `bytes` bytes on both servers, deletes them in one revision, then watches the whole
    /// history.
    pub(crate) fn watch_a_long_history(
        &mut self,
        count: usize,
        bytes: usize,
        fragment: bool,
    ) -> [WatchResult; 2] {
        let until = 2 + i64::try_from(count).expect("a small count");
        let (subject, reference) = (&mut self.subject, &mut self.reference);
        self.runtime.block_on(async {
            tokio::join!(fill(subject, count, bytes), fill(reference, count, bytes));
            let of_subject = async {
                match self.subject_is_etcd {
                    true => watch_on_etcd(subject, 2, until, fragment).await,
                    false => watch(subject, 2, until, fragment).await,
                }
            };
            tokio::join!(of_subject, watch_on_etcd(reference, 2, until, fragment)).into()
        })
    }

    /// The merged range streams of subject and reference.
    pub(crate) fn range_in_chunks(&mut self, request: &RangeRequest) -> (Response, Response) {
        let (subject, reference) = (&mut self.subject, &mut self.reference);
        self.runtime.block_on(async {
            tokio::join!(in_chunks(subject, request), in_chunks(reference, request))
        })
    }

    /// Whether an etcd has crashed, and MetaStore has not. If the subject is an etcd too, one or both may crash.
    pub(crate) fn only_etcd_has_ended(&mut self) -> bool {
        // A connection breaks shortly before its process exits.
        std::thread::sleep(Duration::from_secs(1));
        let subject_runs = self.subject_process.is_running();
        let reference_runs = self.reference_process.is_running();
        match self.subject_is_etcd {
            true => !subject_runs || !reference_runs,
            false => subject_runs && !reference_runs,
        }
    }

    /// Prints the end of the log of a crashed server, which explains a missing response.
    pub(crate) fn print_last_words(&mut self) {
        for process in [&mut self.subject_process, &mut self.reference_process] {
            if !process.is_running() {
                println!("{} has ended by itself:", process.client_url());
                let stderr = process.stderr();
                let is_last_word = |line: &str| line.contains("panic") || line.contains("fatal");
                let first = stderr.lines().position(is_last_word);
                for line in stderr
                    .lines()
                    .skip(first.unwrap_or(0))
                    .take(LAST_WORDS_LINES)
                {
                    println!("  {line}");
                }
            }
        }
    }

    /// The responses of subject and reference.
    pub(crate) fn send(&mut self, operation: &Operation) -> (Response, Response) {
        let (subject, reference) = (&mut self.subject, &mut self.reference);
        self.runtime
            .block_on(async { tokio::join!(operation.send(subject), operation.send(reference)) })
    }
}

/// Whether `RangeStream` accepts this range. It rejects a range that it would have to read as a whole first.
pub(crate) fn comes_in_chunks(request: &RangeRequest) -> bool {
    let filters = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    let by_key = request.sort_target == SortTarget::Key as i32
        && request.sort_order == SortOrder::Ascend as i32;
    filters == [0; 4] && (by_key || request.sort_order == SortOrder::None as i32)
}

/// With a sort target but no order, etcd sorts each chunk and continues after its last key, so that keys are missing
/// or come twice.
pub(crate) fn loses_keys_in_chunks(request: &RangeRequest) -> bool {
    request.sort_order == SortOrder::None as i32
        && request.sort_target != SortTarget::Key as i32
        && !request.count_only
}

async fn in_chunks(to: &mut Connection, request: &RangeRequest) -> Response {
    let whole = put_together(to, request.clone()).await;
    whole.unwrap_or_else(|status| Response::Error {
        code: status.code(),
        message: status.message().to_owned(),
    })
}

async fn put_together(
    to: &mut Connection,
    request: RangeRequest,
) -> Result<Response, tonic::Status> {
    let mut stream = to.kv.range_stream(request).await?.into_inner();
    let mut whole = RangeResponse::default();
    while let Some(chunk) = stream.message().await? {
        assert!(
            whole.header.is_none(),
            "something came after the chunk with the header"
        );
        let chunk = chunk
            .range_response
            .expect("a chunk is a part of a response");
        whole.kvs.extend(chunk.kvs);
        (whole.header, whole.more, whole.count) = (chunk.header, chunk.more, chunk.count);
    }
    Ok(Response::Range(whole))
}

/// No machine crashes here, so syncs are not needed. Frequent snapshots make restarts begin with one, and short
/// elections make them quick.
const FLAGS: [&str; 4] = [
    "--unsafe-no-fsync",
    "--snapshot-count=500",
    "--heartbeat-interval=20",
    "--election-timeout=200",
];
/// How far two countdowns that one request started may be apart.
const SECONDS_APART: i64 = 2;
const LAST_WORDS_LINES: usize = 20;
