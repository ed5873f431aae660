//! Decodes WAL segments. Decoding must not panic, and damage must either cause an error or lose at most the last write.

#![no_main]

use libfuzzer_sys::fuzz_target;
use metastore_fuzz::wal_decode::{Input, run};

fuzz_target!(|input: Input<'_>| run(&input));
