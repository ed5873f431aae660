//! The table that maps the position of a record to the place of its value on this member's disk.
//!
//! Records do not hold that place themselves. Garbage collection and repair can therefore move a value without changing
//! the keyspace, and nothing about a member's files can reach a hash or a peer.

use std::sync::Arc;

use crate::mvcc::record::Position;
use crate::sizes::Size;

/// A change copies the pages that it touches, and one pointer for each other page.
const PAGE_LOCATIONS: usize = 512;

/// Where one value is stored. There is one for each value in a file, so it is kept at 24 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// The mod revision of the record.
    pub revision: i64,
    /// The sub revision of the record.
    pub sub_revision: u32,
    /// The key of the file in [`FileSet::value_files`](crate::mvcc::FileSet::value_files).
    pub file: u32,
    /// The offset of the value in the file, in bytes.
    pub offset: u32,
    /// The length of the value, in bytes.
    pub len: u32,
}

impl Location {
    /// The position of the record.
    pub fn position(&self) -> Position {
        (self.revision, self.sub_revision)
    }

    /// The offset after the value.
    pub(crate) fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.len)
    }
}

/// Locations in the order of their positions. Clones share the pages that neither has changed.
#[derive(Clone, Debug, Default)]
pub struct ValueTable {
    /// Each page with its first position. No page is empty.
    pages: Vec<(Position, Arc<[Location]>)>,
}

impl ValueTable {
    /// The location of the value of the record at `position`.
    pub fn get(&self, position: Position) -> Option<Location> {
        self.find(position)
            .map(|(page, index)| self.pages[page].1[index])
    }

    /// All locations, in order.
    pub fn iter(&self) -> impl Iterator<Item = &Location> {
        self.pages.iter().flat_map(|(_, page)| page.iter())
    }

    /// Adds locations in any order. Of several for one position the last one stays, and `dropped` gets the others.
    pub(crate) fn insert(&mut self, mut new: Vec<Location>, mut dropped: impl FnMut(&Location)) {
        new.sort_by_key(Location::position);
        let mut rest = new.as_slice();
        let mut pages = std::mem::take(&mut self.pages).into_iter().peekable();
        while pages.peek().is_some() || !rest.is_empty() {
            let (first, page) = pages.next().unwrap_or_default();
            let end = pages.peek().map(|(next, _)| *next);
            let (added, later) =
                rest.split_at(rest.partition_point(|it| end.is_none_or(|end| it.position() < end)));
            rest = later;
            if added.is_empty() {
                self.pages.push((first, page));
                continue;
            }
            let mut merged = [&page, added].concat();
            merged.sort_by_key(Location::position);
            merged.dedup_by(|later, earlier| {
                let is_replaced = later.position() == earlier.position();
                if is_replaced {
                    dropped(&std::mem::replace(earlier, *later));
                }
                is_replaced
            });
            self.push(&merged);
        }
    }

    /// Keeps only the locations of `positions`, which may come in any order. `dropped` gets the others.
    pub(crate) fn retain(
        &mut self,
        positions: impl Iterator<Item = Position>,
        mut dropped: impl FnMut(&Location),
    ) {
        let mut marks = Vec::from_iter(self.pages.iter().map(|(_, page)| vec![false; page.len()]));
        for (page, index) in positions.filter_map(|it| self.find(it)) {
            marks[page][index] = true;
        }
        let mut kept = Vec::new();
        for (page, marks) in std::mem::take(&mut self.pages).into_iter().zip(marks) {
            let is_unchanged = !marks.contains(&false);
            if is_unchanged || kept.len() >= PAGE_LOCATIONS / 2 {
                self.push(&std::mem::take(&mut kept));
            }
            if is_unchanged {
                self.pages.push(page);
                continue;
            }
            for (location, is_marked) in page.1.iter().zip(marks) {
                match is_marked {
                    true => kept.push(*location),
                    false => dropped(location),
                }
            }
        }
        self.push(&kept);
    }

    fn push(&mut self, locations: &[Location]) {
        let pages = locations.chunks(Size::PageLocations.or(PAGE_LOCATIONS));
        Size::PageLocations.counted(pages.len() > 1);
        self.pages
            .extend(pages.map(|page| (page[0].position(), page.into())));
    }

    fn find(&self, position: Position) -> Option<(usize, usize)> {
        let page = self
            .pages
            .partition_point(|(first, _)| *first <= position)
            .checked_sub(1)?;
        let index = self.pages[page]
            .1
            .binary_search_by_key(&position, Location::position);
        Some((page, index.ok()?))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;

    use super::*;

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config::with_cases(32))]
        #[test]
        fn the_table_behaves_like_a_map(rounds in vec((vec(0..3000_i64, 0..1500), 0..3000_i64), 1..6)) {
            let (mut table, mut map, mut count) = (ValueTable::default(), BTreeMap::new(), 0);
            for (file, (revisions, cut)) in (0..).zip(rounds) {
                let location = |(offset, revision)| Location { revision, sub_revision: 0, file, offset, len: 1 };
                let new = Vec::from_iter((0..).zip(revisions).map(location));
                map.extend(new.iter().map(|it| (it.position(), *it)));
                count += new.len();
                table.insert(new, |_| count -= 1);
                map.retain(|(revision, _), _| *revision > cut || revision % 3 == 0);
                table.retain(map.keys().rev().copied(), |_| count -= 1);
                assert!(table.iter().eq(map.values()) && count == map.len());
                assert!((0..3000).all(|it| table.get((it, 0)) == map.get(&(it, 0)).copied()));
            }
        }
    }
}
