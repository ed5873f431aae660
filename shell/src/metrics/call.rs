//! Follows one call from its headers to its last byte, for the metrics, the log of slow calls and its trace.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use arrayvec::ArrayVec;
use http::HeaderMap;
use metastore_core::api::auth::Caller;
use metastore_core::api::command::Request;
use metastore_core::member::admission::Operation;
use metastore_core::mvcc::txn::is_read_only;
use metastore_proto::etcdserverpb::TxnRequest;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use parking_lot::Mutex;
use tonic::{Code, Status};

use super::{
    RECEIVED_BYTES, RpcMetrics, SENT_BYTES, SLOW_AFTER, SLOW_READ_INDEXES, SLOW_REQUESTS,
    code_name, timeline,
};
use crate::logging::rate_limit::LogRateLimit;
use crate::traces::{Span, operations};

/// The log has this much of a key. Every call copies it, and must not allocate for that.
const KEY_BYTES_MAX: usize = 96;
/// The time after which etcd repeats a read index, and counts it as slow.
const SLOW_READ_INDEX: Duration = Duration::from_millis(500);

/// Tracks one call. If it is dropped without a status code, it counts as cancelled by the client.
pub(crate) struct Rpc {
    metrics: &'static RpcMetrics,
    path: &'static str,
    remote: Option<SocketAddr>,
    /// Whether the call is expected to end soon, unlike a stream or a wait for a lock.
    is_brief: bool,
    began: Instant,
    progress: Mutex<Progress>,
    span: Option<Span>,
}

#[derive(Default)]
struct Progress {
    user: Option<Arc<str>>,
    key: ArrayVec<u8, KEY_BYTES_MAX>,
    range_end: ArrayVec<u8, KEY_BYTES_MAX>,
    is_read_only_txn: bool,
    request_bytes: usize,
    response_bytes: usize,
    /// The waits that were long enough to matter.
    stages: Vec<(&'static str, Duration)>,
    /// When the response began to be sent, if that was before the status.
    responded: Option<Duration>,
    /// When the last wait ended. The member keeps a cancelled call for longer than that.
    waited_until: Option<Instant>,
    finished: Option<(Code, Duration)>,
    operation: Option<Span>,
}

/// Times a request's wait until it is dropped. A slow wait is counted under its cause.
pub(crate) struct Wait<'a> {
    cause: &'static str,
    began: Instant,
    rpc: Option<&'a Rpc>,
}

impl Rpc {
    #[inline]
    pub(crate) fn start<B>(
        metrics: &'static RpcMetrics,
        path: &'static str,
        is_brief: bool,
        remote: Option<SocketAddr>,
        request: &http::Request<B>,
    ) -> Self {
        metrics.start(request.headers());
        let span = Span::of_call(path, request.uri(), request.headers());
        Self {
            metrics,
            path,
            remote,
            is_brief,
            began: Instant::now(),
            progress: Mutex::default(),
            span,
        }
    }

    /// The name of the method, without its service.
    pub(crate) fn method(&self) -> &'static str {
        &self.metrics.name
    }

    /// Begins a span below that of the call, if the call is traced.
    pub(crate) fn child(&self, operation: impl FnOnce() -> operations::Operation) -> Option<Span> {
        Some(self.span.as_ref()?.child(operation()))
    }

    /// Records what the call asks for, and who asks.
    pub(crate) fn describe(&self, operation: Operation<'_>, caller: &Caller) {
        let progress = &mut *self.progress.lock();
        if let Caller::User(name, _) = caller {
            progress.user = Some(Arc::clone(name));
        }
        let (key, end) = match operation {
            Operation::Range(range, _) | Operation::RangeStream(range, _) => {
                progress.operation = self.child(|| operations::range(range));
                (&range.key[..], &range.range_end[..])
            }
            Operation::Command(command) | Operation::Batch(command) => {
                let request = command.request();
                progress.operation = self
                    .span
                    .as_ref()
                    .and_then(|it| Some(it.child(operations::of_request(request)?)));
                progress.is_read_only_txn =
                    matches!(request, Request::Txn(txn) if is_read_only(txn));
                range_of(request).unwrap_or_default()
            }
            Operation::Read { .. } => return,
        };
        keep(&mut progress.key, key);
        keep(&mut progress.range_end, end);
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.metrics.received.inc();
        RECEIVED_BYTES.inc_by(bytes as u64);
        self.progress.lock().request_bytes = bytes;
    }

    pub(crate) fn sent(&self, bytes: usize) {
        /// A smaller response is sent together with its status.
        const LARGE_BYTES: usize = 16 << 10;
        self.metrics.sent.inc();
        SENT_BYTES.inc_by(bytes as u64);
        if self.is_brief {
            let mut progress = self.progress.lock();
            progress.response_bytes = bytes;
            progress.responded = (bytes > LARGE_BYTES).then(|| self.began.elapsed());
        }
    }

    /// Finishes the call if these headers or trailers contain a status.
    pub(crate) fn finish_by(&self, headers: &HeaderMap) {
        if let Some(code) = headers.get(Status::GRPC_STATUS) {
            self.finish(Code::from_bytes(code.as_bytes()));
        }
    }

    /// Finishes the call with this code. Later codes are ignored.
    pub(crate) fn finish(&self, code: Code) {
        let mut progress = self.progress.lock();
        if progress.finished.is_none() {
            let took = progress.responded.unwrap_or_else(|| self.began.elapsed());
            (progress.finished, progress.operation) = (Some((code, took)), None);
            self.metrics.finish(code, took, progress.is_read_only_txn);
            self.span.as_ref().inspect(|it| it.set_code(code));
        }
    }

    #[cold]
    fn add_wait(&self, cause: &'static str, began: Instant, ended: Instant) {
        let progress = &mut *self.progress.lock();
        let span = progress.operation.as_ref().or(self.span.as_ref());
        let stages = match cause {
            Wait::COMMIT => {
                span.inspect(|it| it.event("Send raft proposal", began));
                span.inspect(|it| it.event("Receive raft result", ended));
                timeline::stages(began, ended)
            }
            Wait::WRITE_PERMIT => vec![("queue", began, ended)],
            _ => vec![(cause, began, ended)],
        };
        for (name, began, ended) in stages {
            span.inspect(|it| it.stage(name, began, ended));
            progress.stages.push((name, ended - began));
        }
    }

    /// Uses the message and the field names of etcd's line, and adds the stages.
    #[cold]
    fn log_slow(&self, took: Duration) {
        static LIMIT: LazyLock<Mutex<LogRateLimit>> = LazyLock::new(Mutex::default);
        static SUPPRESSED: AtomicU64 = AtomicU64::new(0);
        let it = self.progress.lock();
        let kind = format!(
            "{} {:?} {:?}",
            self.path,
            self.remote.map(|it| it.ip()),
            it.user
        );
        let Some((code, handled)) = it
            .finished
            .filter(|_| LIMIT.lock().allows(&kind, Instant::now().into()))
        else {
            SUPPRESSED.fetch_add(1, Relaxed);
            return;
        };
        let time = |names: &[&str]| {
            let sum = it
                .stages
                .iter()
                .filter(|it| names.contains(&it.0))
                .map(|it| it.1)
                .reduce(|a, b| a + b);
            sum.map(|it| format!("{it:.1?}"))
        };
        let text = |key: &[u8]| (!key.is_empty()).then(|| key.escape_ascii().to_string());
        tracing::warn!(
            remote = self.remote.map(|it| it.to_string()),
            user = it.user.as_deref(),
            "response type" = self.path,
            code = code_name(code),
            key = text(&it.key),
            range_end = text(&it.range_end),
            "request size" = it.request_bytes,
            "response size" = it.response_bytes,
            "time spent" = format!("{took:.1?}"),
            queue = time(&["queue"]),
            raft = time(&["replication", Wait::READ_INDEX, Wait::LESSOR]),
            fsync = time(&["fsync"]),
            apply = time(&["apply"]),
            read = time(&[Wait::LONG_READ]),
            send = format!("{:.1?}", took.saturating_sub(handled)),
            suppressed = SUPPRESSED.swap(0, Relaxed),
            "request stats"
        );
    }
}

impl Drop for Rpc {
    fn drop(&mut self) {
        let progress = self.progress.get_mut();
        let is_unanswered = self.is_brief && progress.response_bytes == 0;
        let ended = progress
            .finished
            .map(|it| self.began + it.1)
            .or(progress.waited_until)
            .filter(|_| is_unanswered);
        let took = ended.unwrap_or_else(Instant::now) - self.began;
        if progress.finished.is_none() {
            progress.responded = Some(took);
            progress
                .operation
                .as_ref()
                .inspect(|it| it.end_at(self.began + took));
            self.finish(Code::Cancelled);
        }
        self.span
            .as_ref()
            .inspect(|it| it.end_at(self.began + took));
        if self.is_brief && SLOW_AFTER.get().is_some_and(|limit| took > *limit) {
            self.log_slow(took);
        }
    }
}

impl<'a> Wait<'a> {
    pub(super) const COMMIT: &'static str = "commit";
    pub(crate) const WRITE_PERMIT: &'static str = "write_turn";
    pub(crate) const READ_INDEX: &'static str = "read_index";
    pub(crate) const LESSOR: &'static str = "lessor";
    pub(crate) const LONG_READ: &'static str = "long_read";

    pub(crate) fn begin(cause: &'static str, rpc: Option<&'a Rpc>) -> Self {
        Self {
            cause,
            began: Instant::now(),
            rpc,
        }
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let (took, limit) = (
            self.began.elapsed(),
            *SLOW_AFTER.get().unwrap_or(&Duration::MAX),
        );
        self.rpc
            .inspect(|it| it.progress.lock().waited_until = Some(self.began + took));
        if took > limit {
            SLOW_REQUESTS.with_label_values(&[self.cause]).inc();
        }
        if took > SLOW_READ_INDEX && self.cause == Self::READ_INDEX {
            SLOW_READ_INDEXES.inc();
        }
        if let Some(rpc) = self
            .rpc
            .filter(|it| it.is_brief && (it.span.is_some() || took > limit / 4))
        {
            rpc.add_wait(self.cause, self.began, self.began + took);
        }
    }
}

fn keep(kept: &mut ArrayVec<u8, KEY_BYTES_MAX>, key: &[u8]) {
    kept.clear();
    kept.try_extend_from_slice(&key[..key.len().min(KEY_BYTES_MAX)])
        .expect("it was cut to fit");
}

/// The key and the range end of a request, or of the first operation of a transaction.
fn range_of(request: &Request) -> Option<(&[u8], &[u8])> {
    fn of_txn(txn: &TxnRequest) -> Option<(&[u8], &[u8])> {
        match txn
            .success
            .first()
            .or(txn.failure.first())?
            .request
            .as_ref()?
        {
            Op::RequestPut(it) => Some((&it.key, &[])),
            Op::RequestRange(it) => Some((&it.key, &it.range_end)),
            Op::RequestDeleteRange(it) => Some((&it.key, &it.range_end)),
            Op::RequestTxn(nested) => of_txn(nested),
        }
    }
    match request {
        Request::Put(it) => Some((&it.key, &[])),
        Request::DeleteRange(it) => Some((&it.key, &it.range_end)),
        Request::Txn(txn) => of_txn(txn),
        _ => None,
    }
}
