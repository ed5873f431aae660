//! An unmodified etcdctl against three members: status and membership changes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use metastore_test_support::{
    cluster::Cluster,
    connection::single_threaded_runtime,
    etcd_programs::{clean_command, etcdctl},
    eventually::eventually,
    server_process::{ServerProcess, run_to_exit},
};

/// Whether the command succeeded, its stdout and its stderr.
fn run(program: &Path, endpoints: &str, arguments: &str) -> (bool, String, String) {
    let mut command = clean_command(program);
    command
        .env("ETCDCTL_API", "3")
        .arg("--endpoints")
        .arg(endpoints)
        .args(arguments.split_whitespace());
    let output = run_to_exit(&mut command);
    (output.status.success(), output.stdout, output.stderr)
}

struct Etcdctl {
    program: PathBuf,
    cluster: Cluster,
}

impl Etcdctl {
    fn start() -> Self {
        let mut cluster = Cluster::of(3, &[]);
        cluster.start();
        Self {
            program: etcdctl(),
            cluster,
        }
    }

    fn output(&self, arguments: &str) -> String {
        let (succeeded, stdout, stderr) = run(&self.program, &self.cluster.endpoints(), arguments);
        assert!(succeeded, "etcdctl {arguments}: {stdout}{stderr}");
        stdout
    }

    fn fails(&self, arguments: &str) -> String {
        let (succeeded, stdout, stderr) = run(&self.program, &self.cluster.endpoints(), arguments);
        assert!(!succeeded, "etcdctl {arguments} succeeded: {stdout}");
        stderr
    }

    /// Retries until the command succeeds. Membership changes fail for some seconds after a start, until the cluster
    /// counts as healthy.
    async fn eventually_succeeds(&self, arguments: &str) -> String {
        eventually(arguments, async || {
            let (succeeded, stdout, stderr) =
                run(&self.program, &self.cluster.endpoints(), arguments);
            match succeeded {
                true => Ok(stdout),
                false => Err(stderr),
            }
        })
        .await
    }

    /// The fields of the line of `member list` that contains `text`.
    fn member(&self, text: &str) -> Vec<String> {
        let list = self.output("member list");
        let line = list.lines().find(|line| line.contains(text));
        let line = line.unwrap_or_else(|| panic!("{text} is not in {list}"));
        line.split(", ").map(str::to_owned).collect()
    }
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn etcdctl_shows_the_members_and_their_status() {
    let etcdctl = Etcdctl::start();
    let list = etcdctl.output("member list");
    assert_eq!(list.lines().count(), 3, "{list}");
    for member in &etcdctl.cluster.members {
        let fields = etcdctl.member(&member.client_url());
        let expected = [
            "started",
            member.name(),
            &member.peer_url(),
            &member.client_url(),
            "false",
        ];
        assert_eq!(fields[1..], expected);
    }
    let status = etcdctl.output("endpoint status --cluster");
    assert_eq!(status.lines().count(), 3, "{status}");
    assert_eq!(
        status.matches(", true, false, ").count(),
        1,
        "one leads: {status}"
    );
    let (succeeded, _, health) = run(
        &etcdctl.program,
        &etcdctl.cluster.endpoints(),
        "endpoint health --cluster",
    );
    let (_, stdout, _) = run(
        &etcdctl.program,
        &etcdctl.cluster.endpoints(),
        "endpoint health --cluster",
    );
    assert!(succeeded, "{health}");
    assert_eq!((health + &stdout).matches("is healthy").count() % 3, 0);
}

#[test]
#[ignore = "needs a real etcdctl: `cargo x etcd` builds one"]
fn etcdctl_transfers_leadership_and_changes_the_membership() {
    let mut etcdctl = Etcdctl::start();
    single_threaded_runtime().block_on(async {
        let leader = etcdctl.cluster.leader().await;
        let target = (leader + 1) % 3;
        let id = etcdctl.member(&etcdctl.cluster.members[target].client_url())[0].clone();
        let moved = etcdctl.output(&format!("move-leader {id}"));
        assert!(moved.contains(&format!("to {id}")), "{moved}");
        assert_eq!(etcdctl.cluster.leader().await, target);

        let new_member = ServerProcess::metastore(&[]).named("m4");
        let url = new_member.peer_url();
        let added = etcdctl
            .eventually_succeeds(&format!("member add m4 --learner --peer-urls={url}"))
            .await;
        assert!(
            added.contains("ETCD_INITIAL_CLUSTER_STATE=\"existing\""),
            "{added}"
        );
        let listed = added
            .lines()
            .find_map(|line| line.strip_prefix("ETCD_INITIAL_CLUSTER="));
        let listed = listed
            .expect("the list to start with")
            .trim_matches('"')
            .to_owned();
        let fields = etcdctl.member(&url);
        assert_eq!(fields[1..3], ["unstarted", ""]);
        let id = fields[0].clone();
        let rejected = etcdctl.fails("member add m5 --learner --peer-urls=http://127.0.0.1:1");
        assert!(
            rejected.contains("etcdserver: too many learner members in cluster"),
            "{rejected}"
        );
        // A member that is added within the same second would have the same id.
        tokio::time::sleep(Duration::from_millis(1100)).await;
        let rejected = etcdctl.fails(&format!("member add m5 --peer-urls={url}"));
        assert!(
            rejected.contains("etcdserver: Peer URLs already exists"),
            "{rejected}"
        );

        let mut new_member = new_member;
        new_member.set_cluster(&listed, "existing");
        new_member.spawn();
        new_member.wait_until_ready();
        assert_eq!(etcdctl.member("m4")[5], "true");
        etcdctl
            .eventually_succeeds(&format!("member promote {id}"))
            .await;
        assert_eq!(etcdctl.member("m4")[5], "false");
        etcdctl.output(&format!(
            "member update {id} --peer-urls=http://localhost:{}",
            new_member.peer_address().port()
        ));
        assert_eq!(
            etcdctl.member("m4")[3],
            format!("http://localhost:{}", new_member.peer_address().port())
        );
        etcdctl.cluster.members.push(new_member);
        etcdctl
            .eventually_succeeds(&format!("member remove {id}"))
            .await;
        let removed = etcdctl.cluster.members.last_mut().expect("the fourth");
        assert_eq!(removed.wait_for_exit().code(), Some(0));
        etcdctl.cluster.members.pop();
        assert_eq!(etcdctl.output("member list").lines().count(), 3);
        etcdctl.output("put k v");
    });
}
