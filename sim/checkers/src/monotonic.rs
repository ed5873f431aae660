//! Checks that the revisions, indexes and term that one process of a member publishes never decrease.

use metastore_core::state::published::Published;

use super::Failure;

/// The values that one process published last.
#[derive(Debug, Clone, Copy)]
pub struct LastPublished {
    /// The newest revision.
    pub revision: i64,
    /// The compact revision.
    pub compact_revision: i64,
    /// The applied index.
    pub applied: u64,
    committed: u64,
    term: u64,
    /// Whether the process has published anything yet.
    pub any: bool,
}

impl Default for LastPublished {
    /// Before anything was published. The compact revision of a store that was never compacted is -1.
    fn default() -> Self {
        Self {
            revision: 0,
            compact_revision: -1,
            applied: 0,
            committed: 0,
            term: 0,
            any: false,
        }
    }
}

impl LastPublished {
    /// Records a new publication. Fails if any value decreased, or if the applied index exceeds the commit index.
    pub fn advance(&mut self, published: &Published) -> Result<(), Failure> {
        let now = LastPublished {
            revision: published.view.revision(),
            compact_revision: published.view.compact_revision(),
            applied: published.applied,
            committed: published.committed,
            term: published.term,
            any: true,
        };
        let went_back = now.revision < self.revision
            || now.compact_revision < self.compact_revision
            || now.applied < self.applied
            || now.committed < self.committed
            || now.term < self.term;
        if went_back {
            let details = format!("{now:?} after {self:?}");
            return Err(Failure::new("monotonic", details));
        }
        if now.applied > now.committed {
            return Err(Failure::new(
                "monotonic",
                format!("applied before it was committed: {now:?}"),
            ));
        }
        *self = now;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::revision_history::tests::shown;
    use super::LastPublished;

    #[test]
    fn an_older_index_or_term_is_noticed() {
        let mut seen = LastPublished::default();
        assert_eq!(seen.advance(&shown(5, 3)), Ok(()));
        assert_eq!(seen.advance(&shown(5, 3)), Ok(()));
        let check = |applied, term| {
            let moved = { seen }.advance(&shown(applied, term));
            moved.map_err(|failure| failure.checker)
        };
        assert_eq!(check(4, 3), Err("monotonic"));
        assert_eq!(check(5, 2), Err("monotonic"));
        assert_eq!(check(6, 4), Ok(()));
    }
}
