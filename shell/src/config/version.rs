//! The highest cluster version that this process supports.

use std::env;
use std::sync::LazyLock;

use metastore_core::state::cluster::{TEST_VERSION, VERSION};

/// With the value 1, this variable makes a debug build act as the next release, so that tests can upgrade a cluster with one
/// binary. No release could open the data afterwards, so release builds ignore it.
const NEXT_VERSION: &str = "METASTORE_TEST_NEXT_VERSION";

/// The highest cluster version that this process supports.
pub fn supported_version() -> u32 {
    static IS_NEXT: LazyLock<bool> =
        LazyLock::new(|| env::var_os(NEXT_VERSION).is_some_and(|it| it == "1"));
    match cfg!(debug_assertions) && *IS_NEXT {
        true => TEST_VERSION,
        false => VERSION,
    }
}

/// Whether [`supported_version`] reads the environment variable with this name.
pub(crate) fn reads_variable(name: &str) -> bool {
    cfg!(debug_assertions) && name == NEXT_VERSION
}
