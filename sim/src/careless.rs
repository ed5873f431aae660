//! The machines of the [careless operator](metastore_checkers::careless).
//!
//! The rest of the simulator has one history, and finds a member by its id. Here there are several histories, and copies with
//! equal ids, so everything goes by address. The disks take no time, and one queue of events drives all machines.

mod machine;
mod network;
mod process;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metastore_checkers::Failure;
use metastore_checkers::careless::{self, Flags, MACHINES, Network, Site, Status};
use metastore_core::api::command::Request;
use metastore_core::api::history::History;
use metastore_core::api::join::MemberList;
use metastore_core::api::membership::MembershipChange;
use metastore_core::api::request::ClientRequest;
use metastore_core::member::Input;
use metastore_core::raft::Force;
use metastore_core::state::StateView;
use metastore_proto::etcdserverpb::PutRequest;

use self::machine::{Machine, Volume, machine_at, member_list, url};
use self::network::Event;
use crate::cluster::Cluster;
use crate::runner::rng::Rng;

const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// All machines, and the events between them.
struct Machines<'a> {
    /// It supplies the seed, the usual settings and the trace.
    outer: &'a Cluster,
    rng: Rng,
    now: Duration,
    machines: [Machine; MACHINES],
    network: Network,
    /// The events by their time, and by a number that keeps their order.
    events: BTreeMap<(Duration, u64), Event>,
    /// The source of those numbers, of process ids and of tokens.
    counter: u64,
    /// The last snapshot, and the number from which the ids of its restores follow.
    snapshot: Option<(StateView, u64)>,
    /// The token of the last write that was acknowledged.
    acknowledged: u64,
    steps: Vec<String>,
}

/// Runs the operator in place of the world's clients and faults. Returns the virtual time and the verdict.
pub(crate) fn run(outer: &Cluster) -> (Duration, Result<(), Failure>) {
    let mut machines = Machines {
        outer,
        rng: Rng::new(outer.world.seed, "careless operator"),
        now: Duration::ZERO,
        machines: Default::default(),
        network: Network::default(),
        events: BTreeMap::new(),
        counter: 0,
        snapshot: None,
        acknowledged: 0,
        steps: Vec::new(),
    };
    let mistakes = usize::try_from(outer.world.careless_mistakes).unwrap_or(usize::MAX);
    let verdict = careless::run(&mut machines, mistakes).map_err(|mut failure| {
        failure.details = format!("{}\n{}", failure.details, machines.steps.join("\n"));
        failure
    });
    (machines.now, verdict)
}

impl Machines<'_> {
    fn next_number(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    /// Runs the events and the timers until `end`, or until `is_done`.
    fn run_until(&mut self, end: Duration, is_done: impl Fn(&Self) -> bool) {
        while !is_done(self) {
            let timers = self.machines.iter().enumerate();
            let timer = timers
                .filter_map(|(at, it)| Some((it.process.as_ref()?.wakes_at?, at)))
                .min();
            let limit = timer.map_or(end, |it| it.0.min(end));
            if let Some(event) = self.events.first_entry().filter(|it| it.key().0 <= limit) {
                self.now = self.now.max(event.key().0);
                let event = event.remove();
                self.deliver(event);
                continue;
            }
            self.now = self.now.max(limit);
            match timer.filter(|it| it.0 <= end) {
                Some((_, machine)) => self.wake(machine),
                None => return,
            }
        }
    }

    fn request(&mut self, machine: usize, request: ClientRequest) -> u64 {
        let token = self.next_number();
        self.handle(machine, Input::Requests(vec![(token, request)]));
        token
    }
}

impl Site for Machines<'_> {
    type Volume = Volume;

    fn election_timeout(&self) -> Duration {
        ELECTION_TIMEOUT
    }

    fn slack(&self) -> Duration {
        Duration::ZERO
    }

    fn now(&self) -> Duration {
        self.now
    }

    fn draw(&mut self, count: usize) -> usize {
        self.rng.index(count)
    }

    fn tell(&mut self, words: String) {
        let step = format!("{:8.3} {words}", self.now.as_secs_f64());
        self.outer.trace.detail(format_args!("{step}"));
        self.steps.push(step);
    }

    fn wait(&mut self, time: Duration) {
        self.run_until(self.now + time, |_| false);
    }

    fn start(&mut self, machine: usize, flags: &Flags) {
        self.machines[machine].flags = flags.clone();
        self.start_process(machine, false);
    }

    fn set_list(&mut self, machine: usize, flags: &Flags) {
        self.machines[machine].flags.list.clone_from(&flags.list);
        self.handle(
            machine,
            Input::MemberList(member_list(&self.machines[machine].flags)),
        );
    }

    fn kill(&mut self, machine: usize) {
        self.machines[machine].end_process();
    }

    fn is_running(&mut self, machine: usize) -> bool {
        self.machines[machine].process.is_some()
    }

    fn set_network(&mut self, network: &Network) {
        self.network = network.clone();
    }

    fn has_owner(&mut self, machine: usize) -> bool {
        self.machines[machine].volume.is_some()
    }

    fn copy(&mut self, machine: usize) -> Option<Volume> {
        Some(self.machines[machine].volume.as_ref()?.copy(&mut self.rng))
    }

    fn mount(&mut self, machine: usize, volume: Option<&Volume>) {
        self.machines[machine].volume = volume.map(|it| it.copy(&mut self.rng));
        self.machines[machine].joining_id = None;
    }

    fn take_snapshot(&mut self, machine: usize) -> bool {
        let serving = self.machines[machine]
            .member()
            .filter(|it| it.published().condition.rejection().is_none());
        let Some(state) = serving.map(|it| it.state_view()) else {
            return false;
        };
        self.snapshot = Some((state, self.rng.next_u64()));
        true
    }

    fn restore(&mut self, machine: usize, flags: &Flags) {
        let (state, token) = self.snapshot.as_ref().expect("the operator has taken one");
        // The restores of several members agree on their ids if they have the same data and the same list.
        let token = if flags.list.len() == 1 {
            self.rng.next_u64()
        } else {
            *token
        };
        let volume = Volume::restored(state, (machine, flags), token, &mut self.rng);
        self.machines[machine].volume = Some(volume);
    }

    fn force(&mut self, machine: usize) {
        let volume = self.machines[machine]
            .volume
            .as_mut()
            .expect("it has a member");
        volume.force(&Force {
            member_id: volume.owner.member_id,
            peer_urls: vec![url(machine)],
            has_given_urls: true,
        });
    }

    fn unfence(&mut self, machine: usize) {
        let volume = self.machines[machine]
            .volume
            .as_mut()
            .expect("it has a member");
        volume.fence = None;
    }

    fn forge(&mut self, machine: usize, write: u64) -> bool {
        self.machines[machine]
            .volume
            .as_mut()
            .is_some_and(|it| it.forge(write))
    }

    fn writes_on(&mut self, machine: usize) -> BTreeSet<u64> {
        let volume = self.machines[machine].volume.as_ref();
        volume
            .map(|it| it.writes(&mut self.rng))
            .unwrap_or_default()
    }

    fn put(&mut self, machine: usize, write: u64) -> bool {
        if self.status(machine).is_none() {
            return false;
        }
        let put = PutRequest {
            key: careless::key(write).into(),
            value: careless::key(write).into(),
            ..PutRequest::default()
        };
        let token = self.request(machine, ClientRequest::Propose(Request::Put(put).into()));
        self.run_until(self.now + ELECTION_TIMEOUT, |it| it.acknowledged == token);
        self.acknowledged == token
    }

    fn move_leader(&mut self, machine: usize, target: u64) {
        self.request(machine, ClientRequest::TransferLeader(target));
    }

    fn add_learner(&mut self, machine: usize, target: usize) {
        let change = MembershipChange::Add {
            id: self.rng.next_u64(),
            peer_urls: vec![url(target)],
            learner: true,
        };
        if self.status(machine).is_some() {
            self.request(machine, ClientRequest::ChangeMembership(change));
        }
    }

    fn status(&mut self, machine: usize) -> Option<Status> {
        let machine = &self.machines[machine];
        let (process, published) = (machine.process.as_ref()?, machine.member()?.published());
        let (owner, members) = (machine.volume.as_ref()?.owner, &published.committed_members);
        let voters = members.iter().filter(|it| !it.is_learner);
        let desired = MemberList(&published.cluster.desired_list).names();
        let findings = &process.findings;
        process.serves_clients.then(|| Status {
            history: History {
                cluster_id: owner.cluster_id,
                id: published.cluster.history_id,
            },
            id: owner.member_id,
            voters: voters
                .map(|it| (it.id, machine_at(&it.peer_urls[0])))
                .collect(),
            learners: members.iter().filter(|it| it.is_learner).count(),
            desired: desired.into_iter().map(str::to_owned).collect(),
            leader: published.leader,
            is_fenced: published.condition.is_fenced,
            awaits_majority: published.condition.awaits_majority,
            has_conflict: findings.is_critical(),
        })
    }
}
