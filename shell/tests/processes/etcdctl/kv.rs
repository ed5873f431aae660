//! The exact output of an unmodified etcdctl against this server.

use metastore_test_support::etcdctl::{Etcdctl, json_number};

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn put_get_and_del_print_what_etcd_prints() {
    let etcdctl = Etcdctl::start();
    etcdctl.put_all(&[("color", "red"), ("color", "blue")]);
    etcdctl.prints("put --prev-kv color green", "OK\ncolor\nblue\n");
    etcdctl.put_all(&[("a/1", "one"), ("a/2", "two"), ("a/10", "ten"), ("b", "''")]);

    etcdctl.prints("get color", "color\ngreen\n");
    etcdctl.prints("get nothing", "");
    etcdctl.prints("get --rev=2 color", "color\nred\n");
    etcdctl.prints("get --prefix a/", "a/1\none\na/10\nten\na/2\ntwo\n");
    etcdctl.prints("get --prefix a/ --keys-only", "a/1\n\na/10\n\na/2\n\n");
    etcdctl.prints("get --prefix a/ --limit=2", "a/1\none\na/10\nten\n");
    etcdctl.prints("get --from-key a/2", "a/2\ntwo\nb\n\ncolor\ngreen\n");
    etcdctl.prints("get a/1 a/2", "a/1\none\na/10\nten\n");
    etcdctl.prints(
        "get --prefix '' --keys-only",
        "a/1\n\na/10\n\na/2\n\nb\n\ncolor\n\n",
    );
    etcdctl.prints(
        "get --prefix a/ --sort-by=VALUE",
        "a/1\none\na/10\nten\na/2\ntwo\n",
    );
    etcdctl.prints(
        "get --prefix a/ --sort-by=CREATE --order=DESCEND --print-value-only",
        "ten\ntwo\none\n",
    );
    etcdctl.prints("get color --consistency=s", "color\ngreen\n");
    let counted = etcdctl.output("get --prefix a/ --count-only --write-out=fields");
    assert!(
        counted.ends_with("\"More\" : false\n\"Count\" : 3\n"),
        "count-only: {counted}"
    );
    let json = etcdctl.output("get color -w json");
    assert!(
        json.ends_with(
            "\"kvs\":[{\"key\":\"Y29sb3I=\",\"create_revision\":2,\"mod_revision\":4,\"version\":3,\
             \"value\":\"Z3JlZW4=\"}],\"count\":1}\n"
        ),
        "json: {json}"
    );
    assert_eq!(json_number(&json, "revision"), 8);

    etcdctl.prints("del a/2", "1\n");
    etcdctl.prints("del --prefix --prev-kv a/", "2\na/1\none\na/10\nten\n");
    etcdctl.prints("del nothing", "0\n");
    etcdctl.prints("get --prefix a/", "");
}

/// A name and a password are accepted while authentication is disabled.
#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_client_with_a_password_is_served() {
    let etcdctl = Etcdctl::start();
    etcdctl.prints("--user root:secret put color green", "OK\n");
    etcdctl.prints("--user root:secret get color", "color\ngreen\n");
    let status = etcdctl.output("auth status");
    assert_eq!(status, "Authentication Status: false\nAuthRevision: 1\n");
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn txn_prints_the_branch_that_ran() {
    let etcdctl = Etcdctl::start();
    etcdctl.put_all(&[("color", "green"), ("a", "one")]);
    etcdctl.prints_with_input(
        "txn",
        "value(\"color\") = \"green\"\n\nput color yellow\nget color\n\nget a\n\n",
        "SUCCESS\n\nOK\n\ncolor\nyellow\n",
    );
    etcdctl.prints_with_input(
        "txn",
        "mod(\"color\") > \"100\"\n\nput color never\n\nget a\ndel a --prev-kv\n\n",
        "FAILURE\n\na\none\n\n1\na\none\n",
    );
    etcdctl.prints_with_input(
        "txn",
        "create(\"color\") > \"0\"\n\ndel zz\n\n\n",
        "SUCCESS\n\n0\n",
    );
    etcdctl.prints("get --prefix ''", "color\nyellow\n");
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn compaction_and_errors_print_the_servers_text() {
    let etcdctl = Etcdctl::start();
    etcdctl.put_all(&[("a", "1"), ("a", "2"), ("a", "3"), ("a", "4")]);
    etcdctl.prints("compaction 4", "compacted revision 4\n");
    etcdctl.prints("get --rev=4 a", "a\n3\n");
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    etcdctl.fails("compaction 4", compacted);
    etcdctl.fails("get --rev=3 a", compacted);
    let future = "etcdserver: mvcc: required revision is a future revision";
    etcdctl.fails("get --rev=100 a", future);
    etcdctl.fails("compaction 100", future);
    etcdctl.prints("compaction --physical 5", "compacted revision 5\n");
    etcdctl.fails("put --ignore-value ghost", "etcdserver: key not found");
    etcdctl.fails(
        "put --lease=1234 a b",
        "etcdserver: requested lease not found",
    );
    etcdctl.fails("get ''", "etcdserver: key is not provided");
    etcdctl.prints("get a", "a\n4\n");
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn lease_commands_print_what_etcd_prints() {
    let etcdctl = Etcdctl::start();
    let granted = etcdctl.output("lease grant 500");
    let id = granted
        .strip_prefix("lease ")
        .and_then(|rest| rest.strip_suffix(" granted with TTL(500s)\n"))
        .unwrap_or_else(|| panic!("{granted}"));
    assert_eq!(id.len(), 16, "{granted}");
    etcdctl.prints(&format!("put --lease={id} a 1"), "OK\n");
    etcdctl.prints(&format!("put --lease={id} b 2"), "OK\n");
    etcdctl.prints("lease list", &format!("found 1 leases\n{id}\n"));
    etcdctl.prints(
        &format!("lease keep-alive --once {id}"),
        &format!("lease {id} keepalived with TTL(500)\n"),
    );
    let stands = etcdctl.output(&format!("lease timetolive --keys {id}"));
    // etcd lists the keys in no fixed order.
    let stands = stands.replace("[b a]", "[a b]");
    let expected = |left: u32| {
        format!("lease {id} granted with TTL(500s), remaining({left}s), attached keys([a b])\n")
    };
    assert!((495..500).any(|left| stands == expected(left)), "{stands}");
    etcdctl.prints(
        &format!("lease revoke {id}"),
        &format!("lease {id} revoked\n"),
    );
    etcdctl.prints("get --prefix ''", "");
    etcdctl.prints("lease list", "found 0 leases\n");
    etcdctl.prints(
        &format!("lease timetolive {id}"),
        &format!("lease {id} already expired\n"),
    );
    let gone = "etcdserver: requested lease not found";
    let said = etcdctl.run(&format!("lease keep-alive --once {id}"), "");
    assert_eq!((said.code, said.error), (2, format!("Error: {gone}")));
    let rejected = format!("failed to revoke lease ({gone})");
    etcdctl.fails(&format!("lease revoke {id}"), &rejected);
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn endpoint_health_reports_a_running_server_as_healthy() {
    let etcdctl = Etcdctl::start();
    let line = etcdctl.output("endpoint health");
    let expected = format!(
        "{} is healthy: successfully committed proposal: took = ",
        etcdctl.server.client_address()
    );
    assert!(line.starts_with(&expected), "{line}");
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn endpoint_status_and_member_list_agree_on_the_only_member() {
    let etcdctl = Etcdctl::start();
    etcdctl.put_all(&[("a", "1")]);
    let member = etcdctl.output("member list");
    let fields: Vec<_> = member.trim_end().split(", ").collect();
    let (client, peer) = (etcdctl.server.client_url(), etcdctl.server.peer_url());
    assert_eq!(
        fields[1..],
        ["started", "one", &peer, &client, "false"],
        "{member}"
    );

    let status = etcdctl.output("endpoint status");
    let endpoint = etcdctl.server.client_address().to_string();
    let shown: Vec<_> = status.trim_end_matches('\n').split(", ").collect();
    assert_eq!(shown.len(), 16, "{status}");
    assert_eq!(shown[..2], [&endpoint, fields[0]], "{status}");
    assert_eq!(
        shown[8..10],
        ["true", "false"],
        "the only member leads: {status}"
    );

    let json = etcdctl.output("endpoint status -w json");
    assert!(
        json_number(&json, "dbSize") > 0,
        "the client divides by this: {json}"
    );
    assert!(json_number(&json, "raftTerm") > 0, "{json}");
    assert_eq!(json_number(&json, "revision"), 2, "{json}");
    assert_eq!(
        json_number(&json, "leader"),
        json_number(&json, "member_id"),
        "{json}"
    );
    assert_eq!(
        json_number(&json, "raftAppliedIndex"),
        json_number(&json, "raftIndex"),
        "{json}"
    );
    assert_eq!(format!("{:x}", json_number(&json, "member_id")), fields[0]);
    let members = etcdctl.output("member list -w json");
    assert_eq!(
        json_number(&members, "cluster_id"),
        json_number(&json, "cluster_id")
    );
}

/// The numbers that `endpoint hashkv` prints.
fn hash_line(etcdctl: &Etcdctl, arguments: &str) -> Vec<u64> {
    let line = etcdctl.output(arguments);
    let endpoint = format!("{}, ", etcdctl.server.client_address());
    let numbers = line
        .strip_prefix(&endpoint)
        .and_then(|it| it.strip_suffix('\n'));
    let numbers = numbers.unwrap_or_else(|| panic!("{arguments}: {line}"));
    let numbers = numbers.split(", ").map(str::parse);
    numbers
        .collect::<Result<_, _>>()
        .unwrap_or_else(|error| panic!("{arguments}: {line}: {error}"))
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn endpoint_hashkv_prints_the_hash_of_the_keys_as_of_a_revision() {
    let mut etcdctl = Etcdctl::start();
    etcdctl.put_all(&[("a", "1"), ("a", "2")]);
    let newest = hash_line(&etcdctl, "endpoint hashkv");
    let json = etcdctl.output("endpoint hashkv -w json");
    assert_eq!(newest[0], json_number(&json, "hash"), "{json}");
    assert_ne!(hash_line(&etcdctl, "endpoint hashkv --rev=2"), newest);
    etcdctl.put_all(&[("b", "3")]);
    assert_ne!(hash_line(&etcdctl, "endpoint hashkv"), newest);
    assert_eq!(hash_line(&etcdctl, "endpoint hashkv --rev=3"), newest);
    etcdctl.server.kill();
    etcdctl.server.start();
    assert_eq!(hash_line(&etcdctl, "endpoint hashkv --rev=3"), newest);
    let said = etcdctl.run("endpoint hashkv --rev=100", "");
    assert_ne!(said.code, 0, "{said:?}");
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn alarm_list_and_disarm_print_nothing() {
    let etcdctl = Etcdctl::start();
    etcdctl.prints("alarm list", "");
    etcdctl.prints("alarm disarm", "");
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn endpoint_health_reports_a_killed_server_as_unhealthy() {
    let mut etcdctl = Etcdctl::start();
    etcdctl.server.kill();
    let said = etcdctl.run(
        "endpoint health --dial-timeout=200ms --command-timeout=500ms",
        "",
    );
    assert_eq!(said.code, 1, "{said:?}");
}

#[test]
#[ignore = "needs a real etcdctl, and takes the minute that it writes"]
fn check_perf_passes_with_the_smallest_load() {
    let etcdctl = Etcdctl::start();
    let said = etcdctl.run("check perf --load=s", "");
    // The last state of the progress bar precedes the results, sometimes with its duration.
    let verdicts = said.stdout.split('%').next_back().unwrap_or_default();
    assert_eq!((said.code, said.error.as_str()), (0, ""), "{verdicts}");
    let is_verdict = |line: &str| line.starts_with("PASS") || line.starts_with("FAIL");
    let lines: Vec<_> = verdicts.lines().skip_while(|it| !is_verdict(it)).collect();
    assert_eq!(lines.len(), 4, "rate, slowest, spread, all: {verdicts}");
    assert!(
        lines.iter().all(|line| line.starts_with("PASS")),
        "{verdicts}"
    );
    etcdctl.prints("get --prefix /etcdctl-check-perf/ --keys-only", "");
}
