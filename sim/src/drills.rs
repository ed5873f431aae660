//! Scripted drills. Each takes a running cluster through one situation in which only one outcome is right.
//!
//! Some run between the recovery phase and its checks. [`final_phase`] runs those that no client history can express.

pub(crate) mod corruption;
pub(crate) mod costs;
pub(crate) mod final_phase;
pub(crate) mod full_store;
pub(crate) mod hung_disk;
pub(crate) mod majority;
pub(crate) mod managed;
pub(crate) mod overload;
pub(crate) mod routine;
pub(crate) mod truncated_write;
pub(crate) mod wiped_member;
