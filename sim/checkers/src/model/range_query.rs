//! Range requests with filters, sorting and a limit, optionally for keys only or the count only.

use std::fmt;

use metastore_proto::etcdserverpb::RangeRequest;
use metastore_proto::etcdserverpb::range_request::SortOrder;

use super::Interval;
use super::display::text;
use super::requests::read_request;

/// The parameters of a range request.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct RangeQuery {
    /// The range.
    pub interval: Interval,
    /// The revision to read at. 0 for the newest.
    pub revision: i64,
    /// Whether the member may answer from its own state.
    pub serializable: bool,
    /// The maximum number of records, or 0 for no limit.
    pub limit: i64,
    /// Whether the order is descending.
    pub descending: bool,
    /// Return only the number of keys.
    pub count_only: bool,
    /// Return records without values and leases.
    pub keys_only: bool,
    /// The minimum and maximum mod revision. 0 means no bound.
    pub changed: (i64, i64),
    /// The minimum and maximum create revision. 0 means no bound.
    pub created: (i64, i64),
}

impl RangeQuery {
    /// The request.
    pub(super) fn request(&self) -> RangeRequest {
        let (key, end) = &self.interval;
        RangeRequest {
            serializable: self.serializable,
            limit: self.limit,
            sort_order: match self.descending {
                true => SortOrder::Descend.into(),
                false => SortOrder::None.into(),
            },
            count_only: self.count_only,
            keys_only: self.keys_only,
            min_mod_revision: self.changed.0,
            max_mod_revision: self.changed.1,
            min_create_revision: self.created.0,
            max_create_revision: self.created.1,
            ..read_request(key, end, self.revision)
        }
    }
}

impl fmt::Display for RangeQuery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (key, end) = &self.interval;
        write!(f, "read [{}, {}) @{}", text(key), text(end), self.revision)?;
        let display = [
            (self.serializable, "serializable"),
            (self.descending, "descending"),
            (self.count_only, "count only"),
            (self.keys_only, "keys only"),
        ];
        for (_, word) in display.iter().filter(|(is, _)| *is) {
            write!(f, " {word}")?;
        }
        let (changed, created) = (self.changed, self.created);
        if (changed, created) != ((0, 0), (0, 0)) {
            write!(f, " changed at {changed:?} and created at {created:?}")?;
        }
        match self.limit {
            0 => Ok(()),
            limit => write!(f, " up to {limit}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::RangeResponse;

    use super::*;
    use crate::model::{Keys, Op, RangeResult, fold};

    fn keys() -> Keys {
        let mut keys = Keys::new();
        for (revision, key) in (2..).zip(["a", "b", "c", "a"]) {
            let put = Op::put(key.into(), b"v".to_vec());
            let changes = put.effect(&keys, revision).changes;
            keys = fold(&keys, &changes, revision).expect("it follows");
        }
        keys
    }

    /// The expected response in short: the keys, their number, and whether there are more.
    fn selects(range_query: RangeQuery) -> (String, i64, bool) {
        let selected = RangeQuery {
            interval: (b"a".to_vec(), b"z".to_vec()),
            ..range_query
        };
        let RangeResult { kvs, count, more } = RangeResult::of(&keys(), &selected.request());
        let keys = kvs.iter().map(|kv| char::from(kv.key[0]));
        (keys.collect(), count, more)
    }

    #[test]
    fn a_range_query_filters_then_sorts_then_limits() {
        let any = RangeQuery::default;
        let limited = RangeQuery { limit: 2, ..any() };
        assert_eq!(selects(any()), ("abc".into(), 3, false));
        assert_eq!(selects(limited.clone()), ("ab".into(), 3, true));
        let descending = RangeQuery {
            descending: true,
            ..limited.clone()
        };
        assert_eq!(selects(descending), ("cb".into(), 3, true));
        let late = RangeQuery {
            changed: (4, 5),
            ..limited.clone()
        };
        assert_eq!(selects(late), ("ac".into(), 3, false));
        let old = RangeQuery {
            created: (0, 3),
            limit: 1,
            ..any()
        };
        assert_eq!(selects(old), ("a".into(), 3, true));
        let number = RangeQuery {
            count_only: true,
            ..limited
        };
        assert_eq!(selects(number), (String::new(), 3, false));
    }

    #[test]
    fn keys_only_leaves_out_values_but_not_leases() {
        let range_query = RangeQuery {
            interval: (b"a".to_vec(), Vec::new()),
            keys_only: true,
            ..RangeQuery::default()
        };
        let selected = RangeResult::of(&keys(), &range_query.request());
        let [kv] = selected.kvs.as_slice() else {
            panic!("there is one such key");
        };
        let numbers = (kv.create_revision, kv.mod_revision, kv.version);
        assert_eq!((kv.value.len(), kv.lease, numbers), (0, 0, (2, 5, 2)));
        let mut response = RangeResponse {
            kvs: vec![(**kv).clone()],
            count: 1,
            ..RangeResponse::default()
        };
        assert!(selected.is(&response));
        response.count = 2;
        assert!(!selected.is(&response));
    }
}
