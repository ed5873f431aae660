//! Evaluates range requests: it filters the records, sorts them, and then applies the limit.

use std::cmp::Ordering;
use std::rc::Rc;

use metastore_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use metastore_proto::etcdserverpb::{RangeRequest, RangeResponse};
use metastore_proto::mvccpb::KeyValue;

use crate::header;
use crate::keys::{Keys, within};

/// The response to a range request, without a header. It shares its records with the keys.
#[derive(Debug, PartialEq)]
pub struct RangeResult {
    /// The records in order.
    pub kvs: Vec<Rc<KeyValue>>,
    /// The number of keys in the range, before filters are applied.
    pub count: i64,
    /// Whether the limit left out records.
    pub more: bool,
}

impl RangeResult {
    /// Reads from `keys`, which must be those of the requested revision.
    pub fn of(keys: &Keys, request: &RangeRequest) -> Self {
        let records = within(keys, &request.key, &request.range_end);
        let mut kvs: Vec<_> = records.map(|(_, kv)| Rc::clone(kv)).collect();
        let count = kvs.len() as i64;
        kvs.retain(|kv| !request.count_only && passes_filters(kv, request));
        let limit = usize::try_from(request.limit).ok().filter(|it| *it > 0);
        let limit = limit.unwrap_or(usize::MAX);
        if request.sort_order() == SortOrder::None && !has_filters(request) {
            // In this case etcd reads one record more than the limit, and sorts only those.
            kvs.truncate(limit.saturating_add(1));
        }
        // The sort is stable, so equal records stay in key order.
        let target = request.sort_target();
        match request.sort_order() {
            SortOrder::Descend => kvs.sort_by(|a, b| order(target, b, a)),
            _ => kvs.sort_by(|a, b| order(target, a, b)),
        }
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        if request.keys_only {
            for kv in kvs.iter_mut().map(Rc::make_mut) {
                kv.value.clear();
            }
        }
        Self { kvs, count, more }
    }

    /// Whether `response` matches this result.
    pub fn is(&self, response: &RangeResponse) -> bool {
        (response.count, response.more) == (self.count, self.more)
            && response.kvs.iter().eq(self.kvs.iter().map(|kv| &**kv))
    }

    pub(crate) fn into_response(self, revision: i64) -> RangeResponse {
        RangeResponse {
            header: header(revision),
            kvs: self.kvs.into_iter().map(Rc::unwrap_or_clone).collect(),
            more: self.more,
            count: self.count,
        }
    }
}

pub(crate) fn has_filters(request: &RangeRequest) -> bool {
    (request.min_mod_revision, request.max_mod_revision) != (0, 0)
        || (request.min_create_revision, request.max_create_revision) != (0, 0)
}

fn passes_filters(kv: &KeyValue, request: &RangeRequest) -> bool {
    let between = |at: i64, (min, max): (i64, i64)| at >= min && (max == 0 || at <= max);
    let modified = (request.min_mod_revision, request.max_mod_revision);
    let created = (request.min_create_revision, request.max_create_revision);
    between(kv.mod_revision, modified) && between(kv.create_revision, created)
}

fn order(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}
