//! The commands in the raft log.
//!
//! Applying a command must be deterministic, so anything that depends on a clock, on randomness or on local settings is
//! decided before the command is proposed. Commands reuse the protobuf messages of the API, which avoids a conversion
//! and preserves unknown enum values.

use std::fmt;
use std::sync::Arc;

use metastore_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    TxnRequest,
};
use metastore_proto::metastorepb::Quotas;
use prost::Message;
use prost::encoding::{WireType, decode_key, decode_varint, encode_varint, encoded_len_varint};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::api::alarm::AlarmChange;
use crate::api::auth::{AuthChange, AuthRequest, Caller, Credential, Login};
use crate::api::history::{Fork, Stamp};
use crate::api::lease::{LeaseExpiry, RemainingTimes};

/// A request to the replicated state.
///
/// The tags are part of the log format on disk. Never reuse one.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Request {
    /// Puts one key.
    #[prost(message, tag = "1")]
    Put(PutRequest),
    /// Deletes a range of keys.
    #[prost(message, tag = "2")]
    DeleteRange(DeleteRangeRequest),
    /// Runs one of two lists of operations, depending on compares.
    #[prost(message, tag = "3")]
    Txn(TxnRequest),
    /// Sets the compact revision.
    #[prost(message, tag = "4")]
    Compact(CompactionRequest),
    /// Publishes the name and the client URLs of a member.
    #[prost(message, tag = "5")]
    Publish(MemberAttributes),
    /// Grants a lease. The proposer has already chosen its id and TTL.
    #[prost(message, tag = "6")]
    LeaseGrant(LeaseGrantRequest),
    /// Revokes a lease at the request of a client and deletes its keys.
    #[prost(message, tag = "7")]
    LeaseRevoke(LeaseRevokeRequest),
    /// Revokes an expired lease and deletes its keys.
    #[prost(message, tag = "8")]
    LeaseExpire(LeaseExpiry),
    /// Records the remaining time of leases.
    #[prost(message, tag = "9")]
    LeaseRemaining(RemainingTimes),
    /// Changes users and roles.
    #[prost(message, tag = "10")]
    Auth(AuthRequest),
    /// Announces a simple token.
    #[prost(message, tag = "11")]
    Login(Login),
    /// Raises or disarms an alarm.
    #[prost(message, tag = "12")]
    Alarm(AlarmChange),
    /// Sets or removes prefix quotas and per-user rate limits.
    #[prost(message, tag = "13")]
    Quotas(Quotas),
    /// Begins a new history. Only a force writes this entry. (Tags 14 and 15 are used for the caller and
    /// the origin.)
    #[prost(message, tag = "16")]
    NewHistory(NewHistory),
    /// Records that a live migration to this cluster is complete.
    #[prost(message, tag = "17")]
    CutOver(CutOver),
    /// Records that the state of an added member has been compared with that of others.
    #[prost(message, tag = "18")]
    CopyChecked(CopyChecked),
    /// Records which voters do not answer the leader.
    #[prost(message, tag = "19")]
    Absence(Absence),
    /// Records that a member has taken the state for a backup.
    #[prost(message, tag = "20")]
    BackupStamp(Stamp),
}

/// Takes a member off [`ClusterState::unchecked`](crate::state::cluster::ClusterState::unchecked).
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct CopyChecked {
    /// The member, which proposes this itself.
    #[prost(fixed64, tag = "1")]
    pub member_id: u64,
}

/// Replaces [`ClusterState::absent`](crate::state::cluster::ClusterState::absent).
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Absence {
    /// The voters, in ascending order.
    #[prost(fixed64, repeated, tag = "1")]
    pub member_ids: Vec<u64>,
}

/// The end of a live migration. It takes effect only if the store is still at the revision that was verified.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct CutOver {
    /// The last revision of the source.
    #[prost(int64, tag = "1")]
    pub revision: i64,
}

/// Marks a fork in the log: other members may have continued the preceding log differently.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct NewHistory {
    /// The id of the new history: a nonzero random number.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// What was left behind.
    #[prost(message, required, tag = "2")]
    pub fork: Box<Fork>,
}

impl From<AuthChange> for Request {
    fn from(change: AuthChange) -> Self {
        Self::Auth(AuthRequest {
            change: Some(change),
        })
    }
}

/// The attributes that a member publishes when it starts.
#[derive(Clone, PartialEq, Eq, prost::Message, Serialize, Deserialize)]
pub struct MemberAttributes {
    /// The id of the member.
    #[prost(uint64, tag = "1")]
    pub member_id: u64,
    /// The name of the member.
    #[prost(string, tag = "2")]
    pub name: String,
    /// The advertised client URLs.
    #[prost(string, repeated, tag = "3")]
    pub client_urls: Vec<String>,
    /// The member's memory quota for keys, their history and leases, in bytes. 0 means no limit.
    #[prost(uint64, tag = "4")]
    pub memory_quota_bytes: u64,
    /// The highest cluster version that the member supports, or a lower one while it waits for the others.
    #[prost(uint32, tag = "5")]
    pub version: u32,
    /// The random id of the member's data directory.
    #[prost(uint64, tag = "6")]
    pub directory_id: u64,
    /// The member's `--quota-backend-bytes`. 0 if it has no such limit.
    #[prost(uint64, tag = "7")]
    pub backend_quota_bytes: u64,
    /// The member's [`MemberList`](super::join::MemberList). It is empty without `--initial-cluster-state auto`.
    #[prost(string, tag = "8")]
    pub member_list: String,
    /// The size of the store for which the member's disks have room, in bytes. It is 0 if they could not fill up soon.
    #[prost(uint64, tag = "9")]
    pub disk_quota_bytes: u64,
    /// Whether a disk of the member has a fault that further entries make worse.
    #[prost(bool, tag = "10")]
    pub has_broken_disk: bool,
}

/// Why a command could not be decoded.
#[derive(Debug, Clone, PartialEq)]
pub enum CommandError {
    /// Invalid protobuf.
    Malformed(prost::DecodeError),
    /// The request is of a kind that only newer releases know.
    Unknown,
    /// The bytes do not hold exactly one request.
    Misframed,
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(error) => write!(f, "malformed command: {error}"),
            Self::Unknown => f.write_str("unknown command, probably from a newer release"),
            Self::Misframed => f.write_str("the bytes do not contain exactly one command"),
        }
    }
}

impl std::error::Error for CommandError {}

/// The payload of a log entry. Clones share the request.
#[derive(Clone, PartialEq)]
pub struct Command {
    body: Arc<Body>,
    origin: Option<Origin>,
}

#[derive(PartialEq)]
struct Body {
    request: Request,
    caller: Caller,
    /// Of both, in bytes. Admission, the log and every peer ask for it.
    encoded_len: usize,
}

/// Identifies the member whose client sent a forwarded request. That member gets the result by applying the entry
/// itself. The origin has no effect on the replicated state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Origin {
    /// The member id.
    pub member: u64,
    /// The member's number for the proposal. Numbers are not reused after a restart.
    pub number: u64,
}

impl Command {
    /// Creates a command. The caller's permissions are checked when the entry is applied.
    pub fn new(request: Request, caller: Caller) -> Self {
        let encoded_len = caller_len(&caller) + request.encoded_len();
        Self {
            body: Arc::new(Body {
                request,
                caller,
                encoded_len,
            }),
            origin: None,
        }
    }

    /// Who made the request.
    pub fn caller(&self) -> &Caller {
        &self.body.caller
    }

    /// The request.
    pub fn request(&self) -> &Request {
        &self.body.request
    }

    /// The origin, if the request came from a client of another member.
    pub fn origin(&self) -> Option<Origin> {
        self.origin
    }

    /// Returns a copy of this command with the given origin.
    pub fn with_origin(&self, origin: Origin) -> Self {
        Self {
            body: Arc::clone(&self.body),
            origin: Some(origin),
        }
    }

    /// Size of the encoded command in bytes. The log, the peers and the request limit use it.
    pub fn encoded_len(&self) -> usize {
        let origin = self.origin.map_or(0, |_| ORIGIN_HEAD.len() + 16);
        origin + self.body.encoded_len
    }

    /// Encodes the command as protobuf.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.encoded_len());
        if let Some(origin) = self.origin {
            bytes.extend_from_slice(&ORIGIN_HEAD);
            bytes.extend_from_slice(&origin.member.to_le_bytes());
            bytes.extend_from_slice(&origin.number.to_le_bytes());
        }
        encode_caller(self.caller(), &mut bytes);
        self.request().encode(&mut bytes);
        bytes
    }

    /// Decodes a command. An empty or unknown request is an error: if this member skipped an entry that others applied,
    /// their states would diverge.
    ///
    /// The outer field is parsed by hand instead of through a wrapper message. Protobuf decoders limit the nesting
    /// depth, so an extra level could make a request that was accepted from a client undecodable in the log.
    pub fn decode(bytes: &[u8]) -> Result<Self, CommandError> {
        let (origin, rest) = split_origin(bytes)?;
        let (caller, mut rest) = split_caller(rest).ok_or(CommandError::Misframed)?;
        let (tag, wire_type) = decode_key(&mut rest).map_err(CommandError::Malformed)?;
        let length = decode_varint(&mut rest).map_err(CommandError::Malformed)?;
        if wire_type != WireType::LengthDelimited || length != rest.len() as u64 {
            return Err(CommandError::Misframed);
        }
        let request = match tag {
            1 => PutRequest::decode(rest).map(Request::Put),
            2 => DeleteRangeRequest::decode(rest).map(Request::DeleteRange),
            3 => TxnRequest::decode(rest).map(Request::Txn),
            4 => CompactionRequest::decode(rest).map(Request::Compact),
            5 => MemberAttributes::decode(rest).map(Request::Publish),
            6 => LeaseGrantRequest::decode(rest).map(Request::LeaseGrant),
            7 => LeaseRevokeRequest::decode(rest).map(Request::LeaseRevoke),
            8 => LeaseExpiry::decode(rest).map(Request::LeaseExpire),
            9 => RemainingTimes::decode(rest).map(Request::LeaseRemaining),
            10 => AuthRequest::decode(rest).map(Request::Auth),
            11 => Login::decode(rest).map(Request::Login),
            12 => AlarmChange::decode(rest).map(Request::Alarm),
            13 => Quotas::decode(rest).map(Request::Quotas),
            16 => NewHistory::decode(rest).map(Request::NewHistory),
            17 => CutOver::decode(rest).map(Request::CutOver),
            18 => CopyChecked::decode(rest).map(Request::CopyChecked),
            19 => Absence::decode(rest).map(Request::Absence),
            20 => Stamp::decode(rest).map(Request::BackupStamp),
            _ => return Err(CommandError::Unknown),
        };
        let request = request.map_err(CommandError::Malformed)?;
        if matches!(request, Request::Auth(AuthRequest { change: None })) {
            return Err(CommandError::Unknown);
        }
        Ok(Self {
            origin,
            ..Self::new(request, caller)
        })
    }
}

/// Splits the origin, if there is one, from the rest.
fn split_origin(bytes: &[u8]) -> Result<(Option<Origin>, &[u8]), CommandError> {
    let Some(origin_bytes) = bytes.strip_prefix(&ORIGIN_HEAD) else {
        return Ok((None, bytes));
    };
    let (member, rest) = split_number(origin_bytes).ok_or(CommandError::Misframed)?;
    let (number, rest) = split_number(rest).ok_or(CommandError::Misframed)?;
    Ok((Some(Origin { member, number }), rest))
}

fn split_number(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let (number, rest) = bytes.split_first_chunk()?;
    Some((u64::from_le_bytes(*number), rest))
}

/// The kind of a caller, its auth revision and its name. An anonymous caller is left out.
fn caller_fields(caller: &Caller) -> Option<(u8, u64, &str)> {
    Some(match caller {
        Caller::Anonymous => return None,
        Caller::InvalidToken => (1, 0, ""),
        Caller::Server => (2, 0, ""),
        Caller::User(name, Credential::Certificate) => (3, 0, name),
        Caller::User(name, Credential::Login(revision)) => (4, *revision, name),
        Caller::User(name, Credential::Jwt(revision)) => (5, *revision, name),
    })
}

fn caller_len(caller: &Caller) -> usize {
    caller_fields(caller).map_or(0, |(_, _, name)| {
        let length = CALLER_FIXED_BYTES + name.len();
        1 + encoded_len_varint(length as u64) + length
    })
}

fn encode_caller(caller: &Caller, bytes: &mut Vec<u8>) {
    if let Some((kind, revision, name)) = caller_fields(caller) {
        bytes.push(CALLER_KEY);
        encode_varint((CALLER_FIXED_BYTES + name.len()) as u64, bytes);
        bytes.push(kind);
        bytes.extend_from_slice(&revision.to_le_bytes());
        bytes.extend_from_slice(name.as_bytes());
    }
}

fn split_caller(bytes: &[u8]) -> Option<(Caller, &[u8])> {
    let Some(mut rest) = bytes.strip_prefix(&[CALLER_KEY]) else {
        return Some((Caller::Anonymous, bytes));
    };
    let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
    let (fields, rest) = rest.split_at_checked(length)?;
    let (kind, fields) = fields.split_first()?;
    let (revision, name) = split_number(fields)?;
    let name = std::str::from_utf8(name).ok()?;
    let caller = match kind {
        1 => Caller::InvalidToken,
        2 => Caller::Server,
        3 => Caller::User(name.into(), Credential::Certificate),
        4 => Caller::User(name.into(), Credential::Login(revision)),
        5 => Caller::User(name.into(), Credential::Jwt(revision)),
        _ => return None,
    };
    Some((caller, rest))
}

/// Tag 14 with a length: one byte for the kind, the little-endian auth revision, and the name.
const CALLER_KEY: u8 = 0x72;
const CALLER_FIXED_BYTES: usize = 9;

/// Tag 15 with 16 bytes: member and number, both little-endian.
const ORIGIN_HEAD: [u8; 2] = [0x7a, 16];

impl From<Request> for Command {
    /// A request of an anonymous caller.
    fn from(request: Request) -> Self {
        Self::new(request, Caller::Anonymous)
    }
}

impl fmt::Debug for Command {
    /// Prints only the kind of request, because keys and values may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.request() {
            Request::Put(_) => "put",
            Request::DeleteRange(_) => "delete_range",
            Request::Txn(_) => "txn",
            Request::Compact(_) => "compact",
            Request::Publish(_) => "publish",
            Request::LeaseGrant(_) => "lease_grant",
            Request::LeaseRevoke(_) => "lease_revoke",
            Request::LeaseExpire(_) => "lease_expire",
            Request::LeaseRemaining(_) => "lease_remaining",
            Request::Auth(_) => "auth",
            Request::Login(_) => "login",
            Request::Alarm(_) => "alarm",
            Request::Quotas(_) => "quotas",
            Request::NewHistory(_) => "new_history",
            Request::CutOver(_) => "cut_over",
            Request::CopyChecked(_) => "copy_checked",
            Request::Absence(_) => "absence",
            Request::BackupStamp(_) => "backup_stamp",
        })
    }
}

impl Serialize for Command {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.encode())
    }
}

impl<'de> Deserialize<'de> for Command {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Bytes;
        impl de::Visitor<'_> for Bytes {
            type Value = Command;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an encoded command")
            }
            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Command, E> {
                Command::decode(bytes).map_err(E::custom)
            }
        }
        deserializer.deserialize_bytes(Bytes)
    }
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::RequestOp;
    use metastore_proto::etcdserverpb::request_op::Request as Op;

    use super::*;

    #[test]
    fn commands_are_decoded_at_any_nesting_that_clients_may_send() {
        let mut txn = TxnRequest::default();
        let mut accepted = 0;
        for depth in 1..=60 {
            let nested = RequestOp {
                request: Some(Op::RequestTxn(txn)),
            };
            txn = TxnRequest {
                success: vec![nested],
                ..TxnRequest::default()
            };
            if TxnRequest::decode(&*txn.encode_to_vec()).is_ok() {
                accepted = depth;
                let command = Command::from(Request::Txn(txn.clone()));
                assert_eq!(
                    Command::decode(&command.encode()),
                    Ok(command),
                    "{depth} deep"
                );
            }
        }
        assert!(accepted >= 40, "the request decoder accepts deep nesting");
    }

    #[test]
    fn an_origin_is_encoded_without_changing_the_request() {
        let plain = Command::from(Request::Compact(CompactionRequest::default()));
        let origin = Origin {
            member: u64::MAX,
            number: 1 << 40,
        };
        let with_origin = plain.with_origin(origin);
        let bytes = with_origin.encode();
        assert_eq!(bytes.len(), with_origin.encoded_len());
        assert_eq!(bytes.len(), plain.encoded_len() + 18);
        let decoded = Command::decode(&bytes).expect("a command");
        assert_eq!(decoded.origin(), Some(origin));
        assert_eq!(decoded.request(), plain.request());
        assert_eq!(Command::decode(&plain.encode()), Ok(plain));
        for length in 0..bytes.len() {
            assert!(Command::decode(&bytes[..length]).is_err(), "{length}");
        }
        let twice = [&bytes[..18], &bytes[..]].concat();
        assert_eq!(Command::decode(&twice), Err(CommandError::Misframed));
    }

    #[test]
    fn a_command_is_exactly_one_request() {
        let bytes = Command::from(Request::Compact(CompactionRequest {
            revision: 7,
            physical: true,
        }))
        .encode();
        assert!(Command::decode(&bytes).is_ok());
        assert_eq!(
            Command::decode(&[&bytes[..], &bytes[..]].concat()),
            Err(CommandError::Misframed)
        );
        assert_eq!(Command::decode(&[0x7a, 0]), Err(CommandError::Unknown));
        assert!(Command::decode(&bytes[..bytes.len() - 1]).is_err());
        assert!(Command::decode(&[]).is_err());
    }
}
