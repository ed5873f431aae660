//! Benchmarks of the MVCC store in isolation: time per operation, and memory per key.
//!
//! `cargo x bench core` measures the times. `cargo x bench core -- memory <sequential|random>` stores a million 16-byte
//! keys with 256-byte values in a separate process, and prints the memory that they use.
//! `core/store/src/mvcc/footprint.rs` lists its parts.

use std::alloc::{GlobalAlloc, Layout};
use std::hint::black_box;
use std::sync::atomic::{AtomicU64, Ordering};

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput};
use metastore_core::api::auth::{AuthChange, Caller, Credential, UserPassword};
use metastore_core::api::key::KeyRange;
use metastore_core::auth::{Access, AuthStore, ROOT};
use metastore_core::mvcc::leases::Leases;
use metastore_core::mvcc::{Changes, CompactionProgress, Store};
use metastore_core::storage::checkpoint::{Decoder, Encoder};
use metastore_proto::authpb::Permission;
use metastore_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use metastore_proto::etcdserverpb::request_op::Request;
use metastore_proto::etcdserverpb::{AuthRoleGrantPermissionRequest, AuthUserGrantRoleRequest};
use metastore_proto::etcdserverpb::{
    CompactionRequest, Compare, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

/// mimalloc with counters.
struct CountingAllocator;

static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);
/// Bytes allocated and not freed.
static LIVE: AtomicU64 = AtomicU64::new(0);

// SAFETY: every call is passed to mimalloc unchanged.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
        LIVE.fetch_add(layout.size() as u64, Ordering::Relaxed);
        // SAFETY: the caller's promises are passed on.
        unsafe { metastore_allocator::Allocator.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        LIVE.fetch_sub(layout.size() as u64, Ordering::Relaxed);
        // SAFETY: the caller's promises are passed on.
        unsafe { metastore_allocator::Allocator.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
        LIVE.fetch_add(size as u64, Ordering::Relaxed);
        LIVE.fetch_sub(layout.size() as u64, Ordering::Relaxed);
        // SAFETY: the caller's promises are passed on.
        unsafe { metastore_allocator::Allocator.realloc(block, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// The order in which keys of 16 bytes are put.
#[derive(Clone, Copy, PartialEq)]
enum KeyOrder {
    Sequential,
    Random,
}

fn key(number: u64, order: KeyOrder) -> Vec<u8> {
    // An odd multiplier produces every number once, in an order far from sorted.
    let number = if order == KeyOrder::Random {
        number.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    } else {
        number
    };
    format!("{number:016x}").into_bytes()
}

fn put(number: u64, order: KeyOrder) -> PutRequest {
    let mut value = vec![0; VALUE_BYTES];
    value[..8].copy_from_slice(&number.to_le_bytes());
    PutRequest {
        key: key(number, order),
        value,
        ..PutRequest::default()
    }
}

/// Creates a store with `keys` keys. Like a member, it publishes a view after every few puts.
fn filled(keys: u64, order: KeyOrder) -> Store {
    let mut store = Store::new();
    let mut changes = Changes::new();
    let mut published = store.view();
    for number in 0..keys {
        store
            .put(&put(number, order), &mut changes)
            .expect("a plain put");
        if number % PUTS_PER_VIEW == 0 {
            changes.clear();
            published = store.view();
        }
    }
    drop(published);
    store
}

/// Expected: one allocation of 320 bytes for the record. Without a view in between, only a leaf or a block of the log
/// now and then comes on top.
fn puts(c: &mut Criterion) {
    let mut group = c.benchmark_group("put");
    group.throughput(Throughput::Elements(1));
    for (name, keys, publish) in [
        ("empty", 0, false),
        ("1M", MILLION, false),
        ("1M, a view every 16", MILLION, true),
    ] {
        let mut store = filled(keys, KeyOrder::Random);
        let mut changes = Changes::new();
        let mut number = 0;
        let mut published = store.view();
        let requests: Vec<PutRequest> = (0..4096)
            .map(|n| put(n * 241 % keys.max(4096), KeyOrder::Random))
            .collect();
        group.bench_function(BenchmarkId::new("existing or new", name), |b| {
            b.iter(|| {
                changes.clear();
                number += 1;
                if publish && number % 16 == 0 {
                    published = store.view();
                }
                store.put(&requests[number % 4096], &mut changes)
            });
        });
        drop(published);
    }
    group.finish();
}

/// Expected: two allocations per returned key, for key and value, and one for the list.
fn reads(c: &mut Criterion) {
    let view = filled(MILLION, KeyOrder::Random).view();
    let mut group = c.benchmark_group("read 1M");
    let mut number = 0;
    for limit in [1i64, 10, 100] {
        group.throughput(Throughput::Elements(limit.unsigned_abs()));
        group.bench_function(BenchmarkId::new("range", limit), |b| {
            b.iter(|| {
                number = (number + 7919) % MILLION;
                let key = key(number, KeyOrder::Random);
                // About 15 or 244 keys share this prefix, so that counting all of them costs as much as returning them.
                let digits = [16, 4, 3][usize::from(limit > 1) + usize::from(limit > 10)];
                let key = key[..digits].to_vec();
                let range_end = if limit == 1 {
                    Vec::new()
                } else {
                    [&key[..], b"g"].concat()
                };
                let request = RangeRequest {
                    key,
                    range_end,
                    limit,
                    ..RangeRequest::default()
                };
                view.range(&request).map(|answer| answer.kvs.len())
            });
        });
    }
    let all = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        count_only: true,
        ..RangeRequest::default()
    };
    group.throughput(Throughput::Elements(MILLION));
    group.bench_function("count all", |b| b.iter(|| view.range(black_box(&all))));
    group.finish();
}

/// Expected: five records, and one list of them for the log.
fn txns(c: &mut Criterion) {
    let mut store = filled(100_000, KeyOrder::Random);
    let mut changes = Changes::new();
    let mut number = 0;
    c.bench_function("txn of 5 puts, 100k", |b| {
        b.iter_batched(
            || {
                number = (number + 7919) % 99_000;
                let operation = |n: u64| RequestOp {
                    request: Some(Request::RequestPut(put(n, KeyOrder::Random))),
                };
                let compare = Compare {
                    key: key(number, KeyOrder::Random),
                    target: CompareTarget::Version as i32,
                    result: 1,
                    target_union: Some(TargetUnion::Version(0)),
                    ..Compare::default()
                };
                let success = (number..number + 5).map(operation).collect();
                TxnRequest {
                    compare: vec![compare],
                    success,
                    failure: Vec::new(),
                }
            },
            |request| {
                changes.clear();
                store.txn(&request, &mut changes)
            },
            BatchSize::SmallInput,
        );
    });
}

/// 10,000 keys with ten versions each, nine of which are removed. Expected: one lookup per version, and one path per
/// key.
fn compactions(c: &mut Criterion) {
    let mut group = c.benchmark_group("compaction");
    group
        .throughput(Throughput::Elements(90_000))
        .sample_size(10);
    group.bench_function("9 of 10 versions, 10k keys", |b| {
        b.iter_batched(
            || {
                let mut store = Store::new();
                let mut changes = Changes::new();
                for number in 0..100_000 {
                    changes.clear();
                    store
                        .put(&put(number % 10_000, KeyOrder::Random), &mut changes)
                        .expect("a plain put");
                }
                let request = CompactionRequest {
                    revision: store.revision(),
                    physical: false,
                };
                store.compact(&request).expect("the newest revision");
                store
            },
            |mut store| {
                while store.remove_compacted(32) == CompactionProgress::More {}
                store
            },
            BatchSize::PerIteration,
        );
    });
    group.finish();
}

/// Expected: 320 bytes per record, copied once and checksummed twice. Decoding allocates each record once.
fn snapshots(c: &mut Criterion) {
    let view = filled(100_000, KeyOrder::Random).view();
    let frames: Vec<Vec<u8>> = Encoder::new(view.clone(), b"").collect();
    let mut group = c.benchmark_group("snapshot 100k");
    group
        .throughput(Throughput::Bytes(
            frames.iter().map(|frame| frame.len() as u64).sum(),
        ))
        .sample_size(10);
    group.bench_function("encode", |b| {
        b.iter(|| {
            Encoder::new(view.clone(), b"")
                .map(|frame| frame.len())
                .sum::<usize>()
        })
    });
    group.bench_function("decode", |b| {
        b.iter_with_large_drop(|| {
            let mut decoder = Decoder::new();
            frames
                .iter()
                .try_for_each(|frame| decoder.push(frame))
                .expect("a whole snapshot");
            decoder.finish().expect("a whole snapshot")
        });
    });
    group.finish();
}

/// Resident memory of this process, bytes.
fn resident() -> u64 {
    let statm =
        std::fs::read_to_string("/proc/self/statm").expect("Linux tells a process its memory");
    let pages: u64 = statm
        .split(' ')
        .nth(1)
        .and_then(|pages| pages.parse().ok())
        .expect("the second number");
    pages * 4096
}

fn memory(order: KeyOrder) {
    drop(filled(1000, order));
    let (before, live) = (resident(), LIVE.load(Ordering::Relaxed));
    let allocations = ALLOCATIONS.load(Ordering::Relaxed);
    let start = std::time::Instant::now();
    let store = filled(MILLION, order);
    let puts = start.elapsed();
    let allocations = ALLOCATIONS.load(Ordering::Relaxed) - allocations;
    let live = LIVE.load(Ordering::Relaxed) - live;
    println!("{} B asked of the allocator per key", live / MILLION);
    println!("{} B resident per key", (resident() - before) / MILLION);
    println!("{} B of records per key", store.bytes_in_use() / MILLION);
    println!(
        "{} allocations per put, its request's two included",
        allocations as f64 / MILLION as f64
    );
    println!("{puts:?} to put them all");
    let start = std::time::Instant::now();
    let frames: Vec<Vec<u8>> = Encoder::new(store.view(), b"").collect();
    println!("{:?} to encode a snapshot", start.elapsed());
    let before = resident();
    let start = std::time::Instant::now();
    let mut decoder = Decoder::new();
    frames
        .iter()
        .try_for_each(|frame| decoder.push(frame))
        .expect("a whole snapshot");
    let (copy, _) = decoder.finish().expect("a whole snapshot");
    println!("{:?} to decode it", start.elapsed());
    println!(
        "{} B resident per key after decoding",
        (resident() - before) / MILLION
    );
    assert_eq!(copy.revision(), store.revision());
}

/// The whole check of a read, for a user with 100 roles of 100 prefixes each. The keys jump over all of them.
fn rights(criterion: &mut Criterion) {
    let mut store = AuthStore::default();
    let mut apply = |change| store.apply(&change).expect("a valid change");
    let give = |user: &str, role| {
        AuthChange::UserGrantRole(AuthUserGrantRoleRequest {
            user: user.into(),
            role,
        })
    };
    let key = |number: usize, end| {
        format!("/teams/{:02}/app-{:02}{end}", number / 100, number % 100).into_bytes()
    };
    for name in [ROOT, "alice"] {
        apply(AuthChange::UserAdd(UserPassword {
            name: name.into(),
            hash: None,
        }));
    }
    apply(give(ROOT, ROOT.into()));
    apply(AuthChange::SetEnabled(true));
    for role in 0..100 {
        apply(AuthChange::RoleAdd(role.to_string()));
        for number in role * 100..(role + 1) * 100 {
            let perm = Some(Permission {
                perm_type: 0,
                key: key(number, "/"),
                range_end: key(number, "0"),
            });
            apply(AuthChange::RoleGrantPermission(
                AuthRoleGrantPermissionRequest {
                    name: role.to_string(),
                    perm,
                },
            ));
        }
        apply(give("alice", role.to_string()));
    }
    let (caller, leases) = (
        Caller::User("alice".into(), Credential::Login(store.revision())),
        Leases::default(),
    );
    let keys: Vec<_> = (0..10_000)
        .map(|it| key(it * 7919 % 10_000, "/config"))
        .collect();
    let mut keys = keys.iter().cycle();
    criterion.bench_function("rights/100x100", |bencher| {
        bencher.iter(|| {
            let read = Access::Read(KeyRange::One(keys.next().expect("no end")));
            store
                .authorize(std::hint::black_box(&caller), read, &leases)
                .expect("it is granted");
        });
    });
}

fn main() {
    let words: Vec<String> = std::env::args().collect();
    match words.iter().position(|word| word == "memory") {
        Some(at) => match words.get(at + 1).map(String::as_str) {
            Some("random") => memory(KeyOrder::Random),
            _ => memory(KeyOrder::Sequential),
        },
        None => {
            let mut criterion = Criterion::default().configure_from_args();
            puts(&mut criterion);
            reads(&mut criterion);
            txns(&mut criterion);
            rights(&mut criterion);
            compactions(&mut criterion);
            snapshots(&mut criterion);
            criterion.final_summary();
        }
    }
}

const MILLION: u64 = 1_000_000;
const VALUE_BYTES: usize = 256;
const PUTS_PER_VIEW: u64 = 64;
