//! The lowest crate of the core: the replicated state, which is a function of the log, and its formats. It knows nothing
//! about raft or other members.
//!
//! The modules are listed here from the lowest layer to the highest.
//!
//! | layer | what it holds |
//! |---|---|
//! | [`quorum`] | what counts as a majority and as a quorum |
//! | [`api`] | requests, responses, errors, keys |
//! | [`mvcc`] | the multi-version store: keys, leases attached to them, transactions |
//! | [`auth`] | users, roles, and what each request needs |
//! | [`storage`] | write-ahead log and snapshot as bytes |
//! | [`state`] | the replicated state: a function of the log |
//! | [`config`] | the configuration of a member |
//! | [`etcd_snapshot`] | etcd's snapshots as bytes |
//! | [`conversion`] | how the data directories of a stopped etcd cluster become a checkpoint |
//! | [`backup`] | which backups a member writes and deletes, and which a restore reads |
//! | [`watch`] | which watcher receives which event |
//!
//! Every layer may use [`sizes`], through which the simulator lowers constants.

#![forbid(unsafe_code)]

#[cfg(all(feature = "simulation", not(any(debug_assertions, madsim))))]
compile_error!("the feature `simulation` must not be enabled in a release build of the server");

pub mod api;
pub mod auth;
pub mod backup;
pub mod config;
pub mod conversion;
pub mod etcd_snapshot;
pub mod mvcc;
pub mod quorum;
pub mod sizes;
pub mod state;
pub mod storage;
pub mod watch;
