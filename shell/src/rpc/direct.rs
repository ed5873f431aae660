//! The wire format of the direct path, on which Range, Put, Txn and DeleteRange reach their handlers without tonic.
//! That saves a third of the CPU time of a get.
//!
//! The path takes only the common case: one uncompressed message that arrived in a single frame together with its
//! headers. So it never waits for a body and has no framing errors. Admission and the handlers are those of tonic's path.

use bytes::Bytes;
use http::Request;
use metastore_proto::etcdserverpb::{Compare, RequestOp};
use prost::Message;
use tonic::Status;

use super::large_message::Pieces;
use super::metadata;
use super::methods::Direct;
use super::reply::{Reply, prefix};
use super::request_body::PREFIX_BYTES;
use super::response_body::Content;
use crate::overload::Call;
use crate::transport::incoming::Http2Body;

/// An encoded request with its gRPC prefix. It keeps the whole read buffer of its connection alive until it is decoded.
pub(crate) struct DirectMessage(Bytes);

impl DirectMessage {
    /// Takes the body of a gRPC request, if the direct path can serve it.
    pub(crate) fn take(request: &mut Request<Http2Body>) -> Option<Self> {
        if metadata::get(request.headers(), "grpc-encoding").is_some_and(|it| it != "identity") {
            return None;
        }
        Some(Self(request.body_mut().take_whole(is_one_plain_message)?))
    }

    /// A lower bound on the memory of the decoded request, in bytes. An overloaded server must not decode what it would
    /// then reject.
    pub(crate) fn decoded_bytes_min(&self, method: Direct) -> usize {
        let message = &self.0[PREFIX_BYTES..];
        match method {
            Direct::Txn => {
                message.len()
                    + count_fields(message) * size_of::<Compare>().min(size_of::<RequestOp>())
            }
            _ => message.len(),
        }
    }

    /// Decodes the request, counts it in the metrics of its call, and frees the received bytes. Call it only once.
    pub(crate) fn decode<T: Message + Default>(&mut self, call: &Call) -> Result<T, Status> {
        let message = &std::mem::take(&mut self.0)[PREFIX_BYTES..];
        if let Some(rpc) = call.rpc.get() {
            rpc.received(message.len());
        }
        T::decode(message).map_err(|error| Status::internal(error.to_string()))
    }
}

fn is_one_plain_message(body: &[u8]) -> bool {
    body.split_first_chunk()
        .is_some_and(|(first, message)| prefix(message.len()).is_ok_and(|it| it == *first))
}

/// The compares and operations of an encoded transaction, without nested ones. Each is a field with a length.
fn count_fields(mut message: &[u8]) -> usize {
    let skip_field = || {
        message.split_off_first()?;
        let length = prost::decode_length_delimiter(&mut message).ok()?;
        message.split_off(..length)
    };
    std::iter::from_fn(skip_field).count()
}

/// The message of a response, with its gRPC prefix.
pub(crate) enum Encoded {
    Whole(Content),
    /// See [`Reply::Streamed`].
    Streamed(usize, Pieces),
}

/// Encodes a response with its gRPC prefix.
pub(crate) fn encode<T: Message>(reply: Reply<T>) -> Result<Encoded, Status> {
    encode_with(reply, T::encoded_len, T::encode_raw)
}

/// Like [`encode`], for a response that is not a protobuf message yet.
pub(crate) fn encode_with<T>(
    reply: Reply<T>,
    encoded_len: impl Fn(&T) -> usize,
    encode: impl Fn(&T, &mut Vec<u8>),
) -> Result<Encoded, Status> {
    let message = match reply {
        Reply::Small(message) => message,
        Reply::Large(message) => return Ok(Encoded::Whole(Content::Lazy(message))),
        Reply::Streamed(bytes, pieces, _) => return Ok(Encoded::Streamed(bytes, pieces)),
    };
    let length = encoded_len(&message);
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.extend_from_slice(&prefix(length)?);
    encode(&message, &mut bytes);
    assert_eq!(bytes.len(), PREFIX_BYTES + length, "the prefix is true");
    Ok(Encoded::Whole(Content::Encoded(bytes.into())))
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::TxnRequest;

    use super::*;

    #[test]
    fn the_fields_of_a_transaction_are_counted_as_far_as_they_are_whole() {
        let txn = TxnRequest {
            compare: vec![Compare {
                key: vec![1; 300],
                ..Compare::default()
            }],
            success: vec![RequestOp::default(); 2],
            failure: vec![RequestOp::default(); 3],
        };
        let bytes = txn.encode_to_vec();
        let counts = [0, 200, bytes.len() - 1, bytes.len()].map(|end| count_fields(&bytes[..end]));
        assert_eq!(counts, [0, 0, 5, 6]);
    }
}
