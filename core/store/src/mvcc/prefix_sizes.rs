//! Tracks the sizes of a set of key prefixes, and finds the prefixes that match a key.

use std::sync::Arc;

use crate::api::key::Key;

/// The bytes stored under each tracked prefix, counted as in [`super::Store::retained_bytes`]. Prefixes may be nested.
/// Cloning is O(1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PrefixSizes(Option<Table>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Table {
    /// In byte order. Each with the index of the longest other one that it begins with.
    prefixes: Arc<[(Key, Option<usize>)]>,
    bytes: Arc<[u64]>,
}

impl PrefixSizes {
    /// Builds the table from pairs of a prefix and its size in bytes. The prefixes must be in ascending order.
    pub(super) fn new<'a>(sizes: impl Iterator<Item = (&'a [u8], u64)>) -> Self {
        let (mut prefixes, mut bytes) = (Vec::<(Key, Option<usize>)>::new(), Vec::new());
        for (prefix, size) in sizes {
            let last = prefixes.last().map(|(it, _)| it.as_bytes());
            assert!(last < Some(prefix), "the prefixes ascend");
            let parent = enclosing(&prefixes, prefix).next();
            prefixes.push((Key::from(prefix), parent));
            bytes.push(size);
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

    /// The prefix at position `index` of [`PrefixSizes::iter`], and its size in bytes.
    ///
    /// # Panics
    /// If `index` is out of range.
    pub fn at(&self, index: usize) -> (&Key, u64) {
        self.0.as_ref().expect("there are prefixes").entry(index)
    }

    /// The positions of the prefixes that a key begins with, the longest first.
    pub fn of_key<'a>(&'a self, key: &'a [u8]) -> impl Iterator<Item = usize> + 'a {
        enclosing(self.0.as_ref().map_or(&[], |it| &it.prefixes), key)
    }

    /// The position of exactly this prefix.
    pub fn position(&self, prefix: &[u8]) -> Option<usize> {
        let longest = self.of_key(prefix).next()?;
        (self.at(longest).0.as_bytes() == prefix).then_some(longest)
    }

    /// Calls `change` with the position and the bytes of each prefix of a key.
    pub(super) fn update(&mut self, key: &[u8], mut change: impl FnMut(usize, &mut u64)) {
        if let Some(table) = &mut self.0 {
            for index in enclosing(&table.prefixes, key) {
                change(index, &mut Arc::make_mut(&mut table.bytes)[index]);
            }
        }
    }

    /// The bytes of all prefixes, by position.
    pub(super) fn bytes_mut(&mut self) -> &mut [u64] {
        self.0
            .as_mut()
            .map_or(&mut [], |it| Arc::make_mut(&mut it.bytes))
    }
}

impl Table {
    fn entry(&self, index: usize) -> (&Key, u64) {
        (&self.prefixes[index].0, self.bytes[index])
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
