//! Admission: decides whether a client request is rejected, served locally, needs a read index, or is proposed. The
//! server and the simulator share this code.

use std::time::Duration;

use metastore_proto::etcdserverpb::RangeRequest;

use crate::api::auth::Caller;
use crate::api::command::{Command, Request};
use crate::api::error::{AuthError, KvError, SpaceError};
use crate::api::key::KeyRange;
use crate::api::validate::{self, TxnLimits};
use crate::auth::Access;
use crate::mvcc::txn;
use crate::state::published::Published;

/// What a client wants to do.
#[derive(Debug, Clone, Copy)]
pub enum Operation<'a> {
    /// Reads a range.
    Range(&'a RangeRequest, &'a Caller),
    /// Reads a range as a stream.
    RangeStream(&'a RangeRequest, &'a Caller),
    /// Reads another part of the published state, such as the member list. The request's handler checks permissions.
    Read {
        /// Whether the read may be served from a stale view.
        serializable: bool,
    },
    /// Runs a command. A read-only transaction is treated as a read.
    Command(&'a Command),
    /// Runs the transaction of a batch. Unlike with `Command`, the number of operations is not limited.
    Batch(&'a Command),
}

impl Operation<'_> {
    /// Checks the caller's permissions. A read must be checked again in the view that serves it.
    ///
    /// # Errors
    /// See [`Published::authorize`].
    pub fn authorize(self, published: &Published) -> Result<(), AuthError> {
        match self {
            Self::Range(request, caller) | Self::RangeStream(request, caller) => published
                .authorize(
                    caller,
                    Access::Read(KeyRange::new(&request.key, &request.range_end)),
                ),
            Self::Read { .. } => Ok(()),
            Self::Command(command) | Self::Batch(command) => {
                published.authorize(command.caller(), Access::Execute(command.request()))
            }
        }
    }
}

/// The limits on one request.
#[derive(Debug, Clone, Copy)]
pub struct AdmissionLimits {
    /// The maximum encoded size of a proposed request, in bytes.
    pub request_bytes_max: u64,
    /// Limits on the shape of transactions.
    pub shape: TxnLimits,
}

/// Why a request was not admitted. The request had no effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdmissionError {
    /// The request is malformed, whatever the state of the store.
    Invalid(KvError),
    /// The request exceeds [`AdmissionLimits::request_bytes_max`].
    TooLarge,
    /// The cluster version is too low for this request.
    NotCapable,
    /// The write would exceed a quota, according to this view.
    NoSpace(SpaceError),
    /// The caller lacks permission in this view. If the view may be stale, try again after a read index.
    Denied(AuthError),
}

/// How an admitted request is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// Serve the request from the published view.
    View,
    /// Wait for a read index, then serve the request from the published view.
    ReadIndex,
    /// Propose the request through raft.
    Propose,
}

/// Checks an operation and decides how it is served.
///
/// # Errors
/// The first variant of [`AdmissionError`] that applies, with two exceptions. As in etcd, an invalid token is reported
/// right after validation. A missing permission is reported before an exceeded prefix or lease quota, and before a lack
/// of space that would raise an alarm.
pub fn admit(
    operation: Operation<'_>,
    published: &Published,
    limits: &AdmissionLimits,
) -> Result<Admission, AdmissionError> {
    validate(operation, &limits.shape).map_err(AdmissionError::Invalid)?;
    let authorized = operation
        .authorize(published)
        .map_err(AdmissionError::Denied);
    if let Err(error @ AdmissionError::Denied(AuthError::InvalidToken)) = authorized {
        return Err(error);
    }
    let serializable = match operation {
        Operation::Range(request, _) | Operation::RangeStream(request, _) => request.serializable,
        Operation::Read { serializable } => serializable,
        Operation::Command(command) | Operation::Batch(command) => match command.request() {
            Request::Txn(request) if txn::is_read_only(request) => txn::is_serializable(request),
            _ if command.encoded_len() as u64 > limits.request_bytes_max => {
                return Err(AdmissionError::TooLarge);
            }
            request if !published.cluster.supports(request) => {
                return Err(AdmissionError::NotCapable);
            }
            _ => return admit_write(command, published, authorized),
        },
    };
    authorized?;
    Ok(match serializable || published.reads_need_no_quorum {
        true => Admission::View,
        false => Admission::ReadIndex,
    })
}

/// Apply decides about space. This only spares the log a write that would be refused there without any effect.
fn admit_write(
    command: &Command,
    published: &Published,
    authorized: Result<(), AdmissionError>,
) -> Result<Admission, AdmissionError> {
    let space = published.space();
    match space.check(command) {
        // Only its entry raises the alarm, so a caller without the permission cannot.
        Err(error) if space.alarm_after(command, &error).is_some() => authorized?,
        // These tell something about a tenant. As in etcd, a full store is reported before a missing permission.
        Err(error @ (SpaceError::Prefix(_) | SpaceError::Leases)) => {
            return authorized.and(Err(AdmissionError::NoSpace(error)));
        }
        Err(error) => return Err(AdmissionError::NoSpace(error)),
        Ok(()) => authorized?,
    }
    Ok(Admission::Propose)
}

fn validate(operation: Operation<'_>, limits: &TxnLimits) -> Result<(), KvError> {
    match operation {
        Operation::Range(request, _) => validate::range(request, limits),
        Operation::RangeStream(request, _) => validate::range_stream(request, limits),
        Operation::Read { .. } => Ok(()),
        Operation::Batch(command) => validate(
            Operation::Command(command),
            &TxnLimits {
                txn_operations_max: usize::MAX,
            },
        ),
        Operation::Command(command) => match command.request() {
            Request::Put(request) => validate::put(request, limits),
            Request::DeleteRange(request) => validate::delete_range(request, limits),
            Request::Txn(request) => validate::txn(request, limits),
            _ => Ok(()),
        },
    }
}

/// The minimum lease TTL in seconds. A lease must outlive a leader change, so this is 1.5 election timeouts, rounded
/// down to whole heartbeats and then up to whole seconds.
pub fn lease_ttl_seconds_min(heartbeat: Duration, election_timeout: Duration) -> i64 {
    let heartbeats = election_timeout.as_millis() / heartbeat.as_millis();
    let millis = heartbeats * 3 / 2 * heartbeat.as_millis();
    i64::try_from(millis.div_ceil(1000))
        .unwrap_or(i64::MAX)
        .max(1)
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::request_op::Request as Op;
    use metastore_proto::etcdserverpb::{AlarmType, PutRequest, RequestOp, TxnRequest};

    use super::*;
    use crate::api::alarm::Alarm;
    use crate::mvcc::Store;
    use crate::state::quota::Limit;

    const LIMITS: AdmissionLimits = AdmissionLimits {
        request_bytes_max: 2000,
        shape: TxnLimits {
            txn_operations_max: 1,
        },
    };

    fn put(key: &str, bytes: usize) -> PutRequest {
        PutRequest {
            key: key.into(),
            value: vec![0; bytes],
            ..PutRequest::default()
        }
    }

    fn run(published: &Published, request: Request) -> Result<Admission, AdmissionError> {
        admit(Operation::Command(&request.into()), published, &LIMITS)
    }

    #[test]
    fn validity_comes_before_size_and_size_before_the_quota() {
        let mut published = Published::at_start(Store::new().view(), 0);
        published.limits.backend = Some(Limit {
            member: 1,
            bytes: 1000,
        });
        // Without an alarm, a write that does not fit is proposed, so that its rejection raises one.
        published.cluster.alarms.push(Alarm {
            kind: AlarmType::Nospace.into(),
            until_bytes: Some(0),
            refused_bytes: 1500,
            ..Alarm::default()
        });
        for (key, bytes, expected) in [
            ("", 3000, Err(AdmissionError::Invalid(KvError::EmptyKey))),
            ("a", 3000, Err(AdmissionError::TooLarge)),
            ("a", 1500, Err(AdmissionError::NoSpace(SpaceError::Backend))),
            ("a", 1, Ok(Admission::Propose)),
        ] {
            assert_eq!(run(&published, Request::Put(put(key, bytes))), expected);
        }
    }

    #[test]
    fn only_a_serializable_read_or_a_single_voter_does_without_a_read_index() {
        let mut published = Published::at_start(Store::new().view(), 0);
        let txn = |request| TxnRequest {
            success: vec![RequestOp {
                request: Some(request),
            }],
            ..TxnRequest::default()
        };
        let range = |serializable| {
            txn(Op::RequestRange(RangeRequest {
                key: b"a".to_vec(),
                serializable,
                ..RangeRequest::default()
            }))
        };
        let put = txn(Op::RequestPut(put("a", 0)));
        let needs = |published: &Published| {
            let txns = [&range(true), &range(false), &put];
            txns.map(|txn| run(published, Request::Txn(txn.clone())).expect("admitted"))
        };
        let expected = [Admission::View, Admission::ReadIndex, Admission::Propose];
        assert_eq!(needs(&published), expected);
        let read = Operation::Read {
            serializable: false,
        };
        assert_eq!(admit(read, &published, &LIMITS), Ok(Admission::ReadIndex));
        published.reads_need_no_quorum = true;
        let expected = [Admission::View, Admission::View, Admission::Propose];
        assert_eq!(needs(&published), expected);
    }

    #[test]
    fn the_shortest_ttl_is_counted_in_whole_heartbeats() {
        let shortest = |heartbeat, election| {
            let time = Duration::from_millis;
            lease_ttl_seconds_min(time(heartbeat), time(election))
        };
        assert_eq!(shortest(100, 1000), 2);
        // 13 heartbeats fit, 19 are one and a half of them.
        assert_eq!(shortest(100, 1390), 2);
        assert_eq!(shortest(100, 1400), 3);
        assert_eq!(shortest(10, 50), 1);
        assert_eq!(shortest(10_000, 50_000), 70);
    }
}
