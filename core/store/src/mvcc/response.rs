//! Turns the records that a read has found into the bytes of its response, without copying more of them than is being sent.

pub(super) mod lazy_message;
pub mod range_stream;
pub(super) mod selection;
