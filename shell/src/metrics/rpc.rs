//! Per-method gRPC metrics. Labels are resolved once per method, so a call only increments counters.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use http::HeaderMap;
use prometheus::{Histogram, IntCounter};
use prost_reflect::MethodDescriptor;
use tonic::{Code, Status};

use super::{
    HANDLED, HANDLING_SECONDS, LEVEL, RECEIVED, RECEIVED_BYTES, SENT, SENT_BYTES, STARTED,
};
use crate::config::MetricsLevel;

/// The codes by their numbers, as Go spells them.
#[rustfmt::skip]
const CODES: [&str; 17] = [
    "OK", "Canceled", "Unknown", "InvalidArgument", "DeadlineExceeded", "NotFound", "AlreadyExists", "PermissionDenied",
    "ResourceExhausted", "FailedPrecondition", "Aborted", "OutOfRange", "Unimplemented", "Internal", "Unavailable",
    "DataLoss", "Unauthenticated",
];

pub(crate) fn code_name(code: Code) -> &'static str {
    CODES[code as usize]
}

/// The counters of one method.
pub(crate) struct RpcMetrics {
    name: String,
    started: IntCounter,
    received: IntCounter,
    sent: IntCounter,
    handled: [IntCounter; CODES.len()],
    seconds: Option<Histogram>,
}

/// Tracks one call. If it is dropped without a status code, it counts as cancelled by the client.
pub(crate) struct Rpc {
    metrics: &'static RpcMetrics,
    began: Option<Instant>,
    is_finished: AtomicBool,
}

impl RpcMetrics {
    pub(crate) fn new(method: &MethodDescriptor) -> Self {
        let kind = match (method.is_client_streaming(), method.is_server_streaming()) {
            (true, _) => "bidi_stream",
            (false, true) => "server_stream",
            (false, false) => "unary",
        };
        let labels @ [_, service, name] =
            [kind, method.parent_service().full_name(), method.name()];
        Self {
            name: name.into(),
            started: STARTED.with_label_values(&labels),
            received: RECEIVED.with_label_values(&labels),
            sent: SENT.with_label_values(&labels),
            handled: CODES.map(|code| HANDLED.with_label_values(&[kind, service, name, code])),
            seconds: (LEVEL.get() == Some(&MetricsLevel::Extensive))
                .then(|| HANDLING_SECONDS.with_label_values(&labels)),
        }
    }

    pub(crate) fn start(&'static self) -> Rpc {
        self.started.inc();
        Rpc {
            metrics: self,
            began: self.seconds.is_some().then(Instant::now),
            is_finished: false.into(),
        }
    }
}

impl Rpc {
    /// The name of the method, without its service.
    pub(crate) fn method(&self) -> &'static str {
        &self.metrics.name
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.metrics.received.inc();
        RECEIVED_BYTES.inc_by(bytes as u64);
    }

    pub(crate) fn sent(&self, bytes: usize) {
        self.metrics.sent.inc();
        SENT_BYTES.inc_by(bytes as u64);
    }

    /// Finishes the call if these headers or trailers contain a status.
    pub(crate) fn finish_by(&self, headers: &HeaderMap) {
        if let Some(code) = headers.get(Status::GRPC_STATUS) {
            self.finish(Code::from_bytes(code.as_bytes()));
        }
    }

    /// Finishes the call with this code. Later codes are ignored.
    pub(crate) fn finish(&self, code: Code) {
        if self.is_finished.swap(true, Ordering::Relaxed) {
            return;
        }
        self.metrics.handled[code as usize].inc();
        if let (Some(seconds), Some(began)) = (&self.metrics.seconds, self.began) {
            seconds.observe(began.elapsed().as_secs_f64());
        }
    }
}

impl Drop for Rpc {
    fn drop(&mut self) {
        self.finish(Code::Cancelled);
    }
}
