//! The encoding of peer messages. The transport detects transmission errors; this module rejects malicious input.

use super::log_storage::entry_bytes;
use super::message::{Body, Forwarded, PeerMessage};
use super::network::Reply;
use super::network::Request;
use metastore_store::api::lease::LeaseResponse;
use metastore_store::storage::codec::{self, DecodeError};

/// The version of the encoding. Members with different versions cannot communicate, so it is frozen as of release 0.4.
/// New messages require a new cluster version instead; see [`metastore_store::state::cluster`].
pub const PEER_PROTOCOL: u32 = 4;

/// The approximate size of a message without the content from clients.
const OVERHEAD_BYTES: usize = 96;

impl PeerMessage {
    /// Appends the encoded message to `bytes`.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        codec::encode_into(self, bytes);
    }

    /// Decodes a message that takes up all of `bytes`. This allocates at most a small multiple of their length.
    ///
    /// # Errors
    /// If the bytes are not a valid message.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(bytes)
    }

    /// The approximate size of the encoded message in bytes, computed without encoding it.
    pub fn encoded_size(&self) -> usize {
        let content: usize = match &self.body {
            Body::Request(Request::Append(rpc) | Request::AppendInOrder(rpc)) => {
                rpc.entries.iter().map(entry_bytes).sum()
            }
            Body::Request(Request::Chunk(chunk)) => chunk.bytes(),
            Body::Request(Request::Values(records)) | Body::Reply(Reply::Values(records)) => {
                records.iter().map(|it| it.stored_len()).sum()
            }
            Body::Forwarded(Forwarded::Proposals { proposals, .. }) => {
                let commands = proposals.iter().map(|(_, command)| command);
                commands.map(|command| command.encoded_len() + 8).sum()
            }
            Body::Forwarded(Forwarded::ProposalResults(ends)) => ends.len() * 32,
            Body::Forwarded(Forwarded::LeaseResponses(responses)) => {
                let successful = responses
                    .iter()
                    .filter_map(|(_, response)| response.as_ref().ok());
                responses.len() * 16 + successful.map(LeaseResponse::encoded_size).sum::<usize>()
            }
            _ => 0,
        };
        content + OVERHEAD_BYTES
    }
}

#[cfg(test)]
mod layouts;
#[cfg(test)]
mod tests;
