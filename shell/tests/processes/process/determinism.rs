//! Equal inputs give byte-equal outputs in two processes. Replays of a seed rely on this.
//!
//! Hash seeds and addresses differ between processes, so a dependency on them fails here.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::process::Command;
use std::time::Duration;

use metastore_core::api::command::Request;
use metastore_core::api::lease::LeaseRequestKind;
use metastore_core::api::request::ClientRequest;
use metastore_core::config::{AutoCompaction, MemberConfig, MemberLimits, ValueConfig};
use metastore_core::member::{Input, Member, Output, Recovered};
use metastore_core::raft::disk_op::DiskOp;
use metastore_core::storage::checkpoint::Encoder;
use metastore_proto::etcdserverpb::request_op::Request as Op;
use metastore_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
};
use metastore_test_support::random::Random;

/// Environment variable with the seed for a child process.
const SEED: &str = "METASTORE_DETERMINISM_SEED";
/// The test that a child process runs.
const CHILD_TEST: &str = "process::determinism::a_child_prints_its_outputs";

/// Draws the requests of a random workload.
struct Workload(Random);

impl Workload {
    fn below(&mut self, bound: u64) -> u64 {
        self.0.below(bound)
    }

    fn key(&mut self) -> Vec<u8> {
        format!("key/{}", self.below(40)).into_bytes()
    }

    fn lease(&mut self) -> i64 {
        1 + i64::try_from(self.below(5)).expect("small")
    }

    fn request(&mut self) -> Request {
        match self.below(12) {
            0 => Request::DeleteRange(DeleteRangeRequest {
                key: self.key(),
                range_end: b"key/3".to_vec(),
                prev_kv: true,
            }),
            1 => {
                let key = self.key();
                let put = PutRequest {
                    key: key.clone(),
                    value: b"in a txn".to_vec(),
                    ..PutRequest::default()
                };
                let delete = DeleteRangeRequest {
                    key: [key, b"/x".to_vec()].concat(),
                    ..DeleteRangeRequest::default()
                };
                let op = |request| RequestOp {
                    request: Some(request),
                };
                let success = vec![op(Op::RequestPut(put)), op(Op::RequestDeleteRange(delete))];
                Request::Txn(TxnRequest {
                    success,
                    ..TxnRequest::default()
                })
            }
            2 => Request::Compact(CompactionRequest {
                revision: i64::try_from(self.below(300)).expect("small"),
                physical: self.below(2) == 0,
            }),
            3 => Request::LeaseGrant(LeaseGrantRequest {
                id: self.lease(),
                ttl: 1,
            }),
            4 => Request::Put(PutRequest {
                key: self.key(),
                lease: self.lease(),
                ..PutRequest::default()
            }),
            _ => {
                let length = usize::try_from(self.below(200)).expect("small");
                let value = vec![b'v'; length];
                Request::Put(PutRequest {
                    key: self.key(),
                    value,
                    prev_kv: true,
                    ..PutRequest::default()
                })
            }
        }
    }
}

/// All outputs of a member with a random workload and a slow disk.
fn outputs(seed: u64) -> String {
    let mut workload = Workload(Random::seeded(seed));
    let mut text = String::new();
    let mut now = Duration::ZERO;
    let mut member =
        Member::new(settings(seed), Recovered::default(), now).expect("nothing to recover");
    let mut unconfirmed = Vec::new();
    let mut token = 0;
    for _ in 0..2000 {
        describe(&mut member, &mut text, &mut unconfirmed);
        now += Duration::from_micros(workload.below(3000));
        let input = match workload.below(3) {
            0 if !unconfirmed.is_empty() => {
                let confirmed =
                    usize::try_from(workload.below(unconfirmed.len() as u64)).expect("small");
                let up_to = unconfirmed[confirmed];
                unconfirmed.drain(..=confirmed);
                Input::Written {
                    up_to,
                    result: Ok(()),
                }
            }
            1 => Input::Tick,
            2 if workload.below(4) == 0 => {
                token += 1;
                let kind = LeaseRequestKind::Renew(workload.lease());
                Input::Requests(vec![(token, ClientRequest::Lease(kind))])
            }
            _ => {
                let proposals = (0..workload.below(5)).map(|_| {
                    token += 1;
                    (token, ClientRequest::Propose(workload.request().into()))
                });
                Input::Requests(proposals.collect())
            }
        };
        member.handle(now, input);
    }
    for frame in Encoder::new(member.published().view.clone(), b"end") {
        writeln!(text, "snapshot {frame:02x?}").expect("a string takes it");
    }
    writeln!(text, "state {:016x}", member.inspect().state_hash()).expect("a string takes it");
    text
}

fn settings(seed: u64) -> MemberConfig {
    MemberConfig {
        id: 1,
        version: metastore_core::state::cluster::VERSION,
        directory_id: 1,
        attributes: None,
        initial_members: BTreeMap::from([(1, vec!["http://127.0.0.1:2380".to_owned()])]),
        known_members: BTreeMap::new(),
        survey: Default::default(),
        heartbeat: Duration::from_millis(100),
        election_timeout: Duration::from_secs(1),
        pre_vote: true,
        request_timeout: Duration::from_secs(7),
        snapshot_entries: 100,
        catch_up_entries: 50,
        values: ValueConfig::with_budget(1 << 30),
        checkpoint_wal_bytes: 20_000,
        checkpoint_entries: None,
        auto_compaction: AutoCompaction::Off,
        learners_max: 1,
        auto_promote_learners: false,
        avoids_leadership: false,
        strict_reconfiguration: true,
        comparison_interval: None,
        limits: MemberLimits::default(),
        lease_record_interval: Some(Duration::from_secs(60)),
        seed,
        incarnation: 0,
    }
}

fn describe(member: &mut Member, text: &mut String, unconfirmed: &mut Vec<u64>) {
    while let Some(output) = member.poll_output() {
        match output {
            Output::Disk(DiskOp::Write {
                ticket,
                records,
                sync,
            }) => {
                unconfirmed.push(ticket);
                writeln!(text, "write {ticket} {sync} {records:02x?}")
            }
            Output::Disk(DiskOp::Checkpoint(checkpoint)) => {
                writeln!(
                    text,
                    "checkpoint {} {:02x?}",
                    checkpoint.index,
                    checkpoint.description.encode()
                )
            }
            Output::Login { index, .. } => writeln!(text, "login {index}"),
            Output::Disk(DiskOp::Directories(ids)) => writeln!(text, "directories {ids:?}"),
            Output::Disk(DiskOp::DropCovered { index }) => writeln!(text, "drop {index}"),
            Output::Send { to, message } => writeln!(text, "send {to} {message:?}"),
            Output::Publish(published) => writeln!(
                text,
                "publish {} {} {} {:?} {}",
                published.applied,
                published.term,
                published.view.revision(),
                published.leader,
                published.bytes_in_use
            ),
            Output::Response { token, result } => writeln!(text, "answer {token} {result:?}"),
            Output::Compacted { revision } => writeln!(text, "compacted {revision}"),
            Output::Disk(DiskOp::Read(..) | DiskOp::Stage(..)) => {
                unreachable!("everything is in memory")
            }
            Output::Ask { urls, question, .. } => writeln!(text, "ask {urls:?} {question:?}"),
            Output::Findings(findings) => writeln!(text, "{findings:?}"),
            Output::AttributesPublished => writeln!(text, "attributes published"),
            Output::Directories(check) => writeln!(text, "{check:?}"),
            Output::Report(report) => writeln!(text, "{report:?}"),
            Output::Stop(reason) => writeln!(text, "{reason:?}"),
        }
        .expect("a string takes it");
    }
}

fn in_another_process(seed: u64) -> String {
    let this = std::env::current_exe().expect("the path of this test");
    let child = Command::new(this)
        .args(["--exact", CHILD_TEST, "--nocapture", "--test-threads=1"])
        .env(SEED, seed.to_string())
        .output()
        .expect("a child process");
    assert!(
        child.status.success(),
        "{}",
        String::from_utf8_lossy(&child.stderr)
    );
    let printed = String::from_utf8(child.stdout).expect("text");
    let lines: Vec<&str> = printed
        .lines()
        .filter(|line| line.starts_with("> "))
        .collect();
    lines.join("\n")
}

/// Does nothing unless the next test runs it in a child process.
#[test]
fn a_child_prints_its_outputs() {
    let Ok(seed) = std::env::var(SEED) else {
        return;
    };
    let text = outputs(seed.parse().expect("a seed"));
    assert!(!text.is_empty());
    println!();
    for line in text.lines() {
        println!("> {line}");
    }
}

#[test]
fn equal_inputs_give_equal_outputs_in_two_processes() {
    for seed in [1, 2, 3] {
        let (one, two) = (in_another_process(seed), in_another_process(seed));
        assert!(
            one.contains("> answer") && one.contains("> checkpoint") && one.contains("> state"),
            "seed {seed}"
        );
        let differs = one.lines().zip(two.lines()).find(|(a, b)| a != b);
        assert_eq!(differs, None, "seed {seed}");
        assert_eq!(one.len(), two.len(), "seed {seed}");
    }
}

#[test]
fn other_seeds_give_other_outputs() {
    assert_ne!(outputs(1), outputs(2));
}
