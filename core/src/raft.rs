//! Raft, implemented by openraft. No other module of the core uses openraft.
//!
//! openraft needs an async runtime, a log storage, a state machine and a network. Here all four are plain values on the
//! member's thread. [`runtime`] polls tasks only on request and takes the time as an argument. [`log_storage`] and
//! [`state_machine`] hold the log and the state, and [`network`] queues messages. Raft thus becomes a state machine
//! like the rest of the core: give it an input, run it until it is idle, and take its outputs.

mod acknowledgements;
mod append_stream;
pub mod disk_op;
pub mod flow_control;
mod force_new_cluster;
mod heartbeats;
pub mod layout;
pub(crate) mod lineage;
pub(crate) mod links;
pub(crate) mod log_compaction;
pub mod log_storage;
mod long_log;
pub(crate) mod membership;
pub mod message;
pub(crate) mod metrics;
pub mod network;
mod offline;
pub(crate) mod openraft_config;
pub(crate) mod outbox;
pub(crate) mod proposer;
pub(crate) mod read_index;
#[cfg(feature = "simulation")]
pub mod replica;
pub(crate) mod request_id;
pub(crate) mod retention;
pub(crate) mod rpc;
pub mod runtime;
pub(crate) mod snapshot_install;
pub(crate) mod snapshot_receive;
pub(crate) mod snapshot_send;
pub mod state_machine;
pub mod transfers;
pub mod types;
pub(crate) mod values;
mod wire;

pub use force_new_cluster::{Force, force_new_cluster};
pub use lineage::{cluster_version_of, standing_of};
pub use log_storage::RecoveredLog;
pub use long_log::{LongReplay, replay_bytes};
pub use message::{MessageKind, PeerMessage};
pub(crate) use offline::restored_metadata;
pub use offline::{RESTORED_INDEX, ReplayError, replay, restored_members};
pub use wire::PEER_PROTOCOL;

use crate::state::checkpoint::BadMetadata;

/// Reads the log id of a checkpoint's last entry from its encoded metadata.
pub fn position_of(description: &[u8]) -> Result<Option<types::LogId>, BadMetadata> {
    state_machine::position_of(description)
}

#[cfg(test)]
mod tests;
