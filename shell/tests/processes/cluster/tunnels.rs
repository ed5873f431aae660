//! A member whose peer URL leads nowhere.

use metastore_test_support::cluster::{Cluster, put};
use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client;

#[tokio::test]
async fn a_member_that_cannot_be_dialled_takes_writes_and_counts_as_healthy() {
    let mut cluster = Cluster::of(3, &[]);
    cluster.members[2].advertise_peer_url("http://127.0.0.1:1");
    cluster.set_initial_clusters("new");
    cluster.start();
    assert_eq!(put(&cluster.members[2], "k", "v").await, Ok(()));
    eventually("all members answer", async || {
        let mut response = http_client::send(
            cluster.members[0].client_address(),
            "POST /v3/admin/overview",
            &[],
            "{}",
        )
        .await;
        let text = response.read(false).await;
        (text.matches("\"applied\"").count() == 3)
            .then_some(())
            .ok_or(text)
    })
    .await;
    assert!(
        cluster.members[0]
            .stderr()
            .contains("only through a tunnel")
    );
}
