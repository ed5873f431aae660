//! The acknowledged writes, and the check that none is lost after a crash.

use std::collections::{BTreeMap, BTreeSet};

use metastore_proto::{
    etcdserverpb::{RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};
use metastore_test_support::{connection::Connection, random::Random};

use crate::load::{balance, put};

/// The acknowledged writes of all rounds.
#[derive(Default)]
pub(crate) struct AcknowledgedWrites {
    /// By key, for every key that was ever written.
    keys: BTreeMap<Vec<u8>, Known>,
    /// Every acknowledged put by its revision, to read old revisions.
    puts: BTreeMap<i64, Write>,
    /// The revision of each acknowledged write.
    revisions: BTreeSet<i64>,
    /// The newest revision in any response.
    pub(crate) newest_revision: i64,
    /// The revision of the last acknowledged compaction.
    pub(crate) compacted: i64,
    /// The revision of the last requested compaction.
    pub(crate) compaction_tried: i64,
    /// The sum of all accounts.
    pub(crate) sum: i64,
    /// The size of the values of all acknowledged puts.
    pub(crate) bytes_acknowledged: u64,
    acknowledged: u64,
    pending_that_happened: u64,
    pending_writes: u64,
}

/// A write of a key; without a value, a delete.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Option<Vec<u8>>,
}

#[derive(Default)]
struct Known {
    /// The last acknowledged value and its revision; `None` for a deleted key.
    settled: Option<(Vec<u8>, i64)>,
    /// A write without a response. Each key has one writer, so there is at most one.
    pending: Option<Option<Vec<u8>>>,
}

impl AcknowledgedWrites {
    /// Records that a write was sent.
    pub(crate) fn begin(&mut self, write: Write) {
        let known = self.keys.entry(write.key).or_default();
        assert!(known.pending.is_none(), "a writer waits for its response");
        known.pending = Some(write.value);
    }

    /// Records the response to the write of `key`. `changed` is false for a delete that found nothing.
    pub(crate) fn acknowledge(&mut self, key: &[u8], revision: i64, changed: bool) {
        let known = self.keys.get_mut(key).expect("the write was sent");
        let value = known.pending.take().expect("the write was sent");
        assert_eq!(
            changed,
            value.is_some() || known.settled.is_some(),
            "a delete of {} found what was not there, or missed what was",
            key.escape_ascii()
        );
        known.settled = value.clone().map(|value| (value, revision));
        if changed {
            self.claim(revision);
            if let Some(bytes) = &value {
                self.bytes_acknowledged += bytes.len() as u64;
                let key = key.to_vec();
                self.puts.insert(revision, Write { key, value });
            }
        }
        self.newest_revision = self.newest_revision.max(revision);
    }

    /// Records the response to any other write.
    pub(crate) fn acknowledge_other(&mut self, revision: i64) {
        self.claim(revision);
    }

    fn claim(&mut self, revision: i64) {
        assert!(
            self.revisions.insert(revision),
            "two acknowledged writes have revision {revision}"
        );
        self.newest_revision = self.newest_revision.max(revision);
        self.acknowledged += 1;
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    pub(crate) fn summary(&self) -> String {
        format!(
            "{} writes of {} MiB acknowledged, {} of {} unanswered ones had happened, revision {}, compacted at {}",
            self.acknowledged,
            self.bytes_acknowledged >> 20,
            self.pending_that_happened,
            self.pending_writes,
            self.newest_revision,
            self.compacted
        )
    }

    /// Checks a restarted server, and learns which writes without a response have happened.
    pub(crate) async fn check_and_adopt(
        &mut self,
        connection: &mut Connection,
        random: &mut Random,
    ) {
        let found = range(connection, b"own/", b"own0", 0).await;
        let current = found.header.expect("a header").revision;
        assert!(
            current >= self.newest_revision,
            "the revision went back from {} to {current}",
            self.newest_revision
        );
        self.check_own_keys(found.kvs, current);
        self.check_accounts(connection).await;
        // Revisions below a compaction that may have happened are not readable any more.
        self.puts = self.puts.split_off(&self.compaction_tried.max(1));
        self.check_history(connection, random).await;
        self.check_compaction(connection).await;

        let response = connection
            .kv
            .put(put(b"after".to_vec(), b"a crash".to_vec()))
            .await;
        let revision = response
            .expect("a put after a crash")
            .into_inner()
            .header
            .expect("a header")
            .revision;
        assert!(
            revision > current,
            "a new write got revision {revision} after {current} had been seen"
        );
        self.claim(revision);
    }

    fn check_own_keys(&mut self, found: Vec<KeyValue>, current: i64) {
        let mut found: BTreeMap<_, _> = found.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
        for (key, known) in &mut self.keys {
            let shown = key.escape_ascii();
            let stored = found.remove(key).map(|kv| (kv.value, kv.mod_revision));
            let pending_write = known.pending.take();
            self.pending_writes += u64::from(pending_write.is_some());
            if stored == known.settled {
                continue;
            }
            let stored_value = stored.as_ref().map(|(value, _)| value);
            assert!(
                pending_write
                    .as_ref()
                    .is_some_and(|pending_write| pending_write.as_ref() == stored_value),
                "{shown} was acknowledged as {:?} and holds {:?}; unanswered was {:?}",
                known.settled.as_ref().map(shorten),
                stored.as_ref().map(shorten),
                pending_write.map(|value| value.map(|value| shorten(&(value, 0)))),
            );
            if let Some((value, revision)) = &stored {
                let settled = known.settled.as_ref().map_or(0, |(_, revision)| *revision);
                assert!(
                    *revision > settled && *revision <= current,
                    "{shown} has revision {revision}, which is not between {settled} and {current}"
                );
                assert!(
                    self.revisions.insert(*revision),
                    "{shown} has revision {revision}, which another write also has"
                );
                let value = Some(value.clone());
                self.puts.insert(
                    *revision,
                    Write {
                        key: key.clone(),
                        value,
                    },
                );
            }
            self.pending_that_happened += 1;
            known.settled = stored;
        }
        assert!(
            found.is_empty(),
            "keys that were never written: {:?}",
            found
                .keys()
                .map(|key| key.escape_ascii().to_string())
                .collect::<Vec<_>>()
        );
        self.newest_revision = self.newest_revision.max(current);
    }

    async fn check_accounts(&self, connection: &mut Connection) {
        let accounts = range(connection, b"account/", b"account0", 0).await;
        assert_eq!(accounts.kvs.len() as u64, ACCOUNTS, "an account is missing");
        let sum: i64 = accounts.kvs.iter().map(balance).sum();
        assert_eq!(sum, self.sum, "money was made or lost: {:?}", accounts.kvs);
    }

    /// Reads acknowledged puts at their revisions.
    async fn check_history(&self, connection: &mut Connection, random: &mut Random) {
        let readable: Vec<_> = self.puts.iter().collect();
        for _ in 0..READS_OF_HISTORY.min(readable.len()) {
            let (&revision, write) = *random.pick(&readable);
            let found = range(connection, &write.key, b"", revision).await;
            assert_eq!(
                found.kvs.len(),
                1,
                "nothing at revision {revision} of {write:?}"
            );
            assert_eq!(
                Some(&found.kvs[0].value),
                write.value.as_ref(),
                "at revision {revision}"
            );
            assert_eq!(found.kvs[0].mod_revision, revision);
        }
    }

    async fn check_compaction(&self, connection: &mut Connection) {
        // Nothing lies below revision 1, because a request for revision 0 means the current one.
        if self.compacted <= 1 {
            return;
        }
        let request = RangeRequest {
            key: b"own/".to_vec(),
            revision: self.compacted - 1,
            ..RangeRequest::default()
        };
        let rejected = connection.kv.range(request).await.expect_err(&format!(
            "a read below the acknowledged compaction at {}",
            self.compacted
        ));
        assert_eq!(
            rejected.message(),
            "etcdserver: mvcc: required revision has been compacted"
        );
    }
}

async fn range(
    connection: &mut Connection,
    key: &[u8],
    range_end: &[u8],
    revision: i64,
) -> RangeResponse {
    let request = RangeRequest {
        key: key.to_vec(),
        range_end: range_end.to_vec(),
        revision,
        ..RangeRequest::default()
    };
    let response = connection.kv.range(request).await;
    response
        .unwrap_or_else(|status| panic!("reading {} at {revision}: {status}", key.escape_ascii()))
        .into_inner()
}

fn shorten((value, revision): &(Vec<u8>, i64)) -> String {
    let start = &value[..value.len().min(SHOWN_OF_A_VALUE)];
    format!("{}({} bytes)@{revision}", start.escape_ascii(), value.len())
}

pub(crate) fn account_key(account: u64) -> Vec<u8> {
    format!("account/{account}").into_bytes()
}

pub(crate) const ACCOUNTS: u64 = 4;
const READS_OF_HISTORY: usize = 30;
const SHOWN_OF_A_VALUE: usize = 30;

/// The check must find each kind of loss.
mod tests {
    use super::{AcknowledgedWrites, KeyValue, Write};

    /// A key with an acknowledged write at revision 5 and a later write without a response.
    fn writes() -> AcknowledgedWrites {
        let mut writes = AcknowledgedWrites::default();
        for value in [b"acknowledged".as_slice(), b"unanswered"] {
            writes.begin(Write {
                key: b"k".to_vec(),
                value: Some(value.to_vec()),
            });
            if value == b"acknowledged" {
                writes.acknowledge(b"k", 5, true);
            }
        }
        writes
    }

    fn stored(value: &[u8], mod_revision: i64) -> Vec<KeyValue> {
        vec![KeyValue {
            key: b"k".to_vec(),
            value: value.to_vec(),
            mod_revision,
            ..KeyValue::default()
        }]
    }

    #[test]
    fn a_write_without_a_response_may_have_happened_or_not() {
        writes().check_own_keys(stored(b"acknowledged", 5), 5);
        writes().check_own_keys(stored(b"unanswered", 6), 6);
    }

    #[test]
    #[should_panic(expected = "was acknowledged as")]
    fn a_lost_acknowledged_write_is_found() {
        writes().check_own_keys(Vec::new(), 5);
    }

    #[test]
    #[should_panic(expected = "was acknowledged as")]
    fn half_a_write_is_found() {
        writes().check_own_keys(stored(b"unanswe", 6), 6);
    }

    #[test]
    #[should_panic(expected = "was acknowledged as")]
    fn another_revision_than_the_acknowledged_one_is_found() {
        writes().check_own_keys(stored(b"acknowledged", 4), 5);
    }

    #[test]
    #[should_panic(expected = "keys that were never written")]
    fn a_key_that_was_never_written_is_found() {
        let mut found = stored(b"acknowledged", 5);
        found.push(KeyValue {
            key: b"l".to_vec(),
            ..KeyValue::default()
        });
        writes().check_own_keys(found, 5);
    }

    #[test]
    #[should_panic(expected = "two acknowledged writes have revision 5")]
    fn a_revision_of_two_writes_is_found() {
        writes().acknowledge_other(5);
    }
}
