//! Decodes arbitrary bytes as commands. Every command round-trips, and can be applied.

#![no_main]

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use metastore_core::api::command::{Command, MemberAttributes, Request};
use metastore_core::api::lease::{LeaseExpiry, RemainingTime, RemainingTimes};
use metastore_core::api::validate::{self, TxnLimits};
use metastore_core::state::State;
use metastore_fuzz::{Delete, Put, Txn};
use metastore_proto::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest, TxnRequest,
};
use prost::Message as _;

#[derive(Arbitrary, Debug)]
enum Op {
    Raw(Vec<u8>),
    Put(Put),
    Delete(Delete),
    Txn(Txn),
    Compact {
        revision: i8,
        physical: bool,
    },
    Publish {
        member: u8,
        name: String,
        urls: Vec<String>,
    },
    Grant {
        id: i8,
        ttl: i64,
    },
    Revoke(i8),
    Expire {
        id: i8,
        granted_index: u8,
    },
    Remaining(Vec<(i8, u8, i64)>),
}

impl Op {
    fn command(self) -> Option<Command> {
        let request = match self {
            Op::Raw(bytes) => return Command::decode(&bytes).ok(),
            Op::Put(put) => Request::Put(put.request()),
            Op::Delete(delete) => Request::DeleteRange(delete.request()),
            Op::Txn(txn) => Request::Txn(off_the_wire(&txn.request())?),
            Op::Compact { revision, physical } => Request::Compact(CompactionRequest {
                revision: revision.into(),
                physical,
            }),
            Op::Publish { member, name, urls } => Request::Publish(MemberAttributes {
                member_id: member.into(),
                name,
                client_urls: urls,
                ..MemberAttributes::default()
            }),
            Op::Grant { id, ttl } => Request::LeaseGrant(LeaseGrantRequest { id: id.into(), ttl }),
            Op::Revoke(id) => Request::LeaseRevoke(LeaseRevokeRequest { id: id.into() }),
            Op::Expire { id, granted_index } => Request::LeaseExpire(LeaseExpiry {
                id: id.into(),
                granted_index: granted_index.into(),
            }),
            Op::Remaining(times) => Request::LeaseRemaining(RemainingTimes {
                leases: times
                    .into_iter()
                    .map(|(id, granted_index, seconds)| RemainingTime {
                        id: id.into(),
                        granted_index: granted_index.into(),
                        seconds,
                    })
                    .collect(),
            }),
        };
        Some(request.into())
    }
}

/// The transaction as a server decodes it. `None` if it is nested too deeply.
fn off_the_wire(request: &TxnRequest) -> Option<TxnRequest> {
    TxnRequest::decode(request.encode_to_vec().as_slice()).ok()
}

/// Whether the request passes validation. Only such requests are applied.
fn admitted(command: &Command) -> bool {
    let limits = TxnLimits::default();
    match command.request() {
        Request::Put(put) => validate::put(put, &limits).is_ok(),
        Request::DeleteRange(delete) => validate::delete_range(delete, &limits).is_ok(),
        Request::Txn(txn) => validate::txn(txn, &limits).is_ok(),
        Request::Compact(_)
        | Request::Publish(_)
        | Request::NewHistory(_)
        | Request::CopyChecked(_)
        | Request::Absence(_)
        | Request::BackupStamp(_)
        | Request::CutOver(_)
        | Request::LeaseGrant(_)
        | Request::LeaseRevoke(_)
        | Request::LeaseExpire(_)
        | Request::LeaseRemaining(_)
        | Request::Auth(_)
        | Request::Login(_)
        | Request::Alarm(_)
        | Request::Quotas(_) => true,
    }
}

fuzz_target!(|ops: Vec<Op>| {
    let (mut state, mut other) = (State::new(), State::new());
    let mut index = 0;
    for command in ops.into_iter().filter_map(Op::command) {
        let bytes = command.encode();
        assert_eq!(bytes.len(), command.encoded_len(), "the announced length");
        let again = Command::decode(&bytes).expect("what was just encoded");
        assert_eq!(again, command);
        if admitted(&command) {
            let outcome = state.apply(index, &command);
            assert_eq!(
                other.apply(index, &again),
                outcome,
                "equal commands, equal outcomes"
            );
            index += 1;
        }
    }
    state.validate();
    assert_eq!(state.hash(), other.hash());
});
