//! Makes one member apply a different command than all others, as if a bit had flipped in its memory.
//!
//! The command is replaced in every message to that member, and restored in every message from it. Only that member has
//! the altered version, whether it is the leader or a follower.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use metastore_checkers::corruption::Reports;
use metastore_core::api::alarm::{Alarm, AlarmChange};
use metastore_core::api::auth::AuthChange;
use metastore_core::api::command::Request;
use metastore_core::raft::{MessageKind, PeerMessage};
use metastore_proto::etcdserverpb::compare::TargetUnion;
use metastore_proto::etcdserverpb::{Compare, LeaseGrantRequest, PutRequest, TxnRequest};
use metastore_proto::metastorepb::{PrefixQuota, Quotas};

use crate::cluster::network::Route;

/// The corrupt member, if there is one, and the members' reports of corruption.
#[derive(Default)]
pub(crate) struct Divergence {
    pub(crate) reports: RefCell<Reports>,
    /// The members from which a leader has withheld its snapshot, and that have not been sent one since.
    pub(crate) withheld_from: RefCell<BTreeSet<u64>>,
    flip: RefCell<Option<Flip>>,
    /// A snapshot to that member repairs it. Then it is not known who differs.
    is_unknown: Cell<bool>,
}

/// The two versions of a command, encoded.
struct Flip {
    member: u64,
    right: Vec<u8>,
    wrong: Vec<u8>,
}

/// What differs between the two versions.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Difference {
    Key,
    Value,
    LeaseId,
    LeaseTtl,
    /// The result of a transaction's compare. Neither branch writes anything.
    Branch,
    /// The name of a new role.
    Role,
    /// The size of a quota.
    Quota,
    /// The member that an alarm is about.
    Alarm,
}

impl Difference {
    pub(crate) const ALL: [Self; 8] = [
        Self::Key,
        Self::Value,
        Self::LeaseId,
        Self::LeaseTtl,
        Self::Branch,
        Self::Role,
        Self::Quota,
        Self::Alarm,
    ];

    /// The command with this bit, which is 0 or 1. No other request is like it.
    fn request(self, bit: u8) -> Request {
        let put = |key: u8, value: u8| {
            Request::Put(PutRequest {
                key: format!("flipped{key}").into(),
                value: vec![value],
                ..PutRequest::default()
            })
        };
        let grant = |id: u8, ttl: u8| {
            Request::LeaseGrant(LeaseGrantRequest {
                id: LEASE + i64::from(id),
                ttl: TTL_SECONDS + i64::from(ttl),
            })
        };
        match self {
            Self::Key => put(bit, 0),
            Self::Value => put(0, bit),
            Self::LeaseId => grant(bit, 0),
            Self::LeaseTtl => grant(0, bit),
            Self::Branch => Request::Txn(TxnRequest {
                compare: vec![Compare {
                    key: b"flipped".to_vec(),
                    target_union: Some(TargetUnion::Version(bit.into())),
                    ..Compare::default()
                }],
                ..TxnRequest::default()
            }),
            Self::Role => AuthChange::RoleAdd(format!("flipped{bit}")).into(),
            Self::Quota => Request::Quotas(Quotas {
                prefixes: vec![PrefixQuota {
                    prefix: b"flipped".to_vec(),
                    bytes: 1000 + u64::from(bit),
                }],
                ..Quotas::default()
            }),
            // This kind stops no request.
            Self::Alarm => Request::Alarm(AlarmChange {
                alarm: Alarm {
                    member_id: LEASE.unsigned_abs() + u64::from(bit),
                    ..Alarm::default()
                },
                is_active: true,
            }),
        }
    }
}

impl Divergence {
    /// Returns the command that `member` will apply incorrectly. It must be sent through a different member.
    pub(crate) fn begin(&self, member: u64, difference: Difference) -> Request {
        let [right, wrong] = [0, 1].map(|bit| {
            let mut bytes = Vec::new();
            difference.request(bit).encode(&mut bytes);
            bytes
        });
        self.flip.replace(Some(Flip {
            member,
            right,
            wrong,
        }));
        difference.request(0)
    }

    /// Whether the state of this member cannot be compared with the history.
    pub(crate) fn affects(&self, id: u64) -> bool {
        self.is_unknown()
            || self
                .flip
                .borrow()
                .as_ref()
                .is_some_and(|it| it.member == id)
    }

    /// Whether a snapshot has made it impossible to tell which member differs.
    pub(crate) fn is_unknown(&self) -> bool {
        self.is_unknown.get()
    }

    /// Stops comparing states with the history for the rest of the run.
    pub(crate) fn give_up(&self) {
        self.is_unknown.set(true);
    }

    /// The message as its receiver gets it.
    pub(crate) fn alter(&self, (from, to): Route, message: PeerMessage) -> PeerMessage {
        let flip = self.flip.borrow();
        let (old, new) = match &*flip {
            Some(flip) if flip.member == to => (&flip.right, &flip.wrong),
            Some(flip) if flip.member == from => (&flip.wrong, &flip.right),
            _ => return message,
        };
        if message.kind() == MessageKind::Chunk {
            if flip.as_ref().is_some_and(|it| it.member == to) {
                self.give_up();
            }
            return message;
        }
        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        while let Some(at) = bytes.windows(old.len()).position(|it| it == old) {
            bytes[at..at + old.len()].copy_from_slice(new);
        }
        PeerMessage::decode(&bytes).expect("both versions are valid and have the same length")
    }
}

const LEASE: i64 = 0x7a7a_7a7a_7a7a_7a70;
/// Longer than the rest of a run.
const TTL_SECONDS: i64 = 3600;
