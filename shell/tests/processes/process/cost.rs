//! Counts the instructions and allocations of a get and a put across all threads, using callgrind. Unlike timings,
//! these counts do not depend on other load on the machine.

#![cfg(all(debug_assertions, target_os = "linux", target_arch = "x86_64"))]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use metastore_proto::etcdserverpb::{PutRequest, RangeRequest};
use metastore_test_support::raw_client::{RawCall, RawClient};
use metastore_test_support::server_process::{ServerProcess, program_under_test, run_to_exit};

/// Instructions and allocations of a put, and of a get. A change that is worth its cost records the new figures.
/// They are those of the debug build, which the other tests need anyway.
const RECORDED: [[f64; 2]; 2] = [[749_000.0, 74.8], [286_000.0, 15.3]];

/// A count that falls fails, too: it could otherwise grow back unnoticed.
const TOLERATED: std::ops::Range<f64> = 0.9..1.05;

const KEYS: usize = 500;
/// Gets that are sent together. Puts go one by one: their batches would depend on the order of threads.
const BATCH: usize = 10;

/// What an access log, a quota and the options for pages may add together to a put, and to a get. `cargo x nightly` measures the release
/// build, which it names in `METASTORE_TEST_PROGRAM`.
const OPTIONS_MAX: [f64; 2] = [1.03; 2];
/// In the debug build their many small copies weigh more.
const OPTIONS_DEBUG_MAX: [f64; 2] = [1.05, 1.04];
/// What tracing may add to calls that are not sampled.
const TRACING_MAX: f64 = 1.01;

#[test]
#[ignore = "needs valgrind"]
fn a_get_and_a_put_cost_what_is_recorded_and_little_more_with_all_options() {
    let [plain, full, traced] = [(false, false), (true, false), (false, true)].map(measure);
    println!(
        "instructions and allocations of a put, and of a get: {plain:.1?}; with all options: {full:.1?}; traced: {traced:.1?}"
    );
    let is_release = std::env::var_os("METASTORE_TEST_PROGRAM").is_some();
    let options_max = if is_release {
        OPTIONS_MAX
    } else {
        OPTIONS_DEBUG_MAX
    };
    let mut pairs = plain.as_flattened().iter().zip(RECORDED.as_flattened());
    assert!(
        is_release || pairs.all(|(now, then)| TOLERATED.contains(&(now / then))),
        "{plain:.1?}, but {RECORDED:?} is recorded"
    );
    assert!(
        traced
            .iter()
            .zip(plain)
            .all(|(traced, plain)| traced[0] / plain[0] <= TRACING_MAX)
    );
    assert!(
        full.iter()
            .zip(plain)
            .zip(options_max)
            .all(|((full, plain), max)| full[0] / plain[0] <= max)
    );
}

fn measure((with_options, with_tracing): (bool, bool)) -> [[f64; 2]; 2] {
    let folder = tempfile::tempdir().expect("a folder");
    let (script, profile) = (folder.path().join("run"), folder.path().join("profile"));
    // valgrind would take long to read the debug information.
    let program = folder.path().join("metastore");
    run(Command::new("strip")
        .args(["--strip-debug", "-o"])
        .args([&program, &program_under_test()]));
    let options =
        "--tool=callgrind --instr-atstart=no --compress-strings=no --separate-threads=yes";
    let line = format!("valgrind {options} --callgrind-out-file={profile:?} {program:?}");
    fs::write(&script, format!("#!/bin/sh\nexec {line} \"$@\"\n")).expect("a file");
    fs::set_permissions(&script, Permissions::from_mode(0o700)).expect("a file");
    // The work of timers grows with the time that the test takes, so they are slow.
    let mut flags = vec!["--heartbeat-interval=5000", "--election-timeout=50000"];
    flags.extend(with_tracing.then_some("--enable-distributed-tracing"));
    let access_log = format!("--access-log={}", folder.path().join("access").display());
    if with_options {
        flags.extend([
            &access_log,
            "--page-retention=1m",
            "--max-page-bytes=1000000",
        ]);
    }
    let mut server = ServerProcess::of(&script, &flags);
    server.start();
    if with_options {
        run(Command::new(&program).args([
            "quota",
            "set",
            "0",
            "1GB",
            "--endpoints",
            &server.client_url(),
        ]));
    }
    let control =
        |verb: &str| run(Command::new("callgrind_control").args([verb, &server.pid().to_string()]));
    let mut client = RawClient::connect(server.client_address());
    client.open_windows();
    call_for_each_key(&mut client, put, BATCH);
    control("--instr=on");
    [(1, put as fn(_) -> _, 1), (2, get, BATCH)].map(|(dump, call, batch)| {
        control("--zero");
        call_for_each_key(&mut client, call, batch);
        control("--dump");
        let files = fs::read_dir(folder.path()).expect("a folder").flatten();
        let prefix = format!("profile.{dump}-");
        let threads = files.filter(|it| it.file_name().to_string_lossy().starts_with(&prefix));
        let profiles = threads.map(|it| fs::read_to_string(it.path()).expect("a profile"));
        // These threads work by the clock, however many calls there are.
        let profiles = profiles
            .filter(|it| !it.contains("::disk_monitor::") && !it.contains("::disk_check::"));
        totals(&profiles.collect::<String>()).map(|it| it / KEYS as f64)
    })
}

fn run(command: &mut Command) {
    let output = run_to_exit(command);
    assert!(output.status.success(), "{output:?}");
}

fn put(key: Vec<u8>) -> RawCall {
    RawCall::grpc(
        "KV/Put",
        &PutRequest {
            key,
            value: vec![b'v'; 256],
            ..PutRequest::default()
        },
    )
}

fn get(key: Vec<u8>) -> RawCall {
    RawCall::grpc(
        "KV/Range",
        &RangeRequest {
            key,
            ..RangeRequest::default()
        },
    )
}

fn call_for_each_key(client: &mut RawClient, call: fn(Vec<u8>) -> RawCall, batch: usize) {
    for first in (0..KEYS).step_by(batch) {
        for number in first..first + batch {
            client.start(&call(format!("{:016}", number * 387 % KEYS).into()));
        }
        client.run_until(|it| it.open_calls() == 0);
    }
    assert_eq!(client.rejected, 0);
}

/// The instructions in these profiles, and the calls that enter the allocator to get memory.
fn totals(profiles: &str) -> [f64; 2] {
    let number = |text: &str| {
        text.split_whitespace()
            .next()
            .and_then(|it| it.parse::<f64>().ok())
            .expect("a number")
    };
    let (mut instructions, mut allocations, mut callee) = (0.0, 0.0, "");
    for line in profiles.lines() {
        match line.split_once(['=', ':']) {
            Some(("totals", total)) => instructions += number(total),
            Some(("cfn", name)) => callee = name,
            Some(("calls", count))
                if ["mi_malloc", "mi_zalloc", "mi_realloc"]
                    .contains(&callee.trim_end_matches("_aligned")) =>
            {
                allocations += number(count)
            }
            _ => {}
        }
    }
    [instructions, allocations]
}
