//! The direct way of Range, Put, Txn and DeleteRange: from the received bytes to the handler, without tonic.
//!
//! It takes only the common case: one uncompressed message that has arrived with its headers, in one frame. So it never
//! waits for a body, and has no errors of framing. Rules and handlers are the same on both ways.

use std::pin::pin;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use http::{HeaderMap, Request};
use metastore_core::mvcc::RangeSelection;
use metastore_proto::etcdserverpb::{Compare, RangeRequest, RequestOp};
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::large_response::{Reply, prefix};
use super::methods::Method;
use super::pages::Page;
use super::response_body::{Chunk, Content};
use super::{Context, PREFIX_BYTES, Services, metadata};
use crate::auth::ConnectionAuth;
use crate::overload::Call;
use crate::transport::incoming::Http2Body;

/// A call whose request has arrived.
pub(crate) struct DirectCall {
    call: Arc<Call>,
    method: &'static Method,
    handler: Handler,
    headers: HeaderMap,
    /// With its prefix.
    message: Bytes,
}

#[derive(Clone, Copy)]
enum Handler {
    Range,
    Put,
    Txn,
    DeleteRange,
}

impl DirectCall {
    /// Takes the headers and the body of a gRPC request, if it can go the direct way.
    pub(crate) fn take(
        call: &Arc<Call>,
        method: &'static Method,
        request: &mut Request<Http2Body>,
    ) -> Option<Self> {
        let handler = match method.path {
            "/etcdserverpb.KV/Range" => Handler::Range,
            "/etcdserverpb.KV/Put" => Handler::Put,
            "/etcdserverpb.KV/Txn" => Handler::Txn,
            "/etcdserverpb.KV/DeleteRange" => Handler::DeleteRange,
            _ => return None,
        };
        if metadata::get(request.headers(), "grpc-encoding").is_some_and(|it| it != "identity") {
            return None;
        }
        Some(Self {
            message: request.body_mut().take_whole(is_one_plain_message)?,
            headers: std::mem::take(request.headers_mut()),
            call: Arc::clone(call),
            method,
            handler,
        })
    }

    /// When its headers arrived.
    pub(crate) fn arrived(&self) -> Instant {
        self.call.arrived()
    }

    /// The message of the response. Call it once.
    pub(crate) async fn serve(
        &mut self,
        services: &Services,
        connection: &ConnectionAuth,
    ) -> Result<Chunk, Status> {
        let call = Arc::clone(&self.call);
        let handled = call.scope(pin!(self.handle(services, connection))).await;
        let handled = handled.map(|content| Chunk::new(content, Some(call)));
        if let Some(rpc) = self.call.rpc.get() {
            if let Ok(message) = &handled {
                rpc.sent(message.remaining() - PREFIX_BYTES);
            }
            rpc.finish(handled.as_ref().map_or_else(Status::code, |_| Code::Ok));
        }
        handled
    }

    async fn handle(
        &mut self,
        services: &Services,
        connection: &ConnectionAuth,
    ) -> Result<Content, Status> {
        let (context, kv) = (services.context(), &services.0.direct_kv);
        self.call.reserve_request(self.decoded_bytes_min())?;
        let caller = context
            .check_call(&self.call, self.method, &self.headers, connection)
            .await?;
        match self.handler {
            Handler::Range => {
                let (request, page) = self.decode_range(context)?;
                let reply = kv.serve_range(request, page, caller, false).await?;
                encode_with(reply, RangeSelection::encoded_len, RangeSelection::encode)
            }
            Handler::Put => encode(kv.serve_put(self.decode()?, caller).await?),
            Handler::Txn => encode(kv.serve_txn(self.decode()?, caller, false).await?),
            Handler::DeleteRange => encode(kv.serve_delete_range(self.decode()?, caller).await?),
        }
    }

    /// The least memory of the decoded request. An overloaded server must not decode what it then rejects.
    fn decoded_bytes_min(&self) -> usize {
        let message = &self.message[PREFIX_BYTES..];
        match self.handler {
            Handler::Txn => {
                message.len()
                    + count_fields(message) * size_of::<Compare>().min(size_of::<RequestOp>())
            }
            _ => message.len(),
        }
    }

    /// Frees what was received, too: it keeps the whole read buffer of the connection alive.
    fn decode<T: Message + Default>(&mut self) -> Result<T, Status> {
        self.headers = HeaderMap::new();
        self.decode_message()
    }

    /// The same for a range, whose headers may make it a page.
    fn decode_range(
        &mut self,
        context: &Context,
    ) -> Result<(RangeRequest, Option<Box<Page>>), Status> {
        let request = self.decode_message()?;
        let page = context.page(&request, &self.headers)?;
        self.headers = HeaderMap::new();
        Ok((request, page))
    }

    fn decode_message<T: Message + Default>(&mut self) -> Result<T, Status> {
        let message = &std::mem::take(&mut self.message)[PREFIX_BYTES..];
        if let Some(rpc) = self.call.rpc.get() {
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

fn encode<T: Message>(reply: Reply<T>) -> Result<Content, Status> {
    encode_with(reply, T::encoded_len, T::encode_raw)
}

fn encode_with<T>(
    reply: Reply<T>,
    encoded_len: impl Fn(&T) -> usize,
    encode: impl Fn(&T, &mut Vec<u8>),
) -> Result<Content, Status> {
    let message = match reply {
        Reply::Small(message) => message,
        Reply::Large(message) => return Ok(Content::Lazy(message)),
    };
    let length = encoded_len(&message);
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    bytes.extend_from_slice(&prefix(length)?);
    encode(&message, &mut bytes);
    assert_eq!(bytes.len(), PREFIX_BYTES + length, "the prefix is true");
    Ok(Content::Encoded(bytes.into()))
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
