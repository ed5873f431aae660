//! Users, roles, and what each request needs.
//!
//! [`AuthStore`] is replicated state. Each change makes a new one, in which the permissions of every user are merged
//! already. It is published with the keys, so a check takes no lock, and sees the rights of exactly
//! the log index that it reads. It allocates nothing, except a set of the leases in a transaction.

mod access;
mod encoding;
mod interval_set;
mod store;
mod stored;
pub mod token;

pub use access::Access;
pub(crate) use encoding::EncodedAuth;
pub use store::{AuthStore, ROOT};
pub use stored::StoredAuth;

#[cfg(test)]
mod tests;
