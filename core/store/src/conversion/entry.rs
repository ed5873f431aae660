//! Decodes the entries of etcd's raft log. The field numbers are those of `raft_internal.proto` and `raft.proto`.

use std::io;

use base64::prelude::{BASE64_STANDARD, Engine};
use metastore_proto::etcdserverpb::alarm_request::AlarmAction;
use metastore_proto::etcdserverpb::{
    AlarmRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
};
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint};

use crate::api::alarm::{Alarm, AlarmChange};
use crate::api::auth::{AuthChange, UserPassword};
use crate::api::command::Request;
use crate::api::lease::{RemainingTime, RemainingTimes};
use crate::etcd_snapshot::invalid;

const HEADER: u32 = 100;
/// The kind of an entry that changes the membership.
pub(super) const CONF_CHANGE: i32 = 1;

#[derive(Message)]
pub(super) struct Entry {
    /// 0 for a request, and 1 for a change of the membership.
    #[prost(int32, tag = "1")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "2")]
    pub(super) term: u64,
    #[prost(uint64, tag = "3")]
    pub(super) index: u64,
    #[prost(bytes = "vec", tag = "4")]
    pub(super) data: Vec<u8>,
}

pub(super) enum Change {
    Request(Header, Request),
    Membership(ConfChange),
}

/// Who made a request.
#[derive(Message)]
pub(super) struct Header {
    #[prost(string, tag = "2")]
    pub(super) user: String,
    #[prost(uint64, tag = "3")]
    pub(super) auth_revision: u64,
}

#[derive(Message)]
pub(super) struct ConfChange {
    #[prost(int32, tag = "2")]
    pub(super) kind: i32,
    #[prost(uint64, tag = "3")]
    pub(super) member_id: u64,
    /// The member as JSON.
    #[prost(bytes = "vec", tag = "4")]
    pub(super) context: Vec<u8>,
}

/// A request to the v2 store, in which etcd 3.5 also keeps its members and its version.
#[derive(Message)]
struct V2Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
}

#[derive(Message)]
struct LeaseCheckpoints(#[prost(message, repeated, tag = "1")] Vec<LeaseCheckpoint>);

/// The id of a lease and its remaining seconds.
#[derive(Message)]
struct LeaseCheckpoint(
    #[prost(int64, tag = "1")] i64,
    #[prost(int64, tag = "2")] i64,
);

/// Returns `None` for an entry that changes nothing that a conversion keeps.
pub(super) fn decode(entry: &Entry) -> io::Result<Option<Change>> {
    let mut rest = &entry.data[..];
    match entry.kind {
        0 => {}
        CONF_CHANGE => return Ok(Some(Change::Membership(Message::decode(rest)?))),
        kind => return Err(invalid(format!("it has the unknown type {kind}"))),
    }
    let (mut header, mut request) = (Header::default(), None);
    while !rest.is_empty() {
        let ((tag, wire_type), number) = (decode_key(&mut rest)?, decode_varint(&mut rest)?);
        if (tag, wire_type) == (1, WireType::Varint) {
            continue;
        }
        let length = usize::try_from(number)
            .ok()
            .filter(|_| wire_type == WireType::LengthDelimited);
        let field = length
            .and_then(|it| rest.split_off(..it))
            .ok_or_else(|| invalid("it is not a request"))?;
        match tag {
            HEADER => header = Message::decode(field)?,
            // A v2 request is either this field, or the whole entry with its method in this field.
            2 if field.iter().all(u8::is_ascii_uppercase) => {
                return check_v2(&entry.data).map(|()| None);
            }
            2 => check_v2(field)?,
            _ if request.is_some() => return Err(invalid("it has several requests")),
            _ => request = decode_request(tag, field)?,
        }
    }
    Ok(request.map(|it| Change::Request(header, it)))
}

fn check_v2(bytes: &[u8]) -> io::Result<()> {
    let V2Request { method, path } = Message::decode(bytes)?;
    match ["SYNC", "QGET"].contains(&&*method) || path.starts_with("/0/") {
        true => Ok(()),
        false => Err(invalid(
            "it writes to the v2 store, which MetaStore does not have",
        )),
    }
}

fn decode_request(tag: u32, bytes: &[u8]) -> io::Result<Option<Request>> {
    Ok(Some(match tag {
        4 => Request::Put(Message::decode(bytes)?),
        5 => Request::DeleteRange(Message::decode(bytes)?),
        6 => Request::Txn(Message::decode(bytes)?),
        7 => Request::Compact(Message::decode(bytes)?),
        8 => Request::LeaseGrant(Message::decode(bytes)?),
        9 => Request::LeaseRevoke(Message::decode(bytes)?),
        10 => return Ok(alarm(&Message::decode(bytes)?)),
        11 => {
            let time = |LeaseCheckpoint(id, seconds)| RemainingTime {
                id,
                granted_index: 0,
                seconds,
            };
            let leases = LeaseCheckpoints::decode(bytes)?
                .0
                .into_iter()
                .map(time)
                .collect();
            Request::LeaseRemaining(RemainingTimes { leases })
        }
        1000 | 1011 => AuthChange::SetEnabled(tag == 1000).into(),
        1100 => {
            let add = AuthUserAddRequest::decode(bytes)?;
            let has_password = !add.options.is_some_and(|it| it.no_password);
            let hash = has_password
                .then(|| hash(&add.password, &add.hashed_password))
                .transpose()?;
            AuthChange::UserAdd(UserPassword {
                name: add.name,
                hash,
            })
            .into()
        }
        // A message with one name in field 1 is encoded like a string.
        1101 => AuthChange::UserDelete(Message::decode(bytes)?).into(),
        1103 => {
            let change = AuthUserChangePasswordRequest::decode(bytes)?;
            let hash = Some(hash(&change.password, &change.hashed_password)?);
            AuthChange::UserChangePassword(UserPassword {
                name: change.name,
                hash,
            })
            .into()
        }
        1104 => AuthChange::UserGrantRole(Message::decode(bytes)?).into(),
        1105 => AuthChange::UserRevokeRole(Message::decode(bytes)?).into(),
        1200 => AuthChange::RoleAdd(Message::decode(bytes)?).into(),
        1201 => AuthChange::RoleDelete(Message::decode(bytes)?).into(),
        1203 => AuthChange::RoleGrantPermission(Message::decode(bytes)?).into(),
        1204 => AuthChange::RoleRevokePermission(Message::decode(bytes)?).into(),
        // These read, log a user in, or set etcd's version or the attributes of a member.
        3 | 1012 | 1013 | 1102 | 1106 | 1107 | 1202 | 1300..=1302 | 9900 => return Ok(None),
        _ => {
            return Err(invalid(format!(
                "it has a request of the unknown kind {tag}"
            )));
        }
    }))
}

fn alarm(request: &AlarmRequest) -> Option<Request> {
    (request.action() != AlarmAction::Get).then(|| {
        Request::Alarm(AlarmChange {
            alarm: Alarm {
                member_id: request.member_id,
                kind: request.alarm,
                ..Alarm::default()
            },
            is_active: request.action() == AlarmAction::Activate,
        })
    })
}

fn hash(plain: &str, hashed: &str) -> io::Result<Vec<u8>> {
    let decoded = BASE64_STANDARD
        .decode(hashed)
        .ok()
        .filter(|it| plain.is_empty() || !it.is_empty());
    decoded.ok_or_else(|| invalid("it has a password without a valid hash"))
}
