//! Range requests at one revision. Keys are counted, filtered, sorted and then limited.

use std::cmp::Ordering;

use metastore_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use metastore_proto::etcdserverpb::{RangeRequest, RangeResponse};
use metastore_proto::mvccpb::KeyValue;

use super::View;
use super::encoding::Fields;
use super::keyspace::Keyspace;
use super::record::Record;
use super::values::{needs_files, value_order};
use crate::api::error::KvError;
use crate::api::key::KeyRange;
use crate::mvcc::work::Work;

/// Reads `request` at revision `at` and ignores the revision in the request. The caller sets the header, and
/// has loaded the values.
pub(crate) fn read(view: &View, at: i64, request: &RangeRequest) -> RangeResponse {
    let keyspace = &view.keyspace;
    if request.count_only {
        let range = KeyRange::new(&request.key, &request.range_end);
        return RangeResponse {
            count: key_count(keyspace.count(range, at)),
            ..RangeResponse::default()
        };
    }
    let found =
        find(view, at, request, None, &mut Work::for_entry()).expect("the values are in memory");
    let kvs = found.records.into_iter();
    RangeResponse {
        header: None,
        kvs: kvs.map(|record| key_value(record, request)).collect(),
        more: found.more,
        count: key_count(found.count),
    }
}

/// The result of a range, not yet encoded.
pub(crate) struct RangeResult<'a> {
    pub(crate) records: Vec<&'a Record>,
    /// Whether the limit excluded some records.
    pub(crate) more: bool,
    /// Number of keys in the range, regardless of filters and limit.
    pub(crate) count: usize,
}

/// Finds the records for [`read`]. The request must not be `count_only`. `count` is the number of keys in the range, if
/// it is already known.
///
/// # Errors
/// If the range is sorted by value, and `work` cannot read one.
pub(crate) fn find<'a>(
    view: &'a View,
    at: i64,
    request: &'a RangeRequest,
    count: Option<usize>,
    work: &mut Work,
) -> Result<RangeResult<'a>, KvError> {
    let keyspace = &view.keyspace;
    let range = KeyRange::new(&request.key, &request.range_end);
    let limit = limit(request);
    let order = Order::of(request);
    // One record more than the limit shows whether there are more. Orders other than by key need all matches first.
    // etcd has one exception, which clients may rely on: without a sort order, but with a target other than the key, it
    // sorts only the records within the limit. With filters, all records are read anyway.
    let take = match order {
        Order::Key => limit.map(|limit| limit + 1),
        Order::Sorted {
            limit_first: true, ..
        } if !has_filters(request) => limit.map(|limit| limit + 1),
        Order::Sorted { .. } => None,
    };
    let (mut records, count) = collect(
        keyspace,
        range,
        at,
        request,
        take.unwrap_or(usize::MAX),
        count,
    );
    match order {
        Order::Sorted {
            target: SortTarget::Value,
            descending,
            ..
        } if needs_files(records.iter().copied()) => {
            value_order::sort(&mut records, descending, |it| work.load(&view.files, it))?;
        }
        _ => order.sort(&mut records),
    }
    let more = limit.is_some_and(|limit| records.len() > limit);
    records.truncate(limit.unwrap_or(usize::MAX));
    Ok(RangeResult {
        records,
        more,
        count,
    })
}

/// Counts the keys in the range, and adds the local cost of counting and of [`find`] to `work`. Unlike with
/// [`count_work`], the cost may differ between members, and values cost nothing unless the range is sorted by value.
///
/// # Errors
/// If the total exceeds the limit.
pub(crate) fn count_keys(
    keyspace: &Keyspace,
    at: i64,
    request: &RangeRequest,
    work: &mut Work,
) -> Result<usize, KvError> {
    /// Reading the summaries of this many leaves takes as long as one key read.
    const LEAVES_PER_UNIT: usize = 8;
    let range = KeyRange::new(&request.key, &request.range_end);
    let wanted = match limit(request) {
        _ if request.count_only => 0,
        Some(limit) if is_in_key_order(request) => limit + 1,
        _ => usize::MAX,
    };
    let mut count = 0;
    for (index, run) in keyspace.runs(range).enumerate() {
        if count < wanted || !run.has_count_at(at) {
            work.add(Work::SCAN * run.iter().count() as u64)?;
        } else if index % LEAVES_PER_UNIT == 0 {
            work.add(Work::SCAN)?;
        }
        count += run.live_at(at);
    }
    if let (Order::Sorted { target, .. }, false) = (Order::of(request), request.count_only) {
        work.add(Work::SORT * count as u64)?;
        if target == SortTarget::Value {
            for record in keyspace.histories(range).filter_map(|it| it.live_at(at)) {
                work.add(Work::for_bytes(record.size()))?;
            }
        }
    }
    Ok(count)
}

/// Adds the cost of `request` to `work`, whether or not the response will be sent.
///
/// # Errors
/// If the total exceeds the limit.
pub(crate) fn count_work(
    view: &View,
    request: &RangeRequest,
    work: &mut Work,
) -> Result<(), KvError> {
    let range = KeyRange::new(&request.key, &request.range_end);
    let at = at_revision(request);
    let size = |record: &Record| match request.keys_only {
        true => record.key().len() as u64,
        false => record.size(),
    };
    if let KeyRange::One(key) = range {
        let history = view.keyspace.get(key).filter(|_| !request.count_only);
        let record = history.and_then(|history| history.live_at(at));
        let read = record.map_or(0, |record| Work::READ + Work::for_bytes(size(record)));
        return work.add(Work::SCAN + read);
    }
    view.count_scan(range, work)?;
    if request.count_only {
        return Ok(());
    }
    // First the costs that are known without reading the records.
    let there = view.keyspace.count(range, at);
    let listed = there.min(limit(request).unwrap_or(usize::MAX));
    work.add(Work::READ * listed as u64)?;
    let looked_at = if is_in_key_order(request) {
        listed
    } else {
        work.add(Work::SORT * there as u64)?;
        there
    };
    let histories = view.keyspace.histories(range);
    let limits = histories.filter_map(|history| history.live_at(at).map(size));
    let (mut bytes, mut bytes_max) = (0, 0);
    for size in limits.take(looked_at) {
        bytes += size;
        bytes_max = size.max(bytes_max);
    }
    // If the range is sorted or filtered, it is not known yet which records the limit will leave. So this is an upper
    // bound.
    work.add(Work::for_bytes(
        bytes.min(bytes_max.saturating_mul(listed as u64)),
    ))
}

/// The revision at which a range inside a command is read. A request for revision 0 also sees the command's own
/// changes.
pub(crate) fn at_revision(request: &RangeRequest) -> i64 {
    match request.revision {
        ..=0 => i64::MAX,
        revision => revision,
    }
}

/// The limit of the request. `None` means no limit.
pub(crate) fn limit(request: &RangeRequest) -> Option<usize> {
    (request.limit > 0).then(|| {
        usize::try_from(request.limit)
            .unwrap_or(usize::MAX - 1)
            .min(usize::MAX - 1)
    })
}

/// Whether the request returns keys in ascending order and has no revision filters.
pub fn is_in_key_order(request: &RangeRequest) -> bool {
    matches!(Order::of(request), Order::Key) && !has_filters(request)
}

/// The message for a record, without the fields that the request excludes.
pub(crate) fn key_value(record: &Record, request: &RangeRequest) -> KeyValue {
    Fields::of(request).key_value(record)
}

/// Converts a number of keys to the type in messages.
pub(crate) fn key_count(count: usize) -> i64 {
    i64::try_from(count).expect("keys in memory are fewer than 2^63")
}

/// The first `take` records that match the filters, and the number of all keys, regardless of filters.
fn collect<'a>(
    keyspace: &'a Keyspace,
    range: KeyRange<'a>,
    at: i64,
    request: &RangeRequest,
    take: usize,
    known_count: Option<usize>,
) -> (Vec<&'a Record>, usize) {
    let filtered = has_filters(request);
    let (mut found, mut count) = (Vec::new(), 0);
    for run in keyspace.runs(range) {
        if found.len() == take {
            if let Some(count) = known_count {
                return (found, count);
            }
            count += run.live_at(at);
            continue;
        }
        for record in run.iter().filter_map(|history| history.live_at(at)) {
            count += 1;
            if found.len() < take && (!filtered || matches_filters(record, request)) {
                found.push(record);
            }
        }
    }
    (found, count)
}

fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn matches_filters(record: &Record, request: &RangeRequest) -> bool {
    let within = |revision: i64, min: i64, max: i64| {
        (min == 0 || min <= revision) && (max == 0 || revision <= max)
    };
    within(
        record.mod_revision(),
        request.min_mod_revision,
        request.max_mod_revision,
    ) && within(
        record.create_revision(),
        request.min_create_revision,
        request.max_create_revision,
    )
}

/// The order of a response.
#[derive(Clone, Copy)]
enum Order {
    Key,
    Sorted {
        target: SortTarget,
        descending: bool,
        limit_first: bool,
    },
}

impl Order {
    fn of(request: &RangeRequest) -> Order {
        let order = SortOrder::try_from(request.sort_order).unwrap_or(SortOrder::None);
        let target = SortTarget::try_from(request.sort_target).unwrap_or(SortTarget::Key);
        match (order, target) {
            (SortOrder::None | SortOrder::Ascend, SortTarget::Key) => Order::Key,
            (order, target) => Order::Sorted {
                target,
                descending: order == SortOrder::Descend,
                limit_first: order == SortOrder::None,
            },
        }
    }

    /// Sorts the records. Equal ones stay in key order, so that all members give the same response.
    fn sort(self, records: &mut [&Record]) {
        let Order::Sorted {
            target, descending, ..
        } = self
        else {
            return;
        };
        let ascending = |a: &Record, b: &Record| -> Ordering {
            match target {
                SortTarget::Key => a.key().cmp(b.key()),
                SortTarget::Version => a.version().cmp(&b.version()),
                SortTarget::Create => a.create_revision().cmp(&b.create_revision()),
                SortTarget::Mod => a.mod_revision().cmp(&b.mod_revision()),
                SortTarget::Value => a.value().cmp(b.value()),
            }
        };
        records.sort_by(|a, b| {
            if descending {
                ascending(b, a)
            } else {
                ascending(a, b)
            }
        });
    }
}
