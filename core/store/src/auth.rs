//! Users, roles and permission checks.
//!
//! [`AuthStore`] is part of the replicated state. Each change produces a new store, in which every user's permissions
//! are already merged. The store is published together with the keys, so a check takes no lock and sees the permissions
//! at exactly the log index that is being read. A check allocates only to track the leases of a transaction.

mod access;
mod encoding;
mod interval_set;
mod store;
mod stored;
pub mod token;

pub use access::Access;
pub(crate) use encoding::EncodedAuth;
pub(crate) use interval_set::IntervalSet;
pub(crate) use store::has_valid_range;
pub use store::{AuthStore, ROOT};
pub use stored::StoredAuth;

#[cfg(test)]
mod tests;
