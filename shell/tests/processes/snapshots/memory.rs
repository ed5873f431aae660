//! Snapshots of stores that are larger than the memory of a member.

use metastore_test_support::cluster::{Cluster, get, put};

use super::*;

const LIMIT: usize = 200 << 20;
const MIB: usize = 1 << 20;

/// A command of the server's binary under the memory limit.
fn limited(folder: &Folder, limit: usize, arguments: &str) -> std::process::Command {
    let mut command = folder.command(Path::new("sh"), "-c");
    command
        .arg(format!(
            "ulimit -d {}; exec \"$0\" {arguments}",
            limit >> 10
        ))
        .arg(program_under_test());
    command
}

#[tokio::test]
#[ignore = "takes about a minute of CPU time or more"]
async fn nightly_a_store_larger_than_memory_reaches_a_follower_and_a_restored_member() {
    let value = |number: usize| format!("{number:08}").repeat(MIB / 8);
    let mut cluster = Cluster::of(3, &[]);
    cluster
        .members
        .iter_mut()
        .for_each(|it| it.limit_memory(LIMIT));
    cluster.start();
    let leader = cluster.leader().await;
    let [behind, other] = [1, 2].map(|it| (leader + it) % 3);
    cluster.members[behind].stop();
    for number in 0..220 {
        put(
            &cluster.members[leader],
            &number.to_string(),
            &value(number),
        )
        .await
        .unwrap();
    }
    let folder = Folder::new();
    folder.save(&cluster.members[leader], "large").await;
    // After a restart the log of a member begins at its checkpoint.
    [leader, other]
        .into_iter()
        .for_each(|it| cluster.members[it].kill());
    cluster.start();
    for arguments in ["snapshot restore large", "check default.etcd"] {
        let ended = run_to_exit(&mut limited(&folder, LIMIT, arguments));
        assert!(ended.status.success(), "{arguments}: {}", ended.stderr);
    }
    let mut restored = ServerProcess::metastore(&["--value-memory-bytes=8000000000"]);
    restored.limit_memory(LIMIT);
    let restored = folder
        .restore(&program_under_test(), "large", restored)
        .await;
    for member in [&cluster.members[behind], &restored] {
        assert!(get(member, "7", false).await.unwrap() == Some(value(7)));
        assert_eq!(
            hash(member, 0).await,
            hash(&cluster.members[leader], 0).await
        );
    }
}

#[tokio::test]
#[ignore = "takes over ten seconds of CPU time, so CI runs it"]
async fn a_restore_and_a_start_whose_keys_cannot_fit_into_memory_refuse_with_the_figures() {
    let (folder, mut server) = (Folder::new(), started(&program_under_test(), &[]));
    for number in 0..170 {
        put(&server, &format!("{number:08}").repeat(MIB / 8), "")
            .await
            .unwrap();
    }
    folder.save(&server, "keys").await;
    let defragment = metastore_proto::etcdserverpb::DefragmentRequest {};
    server
        .connect()
        .await
        .maintenance
        .defragment(defragment)
        .await
        .unwrap();
    server.stop();
    // `ulimit -d` also counts what the allocator has only reserved, which it does in steps of 128 MiB.
    let limit = 300 * MIB;
    server.limit_memory(limit);
    let mut restore = limited(&folder, limit, "snapshot restore keys");
    // Each key is just over 1 MiB, and is charged its size class of 1.25 MiB.
    for error in [
        server.run_to_error().stderr,
        run_to_exit(&mut restore).stderr,
    ] {
        assert!(
            (200..220).any(|it| error.contains(&format!("need about {it} MiB")))
                && error.contains("leaves only 171 MiB"),
            "{error}"
        );
    }
    assert!(!folder.path("default.etcd").exists());
}
