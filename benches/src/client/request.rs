//! Encodes requests. A prepared request is encoded once, and only its keys change between uses.

use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::watch_request::RequestUnion;
use metastore_proto::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use metastore_proto::metastorepb::BatchPutRequest;
use prost::Message;

use crate::client::http2::hpack;

/// A request that is encoded once. Before each use, only the bytes of its keys are written.
#[derive(Debug, Clone)]
pub(crate) struct PreparedRequest {
    headers: Vec<u8>,
    body: Vec<u8>,
    keys: Vec<KeyPosition>,
    key_bytes: usize,
}

/// Where a key is in the body, and its number relative to the first key.
#[derive(Debug, Clone)]
struct KeyPosition {
    at: usize,
    offset: u64,
}

/// Options of a range.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RangeOptions {
    /// Most keys to return, 0 for all.
    pub(crate) limit: i64,
    pub(crate) serializable: bool,
    pub(crate) count_only: bool,
}

impl PreparedRequest {
    /// `KV/Put` of one numbered key.
    pub(crate) fn put(authority: &str, key_bytes: usize, value: &[u8]) -> Self {
        Self::with_keys(authority, PUT_PATH, key_bytes, &[0], |key| {
            put_request(key, value)
        })
    }

    /// `KV/Range` of `keys` consecutive numbered keys.
    pub(crate) fn range(
        authority: &str,
        key_bytes: usize,
        keys: u64,
        options: RangeOptions,
    ) -> Self {
        if keys == 1 {
            let request = |key| options.request(key, Vec::new());
            return Self::with_keys(authority, RANGE_PATH, key_bytes, &[0], request);
        }
        let request = |key: Vec<u8>| options.request(key.clone(), key);
        Self::with_keys(authority, RANGE_PATH, key_bytes, &[0, keys], request)
    }

    /// `KV/Range` from `key` up to `end`, or of the one key if `end` is empty.
    pub(crate) fn fixed_range(
        authority: &str,
        key: &[u8],
        end: &[u8],
        options: RangeOptions,
    ) -> Self {
        let request = options.request(key.to_vec(), end.to_vec());
        Self::fixed(authority, RANGE_PATH, &request)
    }

    /// `KV/Txn` without compares that puts `operations` consecutive numbered keys.
    pub(crate) fn txn_put(
        authority: &str,
        key_bytes: usize,
        value: &[u8],
        operations: u64,
    ) -> Self {
        let offsets: Vec<u64> = (0..operations).collect();
        Self::with_keys(authority, TXN_PATH, key_bytes, &offsets, |key| {
            let put = put_request(key, value);
            let operation = RequestOp {
                request: Some(Request::RequestPut(put)),
            };
            TxnRequest {
                success: vec![operation; offsets.len()],
                ..TxnRequest::default()
            }
        })
    }

    /// Like [`txn_put`](Self::txn_put), but uses `Batch/BatchPut`.
    pub(crate) fn batch_put(
        authority: &str,
        key_bytes: usize,
        value: &[u8],
        operations: u64,
    ) -> Self {
        let offsets: Vec<u64> = (0..operations).collect();
        Self::with_keys(
            authority,
            "/metastorepb.Batch/BatchPut",
            key_bytes,
            &offsets,
            |key| {
                let put = put_request(key, value);
                BatchPutRequest {
                    puts: vec![put; offsets.len()],
                }
            },
        )
    }

    /// `Lease/LeaseGrant` with an id that the server chooses.
    pub(crate) fn lease_grant(authority: &str, ttl_seconds: u32) -> Self {
        let request = LeaseGrantRequest {
            ttl: ttl_seconds.into(),
            ..LeaseGrantRequest::default()
        };
        Self::fixed(authority, GRANT_PATH, &request)
    }

    /// The encoded header block.
    pub(crate) fn headers(&self) -> &[u8] {
        &self.headers
    }

    /// The encoded message with its prefix.
    pub(crate) fn body(&self) -> &[u8] {
        &self.body
    }

    /// Writes the keys: `key` is the number of the first one.
    pub(crate) fn set_key(&mut self, key: u64) {
        for KeyPosition { at, offset } in &self.keys {
            write_key(&mut self.body[*at..at + self.key_bytes], key + offset);
        }
    }

    /// A request that never changes.
    fn fixed(authority: &str, path: &str, request: &impl Message) -> Self {
        Self {
            headers: headers(authority, path),
            body: encode(request),
            keys: Vec::new(),
            key_bytes: 0,
        }
    }

    /// Prepares the request that `request` creates from a key, which is in it once for each of `offsets`.
    fn with_keys<M: Message>(
        authority: &str,
        path: &str,
        key_bytes: usize,
        offsets: &[u64],
        request: impl Fn(Vec<u8>) -> M,
    ) -> Self {
        let mut prepared = Self::fixed(authority, path, &request(vec![b'0'; key_bytes]));
        // Encoded with another key, the request differs in the bytes of the keys only. So their positions are found.
        let other = encode(&request(vec![b'1'; key_bytes]));
        let mut end = 0;
        for offset in offsets {
            let differs = |at: &usize| prepared.body[*at] != other[*at];
            let at = (end..other.len()).find(differs);
            let at = at.expect("the request contains every key");
            end = at + key_bytes;
            prepared.keys.push(KeyPosition {
                at,
                offset: *offset,
            });
        }
        prepared.key_bytes = key_bytes;
        prepared.set_key(0);
        prepared
    }
}

fn put_request(key: Vec<u8>, value: &[u8]) -> PutRequest {
    PutRequest {
        key,
        value: value.to_vec(),
        ..PutRequest::default()
    }
}

impl RangeOptions {
    fn request(self, key: Vec<u8>, range_end: Vec<u8>) -> RangeRequest {
        RangeRequest {
            key,
            range_end,
            limit: self.limit,
            serializable: self.serializable,
            count_only: self.count_only,
            ..RangeRequest::default()
        }
    }
}

/// Encodes a message with the prefix that gRPC puts before it: a flag for compression, and the length.
pub(crate) fn encode(message: &impl Message) -> Vec<u8> {
    let length = message.encoded_len();
    let mut body = Vec::with_capacity(PREFIX_BYTES + length);
    body.push(0);
    let length = u32::try_from(length).expect("a message is below 4 GiB");
    body.extend_from_slice(&length.to_be_bytes());
    message.encode(&mut body).expect("a vector has room");
    body
}

/// An encoded request to watch all keys from `key` up to `end`, or the one key if `end` is empty.
pub(crate) fn watch(key: &[u8], end: &[u8]) -> Vec<u8> {
    let create = WatchCreateRequest {
        key: key.to_vec(),
        range_end: end.to_vec(),
        ..WatchCreateRequest::default()
    };
    encode(&WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    })
}

/// The header block of calls of the method `path`. `authority` is the name of the server.
pub(crate) fn headers(authority: &str, path: &str) -> Vec<u8> {
    // POST and http are entries of the static table. The connection indexes the others.
    let mut headers = vec![0x83, 0x86];
    hpack::literal(&mut headers, ":path", path);
    hpack::literal(&mut headers, ":authority", authority);
    hpack::literal(&mut headers, "content-type", "application/grpc");
    hpack::literal(&mut headers, "te", "trailers");
    if let Some(token) = super::security::token() {
        hpack::literal(&mut headers, "token", token);
    }
    headers
}

/// Writes `key` in hexadecimal with leading zeros, so that keys sort like their numbers.
pub(crate) fn write_key(digits: &mut [u8], mut key: u64) {
    for digit in digits.iter_mut().rev() {
        *digit = HEX[(key & 0xf) as usize];
        key >>= 4;
    }
    assert!(key == 0, "a key number beyond the digits of a key");
}

/// How many numbered keys there can be with a length of `key_bytes`.
pub(crate) fn keys_max(key_bytes: usize) -> u64 {
    u32::try_from(key_bytes)
        .ok()
        .and_then(|digits| 16_u64.checked_pow(digits))
        .unwrap_or(u64::MAX)
}

const HEX: &[u8; 16] = b"0123456789abcdef";
pub(crate) const PREFIX_BYTES: usize = 5;
pub(crate) const PUT_PATH: &str = "/etcdserverpb.KV/Put";
pub(crate) const TXN_PATH: &str = "/etcdserverpb.KV/Txn";
pub(crate) const RANGE_PATH: &str = "/etcdserverpb.KV/Range";
pub(crate) const WATCH_PATH: &str = "/etcdserverpb.Watch/Watch";
pub(crate) const GRANT_PATH: &str = "/etcdserverpb.Lease/LeaseGrant";
pub(crate) const KEEP_ALIVE_PATH: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
pub(crate) const STATUS_PATH: &str = "/etcdserverpb.Maintenance/Status";
pub(crate) const MOVE_LEADER_PATH: &str = "/etcdserverpb.Maintenance/MoveLeader";

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::request_op::Request;
    use metastore_proto::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};

    use super::{PreparedRequest, RangeOptions, keys_max, write_key};
    use crate::client::http2::hpack::{Decoder, Table};

    fn decoded<M: prost::Message + Default>(request: &PreparedRequest) -> M {
        let (prefix, body) = request.body().split_at(5);
        assert_eq!(prefix[0], 0, "the message is not compressed");
        assert_eq!(
            u32::from_be_bytes(prefix[1..].try_into().expect("four bytes")) as usize,
            body.len()
        );
        let decoded = M::decode(body).expect("the body is protobuf");
        assert_eq!(
            decoded.encoded_len(),
            body.len(),
            "no byte is left that the message does not know"
        );
        decoded
    }

    #[test]
    fn a_prepared_put_gets_each_key() {
        let value = vec![7; 300];
        let mut request = PreparedRequest::put("localhost", 16, &value);
        for key in [0, 1, 0xabc, 0xffff_ffff, u64::MAX] {
            request.set_key(key);
            let put: PutRequest = decoded(&request);
            assert_eq!(
                put,
                PutRequest {
                    key: format!("{key:016x}").into_bytes(),
                    value: value.clone(),
                    ..PutRequest::default()
                }
            );
        }
    }

    #[test]
    fn a_prepared_range_ends_as_many_keys_later() {
        let options = RangeOptions {
            limit: 1000,
            serializable: true,
            count_only: true,
        };
        let mut request = PreparedRequest::range("localhost", 20, 100, options);
        request.set_key(0xff);
        let range: RangeRequest = decoded(&request);
        assert_eq!(range.key, b"000000000000000000ff");
        assert_eq!(range.range_end, b"00000000000000000163");
        assert_eq!(
            (range.limit, range.serializable, range.count_only),
            (1000, true, true)
        );
    }

    #[test]
    fn a_range_of_one_key_has_no_end() {
        let options = RangeOptions::default();
        let range: RangeRequest = decoded(&PreparedRequest::range("localhost", 4, 1, options));
        assert_eq!(
            range,
            RangeRequest {
                key: b"0000".to_vec(),
                ..RangeRequest::default()
            }
        );
        let fixed = PreparedRequest::fixed_range("localhost", b"a", b"c", options);
        let range: RangeRequest = decoded(&fixed);
        assert_eq!((range.key, range.range_end), (b"a".to_vec(), b"c".to_vec()));
    }

    #[test]
    fn a_prepared_txn_puts_consecutive_keys() {
        for value_bytes in [0, 3, 126, 127, 128, 20_000] {
            let value = vec![1; value_bytes];
            let mut request = PreparedRequest::txn_put("localhost", 8, &value, 3);
            request.set_key(0x1f);
            let txn: TxnRequest = decoded(&request);
            let operations = txn.success.into_iter();
            let keys = operations.map(|operation| match operation.request {
                Some(Request::RequestPut(put)) => put.key,
                other => panic!("{other:?} is not a put"),
            });
            let keys: Vec<Vec<u8>> = keys.collect();
            assert_eq!(keys, [b"0000001f", b"00000020", b"00000021"]);
        }
    }

    #[test]
    fn the_header_block_needs_no_dynamic_table() {
        let request = PreparedRequest::put("localhost:2379", 8, b"");
        let mut fields = Vec::new();
        let table = Decoder::new().decode(request.headers(), |name, value| {
            fields.push(format!(
                "{}={}",
                String::from_utf8_lossy(name),
                String::from_utf8_lossy(value)
            ));
        });
        assert_eq!(table, Ok(Table::Unchanged));
        assert_eq!(
            fields,
            [
                ":method=POST",
                ":scheme=http",
                ":path=/etcdserverpb.KV/Put",
                ":authority=localhost:2379",
                "content-type=application/grpc",
                "te=trailers"
            ]
        );
    }

    #[test]
    fn keys_sort_like_their_numbers() {
        let key = |number| {
            let mut key = [0; 6];
            write_key(&mut key, number);
            key
        };
        assert!(key(9) < key(10) && key(0xff) < key(0x100) && key(0xf_ffff) < key(0x10_0000));
        assert_eq!(keys_max(2), 256);
        assert_eq!(keys_max(16), u64::MAX);
    }
}
