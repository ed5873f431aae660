//! Prefix quotas, which keep one tenant from filling the store for everyone else.
//!
//! The quotas are replicated together with the per-user rate limits, and are checked like the quota of the whole store.
//! The size of a prefix includes its history; otherwise a tenant could fill the store by overwriting a single key.

use std::collections::BTreeMap;

use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use metastore_proto::metastorepb::{PrefixQuota, Quotas, RateLimit};

use super::quota::Space;
use super::{charge, reserve};
use crate::api::command::Request;
use crate::api::error::{PrefixFull, SpaceError};

/// The maximum number of prefix quotas, and separately of rate limits. It must be the same on all members, or their
/// states would diverge.
pub const QUOTAS_MAX: usize = 1024;

/// The quotas after a change, sorted by prefix and by user. `None` if there would be more than [`QUOTAS_MAX`].
pub(crate) fn changed(quotas: &Quotas, change: &Quotas) -> Option<Quotas> {
    let prefixes = quotas.prefixes.iter().chain(&change.prefixes);
    let prefixes: BTreeMap<&[u8], &PrefixQuota> = prefixes.map(|it| (&*it.prefix, it)).collect();
    let users = quotas.users.iter().chain(&change.users);
    let users: BTreeMap<&str, &RateLimit> = users.map(|it| (&*it.user, it)).collect();
    let prefixes = prefixes.into_values().filter(|it| it.bytes > 0);
    let users = users.into_values().filter(|it| it.calls_per_second > 0);
    let changed = Quotas {
        prefixes: prefixes.cloned().collect(),
        users: users.cloned().collect(),
    };
    (changed.prefixes.len().max(changed.users.len()) <= QUOTAS_MAX).then_some(changed)
}

/// The number of calls per second that `user` may start, or `None` if there is no limit.
pub fn rate_limit(quotas: &Quotas, user: &str) -> Option<u32> {
    let index = quotas.users.binary_search_by(|it| (*it.user).cmp(user));
    Some(quotas.users[index.ok()?].calls_per_second)
}

/// Checks a request against the quota of every prefix that it writes to. A transaction is charged for its more
/// expensive branch.
pub(super) fn check(space: &Space<'_>, request: &Request) -> Result<(), SpaceError> {
    if space.prefix_sizes.is_empty() {
        return Ok(());
    }
    let mut charges = Charges::new();
    match request {
        Request::Put(put) => add_put(space, put, &mut charges),
        Request::Txn(txn) => add_txn(space, txn, &mut charges),
        _ => {}
    }
    for (index, charge) in charges {
        let (prefix, used_bytes) = space.prefix_sizes.at(index);
        let allowed_bytes = space.quotas.prefixes[index].bytes;
        let after = used_bytes.saturating_add(charge);
        if after > allowed_bytes && !reserve::admits(space, request, after, allowed_bytes) {
            return Err(SpaceError::Prefix(Box::new(PrefixFull {
                prefix: prefix.as_bytes().to_vec(),
                used_bytes,
                allowed_bytes,
                charge,
            })));
        }
    }
    Ok(())
}

/// Bytes by the position of the quota. A request has few prefixes.
type Charges = Vec<(usize, u64)>;

fn add_put(space: &Space<'_>, put: &PutRequest, charges: &mut Charges) {
    for index in space.prefix_sizes.of_key(&put.key) {
        *entry(charges, index) += charge::of_put(put, space.view);
    }
}

fn add_txn(space: &Space<'_>, txn: &TxnRequest, charges: &mut Charges) {
    let mut larger = of_branch(space, &txn.success);
    for (index, charge) in of_branch(space, &txn.failure) {
        let other = entry(&mut larger, index);
        *other = charge.max(*other);
    }
    for (index, charge) in larger {
        *entry(charges, index) += charge;
    }
}

fn of_branch(space: &Space<'_>, operations: &[RequestOp]) -> Charges {
    let mut charges = Charges::new();
    for operation in operations {
        match &operation.request {
            Some(Op::RequestPut(put)) => add_put(space, put, &mut charges),
            Some(Op::RequestTxn(nested)) => add_txn(space, nested, &mut charges),
            _ => {}
        }
    }
    charges
}

fn entry(charges: &mut Charges, index: usize) -> &mut u64 {
    let found = charges.binary_search_by_key(&index, |(it, _)| *it);
    let place = found.unwrap_or_else(|place| {
        charges.insert(place, (index, 0));
        place
    });
    &mut charges[place].1
}

#[cfg(test)]
mod tests;
