//! Reads a snapshot and the incremental files after it as one database.

use std::io;

use super::{Contents, Database, Metadata, REVISION_MAX, ReadAt, RevisionCheck};
use crate::mvcc::Record;

/// The first pass of a restore, over all its files.
pub struct FileChain {
    to_revision: i64,
    needs_history: bool,
    /// `None` before the first file.
    metadata: Option<Metadata>,
    revision: i64,
    auth_taken_at: Option<i64>,
}

impl FileChain {
    /// Creates a chain that skips revisions after `to_revision`. Unless `needs_history` is set, the snapshot may have
    /// gaps in its revisions.
    pub fn new(to_revision: Option<i64>, needs_history: bool) -> Self {
        Self {
            to_revision: to_revision.unwrap_or(i64::MAX),
            needs_history,
            metadata: None,
            revision: 0,
            auth_taken_at: None,
        }
    }

    /// Reads the next file: first the snapshot, then each incremental file. Visits the records that the restore keeps,
    /// in order of position.
    ///
    /// # Errors
    /// An `InvalidData` error if the file is damaged, or if revisions are missing before it.
    pub fn read(
        &mut self,
        file: &dyn ReadAt,
        mut visit: impl FnMut(Record) -> io::Result<()>,
    ) -> io::Result<()> {
        let contents = match self.metadata {
            None => Contents::Snapshot,
            Some(_) => Contents::Changes,
        };
        let (database, metadata) = Database::open(file, contents)?;
        let before = self.revision;
        let mut check = match contents {
            Contents::Changes => RevisionCheck::of_changes(before),
            Contents::Snapshot if self.needs_history => {
                RevisionCheck::new(metadata.compact_revision)
            }
            Contents::Snapshot => RevisionCheck::new(REVISION_MAX),
        };
        database.records(|record| {
            check.push(&record)?;
            match (before + 1..=self.to_revision).contains(&record.mod_revision()) {
                true => visit(record),
                false => Ok(()),
            }
        })?;
        self.revision = check.revision().max(match contents {
            Contents::Snapshot => metadata.compact_revision,
            Contents::Changes => before,
        });
        self.take_over(metadata, before);
        Ok(())
    }

    /// `before` is the revision of the file before the one that has this metadata.
    fn take_over(&mut self, later: Metadata, before: i64) {
        let is_partial = self.revision > self.to_revision;
        let Some(earlier) = self.metadata.as_mut().filter(|_| is_partial) else {
            self.auth_taken_at = is_partial.then_some(self.revision);
            self.metadata = Some(later);
            return;
        };
        // The keys of the part that counts may need the leases of this file.
        earlier.leases.extend(later.leases);
        // Changes of auth have no revision, so it is unknown on which side of the cut they lie. A store that may have
        // been protected must not come back open.
        if later.auth.is_enabled() && !earlier.auth.is_enabled() {
            earlier.auth = later.auth;
            self.auth_taken_at = Some(self.revision);
        } else if later.auth.encode() != earlier.auth.encode() {
            self.auth_taken_at = Some(before);
        }
    }

    /// Continues the files with changes from elsewhere. `apply` gets the revision and the metadata so far, and returns the
    /// new records in order.
    ///
    /// # Panics
    /// If no file was read.
    pub fn extend(
        &mut self,
        apply: impl FnOnce(i64, &mut Metadata) -> io::Result<Vec<Record>>,
    ) -> io::Result<Vec<Record>> {
        let records = apply(
            self.revision,
            self.metadata.as_mut().expect("a file was read"),
        )?;
        self.revision = records.last().map_or(self.revision, Record::mod_revision);
        Ok(records)
    }

    /// The revision at the end of the last file.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision from which the restore takes its users and roles, if they may differ from those at `to_revision`.
    pub fn auth_taken_at(&self) -> Option<i64> {
        self.auth_taken_at
    }

    /// Everything that the restore takes from the files besides the records. `None` if no file was read.
    pub fn into_metadata(self) -> Option<Metadata> {
        self.metadata
    }
}
