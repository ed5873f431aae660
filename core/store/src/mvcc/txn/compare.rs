//! Compare: one condition of a transaction, evaluated on the state before it.

use std::cmp::Ordering;

use metastore_proto::etcdserverpb::Compare;
use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};

use crate::api::error::KvError;
use crate::api::key::KeyRange;
use crate::mvcc::values::needs_files;
use crate::mvcc::work::Work;
use crate::mvcc::{INLINE_BYTES_MAX, Record, View};

/// Whether the condition is true for every existing key in its range. If there is none, all numbers compare as 0.
///
/// # Errors
/// If the total cost exceeds the limit.
pub(super) fn holds(view: &View, compare: &Compare, work: &mut Work) -> Result<bool, KvError> {
    if let Some(compared) = &mut work.compared
        && compare.target == CompareTarget::Value as i32
    {
        compared.begin(given_value(compare));
    }
    let mut exists = false;
    let records = view.newest_retained(KeyRange::new(&compare.key, &compare.range_end));
    for (visited, record) in records.enumerate() {
        work.add(scan_cost(record, compare))?;
        if record.is_tombstone() {
            continue;
        }
        exists = true;
        let is_true = match compare.target == CompareTarget::Value as i32 {
            true => {
                let (given, end) = (given_value(compare), &compare.range_end);
                matches(
                    value_order(view, record, given, (visited, end), work)?,
                    compare,
                )
            }
            false => number_holds(Some(record), compare),
        };
        if !is_true {
            return Ok(false);
        }
    }
    // A missing key has no value, so any comparison of its value is false, even "not equal".
    let zeros_hold =
        || compare.target != CompareTarget::Value as i32 && number_holds(None, compare);
    Ok(exists || zeros_hold())
}

/// How the value of `record` compares with `given`. `visited` keys were compared before, and those up to `range_end` are next.
fn value_order(
    view: &View,
    record: &Record,
    given: &[u8],
    (visited, range_end): (usize, &[u8]),
    work: &mut Work,
) -> Result<Ordering, KvError> {
    match &mut work.compared {
        _ if !needs_files([record]) => Ok(record.value().cmp(given)),
        Some(compared) => {
            let rest = KeyRange::new(record.key(), range_end);
            // Looking ahead is not charged, so it must stay in proportion to what is.
            compared.order(record, view.newest_retained(rest).take(2 * visited + 1))
        }
        None => Ok(work.load(&view.files, record)?.value().cmp(given)),
    }
}

/// The cost of comparing one key. A value that some member may have evicted is read in full, because of its checksum.
fn scan_cost(record: &Record, compare: &Compare) -> u64 {
    let is_read =
        compare.target == CompareTarget::Value as i32 && record.value_len() > INLINE_BYTES_MAX;
    let bytes = match &compare.target_union {
        _ if is_read => record.value_len(),
        Some(TargetUnion::Value(given)) => record.value_len().min(given.len()),
        _ => 0,
    };
    Work::SCAN + Work::for_bytes(bytes as u64)
}

fn number_holds(record: Option<&Record>, compare: &Compare) -> bool {
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(target) => record
            .map_or(0, |record| stored(record, target))
            .cmp(&given(compare, target)),
        Err(_) => Ordering::Equal,
    };
    matches(ordering, compare)
}

fn given_value(compare: &Compare) -> &[u8] {
    match &compare.target_union {
        Some(TargetUnion::Value(value)) => value,
        _ => &[],
    }
}

fn matches(ordering: Ordering, compare: &Compare) -> bool {
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}

fn stored(record: &Record, target: CompareTarget) -> i64 {
    match target {
        CompareTarget::Version => record.version(),
        CompareTarget::Create => record.create_revision(),
        CompareTarget::Mod => record.mod_revision(),
        CompareTarget::Lease => record.lease(),
        CompareTarget::Value => unreachable!("values are compared as bytes"),
    }
}

/// The number in the request. 0 if there is none, or if it is for another target.
fn given(compare: &Compare, target: CompareTarget) -> i64 {
    match (&compare.target_union, target) {
        (Some(TargetUnion::Version(number)), CompareTarget::Version) => *number,
        (Some(TargetUnion::CreateRevision(number)), CompareTarget::Create) => *number,
        (Some(TargetUnion::ModRevision(number)), CompareTarget::Mod) => *number,
        (Some(TargetUnion::Lease(number)), CompareTarget::Lease) => *number,
        _ => 0,
    }
}
