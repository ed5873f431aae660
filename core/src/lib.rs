//! The core of MetaStore: a pure, deterministic state machine. It takes inputs and the current time, and returns
//! outputs and its next deadline. It has no clock, threads, IO or source of randomness of its own.
//!
//! The core consists of three crates. [`metastore_store`] has the replicated state and its formats, [`raft`] adapts
//! openraft to it, and this crate builds a member on both. It exports their modules beside its own:
//!
//! | module | what it holds |
//! |---|---|
//! | [`peers`] | the messages of a connection between members, as bytes |
//! | [`member`] | one cluster member: the protocols of its clients and peers, and how a process becomes one |

#![forbid(unsafe_code)]

pub mod member;
pub mod peers;

pub use metastore_raft as raft;
pub use metastore_store::{
    api, auth, backup, config, conversion, etcd_snapshot, mvcc, quorum, sizes, state, storage,
    watch,
};
