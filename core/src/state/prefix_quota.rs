//! Quotas of prefixes: one tenant cannot fill the store for the others.
//!
//! The quotas are replicated, together with the rate limits of users. Like the quota of the whole store, they are checked
//! before a write is proposed, against the sizes on the member that was asked. Those include history, or a tenant could
//! fill the store by overwriting one key. A member counts its own writes in progress, but not those of other members.

use std::collections::BTreeMap;
use std::fmt;

use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use metastore_proto::metastorepb::{PrefixQuota, Quotas, RateLimit};

use super::published::Published;
use super::quota::{QUOTAS_FOR_COMPACTION, announces_compaction, charge_put};
use crate::api::command::Request;
use crate::api::key::Key;

/// The most quotas of prefixes, and the most rate limits. Equal on all members, or their states diverge.
pub const QUOTAS_MAX: usize = 1024;

/// A write would exceed the quota of a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefixFull {
    /// The prefix.
    pub prefix: Key,
    /// Bytes under it, with those that writes in progress may add.
    pub used_bytes: u64,
    /// Its quota.
    pub allowed_bytes: u64,
    /// Bytes that the write may add.
    pub charge: u64,
}

impl fmt::Display for PrefixFull {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "etcdserver: mvcc: quota of prefix {:?} exceeded: {} bytes used, {} allowed, {} more requested",
            self.prefix, self.used_bytes, self.allowed_bytes, self.charge
        )
    }
}

impl std::error::Error for PrefixFull {}

/// The quotas after a change, sorted by prefix and by user. `None` if there would be more than [`QUOTAS_MAX`].
pub(super) fn changed(quotas: &Quotas, change: &Quotas) -> Option<Quotas> {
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

/// The calls a second that a user may begin. `None` without a limit.
pub fn rate_limit(quotas: &Quotas, user: &str) -> Option<u32> {
    let index = quotas.users.binary_search_by(|it| (*it.user).cmp(user));
    Some(quotas.users[index.ok()?].calls_per_second)
}

/// The bytes that a request may add under each prefix with a quota.
pub struct PrefixCharges<'a> {
    published: &'a Published,
    request: &'a Request,
    charges: Charges,
}

/// Bytes by the position of the quota. A request has few prefixes.
type Charges = Vec<(usize, u64)>;

impl<'a> PrefixCharges<'a> {
    /// `None` if the request puts no key under a quota. A transaction is charged for the dearer branch.
    ///
    /// A put with `ignore_value` writes the old value again, which may be one that is still on its way. So it is charged
    /// at least `largest_pending`: the largest charge of an unfinished request under a prefix.
    pub fn of(
        published: &'a Published,
        request: &'a Request,
        largest_pending: &dyn Fn(&Key) -> u64,
    ) -> Option<Self> {
        if published.prefix_sizes.is_empty() {
            return None;
        }
        let (mut charges, prices) = (
            Charges::new(),
            Prices {
                published,
                largest_pending,
            },
        );
        match request {
            Request::Put(put) => prices.add_put(put, &mut charges),
            Request::Txn(txn) => prices.add_txn(txn, &mut charges),
            _ => {}
        }
        (!charges.is_empty()).then_some(Self {
            published,
            request,
            charges,
        })
    }

    /// The prefixes with their charges.
    pub fn iter(&self) -> impl Iterator<Item = (&'a Key, u64)> {
        let sizes = &self.published.prefix_sizes;
        let charges = self.charges.iter();
        charges.map(move |(index, charge)| (sizes.at(*index).0, *charge))
    }

    /// Checks that all fit. `pending_bytes` gives the charges of unfinished requests under a prefix.
    ///
    /// # Errors
    /// The first prefix without room.
    pub fn check(&self, pending_bytes: impl Fn(&Key) -> u64) -> Result<(), PrefixFull> {
        for &(index, charge) in &self.charges {
            let (prefix, stored) = self.published.prefix_sizes.at(index);
            let allowed_bytes = self.published.quotas.prefixes[index].bytes;
            let used_bytes = stored.saturating_add(pending_bytes(prefix));
            let after = used_bytes.saturating_add(charge);
            // Without the write before its compaction, a full tenant would stay full.
            let fits = after <= allowed_bytes
                || after <= allowed_bytes.saturating_mul(QUOTAS_FOR_COMPACTION)
                    && announces_compaction(self.request);
            if !fits {
                return Err(PrefixFull {
                    prefix: prefix.clone(),
                    used_bytes,
                    allowed_bytes,
                    charge,
                });
            }
        }
        Ok(())
    }
}

/// What the charge of a put depends on.
struct Prices<'a> {
    published: &'a Published,
    largest_pending: &'a dyn Fn(&Key) -> u64,
}

impl Prices<'_> {
    fn add_put(&self, put: &PutRequest, charges: &mut Charges) {
        let Published {
            view, prefix_sizes, ..
        } = self.published;
        for index in prefix_sizes.of_key(&put.key) {
            let mut charge = charge_put(put);
            if put.ignore_value {
                charge += view
                    .history(&put.key)
                    .map_or(0, |it| it.newest().value().len() as u64);
                charge = charge.max((self.largest_pending)(prefix_sizes.at(index).0));
            }
            *entry(charges, index) += charge;
        }
    }

    fn add_txn(&self, txn: &TxnRequest, charges: &mut Charges) {
        let mut dearer = self.of_branch(&txn.success);
        for (index, charge) in self.of_branch(&txn.failure) {
            let other = entry(&mut dearer, index);
            *other = charge.max(*other);
        }
        for (index, charge) in dearer {
            *entry(charges, index) += charge;
        }
    }

    fn of_branch(&self, operations: &[RequestOp]) -> Charges {
        let mut charges = Charges::new();
        for operation in operations {
            match &operation.request {
                Some(Op::RequestPut(put)) => self.add_put(put, &mut charges),
                Some(Op::RequestTxn(nested)) => self.add_txn(nested, &mut charges),
                _ => {}
            }
        }
        charges
    }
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
