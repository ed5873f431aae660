//! The scrub: reads every value that is in a file, a few at a time, to find damage before a client or an entry does.

use metastore_core::mvcc::values::take_batch;
use metastore_core::mvcc::{Record, ValueError, View, Wait};

/// A pass over the values in key order. It holds no view, so each step may use the newest one.
#[derive(Default)]
pub struct Scrub {
    last: Option<Record>,
}

impl Scrub {
    /// Checks about `bytes` of further records, but at most `records_max`. Values in memory are checked too, because the
    /// next start needs their files. Returns the errors, which the files have also reported, or `None` at the end of a
    /// pass. The next call begins another.
    pub fn step(
        &mut self,
        view: &View,
        bytes: usize,
        records_max: usize,
    ) -> Option<Vec<ValueError>> {
        let files = view.files();
        let next = view
            .retained_after(self.last.as_ref())
            .take(if files.value_files.is_empty() {
                0
            } else {
                records_max
            });
        let mut batch = take_batch(next.cloned(), bytes);
        self.last = batch.last().cloned();
        self.last.as_ref()?;
        batch.retain(|it| files.table.get(it.position()).is_some());
        let check = |records| files.read(records, Wait::ForDisk, |_, _| ()).err();
        Some(check(&batch).map_or_else(Vec::new, |_| batch.chunks(1).filter_map(check).collect()))
    }

    /// The errors of a whole pass, step by step.
    pub fn all(view: &View) -> impl Iterator<Item = Vec<ValueError>> {
        let mut scrub = Self::default();
        std::iter::from_fn(move || scrub.step(view, 4 << 20, usize::MAX))
    }
}
