//! Converts the data directories of a stopped etcd cluster.
//!
//! etcd commits its database about every 100 ms, so after a crash its last acknowledged writes are only in its WAL. Each
//! member reads the end of its raft log with a [`WalReader`]. The members then compare their logs with [`decide`], and the
//! one with the newest log applies it to its database with a [`Replay`].
//!
//! The formats and the rules of apply are those of etcd 3.5 to 3.7 (`server/storage/wal`, `server/etcdserver/apply`).

mod agreement;
mod applier;
mod entry;
mod membership;
mod replay;
#[cfg(test)]
mod tests;
mod wal;

pub use agreement::{Answer, Decision, Offer, Prepared, decide};
pub use membership::{EtcdMember, Membership};
pub use replay::Replay;
pub use wal::{Log, LogPosition, WalReader};
