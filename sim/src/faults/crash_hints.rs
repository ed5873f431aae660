//! Hints that a member's process has exited. They may be missing, late, ahead of its last messages, or false.

use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_core::member::Input;

use crate::cluster::Cluster;
use crate::cluster::driver::Call;
use crate::runner::rng::Rng;
use crate::runner::trace::now;

/// Tells the others of a crash, as far as the world has such hints.
pub(crate) fn crashed(cluster: &Rc<Cluster>, id: u64) {
    if cluster.faults_enabled.get() {
        spread(cluster, id, cluster.world.crash_hint_permille);
    }
}

/// Claims again and again that a running member has exited, usually the leader.
pub(super) async fn mislead(cluster: Rc<Cluster>) {
    let mut rng = Rng::new(cluster.world.seed, "false hints");
    loop {
        sleep(Duration::from_millis(
            rng.between(1, cluster.world.false_hint_ms),
        ))
        .await;
        if !cluster.faults_enabled.get() {
            return;
        }
        let any = rng.between(1, cluster.world.members);
        let id = cluster
            .leader()
            .filter(|_| rng.permille(800))
            .unwrap_or(any);
        spread(&cluster, id, [500, 1000][rng.index(2)]);
    }
}

/// Gives each other member the hint that `gone` has exited, with this probability.
fn spread(cluster: &Rc<Cluster>, gone: u64, permille: u64) {
    let mut rng = Rng::new(cluster.world.seed, &format!("hints {gone} {:?}", now()));
    for id in cluster.serving() {
        if id != gone && rng.permille(permille) {
            let delay = Duration::from_millis(rng.between(1, 3 * cluster.world.message_ms_max));
            let cluster = Rc::clone(cluster);
            spawn_local(async move {
                sleep(delay).await;
                tell(&cluster, id, gone);
            });
        }
    }
}

/// Gives the member `id` the hint that `gone` has exited.
pub(crate) fn tell(cluster: &Cluster, id: u64, gone: u64) {
    if let Some(process) = cluster.process(id) {
        cluster
            .trace
            .note(format_args!("m{id} gets the hint that m{gone} has exited"));
        cluster.handshakes.forget(gone, id);
        process.inbox.push(Call::Disk(Input::PeerGone(gone)));
    }
}
