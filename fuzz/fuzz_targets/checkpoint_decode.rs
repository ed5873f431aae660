//! Decodes snapshots. Decoding must not panic, damage must be rejected, and an intact snapshot must restore its state.

#![no_main]

use libfuzzer_sys::fuzz_target;
use metastore_fuzz::checkpoint_decode::{Input, run};

fuzz_target!(|input: Input<'_>| run(&input));
