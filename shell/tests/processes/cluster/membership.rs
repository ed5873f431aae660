//! Membership changes of a running cluster.

use std::time::Duration;

use futures_util::stream;
use metastore_proto::etcdserverpb::{
    CompactionRequest, HashKvRequest, LeaseGrantRequest, LeaseKeepAliveRequest, Member,
    MemberAddRequest, MemberListRequest, MemberRemoveRequest, MemberUpdateRequest,
    MoveLeaderRequest, RangeRequest, ResponseHeader, TxnRequest, WatchCreateRequest,
};
use metastore_proto::health::HealthCheckRequest;
use metastore_proto::v3electionpb::CampaignRequest;
use metastore_proto::v3lockpb::LockRequest;
use metastore_test_support::{
    cluster::{Cluster, get, put, status, status_text},
    connection::{Connection, single_threaded_runtime},
    eventually::eventually,
    server_process::ServerProcess,
    watch_stream::{WatchStream, create},
};
use tonic::Status;

async fn own_id(member: &ServerProcess) -> u64 {
    let status = status(member).await.expect("a status");
    status.header.expect("a header").member_id
}

/// Adds a member as soon as the leader allows it, and starts it.
async fn add_and_start(
    cluster: &mut Cluster,
    mut new_member: ServerProcess,
    learner: bool,
) -> Member {
    let leader = cluster.leader().await;
    let mut connection = cluster.members[leader].connect().await;
    let url = new_member.peer_url();
    let added = eventually("the member is added", async || {
        connection.add_member(&url, learner).await
    })
    .await;
    let list = format!("{},{}={url}", cluster.initial_cluster(), new_member.name());
    new_member.set_cluster(&list, "existing");
    new_member.spawn();
    cluster.members.push(new_member);
    added
}

#[test]
fn a_cluster_of_one_grows_to_three_and_every_member_has_everything() {
    let mut cluster = Cluster::of(1, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        put(&cluster.members[0], "before", "v")
            .await
            .expect("a write");
        for name in ["m2", "m3"] {
            let new_member = ServerProcess::metastore(&[]).named(name);
            let added = add_and_start(&mut cluster, new_member, false).await;
            let newest = cluster.members.last_mut().expect("the newcomer");
            newest.wait_until_healthy();
            assert_eq!(
                own_id(newest).await,
                added.id,
                "the id is the one it was added with"
            );
            assert_eq!(get(newest, "before", true).await, Ok(Some("v".to_owned())));
        }
        let members = cluster.members[1]
            .connect()
            .await
            .members()
            .await
            .expect("a list");
        let mut names: Vec<&str> = members.iter().map(|member| member.name.as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, ["m1", "m2", "m3"]);
        // The cluster has three voters as soon as the third is healthy, so it survives the loss of one.
        cluster.members[0].kill();
        cluster.members.remove(0);
        cluster
            .write_through_any("after", Duration::from_secs(10))
            .await;
    });
}

#[test]
fn a_learner_serves_only_serializable_reads_until_it_is_promoted() {
    let mut cluster = Cluster::of(1, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let learner = ServerProcess::metastore(&[]).named("m2");
        let added = add_and_start(&mut cluster, learner, true).await;
        assert!(added.is_learner);
        let [voter, learner] = &mut cluster.members[..] else {
            panic!("two members")
        };
        learner.wait_until_ready();
        put(voter, "k", "v").await.expect("a write");
        let rejected =
            Err("FailedPrecondition: etcdserver: rpc not supported for learner".to_owned());
        assert_eq!(put(learner, "k", "w").await, rejected);
        assert_eq!(get(learner, "k", false).await.map(|_| ()), rejected);
        let found = eventually("the learner has the write", async || {
            get(learner, "k", true)
                .await?
                .ok_or_else(|| "not yet".to_owned())
        });
        assert_eq!(found.await, "v");
        assert!(status(learner).await.expect("a status").is_learner);

        let mut connection = voter.connect().await;
        let too_many = connection.add_member("http://127.0.0.1:1", true).await;
        assert_eq!(
            too_many.map(|_| ()),
            Err("FailedPrecondition: etcdserver: too many learner members in cluster".to_owned())
        );
        let header = eventually("the learner is promoted", async || {
            connection.promote_member(added.id).await
        })
        .await;
        assert_eq!(
            (header.member_id, header.revision),
            (own_id(voter).await, 0)
        );
        assert_eq!(
            connection.promote_member(added.id).await,
            Err("FailedPrecondition: etcdserver: can only promote a learner member".to_owned())
        );
        eventually("the promoted member writes", async || {
            put(learner, "k", "w").await
        })
        .await;
    });
}

/// The results of calls that only voters serve.
async fn of_voters(to: &mut Connection) -> Vec<(&'static str, Result<(), Status>)> {
    let read = RangeRequest {
        key: b"k".to_vec(),
        serializable: true,
        ..RangeRequest::default()
    };
    let watch = create(WatchCreateRequest {
        key: b"k".to_vec(),
        ..WatchCreateRequest::default()
    });
    let list = MemberListRequest::default();
    let grant = LeaseGrantRequest { id: 7, ttl: 60 };
    let renewals = stream::iter([LeaseKeepAliveRequest { id: 7 }]);
    let lock = LockRequest {
        name: b"lock".to_vec(),
        lease: 0,
    };
    let campaign = CampaignRequest {
        name: b"post".to_vec(),
        ..CampaignRequest::default()
    };
    let compaction = CompactionRequest::default();
    vec![
        ("RangeStream", to.kv.range_stream(read).await.map(drop)),
        ("Txn", to.kv.txn(TxnRequest::default()).await.map(drop)),
        ("Compact", to.kv.compact(compaction).await.map(drop)),
        ("Watch", WatchStream::open(to, watch).await.map(drop)),
        ("LeaseGrant", to.lease.lease_grant(grant).await.map(drop)),
        (
            "LeaseKeepAlive",
            to.lease.lease_keep_alive(renewals).await.map(drop),
        ),
        ("MemberList", to.cluster.member_list(list).await.map(drop)),
        (
            "HashKV",
            to.maintenance
                .hash_kv(HashKvRequest::default())
                .await
                .map(drop),
        ),
        ("Lock", to.lock.lock(lock).await.map(drop)),
        ("Campaign", to.election.campaign(campaign).await.map(drop)),
        (
            "Health",
            to.health
                .check(HealthCheckRequest::default())
                .await
                .map(drop),
        ),
    ]
}

#[test]
fn a_learner_serves_only_its_status_and_serializable_reads() {
    let mut cluster = Cluster::of(1, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        put(&cluster.members[0], "k", "v").await.expect("a write");
        let learner = ServerProcess::metastore(&[]).named("m2");
        add_and_start(&mut cluster, learner, true).await;
        let learner = &mut cluster.members[1];
        learner.wait_until_ready();
        for (call, response) in of_voters(&mut learner.connect().await).await {
            assert_eq!(
                response.map_err(status_text),
                Err("FailedPrecondition: etcdserver: rpc not supported for learner".to_owned()),
                "{call}"
            );
        }
        let found = eventually("the learner has the write", async || {
            get(learner, "k", true)
                .await?
                .ok_or_else(|| "not yet".to_owned())
        });
        assert_eq!(found.await, "v");
        assert!(status(learner).await.expect("a status").is_learner);
        // A voter serves all of them.
        for (call, response) in of_voters(&mut cluster.members[0].connect().await).await {
            assert!(response.is_ok(), "{call}: {response:?}");
        }
    });
}

#[test]
fn a_status_has_versions_sizes_and_quota() {
    for (flags, quota) in [
        (&[][..], 2_147_483_648),
        (&["--quota-backend-bytes=100000"], 100_000),
        (&["--quota-backend-bytes=-1"], -1),
    ] {
        let mut server = ServerProcess::metastore(flags);
        server.start();
        single_threaded_runtime().block_on(async {
            let empty = status(&server).await.expect("a status");
            assert!(empty.db_size > 0, "clients divide by it");
            put(&server, "k", &"v".repeat(5_000))
                .await
                .expect("a write");
            let reported = status(&server).await.expect("a status");
            assert_eq!(
                (&*reported.version, &*reported.storage_version),
                ("3.7.0", "3.7.0")
            );
            assert!(
                empty.db_size_in_use + 5_000 < reported.db_size_in_use,
                "{reported:?}"
            );
            assert!(reported.db_size_in_use <= reported.db_size, "{reported:?}");
            assert_eq!(reported.db_size_quota, quota);
            assert_eq!(reported.errors, [""; 0]);
        });
    }
}

#[test]
fn responses_about_members_have_no_revision() {
    let mut server = ServerProcess::metastore(&[]);
    server.start();
    single_threaded_runtime().block_on(async {
        put(&server, "k", "v").await.expect("a write");
        let status = status(&server).await.expect("a status").header;
        let expected = status.map(|header| ResponseHeader {
            revision: 0,
            ..header
        });
        assert!(
            expected.is_some_and(|it| it.cluster_id != 0 && it.member_id != 0 && it.raft_term != 0)
        );
        let mut members = server.connect().await.cluster;
        for linearizable in [true, false] {
            let listed = members
                .member_list(MemberListRequest { linearizable })
                .await;
            assert_eq!(listed.expect("a list").into_inner().header, expected);
        }
        let add = MemberAddRequest {
            peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
            is_learner: true,
        };
        let added = members.member_add(add).await.expect("a learner is added");
        let added = added.into_inner();
        assert_eq!(added.header, expected);
        let id = added.member.expect("the new member").id;
        let update = MemberUpdateRequest {
            id,
            peer_ur_ls: vec!["http://127.0.0.1:2".to_owned()],
        };
        let updated = members.member_update(update).await;
        assert_eq!(updated.expect("it moves").into_inner().header, expected);
        let removed = members.member_remove(MemberRemoveRequest { id }).await;
        assert_eq!(removed.expect("it goes").into_inner().header, expected);
    });
}

#[test]
fn a_removed_member_exits_with_0_and_cannot_restart() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        let index = (leader + 1) % 3;
        let id = own_id(&cluster.members[index]).await;
        let mut connection = cluster.members[leader].connect().await;
        eventually("the member is removed", async || {
            connection.remove_member(id).await
        })
        .await;
        let mut removed = cluster.members.remove(index);
        assert_eq!(removed.wait_for_exit().code(), Some(0));
        let gone = "the member has been permanently removed from the cluster";
        assert!(removed.stderr().contains(gone), "{}", removed.stderr());
        let members = connection.members().await.expect("a list");
        assert_eq!(members.len(), 2);
        cluster
            .write_through_any("after", Duration::from_secs(10))
            .await;

        let output = removed.run_to_error();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(output.stderr.contains(gone), "{output:?}");
        assert_eq!(
            connection.remove_member(id).await,
            Err("NotFound: etcdserver: member not found".to_owned())
        );
    });
}

#[test]
fn a_removed_leader_that_restarts_exits_without_a_write() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        let id = own_id(&cluster.members[leader]).await;
        let mut connection = cluster.members[leader].connect().await;
        eventually("the leader is removed", async || {
            connection.remove_member(id).await
        })
        .await;
        let mut removed = cluster.members.remove(leader);
        assert_eq!(removed.wait_for_exit().code(), Some(0));
        // After this write both other members have applied the removal. One of them is enough to report it.
        cluster
            .write_through_any("after", Duration::from_secs(10))
            .await;
        cluster.members[0].kill();
        let output = removed.run_to_error();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        let gone = "the member has been permanently removed from the cluster";
        assert!(output.stderr.contains(gone), "{output:?}");
        assert!(!output.stderr.contains("ready to serve"), "{output:?}");
    });
}

#[test]
fn a_member_that_lost_its_disk_is_rejected_until_it_is_added_again() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        put(&cluster.members[leader], "k", "v")
            .await
            .expect("a write");
        let index = (leader + 1) % 3;
        let id = own_id(&cluster.members[index]).await;
        cluster.members[index].kill();
        let list = cluster.initial_cluster();
        for state in ["new", "existing"] {
            cluster.members[index].wipe();
            cluster.members[index].set_cluster(&list, state);
            let output = cluster.members[index].run_to_error();
            let reported = &output.stderr;
            assert!(
                reported.contains(&format!("member {id:x} has already been bootstrapped"))
                    && reported.contains(&format!("`member remove {id:x}`, then `member add`")),
                "{state}: {reported}"
            );
        }
        cluster.members[index].wipe();
        let lost = cluster.members.remove(index);
        let leader = cluster.leader().await;
        let mut connection = cluster.members[leader].connect().await;
        eventually("the lost member is removed", async || {
            connection.remove_member(id).await
        })
        .await;
        let added = add_and_start(&mut cluster, lost, false).await;
        assert_ne!(added.id, id);
        assert_eq!(added.name, "", "it has not started yet");
        let replaced = cluster.members.last_mut().expect("the replacement");
        replaced.wait_until_healthy();
        assert_eq!(get(replaced, "k", true).await, Ok(Some("v".to_owned())));
    });
}

#[test]
fn a_replacement_that_is_started_with_its_former_flags_is_told_the_right_one() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        let index = (leader + 1) % 3;
        let id = own_id(&cluster.members[index]).await;
        let mut connection = cluster.members[leader].connect().await;
        let lost = &mut cluster.members[index];
        lost.kill();
        eventually("it is removed", async || connection.remove_member(id).await).await;
        let url = lost.peer_url();
        eventually("it is added", async || {
            connection.add_member(&url, false).await
        })
        .await;
        // A peer that is slow to respond leaves it to the later checks, whose message has the same advice.
        lost.wipe();
        lost.spawn();
        lost.wait_for_exit();
        let reported = lost.stderr();
        assert!(
            reported.contains("--initial-cluster-state existing"),
            "{reported}"
        );
    });
}

#[test]
fn a_member_moves_to_another_peer_url() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        let index = (leader + 1) % 3;
        let id = own_id(&cluster.members[index]).await;
        cluster.members[index].move_peer_port();
        let url = cluster.members[index].peer_url();
        let mut connection = cluster.members[leader].connect().await;
        let update = MemberUpdateRequest {
            id,
            peer_ur_ls: vec![url.clone()],
        };
        connection
            .cluster
            .member_update(update)
            .await
            .expect("an update");
        // It listens there only after a restart.
        cluster.members[index].stop();
        cluster.members[index].start();
        let other = (leader + 2) % 3;
        cluster.members[other].kill();
        let took = cluster
            .write_through_any_of(&[leader, index], "after", Duration::from_secs(10))
            .await;
        assert!(took < Duration::from_secs(5), "{took:?}");
        let members = connection.members().await.expect("a list");
        let moved = members
            .iter()
            .find(|member| member.id == id)
            .expect("the member");
        assert_eq!(moved.peer_ur_ls, [url]);
    });
}

#[test]
fn leadership_is_transferred_to_the_requested_member() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        let target = (leader + 1) % 3;
        let target_id = own_id(&cluster.members[target]).await;
        let mv = |target_id| MoveLeaderRequest { target_id };
        let mut follower = cluster.members[target].connect().await;
        let rejected = follower.maintenance.move_leader(mv(target_id)).await;
        assert_eq!(
            rejected.map(|_| ()).map_err(status_text),
            Err("FailedPrecondition: etcdserver: not leader".to_owned())
        );
        let mut connection = cluster.members[leader].connect().await;
        let unknown = connection.maintenance.move_leader(mv(1)).await;
        assert_eq!(
            unknown.map(|_| ()).map_err(status_text),
            Err("FailedPrecondition: etcdserver: bad leader transferee".to_owned())
        );
        connection
            .maintenance
            .move_leader(mv(target_id))
            .await
            .expect("a transfer");
        let began = std::time::Instant::now();
        put(&cluster.members[target], "k", "v")
            .await
            .expect("the new leader takes writes");
        assert!(
            began.elapsed() < Duration::from_millis(500),
            "{:?}",
            began.elapsed()
        );
        assert_eq!(cluster.leader().await, target);
        let log = cluster.members[target].stderr();
        let reported = format!("{target_id:x} became leader at term");
        assert!(log.contains(&reported), "{log}");
    });
}

#[test]
fn a_member_that_was_down_for_long_catches_up_by_snapshot() {
    let flags = ["--snapshot-count=50", "--snapshot-catchup-entries=10"];
    let mut cluster = Cluster::of(3, &flags);
    cluster.start();
    single_threaded_runtime().block_on(async {
        let leader = cluster.leader().await;
        let index = (leader + 1) % 3;
        cluster.members[index].kill();
        let mut connection = cluster.members[leader].connect().await;
        for n in 0..500 {
            let put = metastore_proto::etcdserverpb::PutRequest {
                key: format!("k{n}").into_bytes(),
                value: vec![b'v'; 10_000],
                ..Default::default()
            };
            connection.kv.put(put).await.expect("a write");
        }
        cluster.members[index].start();
        let found = get(&cluster.members[index], "k499", true).await;
        assert_eq!(found.map(|it| it.map(|it| it.len())), Ok(Some(10_000)));
        put(&cluster.members[index], "after", "v")
            .await
            .expect("a write");
    });
}
