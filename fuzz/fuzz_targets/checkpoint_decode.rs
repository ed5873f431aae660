//! Decodes snapshots. There is no panic, damage is rejected, and an intact snapshot restores its state.

#![no_main]

use libfuzzer_sys::fuzz_target;
use metastore_fuzz::checkpoint_decode::{Input, run};

fuzz_target!(|input: Input<'_>| run(&input));
