//! Per-method gRPC metrics. Labels are resolved once per method, so a call only increments counters.

use std::sync::OnceLock;
use std::time::Duration;

use http::{HeaderMap, HeaderName};
use prometheus::{Histogram, IntCounter, IntGauge};
use prost_reflect::MethodDescriptor;
use tonic::Code;

use super::{
    CLIENT_REQUESTS, DEFRAGMENT_SECONDS, DEFRAGMENTING, HANDLED, HANDLING_SECONDS, HASH_KV_SECONDS,
    HASH_SECONDS, LEVEL, RECEIVED, REQUEST_SECONDS, SENT, SNAPSHOT_SECONDS, STARTED,
};
use crate::config::MetricsLevel;

/// Any other version counts as unknown, because a client could invent any number of them.
const API_VERSIONS: [&str; 7] = ["unknown", "3.6", "3.7", "3.5", "3.8", "3.4", "3.3"];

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
    pub(super) name: String,
    is_unary: bool,
    started: IntCounter,
    pub(super) received: IntCounter,
    pub(super) sent: IntCounter,
    handled: [IntCounter; CODES.len()],
    /// The histograms that take every call.
    seconds: Vec<Histogram>,
    in_flight: Option<IntGauge>,
    /// The label in `etcd_server_request_duration_seconds`, if the method is counted there.
    request_type: Option<String>,
    /// By whether the request is a read-only transaction, and by its success.
    request_seconds: [[OnceLock<Histogram>; 2]; 2],
    by_api_version: [OnceLock<IntCounter>; API_VERSIONS.len()],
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
        let own = match name {
            "Hash" => Some(HASH_SECONDS.clone()),
            "HashKV" => Some(HASH_KV_SECONDS.clone()),
            "Snapshot" => Some(SNAPSHOT_SECONDS.clone()),
            "Defragment" => Some(DEFRAGMENT_SECONDS.clone()),
            _ => None,
        };
        let extensive = (LEVEL.get() == Some(&MetricsLevel::Extensive))
            .then(|| HANDLING_SECONDS.with_label_values(&labels));
        Self {
            name: name.into(),
            is_unary: kind == "unary",
            started: STARTED.with_label_values(&labels),
            received: RECEIVED.with_label_values(&labels),
            sent: SENT.with_label_values(&labels),
            handled: CODES.map(|code| HANDLED.with_label_values(&[kind, service, name, code])),
            seconds: own.into_iter().chain(extensive).collect(),
            in_flight: (name == "Defragment").then(|| DEFRAGMENTING.clone()),
            request_type: match (service, name) {
                (_, "Compact") => Some("Compaction".into()),
                ("etcdserverpb.Auth", _) => {
                    Some(format!("Auth{}", name.trim_start_matches("Auth")))
                }
                ("etcdserverpb.KV" | "metastorepb.Batch", _)
                | (_, "LeaseGrant" | "LeaseRevoke" | "Alarm") => Some(name.into()),
                _ => None,
            },
            request_seconds: Default::default(),
            by_api_version: Default::default(),
        }
    }

    pub(super) fn start(&self, headers: &HeaderMap) {
        self.started.inc();
        self.in_flight.as_ref().inspect(|it| it.inc());
        let version = headers.get(const { HeaderName::from_static("client-api-version") });
        let at = version
            .and_then(|version| API_VERSIONS.iter().position(|it| version == it))
            .unwrap_or(0);
        let labels = || {
            [
                if self.is_unary { "unary" } else { "stream" },
                API_VERSIONS[at],
            ]
        };
        self.by_api_version[at]
            .get_or_init(|| CLIENT_REQUESTS.with_label_values(&labels()))
            .inc();
    }

    pub(super) fn finish(&self, code: Code, took: Duration, is_read_only_txn: bool) {
        let (seconds, is_ok) = (took.as_secs_f64(), code == Code::Ok);
        self.handled[code as usize].inc();
        self.in_flight.as_ref().inspect(|it| it.dec());
        self.seconds.iter().for_each(|it| it.observe(seconds));
        if let Some(name) = &self.request_type {
            let create = || {
                REQUEST_SECONDS.with_label_values(&[
                    if is_read_only_txn {
                        "ReadonlyTxn"
                    } else {
                        name
                    },
                    &is_ok.to_string(),
                ])
            };
            self.request_seconds[usize::from(is_read_only_txn)][usize::from(is_ok)]
                .get_or_init(create)
                .observe(seconds);
        }
    }
}
