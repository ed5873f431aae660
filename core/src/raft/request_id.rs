//! Ids of requests between members. The high half is the sender's incarnation.

/// The first number of an incarnation for its proposals, messages and requests. It can use 2^32 numbers before they
/// meet those of the next incarnation.
pub(crate) fn first_request_id(incarnation: u32) -> u64 {
    u64::from(incarnation) << 32
}

/// The incarnation that used this number.
pub(crate) fn incarnation_of(number: u64) -> u64 {
    number >> 32
}
