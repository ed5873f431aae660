//! The file that keeps a member from serving again after it has yielded to another cluster.
//!
//! Without it, the members of an abandoned history could elect a leader whenever the winner is out of reach.

use std::io;
use std::path::Path;

use metastore_core::api::standing::Yielded;

use super::{DataDir, DataDirError, exists, failed};
use crate::files::{Files, read_whole, write_atomically};

const FILE_NAME: &str = "yielded";

/// Durably writes the file in the data directory at `root`, which the caller has locked.
pub fn write(files: &impl Files, root: &Path, yielded: &Yielded) -> Result<(), DataDirError> {
    let path = root.join(FILE_NAME);
    let text = serde_json::to_vec_pretty(yielded).expect("numbers and strings are JSON");
    write_atomically(files, &path, &text).map_err(|error| failed("write", &path, error))
}

/// Durably deletes the file in the data directory at `root`, if there is one.
pub fn remove(files: &impl Files, root: &Path) -> Result<(), DataDirError> {
    let path = root.join(FILE_NAME);
    if !exists(files, &path)? {
        return Ok(());
    }
    let removed = files.remove(&path).and_then(|()| files.sync_dir(root));
    removed.map_err(|error| failed("remove", &path, error))
}

impl<F: Files> DataDir<F> {
    /// Why the owner of this directory has yielded, if it has.
    pub fn yielded(&self) -> Result<Option<Yielded>, DataDirError> {
        let path = self.root.join(FILE_NAME);
        let parse = |text: Vec<u8>| serde_json::from_slice(&text).map_err(io::Error::other);
        match read_whole(&*self.files, &path).and_then(parse) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(failed("read", &path, error)),
            // The file stays behind if an operator replaces the folder `member`.
            Ok(yielded) => Ok(Some(yielded).filter(|it: &Yielded| {
                self.identity()
                    .is_some_and(|own| own.member_id == it.member_id)
            })),
        }
    }

    /// Durably deletes the file, before a force or after the owner's files were moved aside.
    pub fn forget_yielded(&self) -> Result<(), DataDirError> {
        remove(&*self.files, &self.root)
    }
}
