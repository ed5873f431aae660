//! Watches, interactive transactions and mirrors with an unmodified etcdctl.

use metastore_test_support::etcdctl::Etcdctl;

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn watch_prints_puts_and_deletions_of_a_key() {
    let etcdctl = Etcdctl::start();
    etcdctl.put_all(&[("a", "1"), ("a", "2")]);
    let mut watch = etcdctl.start_command("watch a --rev=2");
    watch.prints(&["PUT", "a", "1", "PUT", "a", "2"]);
    etcdctl.put_all(&[("b", "not watched"), ("a", "3")]);
    watch.prints(&["PUT", "a", "3"]);
    etcdctl.prints("del a", "1\n");
    watch.prints(&["DELETE", "a", ""]);
    watch.prints_nothing();
    watch.interrupt();
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn watch_prints_previous_records_with_prev_kv() {
    let etcdctl = Etcdctl::start();
    let mut watch = etcdctl.start_command("watch --prefix a/ --prev-kv --rev=2");
    etcdctl.put_all(&[("a/1", "x"), ("a", "not watched"), ("a/1", "y")]);
    watch.prints(&["PUT", "a/1", "x", "PUT", "a/1", "x", "a/1", "y"]);
    etcdctl.prints("del --prefix a/", "1\n");
    watch.prints(&["DELETE", "a/1", "y", "a/1", ""]);
    watch.prints_nothing();
    watch.interrupt();
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn watch_prints_the_events_of_a_range() {
    let etcdctl = Etcdctl::start();
    let mut range = etcdctl.start_command("watch b d --rev=2");
    etcdctl.put_all(&[("a", "1"), ("b", "2"), ("c", "3"), ("d", "4")]);
    range.prints(&["PUT", "b", "2", "PUT", "c", "3"]);
    range.prints_nothing();
    range.interrupt();
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn watch_runs_a_command_for_each_event() {
    let etcdctl = Etcdctl::start();
    etcdctl.put_all(&[("a", "1")]);
    let mut watch =
        etcdctl.start_command("watch a --rev=2 -- printenv ETCD_WATCH_KEY ETCD_WATCH_VALUE");
    watch.prints(&["PUT", "a", "1", "\"a\"", "\"1\""]);
    watch.interrupt();
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn an_interactive_watch_has_several_watches_and_requests_progress() {
    let etcdctl = Etcdctl::start();
    etcdctl.put_all(&[("a", "1")]);
    let mut watch = etcdctl.start_command("watch -i");
    watch.write_line("watch a --rev=2");
    watch.prints(&["PUT", "a", "1"]);
    watch.write_line("watch --prefix p/ --prev-kv --rev=2");
    etcdctl.put_all(&[("p/1", "x"), ("p/1", "y"), ("a", "2")]);
    let mut lines: Vec<_> = (0..11).map(|_| watch.next_line()).collect();
    // The order between the two watches is not fixed.
    let own = ["PUT", "a", "2"];
    let at = lines.windows(3).position(|it| it == own);
    lines.drain(at.map_or(0..0, |at| at..at + 3));
    assert_eq!(lines, ["PUT", "p/1", "x", "PUT", "p/1", "x", "p/1", "y"]);
    // The server sends one response; the client passes it to each of its watches.
    watch.write_line("progress");
    watch.prints(&["progress notify: 5", "progress notify: 5"]);
    etcdctl.put_all(&[("other", "0")]);
    watch.write_line("progress");
    watch.prints(&["progress notify: 6", "progress notify: 6"]);
    etcdctl.prints("del p/1", "1\n");
    watch.prints(&["DELETE", "p/1", "y", "p/1", ""]);
    watch.interrupt();
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_watch_of_a_compacted_revision_is_cancelled_with_the_reason() {
    let etcdctl = Etcdctl::start();
    etcdctl.put_all(&[("a", "1"), ("a", "2"), ("a", "3")]);
    etcdctl.prints("compaction 3", "compacted revision 3\n");
    let mut rejected = etcdctl.start_command("watch a --rev=2");
    let (code, stderr) = rejected.wait_for_exit();
    assert_eq!(
        (code, stderr.as_str()),
        (
            5,
            "watch was canceled (etcdserver: mvcc: required revision has been compacted)\n\
             Error: watch is canceled by the server\n"
        )
    );
    let mut allowed = etcdctl.start_command("watch a --rev=3");
    allowed.prints(&["PUT", "a", "2", "PUT", "a", "3"]);
    allowed.interrupt();
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_watch_survives_a_restart_of_the_server_without_a_gap() {
    let mut etcdctl = Etcdctl::start();
    etcdctl.put_all(&[("a", "1")]);
    let mut watch = etcdctl.start_command("watch a --rev=2");
    watch.prints(&["PUT", "a", "1"]);
    etcdctl.server.kill();
    etcdctl.server.start();
    etcdctl.put_all(&[("a", "2"), ("a", "3")]);
    watch.prints(&["PUT", "a", "2", "PUT", "a", "3"]);
    watch.prints_nothing();
    watch.interrupt();
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn an_interactive_txn_prints_its_prompts_and_the_branch_that_ran() {
    let etcdctl = Etcdctl::start();
    etcdctl.put_all(&[("a", "1")]);
    let questions =
        "compares:\nsuccess requests (get, put, del):\nfailure requests (get, put, del):\n";
    etcdctl.prints_with_input(
        "txn -i",
        "mod(\"a\") > \"0\"\nver(\"a\") = \"1\"\n\nput b 1\nget a\n\nput b 2\n\n",
        &format!("{questions}SUCCESS\n\nOK\n\na\n1\n"),
    );
    etcdctl.prints_with_input(
        "txn --interactive",
        "value(\"a\") = \"2\"\n\nput b 3\n\nget b\ndel b\n\n",
        &format!("{questions}FAILURE\n\nb\n1\n\n1\n"),
    );
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_mirror_copies_existing_keys_and_later_changes() {
    let source = Etcdctl::start();
    let destination = Etcdctl::start();
    source.put_all(&[("m/1", "a"), ("m/2", "b"), ("other", "c")]);
    let address = destination.server.client_address();
    let mirror = source.start_command(&format!(
        "make-mirror --prefix m/ --dest-prefix n/ {address}"
    ));
    destination.eventually_prints("get --prefix ''", "n/1\na\nn/2\nb\n");

    source.put_all(&[("m/3", "d"), ("m/2", "e"), ("other", "f")]);
    source.prints("del m/1", "1\n");
    destination.eventually_prints("get --prefix ''", "n/2\ne\nn/3\nd\n");

    let both = "\nput m/4 g\ndel m/3\n\n\n";
    source.prints_with_input("txn", both, "SUCCESS\n\nOK\n\n1\n");
    destination.eventually_prints("get --prefix ''", "n/2\ne\nn/4\ng\n");
    mirror.interrupt();
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn a_mirror_copies_many_pages_of_keys() {
    let source = Etcdctl::start();
    let destination = Etcdctl::start();
    // The mirror reads pages of a thousand keys.
    for block in 0..21 {
        let puts: String = (0..100)
            .map(|index| format!("put key/{block:02}/{index:02} {block}.{index}\n"))
            .collect();
        let responses = "\nOK\n".repeat(100);
        source.prints_with_input(
            "txn",
            &format!("\n{puts}\n\n"),
            &format!("SUCCESS\n{responses}"),
        );
    }
    let address = destination.server.client_address();
    let mirror = source.start_command(&format!("make-mirror {address}"));
    let everything = source.output("get --prefix ''");
    assert_eq!(everything.lines().count(), 4200);
    destination.eventually_prints("get --prefix ''", &everything);
    // Every 30 seconds it prints how many keys it has copied.
    mirror.interrupt_allowing(|line| line.parse::<u32>().is_ok());
}
