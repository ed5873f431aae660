//! Tests over real sockets. Each starts its own servers and talks to them as a client; they run in parallel.
//!
//! They are one binary, which is linked once. Tests that need the whole machine have a binary of their own, since
//! cargo runs one binary after the other: `rolling_restart`, `crash`, `chaos`, `differential` and `stalls`.

mod api;
mod cluster;
mod etcdctl;
mod operations;
mod process;
mod security;
mod snapshots;

use metastore_disk::data_dir::{DataDir, MemberIdentity};
use metastore_test_support::server_process::ServerProcess;

/// The ids in the data directory of a member that has started.
fn identity_of(member: &ServerProcess) -> MemberIdentity {
    let (identity, _) = DataDir::inspect(&member.data_dir()).expect("a data directory");
    identity.expect("an owner")
}
