//! Checks prefix quotas. They must apply on all members and survive restarts, and a write must be rejected exactly when
//! it would exceed one of them. See `docs/operating/quotas.md`.

use std::collections::BTreeMap;

use metastore_core::api::error::PrefixFull;
use metastore_core::api::key::KeyRange;
use metastore_core::mvcc::{Record, View};
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{RequestOp, TxnRequest};
use metastore_proto::metastorepb::{PrefixQuota, Quotas};

use crate::Failure;
use crate::space::reserve_bytes;

/// The quotas that one operator has set, one change at a time. A quota of 0 bytes means no quota.
#[derive(Debug, Default)]
pub struct Settings(BTreeMap<Vec<u8>, Setting>);

#[derive(Debug, Default)]
struct Setting {
    /// The last acknowledged quota, and an index at or after its entry.
    acknowledged: Option<(u64, u64)>,
    /// Quotas of changes with an unknown outcome. They may take effect at any time.
    unknown: Vec<u64>,
}

impl Settings {
    /// Records the outcome of a change. `applied` is an index at or after the change's log entry if it was
    /// acknowledged, and `None` if the outcome is unknown.
    pub fn changed(&mut self, quota: &PrefixQuota, applied: Option<u64>) {
        let setting = self.0.entry(quota.prefix.clone()).or_default();
        match applied {
            Some(applied) => setting.acknowledged = Some((quota.bytes, applied)),
            None => setting.unknown.push(quota.bytes),
        }
    }

    /// Checks the quotas of a member whose applied index is `applied`.
    ///
    /// # Errors
    /// Fails if the member lacks an acknowledged change.
    pub fn check(&self, quotas: &Quotas, applied: u64) -> Result<(), Failure> {
        for (prefix, setting) in &self.0 {
            let Some((bytes, _)) = setting.acknowledged.filter(|(_, at)| *at <= applied) else {
                continue;
            };
            let found = quotas.prefixes.iter().find(|it| it.prefix == *prefix);
            let found = found.map_or(0, |it| it.bytes);
            if found != bytes && !setting.unknown.contains(&found) {
                let prefix = prefix.escape_ascii();
                return wrong(format!(
                    "at entry {applied} the quota of {prefix} is {found}, and was set to {bytes}"
                ));
            }
        }
        Ok(())
    }
}

/// Checks the decision to admit or reject a transaction. The transaction's values must be small.
///
/// # Errors
/// Fails if the transaction was admitted although it does not fit, or if the rejection does not name a full prefix with
/// the correct numbers.
pub fn check_admission(
    (view, quotas): (&View, &Quotas),
    txn: &TxnRequest,
    rejection: Option<&PrefixFull>,
) -> Result<(), Failure> {
    let exceeded = |quota: &PrefixQuota| {
        let charge = Some(charge(txn, &quota.prefix)).filter(|it| *it > 0)?;
        let used_bytes = stored(view, &quota.prefix);
        let reserve = reserve_bytes(quota.bytes) * u64::from(only_overwrites(view, txn));
        (used_bytes + charge > quota.bytes + reserve).then(|| PrefixFull {
            prefix: quota.prefix.clone(),
            used_bytes,
            allowed_bytes: quota.bytes,
            charge,
        })
    };
    let full: Vec<PrefixFull> = quotas.prefixes.iter().filter_map(exceeded).collect();
    match rejection.map_or(full.is_empty(), |it| full.contains(it)) {
        true => Ok(()),
        false => wrong(format!(
            "a write gets {rejection:?}, and the prefixes without room are {full:?}"
        )),
    }
}

/// The bytes stored under a prefix, including history that is not yet compacted.
pub fn stored(view: &View, prefix: &[u8]) -> u64 {
    let histories = view.histories(KeyRange::From(prefix));
    let histories = histories.take_while(|it| it.key().starts_with(prefix));
    let records = histories.flat_map(|it| it.retained(view.compact_revision()));
    records.map(Record::size).sum()
}

fn only_overwrites(view: &View, txn: &TxnRequest) -> bool {
    let exists = |key| {
        view.history(key)
            .is_some_and(|it| !it.newest().is_tombstone())
    };
    txn.success
        .iter()
        .chain(&txn.failure)
        .all(|operation| match &operation.request {
            Some(Op::RequestPut(put)) => exists(&put.key),
            Some(Op::RequestTxn(nested)) => only_overwrites(view, nested),
            _ => true,
        })
}

/// The bytes charged to a prefix for a transaction, which are those of its more expensive branch.
fn charge(txn: &TxnRequest, prefix: &[u8]) -> u64 {
    let of_operation = |operation: &RequestOp| match &operation.request {
        Some(Op::RequestPut(put)) if put.key.starts_with(prefix) => {
            PUT_BYTES + (put.key.len() + put.value.len()) as u64
        }
        Some(Op::RequestTxn(nested)) => charge(nested, prefix),
        _ => 0,
    };
    let of_branch = |branch: &[RequestOp]| branch.iter().map(of_operation).sum::<u64>();
    of_branch(&txn.success).max(of_branch(&txn.failure))
}

fn wrong(details: String) -> Result<(), Failure> {
    Err(Failure::new("prefix-quota", details))
}

/// The bytes charged for a put in addition to its key and value.
const PUT_BYTES: u64 = 256;

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::PutRequest;

    use super::*;
    use crate::revision_history::tests::store_with;

    fn quotas(bytes: u64) -> Quotas {
        let prefix = b"k".to_vec();
        Quotas {
            prefixes: vec![PrefixQuota { prefix, bytes }],
            ..Quotas::default()
        }
    }

    #[test]
    fn a_lost_quota_is_noticed_once_its_entry_is_applied() {
        let mut settings = Settings::default();
        settings.changed(&quotas(700).prefixes[0], None);
        settings.changed(&quotas(500).prefixes[0], Some(9));
        assert!(settings.check(&Quotas::default(), 8).is_ok());
        assert!(settings.check(&Quotas::default(), 9).is_err());
        assert!(settings.check(&quotas(500), 9).is_ok());
        assert!(settings.check(&quotas(700), 9).is_ok());
    }

    #[test]
    fn a_write_is_rejected_exactly_if_it_does_not_fit() {
        let view = store_with("a").view();
        let request = Some(Op::RequestPut(PutRequest {
            key: b"k1".to_vec(),
            ..PutRequest::default()
        }));
        let txn = TxnRequest {
            failure: vec![RequestOp { request }],
            ..TxnRequest::default()
        };
        let used_bytes = stored(&view, b"k");
        let passes = |spare: u64, is_rejected: bool| {
            let full = PrefixFull {
                prefix: b"k".as_slice().into(),
                used_bytes,
                allowed_bytes: used_bytes + spare,
                charge: 258,
            };
            let (quotas, rejection) = (quotas(full.allowed_bytes), is_rejected.then_some(&full));
            check_admission((&view, &quotas), &txn, rejection).is_ok()
        };
        assert!(passes(258, false) && passes(257, true));
        assert!(!passes(258, true) && !passes(257, false));
    }
}
