//! Shows the keys as a tree, and the history of one key.

use metastore_core::api::error::KvError;
use metastore_core::api::key::{KeyRange, prefix_end};
use metastore_core::mvcc::work::Work;
use metastore_core::mvcc::{Record, View};
use metastore_proto::metastorepb::{
    KeyEntry, KeyHistoryResponse, KeyVersion, ListKeysRequest, ListKeysResponse,
};

const ENTRIES_MAX: usize = 200;
const VERSIONS_MAX: usize = 100;
const VALUE_BYTES_MAX: usize = 4 << 10;

/// A page ends after so many bytes of names.
const NAME_BYTES_MAX: usize = 256 << 10;

/// Lists the next page of keys and sub-prefixes below a prefix. It reads all of their records to add up their sizes.
pub(super) fn list(
    view: &View,
    request: &ListKeysRequest,
    work: &mut Work,
) -> Result<ListKeysResponse, KvError> {
    let ListKeysRequest { prefix, after } = request;
    let start = match name_of(after, prefix.len()) {
        _ if after.is_empty() || !after.starts_with(prefix) => prefix.clone(),
        (name, true) => prefix_end(name),
        (name, false) => [name, &[0]].concat(),
    };
    let histories = view.histories(KeyRange::From(&start));
    let (mut entries, mut name_bytes) = (Vec::<KeyEntry>::new(), 0);
    for history in histories.take_while(|it| it.key().starts_with(prefix)) {
        let (name, is_prefix) = name_of(history.key(), prefix.len());
        if entries.last().is_none_or(|it| it.name != name) {
            if entries.len() == ENTRIES_MAX || name_bytes > NAME_BYTES_MAX {
                return Ok(ListKeysResponse {
                    entries,
                    more: true,
                });
            }
            name_bytes += name.len();
            entries.push(KeyEntry {
                name: name.into(),
                is_prefix,
                ..KeyEntry::default()
            });
        }
        let (entry, newest) = (
            entries.last_mut().expect("it was just added"),
            history.newest(),
        );
        for record in history.iter() {
            work.add(1)?;
            entry.bytes += record.size();
            entry.history_bytes += record.size();
        }
        if !newest.is_tombstone() {
            entry.keys += 1;
            entry.history_bytes -= newest.size();
        }
        entry.mod_revision = entry.mod_revision.max(newest.mod_revision());
        entry.lease = if is_prefix { 0 } else { newest.lease() };
    }
    Ok(ListKeysResponse {
        entries,
        more: false,
    })
}

/// A key up to the first slash after its prefix, and whether there is one. A slash at the very beginning does not count.
fn name_of(key: &[u8], prefix_bytes: usize) -> (&[u8], bool) {
    match (prefix_bytes.max(1)..key.len()).find(|at| key[*at] == b'/') {
        Some(slash) => (&key[..=slash], true),
        None => (key, false),
    }
}

pub(super) fn history(
    view: &View,
    key: &[u8],
    work: &mut Work,
) -> Result<KeyHistoryResponse, KvError> {
    let history = view.history(key).into_iter();
    let records: Vec<_> = history
        .flat_map(|it| it.retained(view.compact_revision()))
        .collect();
    let version = |record: &&Record| {
        Ok(KeyVersion {
            revision: record.mod_revision(),
            is_deleted: record.is_tombstone(),
            value: work
                .load(view, record)?
                .value()
                .iter()
                .take(VALUE_BYTES_MAX)
                .copied()
                .collect(),
            value_bytes: record.value_len() as u64,
            lease: record.lease(),
        })
    };
    Ok(KeyHistoryResponse {
        versions: records
            .iter()
            .rev()
            .take(VERSIONS_MAX)
            .map(version)
            .collect::<Result<_, KvError>>()?,
        more: records.len() > VERSIONS_MAX,
    })
}

#[cfg(test)]
mod tests {
    use metastore_core::mvcc::{Changes, Store};
    use metastore_proto::etcdserverpb::PutRequest;
    use proptest::prelude::*;

    use super::*;

    /// Walks the tree page by page, and returns its keys and bytes.
    fn walk(view: &View, prefix: &[u8], keys: &mut Vec<Vec<u8>>) -> u64 {
        let (mut request, mut bytes) = (
            ListKeysRequest {
                prefix: prefix.into(),
                after: Vec::new(),
            },
            0,
        );
        // Every page is cut to one entry, so that each name is an `after` once.
        while let Some(entry) = list(view, &request, &mut Work::at_most(u64::MAX))
            .unwrap()
            .entries
            .first()
        {
            match entry.is_prefix {
                true => assert_eq!(walk(view, &entry.name, keys), entry.bytes),
                false => keys.push(entry.name.clone()),
            }
            bytes += entry.bytes;
            request.after.clone_from(&entry.name);
        }
        bytes
    }

    proptest! {
        #[test]
        fn the_tree_has_every_key_once_and_all_bytes(
            written in prop::collection::vec(prop::collection::vec(prop::sample::select(&b"/a0\xff"[..]), 1..5), 0..30),
        ) {
            let mut store = Store::new();
            for key in written.iter().cloned() {
                store.put(&PutRequest { key, ..PutRequest::default() }, &mut Changes::new()).unwrap();
            }
            let mut keys = Vec::new();
            prop_assert_eq!(walk(&store.view(), b"", &mut keys), store.bytes_in_use());
            prop_assert_eq!(keys, Vec::from_iter(std::collections::BTreeSet::from_iter(written)));
        }
    }
}
