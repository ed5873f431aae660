//! Gives a stopped member other data than its peers, with valid checksums.

use std::path::Path;

use metastore_checkers::careless::forged_records;
use metastore_disk::data_dir::DataDir;
use metastore_disk::recovery::{self, Loading};

/// Changes the value of the put of [`key(write)`](metastore_checkers::careless::key) in the WAL of a data directory. Returns
/// whether the WAL has that put.
pub fn forge(data_dir: &Path, write: u64) -> bool {
    let mut data = DataDir::open(data_dir).expect("a stopped member");
    let identity = data.identity().expect("an owner").clone();
    let opened = recovery::open(
        &mut data,
        &identity,
        Default::default(),
        Loading::Sequential,
    );
    let mut opened = opened.expect("intact data");
    let Some(records) = forged_records(&opened.recovered.log, write) else {
        return false;
    };
    let pushed = records.into_iter().try_for_each(|it| opened.wal.push(it));
    pushed
        .and_then(|()| opened.wal.commit())
        .expect("a writable WAL");
    true
}
