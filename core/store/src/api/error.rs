//! The errors of client requests.
//!
//! `Display` produces etcd's exact text, which clients match to recover the typed error. The exceptions are the
//! variants of [`RequestError`] about leaders, timeouts, overload and shutdown, which the server translates.

use std::fmt;

use serde::{Deserialize, Serialize};

/// An error of a key-value request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum KvError {
    /// A request, operation or compare has an empty key.
    EmptyKey,
    /// `ignore_value` or `ignore_lease` on a missing key, or a transaction operation that is not set.
    KeyNotFound,
    /// `ignore_value` together with a value.
    ValueProvided,
    /// `ignore_lease` together with a lease.
    LeaseProvided,
    /// A transaction has too many operations or compares. Nested transactions count against the same limit.
    TooManyOperations,
    /// A transaction puts a key twice, or puts a key that it may also delete.
    DuplicateKey,
    /// Unknown sort order or sort target.
    InvalidSortOption,
    /// The revision was compacted.
    Compacted,
    /// The revision does not exist yet.
    FutureRevision,
    /// A put names a lease that does not exist.
    LeaseNotFound,
    /// A range stream requests an order other than by key.
    StreamSortUnsupported,
    /// A range stream requests a revision filter.
    StreamFilterUnsupported,
    /// A read needs a value that is damaged on this member. No log entry has this result.
    Unreadable,
}

impl fmt::Display for KvError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            KvError::EmptyKey => "etcdserver: key is not provided",
            KvError::KeyNotFound => "etcdserver: key not found",
            KvError::ValueProvided => "etcdserver: value is provided",
            KvError::LeaseProvided => "etcdserver: lease is provided",
            KvError::TooManyOperations => "etcdserver: too many operations in txn request",
            KvError::DuplicateKey => "etcdserver: duplicate key given in txn request",
            KvError::InvalidSortOption => "etcdserver: invalid sort option",
            KvError::Compacted => "etcdserver: mvcc: required revision has been compacted",
            KvError::FutureRevision => "etcdserver: mvcc: required revision is a future revision",
            KvError::LeaseNotFound => "etcdserver: requested lease not found",
            KvError::Unreadable => "a value is damaged on this member",
            KvError::StreamSortUnsupported => "RangeStream does not support custom sort orders",
            KvError::StreamFilterUnsupported => "RangeStream does not support revision filters",
        })
    }
}

impl std::error::Error for KvError {}

/// An error of a lease request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeaseError {
    /// There is no lease with this id.
    NotFound,
    /// The id is in use.
    Exists,
    /// The time to live exceeds [`crate::api::lease::TTL_SECONDS_MAX`].
    TtlTooLarge,
}

impl fmt::Display for LeaseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotFound => "etcdserver: requested lease not found",
            Self::Exists => "etcdserver: lease already exists",
            Self::TtlTooLarge => "etcdserver: too large lease TTL",
        })
    }
}

impl std::error::Error for LeaseError {}

/// An error of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipError {
    /// The id is in use.
    IdExists,
    /// Another member has one of the peer URLs.
    UrlExists,
    /// The member does not exist, or was removed.
    NotFound,
    /// Only learners can be promoted.
    NotLearner,
    /// The learner is too far behind the leader.
    NotInSync,
    /// The maximum number of learners is reached.
    TooManyLearners,
    /// Too few of the voters after the change have ever started to form a quorum.
    NotEnoughStarted,
    /// Too few voters are connected to the leader.
    Unhealthy,
}

impl fmt::Display for MembershipError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::IdExists => "etcdserver: member ID already exist",
            Self::UrlExists => "etcdserver: Peer URLs already exists",
            Self::NotFound => "etcdserver: member not found",
            Self::NotLearner => "etcdserver: can only promote a learner member",
            Self::NotInSync => {
                "etcdserver: can only promote a learner member which is in sync with leader"
            }
            Self::TooManyLearners => "etcdserver: too many learner members in cluster",
            Self::NotEnoughStarted => {
                "etcdserver: re-configuration failed due to not enough started members"
            }
            Self::Unhealthy => "etcdserver: unhealthy cluster",
        })
    }
}

impl std::error::Error for MembershipError {}

/// An error of a leader transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferError {
    /// This member is not the leader.
    NotLeader,
    /// The target does not exist or is not a voter.
    BadTransferee,
    /// The target did not become leader in time.
    TooLong,
}

impl fmt::Display for TransferError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotLeader => "etcdserver: not leader",
            Self::BadTransferee => "etcdserver: bad leader transferee",
            Self::TooLong => "etcdserver: request timed out, leader transfer took too long",
        })
    }
}

impl std::error::Error for TransferError {}

/// An error of authentication, of authorization, or of a change of users and roles.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthError {
    /// The caller is anonymous, or the name of a new user is empty.
    UserEmpty,
    /// The token is unknown, forged or no longer valid.
    InvalidToken,
    /// The JWT was issued at a different auth revision. The client must log in again.
    OldRevision,
    /// The user lacks a permission, or the role root.
    PermissionDenied,
    /// A login while auth is disabled.
    NotEnabled,
    /// A login with an unknown name or a wrong password.
    AuthFailed,
    /// A login of a user who has only a certificate.
    NoPasswordUser,
    /// Auth cannot be enabled without the user root.
    RootUserMissing,
    /// Auth cannot be enabled unless the user root has the role root.
    RootRoleMissing,
    /// The name of a new user is in use.
    UserExists,
    /// There is no user of this name.
    UserNotFound,
    /// A new role has no name.
    RoleEmpty,
    /// The name of a new role is in use.
    RoleExists,
    /// There is no role of this name.
    RoleNotFound,
    /// The user does not have the role that is revoked.
    RoleNotGranted,
    /// A grant names no permission.
    PermissionNotGiven,
    /// The role does not have the permission that is revoked.
    PermissionNotGranted,
    /// The change would lock root out, or a permission has no valid range.
    InvalidManagement,
}

impl fmt::Display for AuthError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UserEmpty => "etcdserver: user name is empty",
            Self::InvalidToken => "etcdserver: invalid auth token",
            Self::OldRevision => "etcdserver: revision of auth store is old",
            Self::PermissionDenied => "etcdserver: permission denied",
            Self::NotEnabled => "etcdserver: authentication is not enabled",
            Self::AuthFailed => "etcdserver: authentication failed, invalid user ID or password",
            Self::NoPasswordUser => {
                "auth: authentication failed, password was given for no password user"
            }
            Self::RootUserMissing => "etcdserver: root user does not exist",
            Self::RootRoleMissing => "etcdserver: root user does not have root role",
            Self::UserExists => "etcdserver: user name already exists",
            Self::UserNotFound => "etcdserver: user name not found",
            Self::RoleEmpty => "etcdserver: role name is empty",
            Self::RoleExists => "etcdserver: role name already exists",
            Self::RoleNotFound => "etcdserver: role name not found",
            Self::RoleNotGranted => "etcdserver: role is not granted to the user",
            Self::PermissionNotGiven => "etcdserver: permission not given",
            Self::PermissionNotGranted => "etcdserver: permission is not granted to the role",
            Self::InvalidManagement => "etcdserver: invalid auth management",
        })
    }
}

impl std::error::Error for AuthError {}

/// The limit that a request would exceed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpaceError {
    /// The store has reached the backend quota of a voter.
    Backend,
    /// The state would not fit into the memory of a voter.
    Memory,
    /// An operator has raised a NOSPACE alarm.
    Alarm,
    /// This user's leases have used up their budget, which is a fixed fraction of the quota.
    Leases,
    /// A prefix has reached its quota.
    Prefix(Box<PrefixFull>),
}

/// A write would exceed the quota of a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefixFull {
    /// The prefix.
    pub prefix: Vec<u8>,
    /// The bytes currently stored under the prefix.
    pub used_bytes: u64,
    /// The quota of the prefix, in bytes.
    pub allowed_bytes: u64,
    /// Bytes that the write may add.
    pub charge: u64,
}

const SPACE_EXCEEDED: &str = "etcdserver: mvcc: database space exceeded";

impl fmt::Display for SpaceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Prefix(full) = self else {
            return f.write_str(SPACE_EXCEEDED);
        };
        write!(
            f,
            "etcdserver: mvcc: quota of prefix \"{}\" exceeded: {} bytes used, {} allowed, {} more requested",
            full.prefix.escape_ascii(),
            full.used_bytes,
            full.allowed_bytes,
            full.charge
        )
    }
}

impl std::error::Error for SpaceError {}

/// Why applying an entry failed. Every member gets the same error. The entry changed nothing, except that it may have
/// raised the NOSPACE alarm.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ApplyError {
    /// An error of a key-value request.
    Kv(KvError),
    /// An error of a lease request.
    Lease(LeaseError),
    /// An error of a membership request.
    Membership(MembershipError),
    /// The caller lacks permission, or a change to users and roles is invalid.
    Auth(AuthError),
    /// A CORRUPT alarm is raised.
    Corrupt,
    /// The entry would exceed a quota.
    NoSpace(SpaceError),
}

impl From<AuthError> for ApplyError {
    fn from(error: AuthError) -> Self {
        Self::Auth(error)
    }
}

impl From<KvError> for ApplyError {
    fn from(error: KvError) -> Self {
        Self::Kv(error)
    }
}

impl From<LeaseError> for ApplyError {
    fn from(error: LeaseError) -> Self {
        Self::Lease(error)
    }
}

impl From<MembershipError> for ApplyError {
    fn from(error: MembershipError) -> Self {
        Self::Membership(error)
    }
}

impl fmt::Display for ApplyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kv(error) => error.fmt(f),
            Self::Lease(error) => error.fmt(f),
            Self::Membership(error) => error.fmt(f),
            Self::Auth(error) => error.fmt(f),
            Self::Corrupt => RequestError::Corrupt.fmt(f),
            // This text goes into the digest, so it must not change with the wording of the details.
            Self::NoSpace(_) => f.write_str(SPACE_EXCEEDED),
        }
    }
}

impl std::error::Error for ApplyError {}

/// The error of a proposal or a linearizable read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequestError {
    /// The state rejected the command. Nothing changed.
    Kv(KvError),
    /// The state rejected the lease request. Nothing changed.
    Lease(LeaseError),
    /// The membership change was rejected.
    Membership(MembershipError),
    /// The leader transfer failed.
    Transfer(TransferError),
    /// This member's state differs from that of the others, or a CORRUPT alarm is active.
    Corrupt,
    /// This member is not the leader. Nothing changed.
    NotLeader {
        /// The leader, if known.
        leader: Option<u64>,
    },
    /// The leader changed during the request. A write may or may not have happened.
    LeaderChanged,
    /// Too many requests are in progress. Nothing changed.
    TooManyRequests,
    /// The request timed out. A write may or may not have happened.
    TimedOut,
    /// Like `TimedOut`, for a request that arrived shortly before a leader change.
    TimedOutLeaderLost,
    /// Like `TimedOut`, for a request during which this member temporarily lost contact with its leader or, as the
    /// leader, with the quorum.
    TimedOutDisconnected,
    /// The member is stopping. A write may or may not have happened.
    Stopped,
    /// No leader accepted the request in time. It has not taken effect and never will.
    DeadlineExceeded,
    /// The caller lacks permission, or a change to users and roles is invalid. Nothing changed.
    Auth(AuthError),
    /// The command would exceed a quota. Nothing changed. Each member finds this result in its own state machine, so it
    /// is never sent between members.
    NoSpace(SpaceError),
    /// The command was applied, but this member cannot build its response. It is never sent between members.
    NoResponse(NoResponse),
}

/// Why a member cannot load the values for the response to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoResponse {
    /// One of them is damaged.
    Damaged,
    /// They do not fit into memory.
    TooLarge,
}

impl From<ApplyError> for RequestError {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Kv(error) => Self::Kv(error),
            ApplyError::Lease(error) => Self::Lease(error),
            ApplyError::Membership(error) => Self::Membership(error),
            ApplyError::Auth(error) => Self::Auth(error),
            ApplyError::Corrupt => Self::Corrupt,
            ApplyError::NoSpace(error) => Self::NoSpace(error),
        }
    }
}

impl std::error::Error for RequestError {}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kv(error) => error.fmt(f),
            Self::Lease(error) => error.fmt(f),
            Self::Membership(error) => error.fmt(f),
            Self::Auth(error) => error.fmt(f),
            Self::Transfer(error) => error.fmt(f),
            Self::NoSpace(error) => error.fmt(f),
            Self::Corrupt => f.write_str("etcdserver: corrupt cluster"),
            Self::NotLeader {
                leader: Some(leader),
            } => write!(f, "not the leader, which is {leader:x}"),
            Self::NotLeader { leader: None } => f.write_str("there is no leader"),
            Self::LeaderChanged => f.write_str("the leader changed"),
            Self::TooManyRequests => f.write_str("too many requests"),
            Self::TimedOut => f.write_str("the request timed out"),
            Self::TimedOutLeaderLost => {
                f.write_str("the request timed out, possibly due to previous leader failure")
            }
            Self::TimedOutDisconnected => {
                f.write_str("the request timed out, possibly due to connection lost")
            }
            Self::Stopped => f.write_str("the member is stopping"),
            Self::NoResponse(reason) => {
                let why = match reason {
                    NoResponse::Damaged => {
                        "a value in its response is damaged; the log names the file"
                    }
                    NoResponse::TooLarge => "the values for its response do not fit into memory",
                };
                write!(f, "the request was executed, but {why}")
            }
            Self::DeadlineExceeded => f.write_str("no leader took the request in time"),
        }
    }
}
