//! Paths of the real etcd and its tools. Tests that need them are ignored by default, and fail without them.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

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

/// The real etcdctl.
pub fn etcdctl() -> PathBuf {
    program("METASTORE_TEST_ETCDCTL", "etcdctl")
}

/// The real etcdutl.
pub fn etcdutl() -> PathBuf {
    program("METASTORE_TEST_ETCDUTL", "etcdutl")
}

/// A command without the caller's `ETCD_*` and `ETCDCTL_*` variables, which would change what the program does.
pub fn clean_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        let shown = name.to_string_lossy();
        if shown.starts_with("ETCD_") || shown.starts_with("ETCDCTL_") {
            command.env_remove(&name);
        }
    }
    command
}
