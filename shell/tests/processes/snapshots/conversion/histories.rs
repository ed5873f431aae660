//! Converts directories with a past. `cargo x releases` repeats these tests with each earlier release of etcd.

use metastore_proto::etcdserverpb::MemberUpdateRequest;
use metastore_test_support::etcd_programs::etcd_before;
use metastore_test_support::http_client::get;
use metastore_test_support::json_client::bytes;
use metastore_test_support::server_process::copy_directory;
use serde_json::Value;

use super::*;

const QUICK: [&str; 3] = [
    "--heartbeat-interval=50",
    "--election-timeout=500",
    "--bcrypt-cost=4",
];

async fn members_of(member: &ServerProcess) -> Vec<(u64, Vec<String>, bool)> {
    let listed = eventually("the members", async || {
        member.connect().await.members().await
    })
    .await;
    let mut members = Vec::from_iter(
        listed
            .into_iter()
            .map(|it| (it.id, it.peer_ur_ls, it.is_learner)),
    );
    members.sort();
    members
}

async fn add_learner(member: &ServerProcess, url: &str) -> u64 {
    let add = async || member.connect().await.add_member(url, true).await;
    eventually("a new learner", add).await.id
}

/// Starts the first member, and adds the second as a learner, after one that is removed and one that etcd rejects. Returns
/// its id.
async fn start_with_learner(cluster: &mut Cluster, program: &Path) -> u64 {
    let (list, members) = (cluster.initial_cluster(), &mut cluster.members);
    let alone = format!("{}={}", members[0].name(), members[0].peer_url());
    members[0].set_cluster(&alone, "new");
    start_with(&mut members[..1], program);
    let id = add_learner(&members[0], "http://127.0.0.1:1").await;
    let mut first = members[0].connect().await;
    // etcd 3.4.16 drops a change that follows another too closely, and never answers it. Its raft library takes the earlier
    // one for applied only in its next round, which a write brings about.
    cluster::put(&members[0], "after", "an addition")
        .await
        .unwrap();
    let second_learner = first.add_member("http://127.0.0.1:2", true).await;
    assert!(second_learner.unwrap_err().contains("too many learner"));
    cluster::put(&members[0], "before", "a removal")
        .await
        .unwrap();
    first.remove_member(id).await.unwrap();
    cluster::put(&members[0], "after", "a removal")
        .await
        .unwrap();
    let id = add_learner(&members[0], &members[1].peer_url()).await;
    members[1].set_cluster(&list, "existing");
    swap(&mut members[1..], program);
    members[1].wait_until_ready();
    id
}

async fn grow(cluster: &mut Cluster) {
    let id = start_with_learner(cluster, &etcd_before()).await;
    let promote = async || cluster.members[0].connect().await.promote_member(id).await;
    eventually("a promotion", promote).await;
    cluster.members[1].wait_until_healthy();
}

async fn upgrade(members: &mut [ServerProcess]) {
    members.iter_mut().for_each(|it| _ = it.stop());
    start_with(members, &etcd());
    for member in members {
        eventually("the new cluster version", async || {
            let text = get(member.client_address(), "/version").await.1;
            let json: Value = serde_json::from_str(&text).map_err(|_| text.clone())?;
            let minor = |name: &str| json[name].as_str()?.split('.').nth(1);
            (minor("etcdserver") == minor("etcdcluster"))
                .then_some(())
                .ok_or(text)
        })
        .await;
    }
}

/// etcd 3.5.16 does not store the new URL in its database.
async fn move_second_member(members: &mut [ServerProcess]) {
    let status = cluster::status(&members[1]).await.unwrap();
    let (id, mut first) = (status.header.unwrap().member_id, members[0].connect().await);
    members[1].move_peer_port();
    let peer_ur_ls = vec![members[1].peer_url()];
    let update = MemberUpdateRequest { id, peer_ur_ls };
    first.cluster.member_update(update).await.unwrap();
    members_of(&members[1]).await;
    members[1].stop();
    members[1].start();
}

#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn members_that_were_added_moved_promoted_and_removed_are_found() {
    for (snapshot_count, is_restored) in [(100_000, false), (3, false), (100_000, true)] {
        let snapshots = format!("--snapshot-count={snapshot_count}");
        let mut cluster = Cluster::of(2, &[&QUICK[..], &[&snapshots]].concat());
        grow(&mut cluster).await;
        let (folder, list) = (Folder::new(), cluster.initial_cluster());
        let members = &mut cluster.members;
        upgrade(members).await;
        if is_restored {
            folder.save(&members[0], "file").await;
            for member in members.iter_mut() {
                member.kill();
                member.wipe();
                let arguments = format!("file --initial-cluster {list}");
                let restore = restore_command(member, &arguments);
                folder.run(&etcdutl(), &restore).await;
            }
            start_with(members, &etcd());
        }
        move_second_member(members).await;
        eventually("a put", async || cluster::put(&members[1], "k", "v").await).await;
        let expected = (members_of(&members[0]).await, hash(&members[1], 0).await.1);
        members.iter_mut().for_each(ServerProcess::kill);
        start_with(members, &program_under_test());
        let found = (members_of(&members[0]).await, hash(&members[1], 0).await.1);
        assert_eq!(found, expected, "{snapshots}, restored: {is_restored}");
    }
}

/// etcd 3.5.16 lists such a learner as a voter, but gives it no vote.
#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn a_learner_that_was_updated_stays_a_learner() {
    let mut cluster = Cluster::of(2, &[&QUICK[..], &["--snapshot-count=3"]].concat());
    let id = start_with_learner(&mut cluster, &etcd()).await;
    let members = &mut cluster.members;
    let peer_ur_ls = vec![members[1].peer_url()];
    let update = MemberUpdateRequest { id, peer_ur_ls };
    let mut first = members[0].connect().await;
    first.cluster.member_update(update).await.unwrap();
    for _ in 0..12 {
        cluster::put(&members[0], "k", "v").await.unwrap();
    }
    members.iter_mut().for_each(ServerProcess::kill);
    swap(members, &program_under_test());
    members[0].wait_until_healthy();
    let listed = members_of(&members[0]).await;
    assert!(listed.iter().any(|it| it.0 == id && it.2), "{listed:?}");
}

/// Any order of key and end, also none, and the end of all keys.
fn random_range(random: &mut Random) -> Value {
    let keys = ["a", "b", "b\0", "c", "d", "e"];
    let end = match random.below(4) {
        0 => "",
        1 if random.percent(40) => "\0",
        _ => random.pick(&keys),
    };
    json!({"key": bytes(random.pick::<&str>(&keys)), "range_end": bytes(end)})
}

fn random_operation(random: &mut Random, may_nest: bool) -> (&'static str, &'static str, Value) {
    let mut request = random_range(random);
    match random.below(if may_nest { 9 } else { 7 }) {
        0 => {
            request["revision"] = json!(*random.pick(&[0, 0, 0, 0, 0, 2, -2, 1_000_000]));
            ("Range", "request_range", request)
        }
        1 | 2 => {
            request["prev_kv"] = json!(random.percent(20));
            ("DeleteRange", "request_delete_range", request)
        }
        3..7 => {
            let (lease, prev_kv) = (random.between(-6, 2).max(0), random.percent(15));
            let put = json!({"key": request["key"], "lease": lease, "prev_kv": prev_kv});
            ("Put", "request_put", put)
        }
        _ => {
            let branch = |random: &mut Random| {
                Vec::from_iter((0..random.below(3)).map(|_| {
                    let may_nest = random.percent(20);
                    let (_, field, request) = random_operation(random, may_nest);
                    json!({field: request})
                }))
            };
            let compare = Vec::from_iter(random.percent(50).then_some(request));
            let txn =
                json!({"compare": compare, "success": branch(random), "failure": branch(random)});
            ("Txn", "request_txn", txn)
        }
    }
}

async fn act_at_random(root: &JsonClient, app: &JsonClient, random: &mut Random) {
    let (mut range, id) = (random_range(random), random.between(1, 2));
    let anybody = if random.percent(25) { root } else { app };
    let (client, method, request) = match random.below(20) {
        0..3 => {
            // A conversion from 3.5 stops at a grant of an empty range, so those are rare.
            if random.percent(90) {
                let ranges = [("a", "b"), ("b", ""), ("b", "c"), ("c", "e"), ("d", "\0")];
                let (key, end) = random.pick(&ranges);
                range = json!({"key": bytes(key), "range_end": bytes(end)});
            }
            range["permType"] = json!(*random.pick(&[0, 1, 2, 2]));
            let grant = json!({"name": "app", "perm": range});
            (root, "RoleGrantPermission", grant)
        }
        3 => {
            range["role"] = json!("app");
            (root, "RoleRevokePermission", range)
        }
        4 | 5 => (anybody, "LeaseGrant", json!({"ID": id, "TTL": 600})),
        6 => (anybody, "LeaseRevoke", json!({"ID": id})),
        _ => {
            let (method, _, request) = random_operation(random, true);
            (anybody, method, request)
        }
    };
    let _ = client.call(method, request).await;
}

/// The revision, the records, the leases, the auth revision, and what the user may do with each key.
async fn describe(server: &ServerProcess) -> Vec<Value> {
    let client = JsonClient::new(&server.client_url());
    let (root, app) = (client.log_in("root").await, client.log_in("app").await);
    let all = json!({"key": bytes("\0"), "range_end": bytes("\0")});
    let mut range = root.ok("Range", all).await;
    let mut found = vec![range["header"]["revision"].take(), range["kvs"].take()];
    found.push(root.ok("AuthStatus", json!({})).await["authRevision"].take());
    for id in 1..=2 {
        found.push(root.ok("LeaseTimeToLive", json!({"ID": id})).await["grantedTTL"].take());
    }
    for name in ["a", "b", "b\0", "c", "d", "e"] {
        let write = json!({"failure": [{"request_put": key(name)}]});
        let rights = [
            app.call("Range", key(name)).await,
            app.call("Txn", write).await,
        ];
        found.push(json!(rights.map(|it| it.is_ok())));
    }
    found
}

/// etcd commits its database before it hashes it. A clean stop would wait for the clients.
async fn commit_and_kill(server: &mut ServerProcess, root: &JsonClient) {
    root.ok("Hash", json!({})).await;
    server.kill();
}

/// Each round replays a few requests, by converting a copy of the directory that has the database of the round before.
#[tokio::test]
#[ignore = "needs etcd and its tools"]
async fn a_replay_with_auth_and_odd_ranges_gives_etcds_result_or_changes_nothing() {
    const ROUNDS: u32 = 16;
    let (mut random, mut server) = (Random::seeded(seed_of_this_run()), started(&etcd(), &QUICK));
    let client = JsonClient::new(&server.client_url());
    client.add_user("app").await;
    client.grant("app", "READWRITE", "a", "d").await;
    commit_and_kill(&mut server, &client.enable_auth().await).await;
    let mut converted = 0;
    for round in 0..ROUNDS {
        let database = fs::read(server.data_dir().join("member/snap/db")).unwrap();
        server.start();
        let client = JsonClient::new(&server.client_url());
        let (root, app) = (client.log_in("root").await, client.log_in("app").await);
        for _ in 0..20 {
            act_at_random(&root, &app, &mut random).await;
        }
        let expected = describe(&server).await;
        commit_and_kill(&mut server, &root).await;
        let mut copy = ServerProcess::metastore(&[]);
        copy_directory(&server.data_dir(), &copy.data_dir());
        let snap = copy.data_dir().join("member/snap");
        fs::write(snap.join("db"), database).unwrap();
        let before = contents(&snap);
        copy.spawn();
        let is_done =
            |log: String| log.contains("ready to serve") || log.contains("cannot convert");
        eventually("the end of the conversion", async || {
            is_done(copy.stderr())
                .then_some(())
                .ok_or_else(|| copy.stderr())
        })
        .await;
        if copy.stderr().contains("cannot apply entry") {
            copy.wait_for_exit();
            assert_eq!(contents(&snap), before, "round {round}");
        } else {
            copy.wait_until_healthy();
            assert_eq!(describe(&copy).await, expected, "round {round}");
            converted += 1;
        }
    }
    println!("{converted} of {ROUNDS} rounds were converted");
    assert!(converted > 0, "a refusal proves nothing");
}

#[tokio::test]
#[ignore = "needs etcd and user namespaces"]
async fn a_conversion_that_runs_out_of_disk_leaves_nothing_behind() {
    let mut server = started(&etcd(), &QUICK);
    fill(&server, "k", 300, 20_000, 0).await;
    server.stop();
    let (folder, root) = (Folder::new(), server.data_dir());
    let (original, names) = (folder.path("original"), folder.path("names"));
    fs::rename(&root, &original).unwrap();
    fs::create_dir(&root).unwrap();
    let script = |free_kib: u32| {
        format!(
            "mount -t tmpfs none $1 && cp -r --sparse=always $2/member $1 && \
             mount -o remount,size=$(($(du -sk $1 | cut -f1) + {free_kib}))k $1 && find $1 >$3; \
             data=$1 names=$3; shift 3; timeout 20 \"$@\"; find $data | diff $names -"
        )
    };
    server.set_program(program_under_test());
    let start = server.command();
    // It fails while it writes the checkpoint, and when it finds no room for the first start.
    for free_kib in [1_000, 15_000] {
        let mut command = Command::new("unshare");
        command.args([
            "--map-root-user",
            "--mount",
            "sh",
            "-c",
            &script(free_kib),
            "sh",
        ]);
        command
            .args([&root, &original, &names])
            .arg(start.get_program());
        let output = run_to_exit(command.args(start.get_args()));
        assert!(output.status.success(), "{output:?}");
        assert!(output.stderr.contains("which are unchanged"), "{output:?}");
    }
}
