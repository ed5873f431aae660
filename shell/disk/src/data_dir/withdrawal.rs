//! The files that keep the owner of a directory out of its cluster at the next start.
//!
//! Without the file `fenced`, the members of an abandoned history could elect a leader whenever the other cluster is out of
//! reach. The file `retired` tells the next process to join under a new id.

use std::io;
use std::path::Path;

use metastore_core::api::standing::Fence;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{DataDir, DataDirError, exists, failed, read_owner};
use crate::files::{Files, read_whole, write_atomically};

const FENCED: &str = "fenced";
const RETIRED: &str = "retired";

/// Durably records a fence in the data directory at `root`, which the caller has locked.
pub fn fence(files: &impl Files, root: &Path, fence: &Fence) -> Result<(), DataDirError> {
    write(files, &root.join(FENCED), fence)
}

/// Durably records that the owner gives up its id. A directory that has lost its files stays empty, which has the same effect.
pub fn retire(files: &impl Files, root: &Path) -> Result<(), DataDirError> {
    let owner = read_owner(files, root)?;
    owner.map_or(Ok(()), |it| {
        write(files, &root.join(RETIRED), &it.member_id)
    })
}

/// Durably deletes both files in the data directory at `root`. Returns whether there was one. A process reads them only at its
/// start, so this needs no lock.
///
/// A retirement is taken back too, because old volumes can tell a current member that it was removed. If it really was, it
/// retires again.
pub fn unfence(files: &impl Files, root: &Path) -> Result<bool, DataDirError> {
    Ok(remove(files, root, FENCED)? | remove(files, root, RETIRED)?)
}

impl<F: Files> DataDir<F> {
    /// Why the owner of this directory is fenced, if it is.
    pub fn fence(&self) -> Result<Option<Fence>, DataDirError> {
        let fence: Option<Fence> = self.read(FENCED)?;
        Ok(fence.filter(|it| self.is_owner(it.member_id)))
    }

    /// Whether the owner of this directory has given up its id.
    pub fn is_retired(&self) -> Result<bool, DataDirError> {
        Ok(self.read(RETIRED)?.is_some_and(|id| self.is_owner(id)))
    }

    /// Durably forgets that the owner has retired, because it runs again.
    pub fn forget_retirement(&self) -> Result<(), DataDirError> {
        remove(&*self.files, &self.root, RETIRED).map(drop)
    }

    /// Durably deletes both files, after a force or before the directory gets a new owner.
    pub fn forget_withdrawal(&self) -> Result<(), DataDirError> {
        unfence(&*self.files, &self.root).map(drop)
    }

    /// The files stay behind if an operator replaces the folder `member`.
    fn is_owner(&self, member_id: u64) -> bool {
        self.identity().is_some_and(|it| it.member_id == member_id)
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, DataDirError> {
        let path = self.root.join(name);
        let parse = |text: Vec<u8>| serde_json::from_slice(&text).map_err(io::Error::other);
        match read_whole(&*self.files, &path).and_then(parse) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map_err(|error| failed("read", &path, error)),
        }
    }
}

fn write(files: &impl Files, path: &Path, value: &impl Serialize) -> Result<(), DataDirError> {
    let text = serde_json::to_vec_pretty(value).expect("numbers and strings are JSON");
    write_atomically(files, path, &text).map_err(|error| failed("write", path, error))
}

fn remove(files: &impl Files, root: &Path, name: &str) -> Result<bool, DataDirError> {
    let path = root.join(name);
    if !exists(files, &path)? {
        return Ok(false);
    }
    let removed = files.remove(&path).and_then(|()| files.sync_dir(root));
    removed.map_err(|error| failed("remove", &path, error))?;
    Ok(true)
}
