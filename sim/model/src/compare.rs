//! Evaluates the compares of a transaction.

use metastore_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};
use metastore_proto::mvccpb::KeyValue;

use crate::keys::{Keys, within};

/// Returns whether all compares hold, and the operations of the branch that runs.
pub(crate) fn branch<'a>(keys: &Keys, request: &'a TxnRequest) -> (bool, &'a [RequestOp]) {
    match request.compare.iter().all(|compare| holds(keys, compare)) {
        true => (true, &request.success),
        false => (false, &request.failure),
    }
}

/// Whether a compare holds for all keys in its range. Without keys all numbers are 0, and a compare of values fails.
fn holds(keys: &Keys, compare: &Compare) -> bool {
    let mut records = within(keys, &compare.key, &compare.range_end).peekable();
    if records.peek().is_none() {
        let by_value = compare.target == CompareTarget::Value as i32;
        return !by_value && holds_for(&KeyValue::default(), compare);
    }
    records.all(|(_, kv)| holds_for(kv, compare))
}

fn holds_for(kv: &KeyValue, compare: &Compare) -> bool {
    let target = CompareTarget::try_from(compare.target);
    let number = |of: CompareTarget| match (&compare.target_union, of) {
        (Some(TargetUnion::Version(it)), CompareTarget::Version)
        | (Some(TargetUnion::CreateRevision(it)), CompareTarget::Create)
        | (Some(TargetUnion::ModRevision(it)), CompareTarget::Mod)
        | (Some(TargetUnion::Lease(it)), CompareTarget::Lease) => *it,
        _ => 0,
    };
    let order = match target {
        Err(_) => std::cmp::Ordering::Equal,
        Ok(CompareTarget::Value) => match &compare.target_union {
            Some(TargetUnion::Value(value)) => kv.value.cmp(value),
            _ => kv.value.cmp(&Vec::new()),
        },
        Ok(CompareTarget::Version) => kv.version.cmp(&number(CompareTarget::Version)),
        Ok(CompareTarget::Create) => kv.create_revision.cmp(&number(CompareTarget::Create)),
        Ok(CompareTarget::Mod) => kv.mod_revision.cmp(&number(CompareTarget::Mod)),
        Ok(CompareTarget::Lease) => kv.lease.cmp(&number(CompareTarget::Lease)),
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
