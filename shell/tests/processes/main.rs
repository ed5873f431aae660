//! The tests with real processes that CI runs beyond those of `api`: clusters in trouble, limits, security, and the
//! operator's tools. Each test starts its own servers and talks to them as a client, and the tests run in parallel.
//!
//! They form a single binary so that they are linked only once. Tests that need the whole machine have their own
//! binaries, because cargo runs binaries one at a time.

mod cluster;
mod etcdctl;
mod operations;
mod parity;
mod process;
mod security;
mod snapshots;
mod values;

use metastore_disk::data_dir::{DataDir, MemberIdentity};
use metastore_test_support::server_process::ServerProcess;

/// The ids in the data directory of a member that has started.
fn identity_of(member: &ServerProcess) -> MemberIdentity {
    let (identity, _) = DataDir::inspect(&member.data_dir()).expect("a data directory");
    identity.expect("an owner")
}
