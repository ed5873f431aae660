//! Compares transactions of any depth with the model: responses, errors and keys.

#![no_main]

use libfuzzer_sys::fuzz_target;
use metastore_fuzz::txn_vs_model::{Input, run};

fuzz_target!(|input: Input| run(&input));
