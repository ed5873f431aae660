//! Checks that a leader with too many proposals rejects the excess, and that the clients of its followers are told.
//!
//! In the recovery phase of worlds with a small proposal limit, two followers each receive as many concurrent writes as
//! one member accepts. No fault is active, so no write may time out.

use std::rc::Rc;

use madsim::task::spawn_local;
use metastore_checkers::Failure;
use metastore_checkers::history::Ending;
use metastore_core::api::error::RequestError;

use super::majority::voters;
use crate::clients::client::Client;
use crate::cluster::Cluster;
use crate::runner::sometimes::Situation;
use crate::runner::world::World;

/// The number of clients per follower. It is 0 if the limit is too high to reach, or if a request could time out
/// without a fault. That can happen on slow links, and when so few request numbers are remembered that a reordered
/// message is mistaken for a duplicate.
pub(crate) fn clients(world: &World) -> u64 {
    match world.limits().proposals_max as u64 {
        limit if limit <= 10 && world.message_ms_max <= 5 && world.constants_seed == 0 => limit,
        _ => 0,
    }
}

/// Sends the writes, and checks that each is acknowledged or rejected.
pub(crate) async fn is_answered(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let (leader, term) = (cluster.leader(), cluster.newest_term_shown.get());
    let followers = voters(cluster)
        .into_iter()
        .filter(|id| Some(*id) != leader)
        .take(2);
    let members = followers.flat_map(|id| (0..clients(&cluster.world)).map(move |_| id));
    let write = |(number, member)| {
        let mut client = Client::new(Rc::clone(cluster), number);
        client.member = member;
        spawn_local(async move { (number, member, client.delete_missing_key().await) })
    };
    let writes: Vec<_> = (FIRST_CLIENT..).zip(members).map(write).collect();
    let mut verdict = Ok(());
    for write in writes {
        match write.await.expect("no panic") {
            (.., Ending::Wrote(_)) => {}
            (.., Ending::Refused(RequestError::TooManyRequests)) => {
                cluster.sometimes.saw(Situation::Overloaded)
            }
            (number, member, ending) => {
                let details = format!(
                    "without faults and under one leader, client {number} gets from m{member}: {ending}"
                );
                verdict = Err(Failure::new("liveness", details));
            }
        }
    }
    match cluster.newest_term_shown.get() == term {
        true => verdict,
        false => Ok(()),
    }
}

const FIRST_CLIENT: u64 = 1100;
