//! One process of a member, from its start until it exits or crashes.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use madsim::task::spawn_local;
use metastore_core::api::error::RequestError;
use metastore_core::api::join::{ClusterDescription, Question};
use metastore_core::api::response::ClientResponse;
use metastore_core::config::AutoCompaction;
use metastore_core::config::MemberConfig;
use metastore_core::config::ValueConfig;
use metastore_core::member::{Kept, Member, Recovered};
use metastore_core::state::cluster::VERSION;

use super::channel::Channel;
use super::clock::Clock;
use super::connections::Connections;
use super::driver::{self, Call};
use super::values;
use super::watch_streams::{self, PublishedViews, WatchStreams};
use super::{Cluster, machine, storage};
use crate::contract::Contract;
use crate::faults;
use crate::faults::schedule::DiskError;
use crate::reference::Observed;
use crate::runner::recovery;
use crate::runner::rng::Rng;
use crate::runner::trace::now;
use metastore_checkers::Failure;
use metastore_checkers::history::Ending;
use metastore_checkers::memberships::{Configuration, SeenMembership};
use metastore_checkers::model::Op;
use metastore_checkers::monotonic::LastPublished;

/// The time between two corruption checks.
pub(crate) const COMPARISON_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which remaining lease TTLs are written to the log. It is short, so that leases of a few seconds are
/// recorded too.
pub(crate) const LEASE_RECORD_INTERVAL: Duration = Duration::from_secs(3);

/// One process of a member, from its start to its crash or stop.
pub(crate) struct Process {
    pub(crate) id: u64,
    /// The sequence number of this process among the member's processes, starting at 1.
    pub(crate) incarnation: u32,
    /// The highest cluster version that its release knows.
    pub(crate) version: u32,
    pub(crate) clock: Clock,
    pub(crate) inbox: Channel<Call>,
    pub(crate) alive: Cell<bool>,
    pub(crate) connections: Connections,
    pub(crate) published: PublishedViews,
    pub(crate) last_published: RefCell<LastPublished>,
    pub(crate) observed: RefCell<Observed>,
    pub(crate) contract: RefCell<Contract>,
    pub(crate) seen_membership: Cell<SeenMembership>,
    /// Whether it considers itself the leader, and the last term in which it did.
    pub(crate) leads: Cell<bool>,
    pub(crate) last_led_term: Cell<u64>,
    /// The log index of the newest membership that was applied before the last input.
    pub(crate) applied_membership: Cell<u64>,
    /// The candidate, while a request for a vote is handled.
    pub(crate) vote_candidate: Cell<Option<u64>>,
    /// The newest membership in its log.
    pub(crate) newest_membership: RefCell<Option<Configuration>>,
    /// The state that it kept about other members when it was last summarized.
    pub(crate) kept: RefCell<Kept>,
    /// Whether it is applying an entry that deletes many keys.
    pub(crate) is_deleting: Cell<bool>,
    /// The number of steps that have ended in the middle of such an entry.
    pub(crate) deleting_steps: Cell<u64>,
    /// Whether it has attributes, and has not yet reported that they are published.
    pub(crate) is_unannounced: Cell<bool>,
    /// When its last pause ended.
    pub(crate) last_paused: Cell<Option<Duration>>,
    /// The clients' requests without a response, by token.
    pub(crate) pending: RefCell<BTreeMap<u64, PendingRequest>>,
    pub(crate) commands: RefCell<BTreeMap<u64, Channel<Result<ClientResponse, RequestError>>>>,
    pub(crate) log: Channel<storage::LogOp>,
    pub(crate) checkpoints: Channel<Option<storage::StoreOp>>,
    pub(crate) unwritten_checkpoints: Cell<u64>,
    /// How much longer than usual the next checkpoint takes.
    pub(crate) checkpoint_delay: Cell<Duration>,
    /// The error with which WAL writes fail until the given time. After such a failure, the member stays down until
    /// then.
    pub(crate) log_fault: Cell<Option<(DiskError, Duration)>>,
    /// When it last published that its log is stalled.
    pub(crate) last_stalled: Cell<Option<Duration>>,
    /// Whether the process is stopping gracefully and only flushing its WAL.
    pub(crate) stopping: Cell<bool>,
    /// The last entry that was given to the log task.
    pub(crate) last_log_index: Cell<u64>,
    /// The compact revision of the checkpoint that it started from, and the last entry that it replayed.
    pub(crate) replay_end: Cell<(i64, u64)>,
    pub(crate) watch_streams: WatchStreams,
    /// The newest round of its survey, until its machine makes the calls.
    pub(crate) survey_round: RefCell<Option<SurveyRound>>,
}

/// The flags of a member in the state `auto`, and the cluster that its identity records.
pub(crate) struct ManagedStart {
    pub(crate) name: String,
    pub(crate) list: String,
    pub(crate) joined: ClusterDescription,
}

impl ManagedStart {
    fn apply(&self, settings: &mut MemberConfig, has_empty_log: bool) {
        let members_if = |is_used| {
            if is_used {
                self.joined.members.clone()
            } else {
                BTreeMap::new()
            }
        };
        settings.survey.cluster_id = self.joined.id;
        settings.survey.peer_urls = vec![self.name.clone()];
        settings.known_members = members_if(has_empty_log);
        settings.initial_members = members_if(has_empty_log && self.joined.is_initial);
        if let Some(attributes) = &mut settings.attributes {
            (attributes.name, attributes.member_list) = (self.name.clone(), self.list.clone());
        }
    }
}

/// A client's request without a response.
pub(crate) struct PendingRequest {
    pub(crate) op: Op,
    pub(crate) answer: Channel<Ending>,
    /// The leader that the member knew when the request arrived.
    pub(crate) leader: Option<u64>,
    /// The newest revision that the member had published at that time.
    pub(crate) last_published: i64,
}

impl PendingRequest {
    /// Records a request that is arriving at a member now.
    pub(crate) fn new(process: &Process, op: Op, answer: Channel<Ending>) -> Self {
        let published = process.published.borrow();
        Self {
            op,
            answer,
            leader: published.leader,
            last_published: published.view.revision(),
        }
    }
}

/// The round, the peer URLs and the question of a member's survey.
pub(crate) type SurveyRound = (u64, BTreeSet<String>, Question);

impl Cluster {
    /// Leaves the questions of a member in the state `auto` for its machine. Other members have no addresses here, so their
    /// calls are lost.
    pub(super) fn ask(
        &self,
        process: &Process,
        round: u64,
        urls: BTreeSet<String>,
        question: &Question,
    ) {
        if self.managed.borrow().contains_key(&process.id) {
            process
                .survey_round
                .replace(Some((round, urls, question.clone())));
        }
    }

    pub(super) fn run(self: &Rc<Self>, id: u64, incarnation: u32, recovered: Recovered) {
        let mut rng = Rng::new(self.world.seed, &format!("member {id} {incarnation}"));
        let seed = rng.next_u64();
        let clock = Clock::draw(&mut rng, self.world.clock_rate_ppm_max);
        if faults::is_suspended(self, id) {
            clock.suspend(now());
        }
        let settings = self.draw_settings(id, incarnation, seed);
        let (version, is_unannounced) = (settings.version, settings.attributes.is_some().into());
        self.handshakes.start(&settings, incarnation);
        let compacted = recovered.checkpoint.as_ref();
        let compacted = compacted.map_or(0, |(store, _)| store.compact_revision());
        let last = recovered.log.entries.last();
        let replays = (compacted, last.map_or(0, |entry| entry.log_id.index()));
        let observed = Observed::new(&recovered.log.entries);
        let started = clock.at(now());
        let contract = RefCell::new(Contract::new(&settings, &recovered, started));
        let member = match Member::new(settings, recovered, started) {
            Ok(member) => member,
            Err(error) => return self.fail(Failure::new("recovery", error.to_string())),
        };
        member.inspect().validate();
        let published = PublishedViews::new(Arc::new(member.published().clone()));
        let process = Rc::new(Process {
            id,
            incarnation,
            version,
            clock,
            inbox: Channel::new(),
            alive: Cell::new(true),
            connections: Connections::default(),
            watch_streams: WatchStreams::new(published.clone(), &self.world),
            published,
            last_published: RefCell::default(),
            observed: RefCell::new(observed),
            contract,
            seen_membership: Cell::default(),
            leads: Cell::default(),
            last_led_term: Cell::default(),
            applied_membership: Cell::default(),
            vote_candidate: Cell::default(),
            newest_membership: RefCell::default(),
            kept: RefCell::default(),
            is_deleting: Cell::default(),
            deleting_steps: Cell::default(),
            is_unannounced,
            last_paused: Cell::default(),
            pending: RefCell::default(),
            commands: RefCell::default(),
            log: Channel::new(),
            checkpoints: Channel::new(),
            unwritten_checkpoints: Cell::default(),
            checkpoint_delay: Cell::default(),
            log_fault: Cell::new(None),
            last_stalled: Cell::default(),
            stopping: Cell::default(),
            last_log_index: Cell::default(),
            replay_end: Cell::new(replays),
            survey_round: RefCell::default(),
        });
        self.processes.borrow_mut().insert(id, Rc::clone(&process));
        self.spawn_tasks(process, member, rng);
    }

    /// The configuration of a new process, with the release and the limits that its operator chooses.
    fn draw_settings(&self, id: u64, incarnation: u32, seed: u64) -> MemberConfig {
        let bootstraps = id <= self.world.members && self.disk(id).borrow().found().is_empty;
        // In quiescence a restart must not change the state.
        let publishes = !self.quiescent.get() || incarnation == 1;
        let attributes = publishes.then(|| self.draw_attributes(id, incarnation));
        let mut settings = MemberConfig {
            version: attributes
                .as_ref()
                .map_or(self.newest_version(), |it| it.version),
            attributes,
            // As on a server, a member with a log has to find out by itself who has joined while it was down.
            known_members: match self.disk(id).borrow().last_index() {
                0 => recovery::members_listed(self),
                _ => BTreeMap::new(),
            },
            directory_id: self.disk(id).borrow().directory_id(),
            values: self.disk(id).borrow().values,
            // The drills of the final phase expect a leader to stay, and all members restart before them.
            avoids_leadership: self.faults_enabled.get()
                && Rng::new(seed, "leadership").permille(self.world.avoider_permille),
            ..self.settings(id, incarnation, seed, bootstraps)
        };
        if let Some(start) = self.managed.borrow().get(&id) {
            start.apply(&mut settings, self.disk(id).borrow().found().is_empty);
        }
        settings
    }

    fn spawn_tasks(self: &Rc<Self>, process: Rc<Process>, member: Member, rng: Rng) {
        let memory = process.contract.borrow().config().memory();
        spawn_local(machine::watch(Rc::clone(self), Rc::clone(&process), memory));
        spawn_local(driver::drive(Rc::clone(self), Rc::clone(&process), member));
        spawn_local(storage::write_log(Rc::clone(self), Rc::clone(&process)));
        spawn_local(storage::write_checkpoints(
            Rc::clone(self),
            Rc::clone(&process),
        ));
        if self.world.values_seed > 0 {
            spawn_local(values::tend(Rc::clone(self), Rc::clone(&process)));
        }
        let world = &self.world;
        if world.watch_clients
            + world.watch_resume_clients
            + world.lock_clients
            + world.general_clients
            > 0
        {
            spawn_local(watch_streams::run(Rc::clone(self), process, rng));
        }
    }

    pub(crate) fn settings(
        &self,
        id: u64,
        incarnation: u32,
        seed: u64,
        bootstraps: bool,
    ) -> MemberConfig {
        let initial_members = (1..=self.world.members).filter(|_| bootstraps);
        MemberConfig {
            id,
            version: VERSION,
            directory_id: 0,
            attributes: None,
            initial_members: initial_members
                .map(|id| (id, vec![format!("http://m{id}")]))
                .collect(),
            known_members: BTreeMap::new(),
            survey: Default::default(),
            heartbeat: self.world.heartbeat(),
            election_timeout: Duration::from_millis(self.world.election_ms),
            pre_vote: true,
            request_timeout: Duration::from_secs(3),
            snapshot_entries: self.world.snapshot_entries,
            catch_up_entries: self.world.catch_up_entries,
            checkpoint_wal_bytes: self.world.checkpoint_wal_bytes,
            values: ValueConfig::with_budget(1 << 30),
            checkpoint_entries: self.world.checkpoint_entries(),
            auto_compaction: match self.world.retention_ms {
                0 => AutoCompaction::Off,
                ms => AutoCompaction::Periodic(Duration::from_millis(ms)),
            },
            learners_max: 1,
            auto_promote_learners: self.world.auto_promote_learners > 0,
            avoids_leadership: false,
            strict_reconfiguration: true,
            comparison_interval: Some(COMPARISON_INTERVAL),
            limits: self.world.limits(),
            lease_record_interval: Some(LEASE_RECORD_INTERVAL),
            seed,
            // Random, as on a server, which does not count its starts.
            incarnation: u32::try_from(Rng::new(seed, "incarnation").between(0, u32::MAX.into()))
                .unwrap_or(incarnation),
        }
    }
}
