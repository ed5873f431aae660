//! The sizes of some prefixes. The store keeps them up to date with every record that it adds or removes.

use std::sync::Arc;

use super::{Record, View};
use crate::api::key::{Key, KeyRange};

/// The bytes under each of some prefixes, counted as [`super::Store::bytes_in_use`] counts them. So members can differ.
/// Prefixes may be nested. Cloning is O(1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixSizes(Option<Table>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Table {
    /// In byte order. Each with the index of the longest other one that it begins with.
    prefixes: Arc<[(Key, Option<usize>)]>,
    bytes: Arc<[u64]>,
}

impl PrefixSizes {
    /// The sizes of these prefixes, which ascend. It reads all records under those that `self` does not have.
    pub(crate) fn with_prefixes<'a>(
        &self,
        view: &View,
        wanted: impl Iterator<Item = &'a [u8]>,
    ) -> Self {
        let (mut prefixes, mut bytes) = (Vec::<(Key, Option<usize>)>::new(), Vec::new());
        for prefix in wanted {
            let last = prefixes.last().map(|(it, _)| it.as_bytes());
            assert!(last < Some(prefix), "the prefixes ascend");
            let parent = enclosing(&prefixes, prefix).next();
            prefixes.push((Key::from(prefix), parent));
            bytes.push(self.get(prefix).unwrap_or_else(|| count(view, prefix)));
        }
        Self((!prefixes.is_empty()).then(|| Table {
            prefixes: prefixes.into(),
            bytes: bytes.into(),
        }))
    }

    /// Whether no prefix is counted.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// All prefixes in byte order, with their bytes.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, u64)> {
        let tables = self.0.iter();
        tables.flat_map(|it| (0..it.bytes.len()).map(|index| it.entry(index)))
    }

    /// The prefix at this position of [`PrefixSizes::iter`].
    ///
    /// # Panics
    /// If there is none.
    pub fn at(&self, index: usize) -> (&Key, u64) {
        self.0.as_ref().expect("there are prefixes").entry(index)
    }

    /// The positions of the prefixes that a key begins with, the longest first.
    pub fn of_key<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = usize> + 'a {
        enclosing(self.0.as_ref().map_or(&[], |it| &it.prefixes), key)
    }

    #[inline]
    pub(super) fn add(&mut self, record: &Record) {
        if let Some(table) = &mut self.0 {
            table.update(record.key(), |bytes| bytes + record.size());
        }
    }

    pub(super) fn remove(&mut self, key: &[u8], freed: u64) {
        if let Some(table) = &mut self.0 {
            table.update(key, |bytes| bytes - freed);
        }
    }

    /// Panics if a size is not that of the records.
    pub(super) fn validate(&self, view: &View) {
        for (prefix, bytes) in self.iter() {
            let counted = count(view, prefix.as_bytes());
            assert_eq!(bytes, counted, "the size of the prefix {prefix:?}");
        }
    }

    fn get(&self, prefix: &[u8]) -> Option<u64> {
        let (longest, bytes) = self.at(self.of_key(prefix).next()?);
        (longest.as_bytes() == prefix).then_some(bytes)
    }
}

impl Table {
    fn entry(&self, index: usize) -> (&Key, u64) {
        (&self.prefixes[index].0, self.bytes[index])
    }

    fn update(&mut self, key: &[u8], change: impl Fn(u64) -> u64) {
        for index in enclosing(&self.prefixes, key) {
            let bytes = &mut Arc::make_mut(&mut self.bytes)[index];
            *bytes = change(*bytes);
        }
    }
}

/// Every prefix of a key is also one of the last entry that is not above the key.
fn enclosing<'a>(
    prefixes: &'a [(Key, Option<usize>)],
    key: &'a [u8],
) -> impl Iterator<Item = usize> + 'a {
    let after = prefixes.partition_point(|(prefix, _)| prefix.as_bytes() <= key);
    std::iter::successors(after.checked_sub(1), |index| prefixes[*index].1)
        .filter(|index| key.starts_with(prefixes[*index].0.as_bytes()))
}

fn count(view: &View, prefix: &[u8]) -> u64 {
    let histories = view.histories(KeyRange::From(prefix));
    let histories = histories.take_while(|it| it.key().starts_with(prefix));
    histories.flat_map(|it| it.iter()).map(Record::size).sum()
}
