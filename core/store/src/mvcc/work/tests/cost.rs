//! Measures the most expensive entries of each kind.

use std::time::{Duration, Instant};

use super::*;

/// Number of keys. Each value has 100 bytes.
const MANY: u64 = 1_000_000;

/// Run the tests of this file with `--profile quick -- --ignored --nocapture`.
#[test]
#[ignore = "a measurement, not a test"]
#[expect(
    clippy::disallowed_methods,
    reason = "a measurement needs the real clock"
)]
fn the_most_expensive_entries() {
    let mut state = many();
    let mut index = MANY;
    let mut timed = |name: &str, request: TxnRequest| {
        let command = Command::from(Request::Txn(request));
        let begin = Instant::now();
        let outcome = state.apply_without_response(index, &command);
        let took = begin.elapsed();
        index += 1;
        let work = state.take_work();
        let each = took.as_nanos() / u128::from(work);
        let rejected = outcome.is_err();
        println!("{name}: {took:?} for {work} units, {each} ns each, rejected: {rejected}");
    };
    let list = |change: fn(&mut RangeRequest)| {
        let mut request = all_keys();
        change(&mut request);
        txn(vec![Op::RequestRange(request); 64])
    };
    timed("compares", nested(5, 1));
    timed("counts", list(|it| it.count_only = true));
    timed("listings", list(|_| {}));
    timed(
        "sorted listings",
        list(|it| it.sort_target = SortTarget::Mod as i32),
    );
    let delete = DeleteRangeRequest {
        key: key(0),
        range_end: key(Work::ENTRY_MAX / Work::WRITE - 1),
        prev_kv: false,
    };
    timed("a delete", txn(vec![Op::RequestDeleteRange(delete)]));
    let puts = (0..Work::ENTRY_MAX / Work::WRITE - 1).map(|it| Op::RequestPut(put(key(it))));
    timed("puts", txn(puts.collect()));
}

#[test]
#[ignore = "a measurement, not a test"]
#[expect(
    clippy::disallowed_methods,
    reason = "a measurement needs the real clock"
)]
fn a_delete_of_a_million_keys() {
    let mut state = many();
    // On a server, readers hold the published view.
    let published = state.view();
    let command = Command::from(Request::DeleteRange(DeleteRangeRequest {
        key: b"k".to_vec(),
        range_end: b"l".to_vec(),
        prev_kv: false,
    }));
    let keys = 8192;
    let (mut steps, mut longest) = (0, Duration::ZERO);
    let begin = Instant::now();
    let mut delete = state
        .begin_large_delete(&command, true, keys)
        .expect("a large delete");
    loop {
        let start = Instant::now();
        let more = delete.delete_some(keys);
        longest = longest.max(start.elapsed());
        steps += 1;
        if !more {
            break;
        }
    }
    let end = Instant::now();
    let outcome = state.finish_large_delete(MANY, delete);
    println!(
        "{:?} in {steps} steps, the longest {longest:?}, the end {:?}",
        begin.elapsed(),
        end.elapsed()
    );
    assert!(outcome.is_ok());
    drop(published);
}

fn many() -> State {
    let mut state = State::new();
    for number in 0..MANY {
        let mut request = put(key(number));
        request.value = vec![0; 100];
        let command = Command::from(Request::Put(request));
        state.apply(number, &command).expect("a valid put");
    }
    state.take_work();
    state
}
