//! The core of MetaStore: a pure, deterministic state machine. It takes inputs and the current time, and returns
//! outputs and its next deadline. It has no clock, threads, IO or source of randomness of its own.
//!
//! The modules form layers, listed here from lowest to highest. A layer imports only lower ones.
//!
//! | layer | what it holds |
//! |---|---|
//! | [`api`] | requests, responses, errors, keys |
//! | [`mvcc`] | the multi-version store: keys, leases attached to them, transactions |
//! | [`auth`] | users, roles, and what each request needs |
//! | [`storage`] | write-ahead log and snapshot as bytes |
//! | [`state`] | the replicated state: a function of the log |
//! | [`config`] | the configuration of a member |
//! | [`raft`] | raft, by openraft |
//! | [`peers`] | the messages of a connection between members, as bytes |
//! | [`etcd_snapshot`] | etcd's snapshots as bytes |
//! | [`conversion`] | how the data directories of a stopped etcd cluster become a checkpoint |
//! | [`backup`] | which backups a member writes and deletes, and which a restore reads |
//! | [`watch`] | which watcher receives which event |
//! | [`survey`] | which cluster a process bootstraps, joins, leaves or yields to |
//! | [`member`] | one cluster member: the protocols of its clients and peers |
//! | [`flight_recorder`] | a member's inputs as bytes, and their replay |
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
pub mod flight_recorder;
pub mod member;
pub mod mvcc;
pub mod peers;
pub mod raft;
pub mod sizes;
pub mod state;
pub mod storage;
pub mod survey;
pub mod watch;
