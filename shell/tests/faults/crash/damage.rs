//! Tests damaged WAL files. An unfinished last write is truncated, and any other damage prevents the start.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use metastore_checkers::model::Op;
use metastore_test_support::server_process::ServerProcess;

use super::server_with_writes;
use crate::harness::history::History;

async fn killed_server() -> (ServerProcess, History) {
    let (mut server, history) = server_with_writes(&[]).await;
    server.kill();
    (server, history)
}

/// The segments of the log, oldest first, without the one that is prepared.
fn segments(server: &ServerProcess) -> Vec<PathBuf> {
    let dir = server.data_dir().join("member/wal");
    let mut segments: Vec<_> = fs::read_dir(&dir)
        .unwrap_or_else(|error| panic!("{}: {error}", dir.display()))
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .collect();
    segments.sort();
    assert!(!segments.is_empty(), "no segments in {}", dir.display());
    segments
}

#[tokio::test]
async fn an_unfinished_last_write_is_cut_off_and_nothing_before_it() {
    let (mut server, mut history) = killed_server().await;
    let newest = segments(&server).pop().expect("there is one");
    let bytes = fs::read(&newest).expect("a readable segment");
    let used = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .expect("a segment has a header")
        + 1;
    let garbage = [0xA5; 100];
    let file = OpenOptions::new()
        .write(true)
        .open(&newest)
        .expect("a writable segment");
    let end = u64::try_from(used.next_multiple_of(BATCH_ALIGNMENT)).expect("an offset");
    file.write_all_at(&garbage, end).expect("a write");

    server.start();
    let log = server.stderr();
    assert!(
        log.lines()
            .any(|line| line.contains("torn") || line.contains("unfinished")),
        "the log must say that an unfinished write was cut:\n{log}"
    );
    history.check_after_restart().await;
}

#[tokio::test]
async fn a_flipped_byte_in_the_middle_of_the_log_is_a_start_error() {
    let (mut server, _) = killed_server().await;
    let oldest = segments(&server).remove(0);
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .open(&oldest)
        .expect("a writable segment");
    let mut byte = [0];
    file.read_exact_at(&mut byte, IN_THE_FIRST_BATCH)
        .expect("a read");
    file.write_all_at(&[byte[0] ^ 0x10], IN_THE_FIRST_BATCH)
        .expect("a write");
    let before = fs::read(&oldest).expect("a readable segment");

    let output = server.run_to_error();
    let name = oldest.file_name().expect("a name").to_string_lossy();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        output.stderr.contains(&*name) && output.stderr.contains("offset"),
        "the message must name {name} and the offset:\n{}",
        output.stderr
    );
    assert!(
        fs::read(&oldest).expect("a readable segment") == before,
        "a rejected log must stay unchanged"
    );
}

/// A killed server whose log uses two segments.
async fn killed_server_with_two_segments() -> (ServerProcess, History) {
    let (mut server, history) = killed_server().await;
    // The nightly run allows no memory for values. Checkpoints would then make the older segment obsolete.
    server.set_variable("ETCD_VALUE_MEMORY_BYTES", "-1");
    server.start();
    let (mut client, mut in_use) = (history.probe(), 0);
    while in_use < 3 {
        let put = Op::put(b"large".to_vec(), client.padded_value(100_000));
        client.expect(put).await;
        in_use += usize::from(segments(&server).len() > 1);
    }
    server.kill();
    (server, history)
}

#[tokio::test]
async fn a_log_with_truncated_missing_or_swapped_files_is_a_start_error() {
    let (mut server, mut history) = killed_server_with_two_segments().await;
    let files = segments(&server);
    let [first, second] = &files[..] else {
        panic!("the log has more than two segments: {files:?}");
    };
    let aside = server.data_dir().join("aside");
    fs::create_dir(&aside).expect("a folder");
    let kept = |path: &Path| aside.join(path.file_name().expect("a name"));
    for path in &files {
        fs::copy(path, kept(path)).expect("a copy");
    }
    let cut = |path: &Path, bytes: u64| {
        let file = OpenOptions::new().write(true).open(path);
        file.and_then(|file| file.set_len(bytes))
            .expect("a shorter file");
    };
    let remove = |path: &Path| fs::remove_file(path).expect("a file less");
    let wal = first.parent().expect("a folder");
    let cases: [(&str, &Path, &str, &dyn Fn()); 7] = [
        ("cut", second, "offset 150000: the file ends", &|| {
            cut(second, 150_000);
        }),
        ("empty", second, "offset 0: the file ends", &|| {
            cut(second, 0);
        }),
        ("cut", first, "offset 5000: the file ends", &|| {
            cut(first, 5000);
        }),
        ("gone", second, "is missing", &|| remove(second)),
        ("gone", second, "are missing", &|| remove(first)),
        ("all gone", wal, "is missing", &|| {
            remove(first);
            remove(second);
        }),
        (
            "swapped",
            first,
            "offset 0: the file contains segment 2",
            &|| {
                fs::copy(kept(first), second).expect("a copy");
                fs::copy(kept(second), first).expect("a copy");
            },
        ),
    ];
    for (what, named, reason, damage) in cases {
        damage();
        let output = server.run_to_error();
        assert_eq!(output.status.code(), Some(1), "{what}: {output:?}");
        let mut lines = output.stderr.lines();
        let named = format!("{}: ", named.display());
        let reported = lines.any(|line| line.contains(&named) && line.contains(reason));
        assert!(reported, "{what}: {named}{reason}: {}", output.stderr);
        for path in &files {
            fs::copy(kept(path), path).expect("a copy");
        }
    }
    server.start();
    history.check_after_restart().await;
}

/// In the payload of the first batch, after the 64 bytes of the segment's header.
const IN_THE_FIRST_BATCH: u64 = 64 + 32 + 5;
const BATCH_ALIGNMENT: usize = 8;
