//! What operators and their tools use.

mod compatibility;
mod configuration;
mod metrics;
mod quota;
mod readme;
mod upgrade;

use std::path::{Path, PathBuf};

/// A file of the repository.
fn at_root(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}
