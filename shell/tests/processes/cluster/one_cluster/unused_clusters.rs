//! Clusters that were bootstrapped by mistake, and have never had a key.

use super::*;

#[tokio::test]
async fn new_machines_that_bootstrap_beside_a_growing_member_yield_to_it() {
    let mut cluster = managed(3, &[]);
    let first = &mut cluster.members[0];
    first.set_cluster(&only(first), "auto");
    first.start();
    writes(first, "first").await;
    first.stop();
    let list = cluster.initial_cluster();
    cluster.set_initial_clusters("new");
    cluster.members[0].set_cluster(&list, "auto");
    cluster.members[0].start();
    cluster.members[1..]
        .iter_mut()
        .for_each(ServerProcess::spawn);
    for member in &mut cluster.members[1..] {
        yields(member, "has the better claim").await;
    }
    writes(&cluster.members[0], "second").await;
}

#[tokio::test]
async fn a_cluster_that_has_only_its_root_user_yields_to_a_member_with_keys() {
    let mut cluster = Cluster::of(3, &["--root-password-env=PASSWORD", "--bcrypt-cost=4"]);
    let list = cluster.initial_cluster();
    let (first, new) = cluster.members.split_first_mut().unwrap();
    first.set_extra_flags(&[]);
    first.set_cluster(&only(first), "auto");
    first.start();
    writes(first, "first").await;
    first.stop();
    for member in &mut *new {
        member.set_variable("PASSWORD", "secret");
        member.spawn();
    }
    new.iter_mut().for_each(ServerProcess::wait_until_ready);
    first.set_cluster(&list, "auto");
    first.start();
    for member in new {
        logs(member, "has the better claim").await;
    }
    writes(first, "second").await;
}
