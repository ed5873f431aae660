//! Leases, locks and elections with an unmodified etcdctl.

use std::{
    fs,
    time::{Duration, Instant},
};

use metastore_test_support::etcdctl::{CommandOutput, Etcdctl, RunningCommand, json_number};

/// Grants a lease; returns its ID as etcdctl prints it.
fn granted(etcdctl: &Etcdctl, seconds: u64) -> String {
    let line = etcdctl.output(&format!("lease grant {seconds}"));
    let id = line.split(' ').nth(1).unwrap_or_default().to_owned();
    assert_eq!(line, format!("lease {id} granted with TTL({seconds}s)\n"));
    assert!(
        u64::from_str_radix(&id, 16).is_ok_and(|id| id > 0),
        "{line}"
    );
    id
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_lease_is_granted_listed_renewed_and_revoked() {
    let etcdctl = Etcdctl::start();
    etcdctl.prints("lease list", "found 0 leases\n");
    let id = granted(&etcdctl, 100);
    etcdctl.prints("lease list", &format!("found 1 leases\n{id}\n"));
    etcdctl.put_all(&[
        (&format!("--lease={id} a"), "1"),
        (&format!("--lease={id} b"), "2"),
    ]);
    etcdctl.put_all(&[("c", "3")]);
    let renewed = format!("lease {id} keepalived with TTL(100)\n");
    etcdctl.prints(&format!("lease keep-alive --once {id}"), &renewed);
    let mut renewing = etcdctl.start_command(&format!("lease keep-alive {id}"));
    renewing.prints(&[renewed.trim_end()]);
    renewing.interrupt();

    etcdctl.prints(
        &format!("lease revoke {id}"),
        &format!("lease {id} revoked\n"),
    );
    etcdctl.prints("get --prefix ''", "c\n3\n");
    etcdctl.prints("lease list", "found 0 leases\n");
    etcdctl.prints(
        &format!("lease timetolive {id}"),
        &format!("lease {id} already expired\n"),
    );
    etcdctl.prints(
        &format!("lease keep-alive {id}"),
        &format!("lease {id} expired or revoked.\n"),
    );
    etcdctl.fails(
        &format!("lease revoke {id}"),
        "failed to revoke lease (etcdserver: requested lease not found)",
    );
    let expected = CommandOutput {
        code: 2,
        stdout: String::new(),
        error: "Error: etcdserver: requested lease not found".to_owned(),
    };
    assert_eq!(
        etcdctl.run(&format!("lease keep-alive --once {id}"), ""),
        expected
    );
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn timetolive_prints_the_remaining_time_and_the_keys() {
    let etcdctl = Etcdctl::start();
    let id = granted(&etcdctl, 100);
    etcdctl.put_all(&[
        (&format!("--lease={id} a"), "1"),
        (&format!("--lease={id} b"), "2"),
    ]);
    let line = etcdctl.output(&format!("lease timetolive {id}"));
    let left = line
        .strip_prefix(&format!("lease {id} granted with TTL(100s), remaining("))
        .and_then(|rest| rest.strip_suffix("s)\n"))
        .and_then(|seconds| seconds.parse::<u32>().ok());
    assert!(
        left.is_some_and(|left| (90..=100).contains(&left)),
        "{line}"
    );

    let with_keys = etcdctl.output(&format!("lease timetolive --keys {id}"));
    // Neither server guarantees an order of the keys.
    let keys = ["attached keys([a b])\n", "attached keys([b a])\n"];
    assert!(
        keys.iter().any(|keys| with_keys.ends_with(keys)),
        "{with_keys}"
    );

    etcdctl.put_all(&[("a", "no longer of the lease")]);
    etcdctl.prints("put --ignore-lease b 3", "OK\n");
    let json = etcdctl.output(&format!("lease timetolive --keys {id} -w json"));
    assert!(json.ends_with("\"keys\":[\"Yg==\"]}\n"), "{json}");
    assert_eq!(json_number(&json, "granted-ttl"), 100);
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_ttl_has_a_minimum_and_a_maximum() {
    let etcdctl = Etcdctl::start();
    for short in ["0", "1"] {
        // The server has a minimum TTL, and reports the TTL that it granted.
        let line = etcdctl.output(&format!("lease grant {short}"));
        assert!(line.ends_with(" granted with TTL(2s)\n"), "{line}");
    }
    assert!(!granted(&etcdctl, 2).is_empty());
    assert!(!granted(&etcdctl, 9_000_000_000).is_empty());
    etcdctl.fails(
        "lease grant 9000000001",
        "failed to grant lease (etcdserver: too large lease TTL)",
    );
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn an_expired_lease_deletes_its_keys_and_watchers_get_the_deletes() {
    let etcdctl = Etcdctl::start();
    let id = granted(&etcdctl, 2);
    let began = Instant::now();
    etcdctl.put_all(&[(&format!("--lease={id} a"), "1"), ("b", "stays")]);
    let mut watch = etcdctl.start_command("watch a --rev=2");
    watch.prints(&["PUT", "a", "1", "DELETE", "a", ""]);
    assert!(
        began.elapsed() > Duration::from_millis(1_500),
        "{:?}",
        began.elapsed()
    );
    etcdctl.prints("get --prefix ''", "b\nstays\n");
    etcdctl.prints(
        &format!("lease timetolive {id}"),
        &format!("lease {id} already expired\n"),
    );
    watch.interrupt();
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_lease_that_is_kept_alive_does_not_expire() {
    let etcdctl = Etcdctl::start();
    let id = granted(&etcdctl, 2);
    etcdctl.put_all(&[(&format!("--lease={id} a"), "1")]);
    let mut renewing = etcdctl.start_command(&format!("lease keep-alive {id}"));
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(5) {
        renewing.prints(&[&format!("lease {id} keepalived with TTL(2)")]);
    }
    etcdctl.prints("get a", "a\n1\n");
    drop(renewing);
    etcdctl.eventually_prints("get a", "");
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_restart_keeps_leases_and_their_keys() {
    let mut etcdctl = Etcdctl::start();
    let id = granted(&etcdctl, 100);
    etcdctl.put_all(&[(&format!("--lease={id} a"), "1")]);
    etcdctl.server.kill();
    etcdctl.server.start();
    etcdctl.prints("lease list", &format!("found 1 leases\n{id}\n"));
    let line = etcdctl.output(&format!("lease timetolive --keys {id}"));
    assert!(
        line.starts_with(&format!("lease {id} granted with TTL(100s), ")),
        "{line}"
    );
    assert!(line.ends_with("attached keys([a])\n"), "{line}");
    etcdctl.prints(
        &format!("lease revoke {id}"),
        &format!("lease {id} revoked\n"),
    );
    etcdctl.prints("get a", "");
}

/// The key that `lock` and `elect` print first.
fn own_key(command: &mut RunningCommand, prefix: &str) -> String {
    let key = command.next_line();
    let lease = key.strip_prefix(prefix).unwrap_or_default();
    assert!(u64::from_str_radix(lease, 16).is_ok(), "{key}");
    key
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_lock_has_one_owner_and_passes_to_the_next() {
    let etcdctl = Etcdctl::start();
    let mut first = etcdctl.start_command("lock door");
    let key = own_key(&mut first, "door/");
    first.prints(&[""]);
    etcdctl.prints("get --prefix door/", &format!("{key}\n\n"));
    let mut second = etcdctl.start_command("lock door");
    second.prints_nothing();
    first.interrupt();
    let next = own_key(&mut second, "door/");
    second.prints(&[""]);
    etcdctl.prints("get --prefix door/", &format!("{next}\n\n"));
    second.interrupt();
    etcdctl.prints("get --prefix door/", "");
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_lock_passes_on_when_its_owner_is_killed() {
    let etcdctl = Etcdctl::start();
    let mut first = etcdctl.start_command("lock door --ttl 2");
    own_key(&mut first, "door/");
    let mut second = etcdctl.start_command("lock door");
    second.prints_nothing();
    // Dropping it kills it, so the lock is not released and its lease not renewed.
    drop(first);
    own_key(&mut second, "door/");
    second.prints(&[""]);
    second.interrupt();
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_command_runs_under_the_lock_and_its_exit_code_is_returned() {
    let etcdctl = Etcdctl::start();
    let folder = tempfile::tempdir().expect("a temporary folder");
    let (script, go) = (folder.path().join("hold"), folder.path().join("go"));
    let hold = format!(
        "echo $ETCD_LOCK_KEY; until test -e {}; do sleep 0.05; done",
        go.display()
    );
    fs::write(&script, hold).expect("the folder is ours");
    let mut held = etcdctl.start_command(&format!("lock door -- sh {}", script.display()));
    let key = own_key(&mut held, "door/");
    etcdctl.prints("get --prefix door/", &format!("{key}\n\n"));
    let mut waiting = etcdctl.start_command("lock door -- echo mine");
    waiting.prints_nothing();
    fs::write(&go, "").expect("the folder is ours");
    assert_eq!(held.wait_for_exit().0, 0);
    waiting.prints(&["mine"]);
    assert_eq!(waiting.wait_for_exit().0, 0);
    let mut failing = etcdctl.start_command("lock door -- false");
    let (code, stderr) = failing.wait_for_exit();
    assert_eq!(code, 1);
    assert!(stderr.ends_with("Error: exit status 1\n"), "{stderr}");
    etcdctl.prints("get --prefix door/", "");
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn an_election_passes_to_the_next_candidate_and_observers_see_it() {
    let etcdctl = Etcdctl::start();
    let mut ann = etcdctl.start_command("elect boss ann");
    let key = own_key(&mut ann, "boss/");
    ann.prints(&["ann"]);
    let mut observer = etcdctl.start_command("elect -l boss");
    observer.prints(&[&key, "ann"]);
    let mut bob = etcdctl.start_command("elect boss bob");
    bob.prints_nothing();
    observer.prints_nothing();

    ann.interrupt();
    let next = own_key(&mut bob, "boss/");
    bob.prints(&["bob"]);
    observer.prints(&[&next, "bob"]);
    etcdctl.prints("get --prefix boss/", &format!("{next}\nbob\n"));
    bob.interrupt();
    observer.interrupt();
    etcdctl.prints("get --prefix boss/", "");
}
