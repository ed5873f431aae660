//! Scripts a write that is truncated on the leader that appended it, but is committed anyway, as in figure 8 of the
//! Raft paper:
//!
//! 1. A follower forwards the write. The leader replicates it to only one member.
//! 2. The others elect a second leader. It reaches only the first leader, which truncates the write and tells the
//!    follower.
//! 3. The member that has the write becomes the third leader, and commits it.
//!
//! Neither the follower nor its client may conclude that the write was lost, which the check of the client history
//! verifies. Random faults almost never produce this sequence, so the recovery phase sets it up.

use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_checkers::history::Ending;
use metastore_checkers::model::Op;

use super::majority::voters;
use crate::clients::client::Client;
use crate::cluster::Cluster;
use crate::cluster::network::Route;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;

/// Runs the steps if the cluster has five voters and two elections fit into the request timeout.
pub(crate) async fn run(cluster: &Rc<Cluster>) {
    let mut others = voters(cluster);
    let is_possible = others.len() >= 5 && cluster.world.election_ms <= ELECTION_MS_MAX;
    let Some(first) = cluster.leader().filter(|_| is_possible) else {
        return;
    };
    others.retain(|id| *id != first);
    let stream = format!("truncated write {}", cluster.round.get());
    let mut rng = Rng::new(cluster.world.seed, &stream);
    let [second, third, follower] = [(); 3].map(|()| others.swap_remove(rng.index(others.len())));
    others.push(follower);
    // Only its centre can win an election.
    let star = |centre| {
        others
            .iter()
            .flat_map(move |id| [(centre, *id), (*id, centre)])
    };

    let replicates = [(follower, first), (first, third), (third, first)];
    let links = OnlyLinks::open(cluster, star(second).chain(replicates).collect());
    let mut client = Client::new(Rc::clone(cluster), CLIENT);
    client.member = follower;
    let put = Op::put(KEY.into(), client.unique_word());
    let write = spawn_local(async move { client.perform(put).await });
    let is_elected = comes_to_lead(cluster, second).await;
    drop(links);

    let truncates = vec![(second, first), (first, second), (first, follower)];
    let links = OnlyLinks::open(cluster, truncates);
    sleep(Duration::from_millis(cluster.world.election_ms / 2)).await;
    let last_index = |id| cluster.synced_index(id);
    let is_replaced = cluster.process(first).is_some_and(|it| !it.leads.get());
    let is_kept = last_index(third) > last_index(follower);
    drop(links);

    let links = OnlyLinks::open(cluster, star(third).collect());
    let is_committed = comes_to_lead(cluster, third).await;
    let is_acknowledged = matches!(write.await.expect("no panic"), Ending::Wrote(_));
    drop(links);
    cluster.sometimes.saw_if(
        is_elected && is_replaced && is_kept && is_committed && is_acknowledged,
        Situation::TruncatedAndCommitted,
    );
}

/// Returns as soon as it leads, so that its first entry can still be held back.
async fn comes_to_lead(cluster: &Cluster, id: u64) -> bool {
    let until = now() + 6 * Duration::from_millis(cluster.world.election_ms);
    while cluster.leader() != Some(id) && now() < until {
        sleep(Duration::from_millis(1)).await;
    }
    cluster.leader() == Some(id)
}

/// Until it is dropped, all other links are cut.
struct OnlyLinks<'a> {
    cluster: &'a Cluster,
    cuts: Vec<Route>,
}

impl<'a> OnlyLinks<'a> {
    fn open(cluster: &'a Cluster, open: Vec<Route>) -> Self {
        let names: String = open
            .iter()
            .map(|it| format!(" m{}→m{}", it.0, it.1))
            .collect();
        let words = format_args!("only these links are open:{names}");
        cluster.trace.tell(None, Kind::Phase, words);
        let members = cluster.serving();
        let from = |from: &u64| members.iter().map(|to| (*from, *to)).collect::<Vec<_>>();
        let mut cuts: Vec<Route> = members.iter().flat_map(from).collect();
        cuts.retain(|route| route.0 != route.1 && !open.contains(route));
        for route in &cuts {
            cluster.network.borrow_mut().cut(*route);
        }
        Self { cluster, cuts }
    }
}

impl Drop for OnlyLinks<'_> {
    fn drop(&mut self) {
        let mut network = self.cluster.network.borrow_mut();
        self.cuts.iter().for_each(|route| network.repair(*route));
    }
}

const ELECTION_MS_MAX: u64 = 500;
const CLIENT: u64 = 1090;
const KEY: &[u8] = b"k97";
