use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::Path;

use metastore_core::api::command::{Command, Request};
use metastore_core::api::key::{KeyRange, prefix_end};
use metastore_proto::etcdserverpb::PutRequest;
use metastore_proto::metastorepb::access::Action;
use proptest::prelude::*;
use tonic::Code;

use super::record::Target;
use super::*;
use crate::overload::Call;

fn open(dir: &Path) -> AccessLog {
    let config = AccessLogConfig {
        dir: dir.into(),
        bytes: 64 << 10,
    };
    AccessLog {
        files: Some(Files::start(&config, 7).unwrap()),
        slow: None,
    }
}

fn put(key: impl ToString) -> Command {
    Request::Put(PutRequest {
        key: key.to_string().into(),
        ..PutRequest::default()
    })
    .into()
}

fn keys(log: &AccessLog, kind: Kind) -> Vec<String> {
    let found = log.find(kind, &Filter::default(), usize::MAX).unwrap();
    found
        .into_iter()
        .map(|it| String::from_utf8(it.key).unwrap())
        .collect()
}

#[test]
fn the_files_keep_the_newest_records_and_reads_push_out_no_change() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    log.command(&Call::alone(), &put("changed"))
        .unwrap()
        .end_with(Code::Ok);
    for number in 0..1000 {
        log.command(&Call::alone(), &put(number))
            .unwrap()
            .end_with(Code::PermissionDenied);
    }
    assert_eq!(keys(&log, Kind::Changes), ["changed"]);
    let reads = keys(&log, Kind::Reads);
    assert!((112..=128).contains(&reads.len()), "{}", reads.len());
    assert!(
        reads
            .iter()
            .zip((0..1000).rev())
            .all(|(key, number)| *key == number.to_string())
    );
    let files = fs::read_dir(dir.path()).unwrap();
    assert!(
        files
            .map(|it| it.unwrap().metadata().unwrap().len())
            .sum::<u64>()
            <= 33 << 10
    );
}

#[test]
fn what_a_crash_leaves_in_a_file_is_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    log.command(&Call::alone(), &put("before"))
        .unwrap()
        .end_with(Code::Ok);
    log.flush();
    drop(log);
    let file = OpenOptions::new()
        .append(true)
        .open(dir.path().join("changes-7-00000001.v1"));
    file.unwrap()
        .write_all(&[&[0; RECORD_BYTES][..], &[9; 100]].concat())
        .unwrap();
    let log = open(dir.path());
    log.command(&Call::alone(), &put("after"))
        .unwrap()
        .end_with(Code::Ok);
    assert_eq!(keys(&log, Kind::Changes), ["after", "before"]);
}

#[test]
fn a_write_whose_client_has_left_is_a_change() {
    let dir = tempfile::tempdir().unwrap();
    let log = open(dir.path());
    drop(log.command(&Call::alone(), &put("key")));
    let found = log.find(Kind::Changes, &Filter::default(), 9).unwrap();
    assert_eq!((found.len(), &*found[0].code), (1, "Canceled"));
}

#[test]
fn a_range_whose_cut_start_may_have_the_prefix_passes_wherever_it_ends() {
    let (start, end) = ([b'b'; 128], [b'a'; 63]);
    let mut record = Record::EMPTY;
    record.set_target(Target {
        action: Action::Read,
        range: KeyRange::new(&start, &end),
        lease: 0,
    });
    let filter = Filter {
        key: start[..127].to_vec(),
        is_prefix: true,
        ..Filter::default()
    };
    assert!(filter.passes(&record));
}

/// Keys that differ around the places where a record cuts them.
fn key() -> impl Strategy<Value = Vec<u8>> {
    let tail = prop::collection::vec(prop::sample::select(&[0, b'a', b'b', 255][..]), 1..4);
    (prop::sample::select(&[0, 0, 62, 126, 200][..]), tail)
        .prop_map(|(length, tail)| [vec![b'a'; length], tail].concat())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn a_filter_misses_no_record_and_is_exact_unless_a_range_was_cut(
        (start, end, wanted) in (key(), key(), key()),
        (shape, is_prefix) in (0..4usize, any::<bool>()),
    ) {
        let end = [vec![], vec![0], prefix_end(&start), end][shape].clone();
        let range = KeyRange::new(&start, &end);
        let mut record = Record::EMPTY;
        record.set_target(Target { action: Action::Read, range, lease: 0 });
        let expected = range.contains(&wanted) || is_prefix && start.starts_with(&wanted);
        let passes = Filter { key: wanted, is_prefix, ..Filter::default() }.passes(&record);
        let access = record.to_access();
        match access.is_truncated && (is_prefix || shape > 0) {
            true => prop_assert!(passes || !expected),
            false => prop_assert_eq!(passes, expected),
        }
        prop_assert!(access.is_truncated || (access.key, access.range_end) == (start, end));
    }

    #[test]
    fn any_bytes_are_a_record(bytes in prop::collection::vec(any::<u8>(), RECORD_BYTES), key in key()) {
        if let Some(record) = Record::from_bytes(&bytes.try_into().unwrap()) {
            let _ = (record.to_access(), Filter { key, ..Filter::default() }.passes(&record));
        }
    }
}
