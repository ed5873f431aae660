//! Checks that a fully connected majority serves clients, whatever the other members send and receive.
//!
//! In the recovery phase, some links are cut for a while, with each direction treated separately, but a majority keeps
//! all links among its members. The remaining members may or may not receive its messages, and the leader may be one of
//! them. Clients then send writes to each member of the majority, and at least one write must succeed.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use madsim::task::spawn_local;
use madsim::time::sleep;

use crate::clients::client::Client;
use crate::cluster::Cluster;
use crate::cluster::channel::Channel;
use crate::cluster::network::Route;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;
use metastore_checkers::Failure;
use metastore_checkers::history::Ending;

/// Which links are cut.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Topology {
    /// Its members reach each other.
    majority: Vec<u64>,
    apart: Vec<u64>,
    cuts: Vec<Route>,
}

/// How the links of a member outside the majority are cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CutLinks {
    /// Each link is open or cut at random.
    AtRandom,
    /// The member can send messages but receives none.
    Deaf,
    /// The member is connected to only some members, in both directions.
    WithFew,
}

/// Cuts links, and checks that the majority serves clients.
pub(crate) async fn serves(cluster: &Rc<Cluster>) -> Result<(), Failure> {
    let voters = voters(cluster);
    if voters.len() < 3 {
        return Ok(());
    }
    let leader = voters.iter().copied().find(|id| {
        let process = cluster.process(*id);
        process.is_some_and(|process| process.leads.get())
    });
    let stream = format!("majority {}", cluster.round.get());
    let mut rng = Rng::new(cluster.world.seed, &stream);
    let shape = Topology::draw(&mut rng, voters, leader);
    cluster
        .trace
        .tell(None, Kind::Phase, format_args!("{shape}"));
    for route in &shape.cuts {
        if cluster.network.borrow_mut().cut(*route) && !cluster.world.silent_loss {
            cluster.break_connection(route.0, route.1);
        }
    }
    let clients = MajorityClients::begin(cluster, &shape.majority);
    let served = clients.is_served().await;
    for route in &shape.cuts {
        cluster.network.borrow_mut().repair(*route);
    }
    cluster
        .trace
        .tell(None, Kind::Phase, format_args!("all links are open again"));
    clients.end().await;
    let was_heard = leader.is_some_and(|leader| shape.is_heard_from_outside(leader));
    let some = &cluster.sometimes;
    some.saw_if(served && was_heard, Situation::ElectedBesideLeader);
    match served {
        true => Ok(()),
        false => {
            let details = format!("a majority serves no client within {TIMEOUT:?}: {shape}");
            Err(Failure::new("majority", details))
        }
    }
}

/// The voters of the newest membership.
pub(crate) fn voters(cluster: &Cluster) -> Vec<u64> {
    let checkers = cluster.checkers.borrow();
    let newest = checkers.memberships.newest();
    let voters = newest.map(|newest| newest.voters.iter().flatten().copied().collect());
    voters.unwrap_or_default()
}

/// Clients that ask all members of a majority at the same time, until one of them has written something.
struct MajorityClients {
    until: Duration,
    served: Rc<Cell<bool>>,
    clients: usize,
    ends: Channel<()>,
}

impl MajorityClients {
    fn begin(cluster: &Rc<Cluster>, members: &[u64]) -> Self {
        let clients = Self {
            until: now() + TIMEOUT,
            served: Rc::default(),
            clients: members.len(),
            ends: Channel::new(),
        };
        for (number, id) in (FIRST_CLIENT..).zip(members.iter().copied()) {
            let client = Client::new(Rc::clone(cluster), number);
            let (until, served) = (clients.until, Rc::clone(&clients.served));
            let ends = clients.ends.clone();
            spawn_local(async move {
                write_until_served(client, id, until, &served).await;
                ends.push(());
            });
        }
        clients
    }

    /// Whether any of them has written something in time.
    async fn is_served(&self) -> bool {
        while !self.served.get() && now() < self.until {
            sleep(Duration::from_millis(20)).await;
        }
        self.served.get()
    }

    /// Waits until the other clients have completed their requests.
    async fn end(self) {
        for _ in 0..self.clients {
            self.ends.recv().await;
        }
    }
}

async fn write_until_served(mut client: Client, id: u64, until: Duration, served: &Cell<bool>) {
    while !served.get() && now() < until {
        client.member = id;
        if let Ending::Wrote(_) = client.delete_missing_key().await {
            served.set(true);
        }
        sleep(Duration::from_millis(100)).await;
    }
}

impl Topology {
    /// The leader is mostly outside the majority.
    fn draw(rng: &mut Rng, mut voters: Vec<u64>, leader: Option<u64>) -> Self {
        let quorum = voters.len() / 2 + 1;
        let size = quorum + rng.index(voters.len() - quorum);
        for place in (1..voters.len()).rev() {
            voters.swap(place, rng.index(place + 1));
        }
        let at = leader.and_then(|leader| voters.iter().position(|id| *id == leader));
        if let Some(at) = at
            && rng.permille(750)
        {
            let last = voters.len() - 1;
            voters.swap(at, last);
        }
        let apart = voters.split_off(size);
        let mut cuts = Vec::new();
        for (place, one) in apart.iter().enumerate() {
            let others = voters.iter().chain(&apart[place + 1..]);
            let how = [CutLinks::AtRandom, CutLinks::Deaf, CutLinks::WithFew][rng.index(3)];
            for other in others {
                let both = rng.permille(500);
                let (to, from) = match how {
                    CutLinks::AtRandom => (both, rng.permille(500)),
                    CutLinks::Deaf => (false, true),
                    CutLinks::WithFew => (both, both),
                };
                cuts.extend(to.then_some((*one, *other)));
                cuts.extend(from.then_some((*other, *one)));
            }
        }
        Self {
            majority: voters,
            apart,
            cuts,
        }
    }

    /// Whether a member outside the majority has no quorum, and a member of the majority still receives its messages.
    fn is_heard_from_outside(&self, id: u64) -> bool {
        let open = |from, to| !self.cuts.contains(&(from, to));
        let all = self.majority.iter().chain(&self.apart);
        let in_touch = all.filter(|other| open(id, **other) && open(**other, id));
        // A member reaches itself.
        let has_quorum = 2 * in_touch.count() > self.majority.len() + self.apart.len();
        let is_heard = self.majority.iter().any(|other| open(id, *other));
        self.apart.contains(&id) && !has_quorum && is_heard
    }
}

impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the majority of")?;
        self.majority
            .iter()
            .try_for_each(|id| write!(f, " m{id}"))?;
        f.write_str(" keeps all links; cut are")?;
        let mut cuts = self.cuts.iter();
        cuts.try_for_each(|(from, to)| write!(f, " m{from}→m{to}"))
    }
}

/// The numbers of these clients.
const FIRST_CLIENT: u64 = 1010;
/// The time within which the majority must serve. In this time, a leader that can send but has no quorum goes silent
/// twice, for two election timeouts each.
const TIMEOUT: Duration = Duration::from_secs(12);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_is_connected_and_mostly_without_the_leader() {
        let (mut apart, mut heard) = (0, 0);
        for seed in 0..1000 {
            let mut rng = Rng::new(seed, "shape");
            let shape = Topology::draw(&mut rng, vec![1, 2, 3, 4, 5], Some(2));
            let majority = &shape.majority;
            assert!((3..5).contains(&majority.len()), "{shape}");
            assert_eq!(majority.len() + shape.apart.len(), 5, "{shape}");
            for (from, to) in &shape.cuts {
                let inside = majority.contains(from) && majority.contains(to);
                assert!(from != to && !inside, "{shape}");
            }
            apart += u32::from(!majority.contains(&2));
            heard += u32::from(shape.is_heard_from_outside(2));
        }
        assert!((700..900).contains(&apart), "{apart}");
        assert!(heard > 250, "{heard}");
    }

    #[test]
    fn a_leader_with_a_quorum_is_not_outside_the_majority() {
        let shape = |cuts: &[Route]| Topology {
            majority: vec![1, 2, 3],
            apart: vec![4, 5],
            cuts: cuts.to_vec(),
        };
        let heard = |cuts: &[Route]| shape(cuts).is_heard_from_outside(5);
        assert!(!heard(&[(1, 5)]));
        assert!(heard(&[(1, 5), (2, 5), (3, 5)]));
        assert!(!heard(&[(5, 1), (5, 2), (5, 3)]));
        assert!(!shape(&[(1, 2)]).is_heard_from_outside(1));
    }
}
