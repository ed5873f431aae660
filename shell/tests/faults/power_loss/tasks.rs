//! Power losses during a rotation of the WAL, a conversion, a restore, a replacement, backups and a first start.

use std::time::Duration;
use std::{fs, thread};

use metastore_proto::etcdserverpb::{PutRequest, RangeRequest};
use metastore_proto::mvccpb::KeyValue;
use metastore_test_support::cluster::{put, status};
use metastore_test_support::connection::{Connection, single_threaded_runtime};
use metastore_test_support::etcd_programs::etcdctl;
use metastore_test_support::eventually::eventually;
use metastore_test_support::server_process::ServerProcess;
use tonic::Status;

use super::losses;
use super::machine::{DATA, Machine};
use crate::harness::{random, snapshot};

async fn write(connection: &mut Connection, key: Vec<u8>, value: Vec<u8>) -> Result<(), Status> {
    let put = PutRequest {
        key,
        value,
        ..PutRequest::default()
    };
    connection.kv.put(put).await.map(drop)
}

async fn all_keys(connection: &mut Connection) -> Vec<KeyValue> {
    let all = RangeRequest {
        key: vec![0],
        range_end: vec![0],
        ..RangeRequest::default()
    };
    connection.kv.range(all).await.unwrap().into_inner().kvs
}

/// Returns a running etcd and its keys.
fn filled_etcd() -> (ServerProcess, Vec<KeyValue>) {
    let mut etcd = ServerProcess::of(&etcdctl().with_file_name("etcd"), &[]);
    etcd.start();
    let keys = single_threaded_runtime().block_on(async {
        let mut connection = etcd.connect().await;
        for key in 1..100 {
            let value = vec![key; usize::from(key) * 20];
            write(&mut connection, vec![key], value).await.unwrap();
        }
        all_keys(&mut connection).await
    });
    (etcd, keys)
}

/// Lets the power fail at each step in turn, until `attempt` returns that it was idle by then.
fn at_every_step(what: &str, steps_min: u64, mut attempt: impl FnMut(&mut Machine, u64) -> String) {
    let mut random = random();
    let steps = (1..).find(|step| attempt(&mut Machine::new(random.next_u64()), *step) == "idle");
    assert!(steps > Some(steps_min), "{steps:?}");
    println!("{} power losses during {what}", steps.unwrap());
}

/// These steps are so rare that a thousand random power losses may miss them.
#[test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
fn no_write_is_lost_while_a_wal_segment_is_added_or_removed() {
    let mut random = random();
    for first in ["fsync spare", "rename .*wal$", "remove .*wal$"] {
        for step in 1..=4 {
            let mut machine = Machine::new(random.next_u64());
            machine.server.start();
            machine.disk.ask(&format!("fail-after {step} {first}"));
            let value = |number: usize| format!("{number:020000}").into_bytes();
            let acknowledged = machine.call(async |it| {
                for number in 0..2000 {
                    let key = format!("{number:04}").into();
                    if write(it, key, value(number)).await.is_err() {
                        return number;
                    }
                }
                panic!("no step has matched `{first}`");
            });
            let failed = machine.lose_power();
            println!("a power loss {failed}, after {acknowledged} writes");
            assert_ne!(failed, "idle");
            machine.server.start();
            let found = machine.call(all_keys);
            assert!(found.len() >= acknowledged, "only {} writes", found.len());
            assert!((found.iter().zip(0..)).all(|(it, number)| it.value == value(number)));
        }
    }
}

#[test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
fn a_conversion_goes_on_after_a_power_loss_at_any_step() {
    convert(|_| {});
}

/// The member then has to copy etcd's database.
#[test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
fn a_conversion_without_hard_links_goes_on_too() {
    convert(|machine| drop(machine.disk.ask("refuse-links")));
}

fn convert(prepare: fn(&mut Machine)) {
    let (mut etcd, keys) = filled_etcd();
    etcd.kill();
    let database = fs::read(etcd.data_dir().join("member/snap/db")).unwrap();
    at_every_step("a conversion", 20, |machine, step| {
        let data = machine.copy_data(&etcd);
        prepare(machine);
        let failed = machine.lose_power_in_start(step);
        assert!(machine.try_start(), "step {step}, {failed}");
        assert!(machine.call(all_keys) == keys, "step {step}, {failed}");
        let is_kept = |number| {
            fs::read(format!("{data}/etcd-{number}/member/snap/db")).is_ok_and(|it| it == database)
        };
        assert!(is_kept(1) || is_kept(2), "step {step}, {failed}");
        failed
    });
}

#[test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
fn a_restore_is_durable_once_it_succeeds_and_never_partial() {
    let (etcd, keys) = filled_etcd();
    let file = format!("{}.db", etcd.data_dir().display());
    snapshot(&format!("save {file} --endpoints {}", etcd.client_url())).unwrap();
    at_every_step("a restore and the first start", 20, |machine, step| {
        machine.fail_after(step);
        let is_restored =
            snapshot(&format!("restore {file} --data-dir {}", machine.path(DATA))).is_ok();
        if is_restored {
            machine.try_start();
        }
        let failed = machine.lose_power();
        let has_identity = fs::exists(machine.path(DATA) + "/member/identity").unwrap();
        let found = match machine.try_start() {
            true => machine.call(all_keys),
            false => Vec::new(),
        };
        assert!(
            found == keys || !is_restored && !has_identity && found.is_empty(),
            "step {step}, {failed}"
        );
        failed
    });
}

#[test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
fn a_replaced_member_keeps_all_its_files_together() {
    let mut former = ServerProcess::metastore(&[]);
    former.start();
    single_threaded_runtime()
        .block_on(put(&former, "key", "value"))
        .unwrap();
    former.stop();
    at_every_step("a replacement", 20, |machine, step| {
        let data = machine.copy_data(&former);
        // A member begins like this once its removal has committed.
        let identity = format!("{data}/member/identity");
        fs::rename(&identity, format!("{identity}.replaced")).unwrap();
        let failed = machine.lose_power_in_start(step);
        assert!(machine.try_start(), "step {step}, {failed}");
        if machine.call(all_keys).is_empty() {
            machine.server.kill();
            machine.set_flags(&[&format!("--data-dir={data}/replaced-1")]);
            assert!(machine.try_start(), "step {step}, {failed}");
            assert_eq!(machine.call(all_keys).len(), 1, "step {step}, {failed}");
        }
        failed
    });
}

/// The test above resumes a replacement. This one begins it in a running process.
#[test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
fn a_removed_member_never_keeps_its_identity_without_its_log() {
    let mut random = random();
    let mut machines = Machine::cluster(&mut random, "auto");
    let [machine, other, _] = &mut machines;
    let member = machine.path(DATA) + "/member";
    let identity = || fs::read(format!("{member}/identity")).ok();
    let log = || fs::read_dir(format!("{member}/wal")).unwrap().flatten();
    let mut interrupted = 0;
    // Each round waits until the member is a voter again, so most steps are left out.
    for step in (1 + random.below(5)..50).step_by(5) {
        let former = identity().unwrap();
        let known = single_threaded_runtime().block_on(status(&machine.server));
        let id = known.unwrap().header.unwrap().member_id;
        machine.fail_after(step);
        other.call(async |it| eventually("the removal", async || it.remove_member(id).await).await);
        thread::sleep(Duration::from_secs(3));
        let failed = machine.lose_power();
        let has_log = log().any(|it| it.path().extension() == Some("wal".as_ref()));
        assert!(has_log || identity() != Some(former), "{failed}");
        interrupted += u32::from(identity().is_none());
        machine.server.spawn();
        single_threaded_runtime().block_on(eventually("a new voter", async || {
            let known = status(&machine.server).await?;
            let is_new = !known.is_learner && known.header.unwrap().member_id != id;
            is_new.then_some(()).ok_or_else(|| failed.clone())
        }));
        machine.server.wait_until_healthy();
    }
    assert!(interrupted > 1, "only {interrupted} moves were interrupted");
}

#[test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
fn a_saved_snapshot_is_durable_and_never_partial() {
    let (etcd, _) = filled_etcd();
    at_every_step("a save", 2, |machine, step| {
        let file = machine.path("now.db");
        machine.fail_after(step);
        let saved = snapshot(&format!("save {file} --endpoints {}", etcd.client_url()));
        let failed = machine.lose_power();
        if saved.is_ok() || fs::exists(&file).unwrap() {
            snapshot(&format!("status {file}")).unwrap();
        }
        failed
    });
}

#[test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
fn a_first_start_with_generated_certificates_can_be_repeated() {
    at_every_step("a first start", 20, |machine, step| {
        machine
            .server
            .use_tls(&["--auto-tls", "--peer-auto-tls"].map(String::from));
        let failed = machine.lose_power_in_start(step);
        assert!(machine.try_start(), "step {step}, {failed}");
        failed
    });
}

/// With a retention of one, the member deletes its only other snapshot each time.
#[test]
#[ignore = "needs FUSE; `cargo x power-loss` runs it"]
fn a_scheduled_backup_can_be_restored_after_a_power_loss() {
    let (mut random, rounds) = (random(), losses().div_ceil(10));
    for _ in 0..rounds {
        let mut machine = Machine::new(random.next_u64());
        let url = machine.path("backups/store");
        machine.set_flags(&[
            &format!("--backup-url={url}"),
            "--backup-interval=1s",
            "--backup-changes-interval=100ms",
            "--backup-retention=1",
        ]);
        machine.server.start();
        // A file is listed before its name is durable, so only the first write is certain to be safe.
        for revision in 2..4 {
            machine.call(async |it| {
                write(it, vec![revision], vec![1; 9000]).await.unwrap();
                eventually("the write is in a backup", async || {
                    let list = snapshot(&format!("list {url}"))?;
                    list.contains(&format!("to {revision} "))
                        .then_some(())
                        .ok_or(list)
                })
                .await;
            });
        }
        machine.fail_after(1 + random.below(24));
        thread::sleep(Duration::from_millis(1200));
        let failed = machine.lose_power();
        fs::remove_dir_all(machine.path(DATA)).unwrap();
        snapshot(&format!("restore {url} --data-dir {}", machine.path(DATA))).expect(&failed);
        machine.server.start();
        assert_eq!(machine.call(all_keys)[0].key, [2], "{failed}");
    }
    println!("{rounds} power losses during backups");
}
