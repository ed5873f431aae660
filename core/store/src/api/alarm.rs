//! Alarms, which block writes on all members.

use metastore_proto::etcdserverpb::AlarmType;

/// An alarm. A member has at most one of each kind.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Alarm {
    /// The id of the member that the alarm concerns. An operator may pass any number.
    #[prost(uint64, tag = "1")]
    pub member_id: u64,
    /// NOSPACE blocks writes that add data. CORRUPT blocks all client writes to keys and leases.
    #[prost(enumeration = "AlarmType", tag = "2")]
    pub kind: i32,
    /// The alarm clears itself once quota usage falls below this many bytes. `None` for an alarm raised by an operator,
    /// which only an operator can disarm.
    #[prost(uint64, optional, tag = "3")]
    pub until_bytes: Option<u64>,
    /// The bytes that the write needed whose refusal has raised the alarm. 0 for an alarm raised by an operator.
    #[prost(uint64, tag = "4")]
    pub refused_bytes: u64,
}

/// Raises or disarms an alarm.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct AlarmChange {
    /// The alarm.
    #[prost(message, required, tag = "1")]
    pub alarm: Alarm,
    /// True to raise the alarm, false to disarm it.
    #[prost(bool, tag = "2")]
    pub is_active: bool,
}
