//! Paths of the real etcd and its tools. Tests that need them are ignored by default, and fail without them.

use std::{
    env,
    path::{Path, PathBuf},
};

pub use metastore_launcher::clean_command;

/// The program that `variable` names, or else the one that `cargo x etcd` built.
fn program(variable: &str, name: &str) -> PathBuf {
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../target/etcd");
    let path = env::var_os(variable).map_or_else(|| built.join(name), PathBuf::from);
    assert!(
        path.is_file(),
        "there is no {}: run `cargo x etcd`, or name a program in {variable}",
        path.display()
    );
    path
}

/// The real etcd.
pub fn etcd() -> PathBuf {
    program("METASTORE_TEST_ETCD", "etcd")
}

/// The release from which tests upgrade to [`etcd`]. By default it is the same.
pub fn etcd_before() -> PathBuf {
    env::var_os("METASTORE_TEST_ETCD_BEFORE").map_or_else(etcd, PathBuf::from)
}

/// The real etcdctl.
pub fn etcdctl() -> PathBuf {
    program("METASTORE_TEST_ETCDCTL", "etcdctl")
}

/// The real etcdutl.
pub fn etcdutl() -> PathBuf {
    program("METASTORE_TEST_ETCDUTL", "etcdutl")
}
