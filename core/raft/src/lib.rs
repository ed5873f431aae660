//! Raft, implemented by openraft. No other crate depends on openraft.
//!
//! openraft needs an async runtime, a log storage, a state machine and a network. Here all four are plain values on the
//! member's thread. [`runtime`] polls tasks only on request and takes the time as an argument. [`log_storage`] and
//! [`state_machine`] hold the log and the state, and [`network`] queues messages. Raft thus becomes a state machine
//! like the rest of the core: give it an input, run it until it is idle, and take its outputs.
//!
//! openraft is generic, and an `async fn` is compiled in the crate that polls it. This crate therefore spawns every task that
//! calls openraft itself, so that an edit in the member does not compile openraft again.

#![forbid(unsafe_code)]

pub mod acknowledgements;
mod append_stream;
pub mod disk_op;
pub mod flow_control;
mod force_new_cluster;
mod heartbeats;
pub mod layout;
pub mod lineage;
pub mod links;
pub mod log_compaction;
pub mod log_storage;
mod long_log;
pub mod membership;
pub mod message;
pub mod metrics;
pub mod network;
mod node;
mod offline;
pub mod openraft_config;
pub mod outbox;
pub mod proposer;
pub mod read_index;
#[cfg(feature = "simulation")]
pub mod replica;
pub mod request_id;
pub mod retention;
pub mod rpc;
pub mod runtime;
pub mod snapshot_install;
pub mod snapshot_receive;
pub mod snapshot_send;
pub mod state_machine;
pub mod transfers;
pub mod types;
pub mod values;
mod wire;

pub use force_new_cluster::{Force, force_new_cluster};
pub use lineage::{Lineage, cluster_version_of, lineage_of};
pub use log_storage::RecoveredLog;
pub use long_log::{LongReplay, replay_bytes};
pub use message::{MessageKind, PeerMessage};
pub use node::Raft;
pub use offline::{
    RESTORED_INDEX, ReplayError, placeholder_metadata, replay, restored_members, restored_metadata,
};
pub use wire::PEER_PROTOCOL;

use metastore_store::state::checkpoint::BadMetadata;

/// Reads the log id of a checkpoint's last entry from its encoded metadata.
pub fn position_of(description: &[u8]) -> Result<Option<types::LogId>, BadMetadata> {
    state_machine::position_of(description)
}

#[cfg(test)]
mod tests;
