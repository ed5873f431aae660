//! The simulated cluster: its members, their disks, the messages between them, and the data that the checkers examine.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use madsim::time::sleep;

use crate::clients::leases;
use crate::drills::overload;
use crate::faults::coincidences::Coincidences;
use crate::faults::divergence::Divergence;
use crate::faults::schedule::Fault;
use crate::faults::targeted::TargetedFaults;
use crate::faults::{ActiveFaults, lost_answer};
use crate::reference::Reference;
use crate::runner::coverage::Coverage;
use crate::runner::panics::Activity;
use crate::runner::rng::Rng;
use crate::runner::sometimes::Sometimes;
use crate::runner::trace::{Telling, Trace, now};
use crate::runner::world::World;
use crate::story::event::Kind;
use channel::Channel;
use disk::Disk;
use handshakes::Handshakes;
use metastore_checkers::bounds::Bounds;
use metastore_checkers::history::{Moment, Record};
use metastore_checkers::locks::{Ownership, PositionReport};
use metastore_checkers::watches::{Stream, WatchSession};
use metastore_checkers::{Failure, ViewCheckers};
use network::Network;
use nodes::{NodeState, Nodes};

pub(crate) mod channel;
mod checks;
mod clock;
mod connections;
pub(crate) mod disk;
pub(crate) mod driver;
mod handshakes;
mod lifecycle;
pub(crate) mod lone_member;
pub(crate) mod machine;
mod messages;
pub(crate) mod network;
pub(crate) mod nodes;
mod operator;
mod process;
pub(crate) mod requests;
pub(crate) mod storage;
pub(crate) mod values;
pub(crate) mod watch_streams;

pub(crate) use process::{
    COMPARISON_INTERVAL, LEASE_RECORD_INTERVAL, ManagedStart, PendingRequest, Process,
};

/// The complete state of one run. All tasks of a run share one thread.
pub(crate) struct Cluster {
    pub(crate) world: World,
    pub(crate) trace: Trace,
    pub(crate) checkers: RefCell<ViewCheckers>,
    pub(crate) bounds: Bounds,
    pub(crate) history: RefCell<Vec<Record>>,
    pub(crate) watch_sessions: RefCell<Vec<WatchSession>>,
    pub(crate) streams: RefCell<Vec<Stream>>,
    pub(crate) position_reports: RefCell<Vec<PositionReport>>,
    pub(crate) ownerships: RefCell<Vec<Ownership>>,
    pub(crate) reference: RefCell<Reference>,
    /// What a member is doing right now, for the report of a panic.
    pub(crate) activity: RefCell<Option<Activity>>,
    /// Whether this is the fault phase: faults happen and clients work.
    pub(crate) faults_enabled: Cell<bool>,
    /// Whether all clients have stopped writing. Watchers then stop once they have received all events.
    pub(crate) quiescent: Cell<bool>,
    /// The number of completed rounds.
    pub(crate) round: Cell<u64>,
    /// When the current round started.
    pub(crate) round_began: Cell<Duration>,
    /// The number of clients that have not finished.
    pub(crate) active_clients: Cell<u64>,
    pub(crate) fault_rng: RefCell<Rng>,
    pub(crate) active_faults: RefCell<BTreeMap<u64, ActiveFaults>>,
    pub(crate) network: RefCell<Network>,
    pub(crate) counts: Counts,
    /// Which situations occurred, and the state that is needed to recognize them.
    pub(crate) sometimes: Sometimes,
    pub(crate) coverage: Coverage,
    pub(crate) targeted_faults: TargetedFaults,
    pub(crate) coincidences: Coincidences,
    pub(crate) divergence: Divergence,
    pub(crate) handshakes: Handshakes,
    /// How the members in the state `auto` start, by id.
    pub(crate) managed: RefCell<BTreeMap<u64, ManagedStart>>,
    /// The members that stopped because their leader lacks entries that they hold.
    pub(crate) diverged: RefCell<BTreeSet<u64>>,
    /// Failed checks. The first one ends the run.
    pub(crate) failures: Channel<Failure>,
    /// The scheduled faults of a later round. Those of the first round are in the world.
    pub(crate) scheduled: RefCell<Vec<Fault>>,
    /// The newest revision in any response to a client.
    pub(crate) acknowledged: Cell<i64>,
    pub(crate) newest_term_shown: Cell<u64>,
    /// The times at which each new highest term was first published.
    pub(crate) terms: RefCell<Vec<Duration>>,
    /// The time since which there have been no faults and writes have been served.
    pub(crate) healed: Cell<Duration>,
    pub(crate) nodes: RefCell<Nodes>,
    pub(crate) coordination: MembershipCoordination,
    operator: operator::Operator,
    start_rng: RefCell<Rng>,
    processes: RefCell<BTreeMap<u64, Rc<Process>>>,
    incarnations: RefCell<BTreeMap<u64, u32>>,
}

/// Event counts for the result line.
#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) answers: Cell<u64>,
    pub(crate) crashes: Cell<u64>,
    pub(crate) checkpoints: Cell<u64>,
    pub(crate) messages: Cell<u64>,
    pub(crate) events: Cell<u64>,
    pub(crate) leases_ended: Cell<u64>,
    pub(crate) registers: Cell<u64>,
    pub(crate) registers_given_up: Cell<u64>,
    pub(crate) registers_cut: Cell<u64>,
    pub(crate) lock_handovers: Cell<u64>,
    pub(crate) full: Cell<u64>,
    pub(crate) future_watches: Cell<u64>,
    pub(crate) removed: Cell<u64>,
}

/// State that the membership clients share, so that they never remove more members than the cluster can lose.
#[derive(Default)]
pub(crate) struct MembershipCoordination {
    /// Set while a client is destroying and replacing a node. No other client changes the membership meanwhile.
    pub(crate) replacing: Cell<bool>,
    /// The number of changes that are waiting for a response.
    pub(crate) in_flight: Cell<u64>,
    /// Members whose removal or promotion has an unknown outcome.
    pub(crate) uncertain: RefCell<BTreeSet<u64>>,
}

impl Cluster {
    /// A cluster with empty disks, whose members have not started.
    pub(crate) fn new(world: World, telling: Telling) -> Rc<Self> {
        let seed = world.seed;
        let operators = world.schedule.len() as u64 + 1;
        let clients = world.key_clients
            + world.transfer_clients
            + world.lease_clients
            + world.membership_clients
            + world.lock_clients
            + world.sticky_read_clients
            + overload::clients(&world)
            + leases::lease_query_clients(&world)
            + lost_answer::CLIENTS * u64::from(world.coincidence_permille > 0)
            + operators;
        Rc::new(Self {
            nodes: RefCell::new(Nodes::new(&world)),
            coordination: MembershipCoordination::default(),
            operator: Default::default(),
            start_rng: RefCell::new(Rng::new(seed, "starts")),
            trace: Trace::new(telling),
            checkers: RefCell::default(),
            bounds: Bounds::new(world.snapshot_entries, world.catch_up_entries, clients),
            history: RefCell::default(),
            watch_sessions: RefCell::default(),
            streams: RefCell::default(),
            position_reports: RefCell::default(),
            ownerships: RefCell::default(),
            reference: RefCell::default(),
            activity: RefCell::default(),
            faults_enabled: Cell::new(true),
            quiescent: Cell::new(false),
            round: Cell::new(0),
            round_began: Cell::new(Duration::ZERO),
            active_clients: Cell::new(0),
            fault_rng: RefCell::new(Rng::new(seed, "faults")),
            active_faults: RefCell::default(),
            network: RefCell::new(Network::new(&world)),
            counts: Counts::default(),
            sometimes: Sometimes::default(),
            coverage: Coverage::default(),
            targeted_faults: TargetedFaults::new(seed),
            coincidences: Coincidences::new(seed),
            divergence: Divergence::default(),
            handshakes: Handshakes::default(),
            managed: RefCell::default(),
            diverged: RefCell::default(),
            failures: Channel::new(),
            scheduled: RefCell::default(),
            acknowledged: Cell::new(1),
            newest_term_shown: Cell::default(),
            terms: RefCell::default(),
            healed: Cell::default(),
            processes: RefCell::default(),
            incarnations: RefCell::default(),
            world,
        })
    }

    /// Reports a failed check.
    pub(crate) fn fail(&self, failure: Failure) {
        let checker = failure.checker;
        self.trace.tell(
            None,
            Kind::Failed(checker),
            format_args!("checker {checker} fails"),
        );
        self.failures.push(failure);
    }

    /// The running process of a member.
    pub(crate) fn process(&self, id: u64) -> Option<Rc<Process>> {
        self.processes.borrow().get(&id).cloned()
    }

    /// A member's disk, which outlives its processes.
    pub(crate) fn disk(&self, id: u64) -> Rc<RefCell<Disk>> {
        let disk = self.nodes.borrow().disk(id);
        disk.expect("only members that ever ran are asked for their disk")
    }

    /// The members that run or will be restarted.
    pub(crate) fn serving(&self) -> Vec<u64> {
        self.nodes.borrow().in_state(NodeState::InService)
    }

    /// Whether a member's process is paused.
    pub(crate) fn is_paused(&self, id: u64) -> bool {
        let active_faults = self.active_faults.borrow();
        active_faults.get(&id).is_some_and(|node| node.pauses > 0)
    }

    /// Whether a process is paused, or was at or after this time.
    pub(crate) fn was_paused_since(&self, process: &Process, since: Duration) -> bool {
        let last = process.last_paused.get();
        self.is_paused(process.id) || last.is_some_and(|at| at >= since)
    }

    /// Waits while a process is paused.
    pub(crate) async fn wait_while_paused(&self, process: &Process) {
        while process.alive.get() && self.is_paused(process.id) {
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// Whether the newest membership contains a member.
    pub(crate) fn is_member(&self, id: u64) -> bool {
        let checkers = self.checkers.borrow();
        let newest = checkers.memberships.newest();
        newest.is_some_and(|newest| newest.members.contains_key(&id))
    }

    /// Records that a client received a response with this revision.
    pub(crate) fn acknowledge(&self, revision: i64) {
        self.acknowledged.set(self.acknowledged.get().max(revision));
    }

    /// The newest revision in any response to a client.
    pub(crate) fn newest(&self) -> i64 {
        self.acknowledged.get()
    }

    /// The current leader. If several members claim to lead, returns the one with the highest term.
    pub(crate) fn leader(&self) -> Option<u64> {
        let processes = self.processes.borrow();
        let leaders = processes.values().filter(|process| process.leads.get());
        leaders
            .max_by_key(|process| process.last_led_term.get())
            .map(|process| process.id)
    }

    /// Whether another member considers itself the leader.
    pub(crate) fn others_lead(&self, id: u64) -> bool {
        let processes = self.processes.borrow();
        let mut others = processes.values().filter(|process| process.id != id);
        others.any(|process| process.leads.get())
    }

    /// The [`Moment`] of the event with this number, at the current time.
    pub(crate) fn moment(&self, ordinal: u64) -> Moment {
        Moment {
            ordinal,
            time: now(),
        }
    }
}

/// Increments a counter.
pub(crate) fn bump(count: &Cell<u64>) {
    count.set(count.get() + 1);
}
