//! Estimates the memory of a request before it is decoded. An operation that is encoded in two bytes takes more than a hundred.

use std::borrow::Cow;
use std::io::Read;

use flate2::read::GzDecoder;
use metastore_proto::etcdserverpb::RequestOp;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use prost_reflect::{Kind, MessageDescriptor};

/// prost decodes no deeper.
const DEPTH_MAX: usize = 100;

/// Whether a message of this type can take much more memory than its encoding.
pub(super) fn has_lists(descriptor: &MessageDescriptor) -> bool {
    descriptor.fields().any(|it| it.is_list())
}

/// The memory of a decoded message in bytes, as far as it is valid and within `bytes_max` after its decompression.
pub(super) fn of(
    message: &[u8],
    is_compressed: bool,
    descriptor: &MessageDescriptor,
    bytes_max: usize,
) -> usize {
    let mut message = Cow::from(message);
    if is_compressed {
        let mut plain = Vec::new();
        // tonic reports the error.
        let _ = GzDecoder::new(&*message)
            .take(bytes_max as u64)
            .read_to_end(&mut plain);
        message = plain.into();
    }
    message.len() + list_items(&message, descriptor, DEPTH_MAX) * size_of::<RequestOp>()
}

/// The items of all lists of messages and strings, with nested ones.
fn list_items(mut message: &[u8], descriptor: &MessageDescriptor, depth: usize) -> usize {
    let next_field = || {
        let (tag, wire_type) = decode_key(&mut message).ok()?;
        let field = descriptor.get_field(tag);
        let Some(field) = field.filter(|_| wire_type == WireType::LengthDelimited) else {
            let skipped = skip_field(wire_type, tag, &mut message, DecodeContext::default());
            return skipped.ok().map(|()| 0);
        };
        let length = prost::decode_length_delimiter(&mut message).ok()?;
        let nested = match (message.split_off(..length)?, field.kind()) {
            (content, Kind::Message(inner)) => list_items(content, &inner, depth.checked_sub(1)?),
            _ => 0,
        };
        Some(usize::from(field.is_list()) + nested)
    };
    std::iter::from_fn(next_field).sum()
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::request_op::Request;
    use metastore_proto::etcdserverpb::{PutRequest, TxnRequest};
    use prost::Message;

    use super::*;
    use crate::rpc::methods;

    #[test]
    fn nested_operations_count_and_values_that_look_like_them_do_not() {
        let inner = TxnRequest {
            failure: vec![RequestOp::default(); 5],
            ..TxnRequest::default()
        };
        let put = PutRequest {
            value: inner.encode_to_vec(),
            lease: 7,
            ..PutRequest::default()
        };
        let operations = [Request::RequestPut(put), Request::RequestTxn(inner)];
        let txn = TxnRequest {
            success: operations.map(|it| RequestOp { request: Some(it) }).into(),
            ..TxnRequest::default()
        };
        let method = methods::find_json("kv/txn").expect("it is a method");
        let (bytes, descriptor) = (txn.encode_to_vec(), method.details().descriptor.input());
        assert_eq!(list_items(&bytes, &descriptor, DEPTH_MAX), 7);
        assert_eq!(
            list_items(&bytes[..bytes.len() - 1], &descriptor, DEPTH_MAX),
            1
        );
    }
}
