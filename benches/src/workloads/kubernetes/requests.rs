//! The requests of an API server.

use metastore_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::watch_request::RequestUnion;
use metastore_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
};
use rand::Rng;

use super::model::{Object, PREFIX, Resource};
use crate::client::status::Failure;

/// A list in pages. All pages are read at the revision of the first.
pub(super) struct List {
    /// The request for the next page.
    pub(super) request: RangeRequest,
    /// The number of keys, according to the first page.
    pub(super) count: i64,
    received: usize,
}

impl List {
    /// A list of the keys under `prefix`, `limit` per page.
    pub(super) fn new(prefix: &str, limit: i64) -> Self {
        let request = RangeRequest {
            key: prefix.into(),
            range_end: prefix_end(prefix),
            limit,
            ..RangeRequest::default()
        };
        Self {
            request,
            count: 0,
            received: 0,
        }
    }

    /// Checks a page. Returns whether another follows.
    pub(super) fn advance(&mut self, page: &RangeResponse) -> Result<bool, Failure> {
        if self.request.revision == 0 {
            self.request.revision = revision(page.header.as_ref())?;
            self.count = page.count;
        }
        if page
            .kvs
            .iter()
            .any(|record| record.mod_revision > self.request.revision)
        {
            return Err(wrong("a page is newer than its list"));
        }
        self.received += page.kvs.len();
        match page.kvs.last() {
            Some(last) if page.more => {
                self.request.key = [&last.key[..], &[0]].concat();
                Ok(true)
            }
            _ if usize::try_from(self.count) == Ok(self.received) => Ok(false),
            _ => Err(wrong("the pages of a list do not add up to its count")),
        }
    }
}

/// A put of `object` with a random value.
pub(super) fn put(object: Object, lease: i64, rng: &mut impl Rng) -> RequestOp {
    let mut value = vec![0; object.resource.value_bytes()];
    rng.fill_bytes(&mut value);
    operation(Request::RequestPut(PutRequest {
        key: object.key(),
        value,
        lease,
        ..PutRequest::default()
    }))
}

/// A deletion of `object`.
pub(super) fn delete(object: Object) -> RequestOp {
    operation(Request::RequestDeleteRange(DeleteRangeRequest {
        key: object.key(),
        ..DeleteRangeRequest::default()
    }))
}

/// Executes `write` if `object` has this `mod_revision`, and else reads it. A creation has 0 and reads nothing.
pub(super) fn if_unchanged(object: Object, mod_revision: i64, write: RequestOp) -> TxnRequest {
    let key = object.key();
    TxnRequest {
        success: vec![write],
        failure: Vec::from_iter((mod_revision != 0).then(|| get(&key))),
        compare: vec![equals(
            key,
            CompareTarget::Mod,
            TargetUnion::ModRevision(mod_revision),
        )],
    }
}

/// The transaction with which an API server claims the compaction `number`, counted from zero.
pub(super) fn claim_compaction(number: u32, revision: i64) -> TxnRequest {
    let key = format!("{PREFIX}compact_rev_key").into_bytes();
    let put = PutRequest {
        key: key.clone(),
        value: revision.to_string().into(),
        ..PutRequest::default()
    };
    TxnRequest {
        success: vec![operation(Request::RequestPut(put))],
        failure: vec![get(&key)],
        compare: vec![equals(
            key,
            CompareTarget::Version,
            TargetUnion::Version(number.into()),
        )],
    }
}

/// The watch that follows a list at `revision`.
pub(super) fn watch(resource: Resource, revision: i64) -> WatchRequest {
    let create = WatchCreateRequest {
        key: resource.prefix().into(),
        range_end: prefix_end(&resource.prefix()),
        start_revision: revision + 1,
        prev_kv: true,
        progress_notify: true,
        ..WatchCreateRequest::default()
    };
    WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}

/// The revision of a transaction. No key has two writes in flight, so every compare must hold.
pub(super) fn committed(response: &TxnResponse) -> Result<i64, Failure> {
    if !response.succeeded {
        return Err(wrong("a compare failed"));
    }
    revision(response.header.as_ref())
}

/// The revision of a response.
pub(super) fn revision(header: Option<&ResponseHeader>) -> Result<i64, Failure> {
    Ok(header
        .ok_or_else(|| wrong("a response has no header"))?
        .revision)
}

/// The failure for a wrong response.
pub(super) fn wrong(what: &str) -> Failure {
    Failure::Wrong(what.to_owned())
}

fn equals(key: Vec<u8>, target: CompareTarget, value: TargetUnion) -> Compare {
    Compare {
        key,
        target: target.into(),
        target_union: Some(value),
        ..Compare::default()
    }
}

fn get(key: &[u8]) -> RequestOp {
    operation(Request::RequestRange(RangeRequest {
        key: key.to_vec(),
        ..RangeRequest::default()
    }))
}

fn operation(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn prefix_end(prefix: &str) -> Vec<u8> {
    let stem = prefix
        .strip_suffix('/')
        .expect("a prefix ends with a slash");
    format!("{stem}0").into_bytes()
}

#[cfg(test)]
mod tests {
    use metastore_proto::mvccpb::KeyValue;

    use super::*;

    fn page(revision: i64, mod_revision: i64, more: bool) -> RangeResponse {
        RangeResponse {
            header: Some(ResponseHeader {
                revision,
                ..ResponseHeader::default()
            }),
            kvs: vec![KeyValue {
                key: b"a/x".to_vec(),
                mod_revision,
                ..KeyValue::default()
            }],
            more,
            count: 3,
        }
    }

    #[test]
    fn a_list_continues_after_its_last_key_at_its_first_revision() {
        let mut list = List::new("a/", 1);
        assert_eq!(list.advance(&page(7, 5, true)), Ok(true));
        assert_eq!(list.advance(&page(9, 7, true)), Ok(true));
        assert_eq!(list.request.revision, 7);
        assert_eq!(list.request.key, b"a/x\0");
        assert_eq!(list.advance(&page(9, 5, false)), Ok(false));
    }

    #[test]
    fn a_list_with_newer_or_missing_keys_is_wrong() {
        assert!(List::new("a/", 1).advance(&page(7, 8, true)).is_err());
        assert!(List::new("a/", 1).advance(&page(7, 5, false)).is_err());
    }
}
