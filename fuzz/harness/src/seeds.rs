//! The hand-written seeds. A test verifies that each seed reaches the situation in its name.
//!
//! Each seed is stored as `fuzz/corpus/TARGET/seed-NAME`, and its test reads and runs that file. After changing the input
//! types, run the tests with `WRITE_SEEDS=1` to regenerate the files.

mod apply_vs_model;
mod checkpoint_decode;
mod encode;
mod txn_vs_model;
mod wal_decode;

use std::fmt::Debug;
use std::path::Path;

use arbitrary::{Arbitrary, Unstructured};

use encode::{Encode, encoded};

/// Checks that the seed file decodes to this input, and runs the target with it.
fn check<'i, I>(target: &str, name: &str, input: &I, bytes: &'i mut Vec<u8>, run: impl Fn(&I))
where
    I: Encode + Arbitrary<'i> + Debug,
{
    let path = Path::new(env!("CARGO_MANIFEST_DIR"));
    let path = path.join(format!("../corpus/{target}/seed-{name}"));
    *bytes = encoded(input);
    if std::env::var_os("WRITE_SEEDS").is_some() {
        std::fs::write(&path, &*bytes).expect("the corpus can be written");
    }
    let kept = std::fs::read(&path).unwrap_or_default();
    assert!(
        kept == *bytes,
        "{} is out of date: WRITE_SEEDS=1 writes it",
        path.display()
    );
    let read = I::arbitrary_take_rest(Unstructured::new(bytes)).expect("nothing is missing");
    assert_eq!(format!("{read:?}"), format!("{input:?}"));
    run(&read);
}
