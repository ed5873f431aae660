//! Decodes log segments. There is no panic. Damage loses at most the last write, or is an error.

#![no_main]

use libfuzzer_sys::fuzz_target;
use metastore_fuzz::wal_decode::{Input, run};

fuzz_target!(|input: Input<'_>| run(&input));
