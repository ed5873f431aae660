//! Compares the memory that a store is charged with what the process takes for it.

#![cfg(target_os = "linux")]

use std::env;
use std::process::Command;

use metastore_allocator::{Allocator, avoid_huge_pages, process_status, release_free_memory};
use metastore_core::mvcc::{Changes, Store};
use metastore_proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest};

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

const KEYS: u64 = 60_000;

type Order = fn(u64) -> u64;
const ASCENDING: Order = |it| it;
const DESCENDING: Order = |it| KEYS - it;
const CONCURRENT: Order = |it| it ^ 5;
const RANDOM: Order = |it| (it * 0x9e37_79b9).wrapping_pow(2) % 1_000_003 * KEYS + it;

fn used_bytes() -> u64 {
    release_free_memory();
    process_status(["RssAnon:"])[0].expect("Linux has it") << 10
}

/// The order and length of the keys, the length of their values, their versions and their lease.
const SHAPES: [(Order, usize, usize, u32, i64); 9] = [
    (ASCENDING, 50, 100, 1, 0),
    (DESCENDING, 50, 100, 1, 0),
    (CONCURRENT, 50, 100, 1, 0),
    (RANDOM, 50, 100, 1, 0),
    (RANDOM, 50, 100, 2, 0),
    (RANDOM, 50, 100, 3, 0),
    (RANDOM, 50, 100, 1, 7),
    (RANDOM, 16, 0, 1, 0),
    (RANDOM, 600, 256, 1, 0),
];

/// Names the shape that a child process measures. In one process, a store would reuse the pages of those before it.
const SHAPE: &str = "METASTORE_TEST_SHAPE";

#[test]
fn a_store_is_charged_what_it_takes() {
    let Ok(shape) = env::var(SHAPE) else {
        // The children inherit this.
        avoid_huge_pages();
        for shape in 0..SHAPES.len() {
            let output = Command::new(env::current_exe().unwrap())
                .env(SHAPE, shape.to_string())
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        return;
    };
    let (order, key_len, value_len, versions, lease) = SHAPES[shape.parse::<usize>().unwrap()];
    let (before, mut store) = (used_bytes(), Store::new());
    let keys = || (0..KEYS).map(|it| format!("{:0key_len$}", order(it)).into_bytes());
    store
        .grant_lease(1, &LeaseGrantRequest { id: 7, ttl: 60 })
        .unwrap();
    for key in (0..versions).flat_map(|_| keys()) {
        let put = PutRequest {
            key,
            value: vec![1; value_len],
            lease,
            ..PutRequest::default()
        };
        store.put(&put, &mut Changes::new()).unwrap();
    }
    let (taken, charged, peak) = (
        used_bytes() - before,
        store.taken_bytes(),
        store.peak_bytes(),
    );
    for key in keys() {
        store
            .delete_range(
                &DeleteRangeRequest {
                    key,
                    ..DeleteRangeRequest::default()
                },
                &mut Changes::new(),
            )
            .unwrap();
    }
    let deleted = used_bytes() - before;
    let figures = (shape, [taken, charged, deleted, peak].map(|it| it / KEYS));

    assert!((85..=110).contains(&(100 * taken / charged)), "{figures:?}");
    assert!(
        100 * deleted / peak <= 110 && store.peak_bytes() <= peak,
        "{figures:?}"
    );
}
