//! The file that stores the ids of the peers' data directories. It lives in the WAL directory, and the WAL writer
//! updates it.

use std::io;
use std::path::Path;

use metastore_core::storage::directories::{self, Directories};

use crate::files::{Files, read_whole, write_atomically};
use crate::wal_error::WalError;

pub(crate) const FILE_NAME: &str = "peers";

/// Reads the file from the WAL directory. `owner` is the id of this member's data directory.
///
/// The result is empty if there is no file, or if the file was left behind by an earlier data directory.
///
/// # Errors
/// Fails if the file is damaged or cannot be read.
pub fn read(files: &impl Files, wal_dir: &Path, owner: u64) -> Result<Directories, WalError> {
    let path = wal_dir.join(FILE_NAME);
    let bytes = match read_whole(files, &path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Directories::new()),
        read => read.map_err(WalError::io("read", &path))?,
    };
    match directories::decode(&bytes) {
        Some((found, directories)) if found == owner => Ok(directories),
        Some(_) => Ok(Directories::new()),
        None => Err(WalError::PeersDamaged { path }),
    }
}

/// Replaces the file durably.
pub(crate) fn write(
    files: &impl Files,
    wal_dir: &Path,
    owner: u64,
    directories: &Directories,
) -> Result<(), WalError> {
    let path = wal_dir.join(FILE_NAME);
    write_atomically(files, &path, &directories::encode(owner, directories))
        .map_err(WalError::io("write", &path))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::files::RealFiles;

    #[test]
    fn only_the_owner_reads_the_file_and_damage_is_an_error() {
        let dir = TempDir::new().expect("a folder");
        let read = |owner| read(&RealFiles, dir.path(), owner).map_err(|it| it.to_string());
        assert_eq!(read(1), Ok(Directories::new()));
        let directories = Directories::from([(2, 20)]);
        write(&RealFiles, dir.path(), 1, &directories).expect("a file");
        assert_eq!(read(1), Ok(directories));
        assert_eq!(read(9), Ok(Directories::new()));
        std::fs::write(dir.path().join(FILE_NAME), b"something else").expect("a file");
        let error = read(1).expect_err("it is damaged");
        assert!(error.contains("peers: the file is damaged"), "{error}");
    }
}
