//! Shows the keys as a tree, and the history of one key.

use metastore_core::api::error::KvError;
use metastore_core::api::key::{KeyRange, prefix_end};
use metastore_core::mvcc::history::History;
use metastore_core::mvcc::work::Work;
use metastore_core::mvcc::{Record, View};
use metastore_proto::metastorepb::{
    KeyEntry, KeyHistoryRequest, KeyHistoryResponse, KeyVersion, ListKeysRequest, ListKeysResponse,
};

const ENTRIES_MAX: usize = 200;
const VERSIONS_MAX: usize = 100;
const VALUE_BYTES_MAX: usize = 4 << 10;

/// One call of a search reads this many bytes, and each key counts for some more than it has.
const SEARCH_BYTES_MAX: usize = 16 << 20;
const SEARCH_BYTES_PER_KEY: usize = 256;

/// A page ends after so many bytes of names.
const NAME_BYTES_MAX: usize = 256 << 10;

/// Lists the next page of keys and sub-prefixes below a prefix. It reads all of their records to add up their sizes.
pub(super) fn list(
    view: &View,
    request: &ListKeysRequest,
    work: &mut Work,
) -> Result<ListKeysResponse, KvError> {
    let ListKeysRequest {
        prefix,
        after,
        by_size,
        ..
    } = request;
    if !request.contains.is_empty() {
        return search(view, request, work);
    }
    let start = match name_of(after, prefix.len()) {
        _ if after.is_empty() || !after.starts_with(prefix) => prefix.clone(),
        (name, true) => prefix_end(name),
        (name, false) => [name, &[0]].concat(),
    };
    let (mut page, mut name_bytes) = (ListKeysResponse::default(), 0);
    for history in view
        .histories(KeyRange::From(&start))
        .take_while(|it| it.key().starts_with(prefix))
    {
        let (name, is_prefix) = name_of(history.key(), prefix.len());
        if page.entries.last().is_none_or(|it| it.name != name) {
            if !by_size && (page.entries.len() == ENTRIES_MAX || name_bytes > NAME_BYTES_MAX) {
                return Ok(ListKeysResponse { more: true, ..page });
            }
            if page.entries.len() == 2 * ENTRIES_MAX || name_bytes > 2 * NAME_BYTES_MAX {
                name_bytes = keep_largest(&mut page);
            }
            name_bytes += name.len();
            page.entries.push(KeyEntry {
                name: name.into(),
                is_prefix,
                ..KeyEntry::default()
            });
        }
        add(
            page.entries.last_mut().expect("it was just added"),
            history,
            work,
        )?;
    }
    if *by_size {
        keep_largest(&mut page);
    }
    Ok(page)
}

/// Returns the size of the names that are left.
fn keep_largest(page: &mut ListKeysResponse) -> usize {
    let (count, mut name_bytes) = (page.entries.len(), 0);
    page.entries.sort_by_key(|it| std::cmp::Reverse(it.bytes));
    page.entries.truncate(ENTRIES_MAX);
    page.entries.retain(|it| {
        let fits = name_bytes <= NAME_BYTES_MAX;
        name_bytes += if fits { it.name.len() } else { 0 };
        fits
    });
    page.more |= page.entries.len() < count;
    name_bytes
}

fn search(
    view: &View,
    request: &ListKeysRequest,
    work: &mut Work,
) -> Result<ListKeysResponse, KvError> {
    let (prefix, finder) = (
        &request.prefix,
        memchr::memmem::Finder::new(&request.contains),
    );
    let start = [&request.after[..], &[0]].concat().max(prefix.clone());
    let (mut page, mut searched_bytes, mut name_bytes) = (ListKeysResponse::default(), 0, 0);
    for history in view
        .histories(KeyRange::From(&start))
        .take_while(|it| it.key().starts_with(prefix))
    {
        let (key, newest) = (history.key(), history.newest());
        let bytes = SEARCH_BYTES_PER_KEY
            + key.len()
            + if request.in_values {
                newest.value_len()
            } else {
                0
            };
        work.add((bytes / SEARCH_BYTES_PER_KEY) as u64)?;
        searched_bytes += bytes;
        if finder.find(key).is_some()
            || request.in_values
                && finder
                    .find(work.load(view.files(), newest)?.value())
                    .is_some()
        {
            let mut entry = KeyEntry {
                name: key.into(),
                ..KeyEntry::default()
            };
            add(&mut entry, history, work)?;
            page.entries.push(entry);
            name_bytes += key.len();
        }
        if searched_bytes > SEARCH_BYTES_MAX
            || name_bytes > NAME_BYTES_MAX
            || page.entries.len() == ENTRIES_MAX
        {
            return Ok(ListKeysResponse {
                more: true,
                searched_to: key.into(),
                ..page
            });
        }
    }
    Ok(page)
}

fn add(entry: &mut KeyEntry, history: &History, work: &mut Work) -> Result<(), KvError> {
    let newest = history.newest();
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
    entry.lease = if entry.is_prefix { 0 } else { newest.lease() };
    Ok(())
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
    KeyHistoryRequest { key, revision }: &KeyHistoryRequest,
    work: &mut Work,
) -> Result<KeyHistoryResponse, KvError> {
    let history = view.history(key).into_iter();
    let records: Vec<_> = history
        .flat_map(|it| it.retained(view.compact_revision()))
        .filter(|it| [0, it.mod_revision()].contains(revision))
        .collect();
    let version = |record: &&Record| {
        Ok(KeyVersion {
            revision: record.mod_revision(),
            is_deleted: record.is_tombstone(),
            value: work
                .load(view.files(), record)?
                .value()
                .iter()
                .take(if *revision == 0 {
                    VALUE_BYTES_MAX
                } else {
                    usize::MAX
                })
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
                ..ListKeysRequest::default()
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
