//! Alarms: they stop writes on all members.

use metastore_proto::etcdserverpb::AlarmType;

/// An alarm. A member has at most one of each kind.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Alarm {
    /// The member that it is about. An operator may give any number.
    #[prost(uint64, tag = "1")]
    pub member_id: u64,
    /// NOSPACE stops what adds to the store. CORRUPT stops all writes of clients to keys and leases.
    #[prost(enumeration = "AlarmType", tag = "2")]
    pub kind: i32,
    /// It ends when fewer bytes than these count against the quota. `None` for the alarm of an operator, which only one can end.
    #[prost(uint64, optional, tag = "3")]
    pub until_bytes: Option<u64>,
}

/// Raises or disarms an alarm.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct AlarmChange {
    /// The alarm.
    #[prost(message, required, tag = "1")]
    pub alarm: Alarm,
    /// Whether it is raised.
    #[prost(bool, tag = "2")]
    pub is_active: bool,
}
