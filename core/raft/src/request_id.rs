//! The numbers of requests between members. The upper 32 bits are the sender's incarnation, a random id for one run of
//! its process.

/// The first number that an incarnation uses for its proposals, messages and requests. After 2^32 numbers, they would
/// overlap with those of another incarnation.
pub fn first_request_id(incarnation: u32) -> u64 {
    u64::from(incarnation) << 32
}

/// The incarnation that used this number.
pub fn incarnation_of(number: u64) -> u64 {
    number >> 32
}
