//! Measures the memory per key in a real process, including allocator overhead.

use super::*;

const KEYS: u64 = 500_000;

/// Puts keys of 16 bytes with values of 256, and returns the peak memory in bytes.
fn memory_after(server: &ServerProcess, keys: std::ops::Range<u64>) -> u64 {
    single_threaded_runtime().block_on(async {
        let mut kv = server.connect().await.kv;
        for first in keys.step_by(100) {
            let puts = (first..first + 100).map(|it| put(&format!("{it:016x}"), 256));
            kv.txn(txn(puts.map(Request::RequestPut)))
                .await
                .expect("puts");
        }
    });
    peak_memory(server) << 20
}

#[test]
fn a_key_takes_at_most_150_bytes_beyond_key_and_value() {
    // Huge pages stay off. A growing server enables them at a varying moment, and their cost would count for the keys.
    let mut server = ServerProcess::metastore(&["--unsafe-no-fsync", "--election-timeout=3000"]);
    server.set_variable("MIMALLOC_ALLOW_THP", "0");
    server.start();
    // The first keys also fill the buffers and the log in memory.
    let before = memory_after(&server, 0..50_000);
    let after = memory_after(&server, 50_000..50_000 + KEYS);
    let bytes = (after - before) / KEYS;
    assert!(bytes <= 16 + 256 + 150, "{bytes} bytes a key");
}
