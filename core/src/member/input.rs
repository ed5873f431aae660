//! The inputs of a member.

use serde::{Deserialize, Serialize};

use crate::api::lock::LockCallEnd;
use crate::api::request::ClientRequest;
use crate::mvcc::Store;
use crate::raft::{PeerMessage, RecoveredLog};
use crate::storage::directories::Directories;

/// One event or request. All outputs are performed before the next input.
#[derive(Serialize, Deserialize)]
pub enum Input {
    /// Only the time has passed.
    Tick,
    /// Requests of clients, each with a token. The caller chooses the token, which returns with the response.
    Requests(Vec<(u64, ClientRequest)>),
    /// A message from another member.
    Peer {
        /// The sender.
        from: u64,
        /// The id of the sender's data directory, from the handshake of the connection. 0 if it names none.
        directory: u64,
        /// The message.
        message: PeerMessage,
    },
    /// Another member has opened a connection. This comes before the messages of that connection.
    Handshake {
        /// The sender.
        from: u64,
        /// The id of its data directory. 0 if it names none.
        directory: u64,
        /// The directories that it knows the other members by.
        known: Directories,
    },
    /// A message to this member could not be delivered.
    PeerUnreachable {
        /// The message that came back.
        message: PeerMessage,
        /// Why.
        reason: String,
    },
    /// The log is written up to this ticket, durably if that was requested. Or writing has failed, which is final.
    Written {
        /// The last ticket confirmed.
        up_to: u64,
        /// The error of the disk.
        result: Result<(), String>,
    },
    /// A checkpoint is durable, or failed.
    Checkpointed {
        /// The index of the checkpoint.
        index: u64,
        /// The size of its file in bytes, or the error.
        result: Result<u64, String>,
    },
    /// A call that began with [`ClientRequest::Lock`] has ended. This must not come before that request.
    LockCallEnded {
        /// The id of the call.
        call: u64,
        /// How it ended.
        end: LockCallEnd,
    },
}

/// The contents of the disk at the start of a member.
#[derive(Default)]
pub struct Recovered {
    /// The newest checkpoint: the keys and the metadata.
    pub checkpoint: Option<(Store, Vec<u8>)>,
    /// The log after it.
    pub log: RecoveredLog,
    /// The data directories of the peers.
    pub directories: Directories,
}
