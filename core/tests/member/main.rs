//! Whole members on a simulated network and disk. There are no sockets, and the clock jumps to the next timeout.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use metastore_proto::etcdserverpb::{CompactionRequest, PutRequest};

use self::client::Proposal;
use metastore_core::api::command::Command;
use metastore_core::api::command::Request;
use metastore_core::api::error::RequestError;
use metastore_core::api::lease::LeaseResponse;
use metastore_core::api::response::{CommandResponse, MemberInfo};
use metastore_core::config::AutoCompaction;
use metastore_core::config::MemberConfig;
use metastore_core::member::*;
use metastore_core::raft::disk_op::DiskOp;
use metastore_core::raft::message::{Body, Forwarded, MessageKind, PeerMessage};
use metastore_core::raft::network::{Reply, Request as PeerRequest};
use metastore_core::raft::types::{Entry, LogId, Vote};
use metastore_core::raft::{RecoveredLog, layout, position_of};
use metastore_core::storage::checkpoint::{self, Encoder};
use metastore_core::storage::directories::Directories;
use metastore_core::storage::wal::Record;

/// The durable contents of a disk.
#[derive(Default, Clone)]
struct Disk {
    vote: Option<Vote>,
    entries: BTreeMap<u64, Entry>,
    /// The commit index in the log.
    committed: Option<LogId>,
    checkpoint: Option<Vec<u8>>,
    directories: Directories,
}

impl Disk {
    fn write(&mut self, records: Vec<Record>) {
        for record in records {
            match record {
                Record::Entry { index, payload } => {
                    self.entries.insert(
                        index,
                        layout::decode(&payload).expect("an entry that this test wrote"),
                    );
                }
                Record::Vote(vote) => {
                    self.vote = Some(layout::decode(&vote).expect("a vote that this test wrote"))
                }
                Record::TruncateFrom { index } => drop(self.entries.split_off(&index)),
                Record::Committed(id) => {
                    self.committed = Some(layout::decode(&id).expect("an id that this test wrote"));
                }
                Record::Purge { .. }
                | Record::Opened
                | Record::Closed
                | Record::SegmentBegin { .. }
                | Record::SegmentEnd { .. } => {}
            }
        }
    }

    /// Forces a new cluster with the history id 7 on the member with this id.
    fn force(&mut self, id: u64) {
        let Recovered {
            checkpoint,
            mut log,
            ..
        } = self.recovered();
        let metadata = checkpoint.as_ref().map(|it| &*it.1);
        let lineage = metastore_core::raft::lineage_of(&log, metadata).expect("good metadata");
        let force = metastore_core::raft::Force {
            member_id: id,
            peer_urls: vec![format!("http://127.0.0.1:{id}")],
            has_given_urls: true,
        };
        self.write(metastore_core::raft::force_new_cluster(
            &mut log, lineage, &force, 7,
        ));
    }

    fn recovered(&self) -> Recovered {
        let checkpoint = self
            .checkpoint
            .as_ref()
            .map(|bytes| checkpoint::decode(bytes).expect("a checkpoint that this test wrote"));
        let purged = checkpoint
            .as_ref()
            .and_then(|(_, about)| position_of(about).expect("a good description"));
        let first = purged.map_or(0, |id| id.index() + 1);
        Recovered {
            checkpoint,
            log: RecoveredLog {
                vote: self.vote,
                purged,
                entries: self.entries.range(first..).map(|e| e.1.clone()).collect(),
                ..RecoveredLog::default()
            },
            directories: self.directories.clone(),
        }
    }
}

/// A cluster: the members, their disks, the messages between them, and one clock.
struct Cluster {
    now: Duration,
    members: BTreeMap<u64, Member>,
    disks: BTreeMap<u64, Disk>,
    wire: VecDeque<(u64, u64, PeerMessage)>,
    cut_off: Vec<u64>,
    /// Links that drop all messages, as sender and receiver.
    cut_links: Vec<(u64, u64)>,
    /// Requests that arrived while links were cut. A lost reply breaks the connection, which both ends notice.
    requests: BTreeMap<(u64, u64), PeerMessage>,
    /// A member whose checkpoints a test confirms, and its unconfirmed ones.
    manual_checkpoints: Option<u64>,
    unconfirmed: Vec<u64>,
    /// For each checkpoint, whether raft waits for it.
    awaited: Vec<bool>,
    /// Whether the last checkpoint was planned under load.
    was_under_load: bool,
    answers: BTreeMap<u64, Result<CommandResponse, RequestError>>,
    /// The last published revision of each member.
    visible_revisions: BTreeMap<u64, i64>,
    /// How often each member has published.
    publications: BTreeMap<u64, usize>,
    /// The leaders that each member has published: time, term, leader.
    leaders: BTreeMap<u64, Vec<(Duration, u64, Option<u64>)>>,
    /// The published revision when a proposal or a read was answered.
    visible_when_answered: BTreeMap<u64, i64>,
    reads: BTreeMap<u64, Result<(), RequestError>>,
    lease_answers: BTreeMap<u64, Result<LeaseResponse, RequestError>>,
    membership_answers: BTreeMap<u64, Result<Arc<[MemberInfo]>, RequestError>>,
    transfer_answers: BTreeMap<u64, Result<(), RequestError>>,
    /// The members that have stopped because they were removed, in this order.
    removed: Vec<u64>,
    /// The members that have stopped because their leader lacks entries.
    diverged: Vec<u64>,
    /// The members that have stopped because they had another data directory before.
    lost_directory: Vec<u64>,
    /// The receivers of withheld snapshots, each with the voter that differs.
    withheld: Vec<(u64, u64)>,
    corrupt: Vec<u64>,
    corruption_cleared: Vec<u64>,
    /// The learners that leaders have promoted without a request.
    promoted: Vec<u64>,
    /// The questions of the survey, as sender and URL.
    asked: BTreeSet<(u64, String)>,
    /// The chunks of each snapshot that arrived.
    snapshots: BTreeMap<u64, Vec<u64>>,
    /// Whether forwarded requests and their results are lost.
    drops_forwarded: bool,
    /// A member that neither sends nor receives state hashes.
    mute: Option<u64>,
    /// Whether chunks wait until a test delivers them.
    slow: bool,
    waiting_chunks: VecDeque<(u64, u64, PeerMessage)>,
    /// The number of replies to snapshots that will be lost.
    lost_snapshot_replies: usize,
    /// The latency of each message, and those in flight: arrival, sender, receiver.
    latency: Duration,
    in_flight: VecDeque<(Duration, u64, u64, PeerMessage)>,
    /// The number of appends, including heartbeats.
    appends: usize,
    /// The number of all messages.
    messages: usize,
    /// The longest message with results of proposals, and the messages with responses to lease requests.
    result_bytes_max: usize,
    lease_responses: Vec<PeerMessage>,
    /// A member that gets heartbeats, but no entries.
    starved: Option<u64>,
    /// The appends that it has not got.
    missed_appends: VecDeque<(u64, u64, PeerMessage)>,
    /// Whether messages are reordered.
    reorders: bool,
    rng_state: u64,
}

fn settings(id: u64, of: u64, incarnation: u32) -> MemberConfig {
    MemberConfig {
        initial_members: (1..=of)
            .map(|id| (id, vec![format!("http://127.0.0.1:{id}")]))
            .collect(),
        seed: id * 1000 + u64::from(incarnation),
        incarnation,
        ..MemberConfig::usual(id)
    }
}

/// A message of a peer whose data directory has the usual id.
fn from_peer(from: u64, message: PeerMessage) -> Input {
    Input::Peer {
        from,
        directory: from,
        message,
    }
}

impl Cluster {
    fn new(size: u64) -> Self {
        let mut cluster = Self {
            now: Duration::ZERO,
            members: BTreeMap::new(),
            disks: (1..=size).map(|id| (id, Disk::default())).collect(),
            wire: VecDeque::new(),
            cut_off: Vec::new(),
            cut_links: Vec::new(),
            requests: BTreeMap::new(),
            manual_checkpoints: None,
            unconfirmed: Vec::new(),
            awaited: Vec::new(),
            was_under_load: false,
            answers: BTreeMap::new(),
            visible_revisions: BTreeMap::new(),
            publications: BTreeMap::new(),
            leaders: BTreeMap::new(),
            visible_when_answered: BTreeMap::new(),
            reads: BTreeMap::new(),
            lease_answers: BTreeMap::new(),
            membership_answers: BTreeMap::new(),
            transfer_answers: BTreeMap::new(),
            removed: Vec::new(),
            diverged: Vec::new(),
            lost_directory: Vec::new(),
            withheld: Vec::new(),
            corrupt: Vec::new(),
            corruption_cleared: Vec::new(),
            promoted: Vec::new(),
            asked: BTreeSet::new(),
            snapshots: BTreeMap::new(),
            slow: false,
            waiting_chunks: VecDeque::new(),
            lost_snapshot_replies: 0,
            drops_forwarded: false,
            mute: None,
            latency: Duration::ZERO,
            in_flight: VecDeque::new(),
            appends: 0,
            messages: 0,
            result_bytes_max: 0,
            lease_responses: Vec::new(),
            starved: None,
            missed_appends: VecDeque::new(),
            reorders: false,
            rng_state: 1,
        };
        for id in 1..=size {
            cluster.start(id, size, 0);
        }
        cluster
    }

    fn start(&mut self, id: u64, of: u64, incarnation: u32) {
        self.start_with(settings(id, of, incarnation));
    }

    fn start_with(&mut self, settings: MemberConfig) {
        let id = settings.id;
        let recovered = self.disks.entry(id).or_default().recovered();
        let member = Member::new(settings, recovered, self.now).expect("a good checkpoint");
        self.members.insert(id, member);
        self.settle();
    }

    fn handle(&mut self, id: u64, input: Input) {
        let now = self.now;
        if let Some(member) = self.members.get_mut(&id) {
            member.handle(now, input);
        }
        self.settle();
    }

    /// Performs all outputs and delivers all messages until nothing is left.
    fn settle(&mut self) {
        loop {
            let mut busy = false;
            for id in self.members.keys().copied().collect::<Vec<u64>>() {
                busy |= self.drain(id);
            }
            let next = match self.reorders {
                true => self.draw(),
                false => 0,
            };
            let Some((from, to, message)) = self.wire.remove(next) else {
                if busy || self.wait_a_microsecond() {
                    continue;
                }
                return;
            };
            let lost = self.cut_off.contains(&from)
                || self.cut_off.contains(&to)
                || self.cut_links.contains(&(from, to));
            let now = self.now;
            if let (Body::Request(PeerRequest::Chunk(chunk)), false) = (&message.body, lost) {
                let chunks = self.snapshots.entry(chunk.transfer).or_default();
                chunks.push(chunk.number);
            }
            if !self.cut_links.is_empty() {
                self.track_request(lost, from, to, &message);
            }
            let directory = self
                .members
                .get(&from)
                .map_or(from, |it| it.inspect().config().directory_id);
            match self.members.get_mut(&to) {
                Some(member) if !lost => member.handle(
                    now,
                    Input::Peer {
                        from,
                        directory,
                        message,
                    },
                ),
                _ => self.unreachable(from, message),
            }
        }
    }

    fn track_request(&mut self, lost: bool, from: u64, to: u64, message: &PeerMessage) {
        match &message.body {
            Body::Request(_) if !lost => {
                self.requests.insert((from, message.call), message.clone());
            }
            Body::Reply(_) if lost => {
                if let Some(request) = self.requests.remove(&(to, message.call)) {
                    self.unreachable(to, request);
                }
            }
            _ => {}
        }
    }

    fn unreachable(&mut self, sender: u64, message: PeerMessage) {
        let (now, reason) = (self.now, "cut off".into());
        if let Some(member) = self.members.get_mut(&sender) {
            member.handle(now, Input::PeerUnreachable { message, reason });
        }
    }

    /// Raft collects confirmations for a microsecond. Lets only timeouts of this length pass.
    fn wait_a_microsecond(&mut self) -> bool {
        let soon = self.now + Duration::from_micros(1);
        let next = self
            .members
            .values()
            .filter_map(Member::poll_timeout)
            .filter(|at| *at > self.now)
            .min();
        let Some(next) = next.filter(|at| *at <= soon) else {
            return false;
        };
        self.now = next;
        for member in self.members.values_mut() {
            member.handle(next, Input::Tick);
        }
        true
    }

    fn drain(&mut self, id: u64) -> bool {
        let mut busy = false;
        while let Some(output) = self.members.get_mut(&id).and_then(Member::poll_output) {
            busy = true;
            match output {
                Output::Login { .. } | Output::AttributesPublished => {}
                Output::Ask { urls, .. } => self.asked.extend(urls.into_iter().map(|it| (id, it))),
                Output::Disk(DiskOp::Write {
                    ticket, records, ..
                }) => {
                    self.disks.entry(id).or_default().write(records);
                    let now = self.now;
                    let written = Input::Written {
                        up_to: ticket,
                        result: Ok(()),
                    };
                    self.members
                        .get_mut(&id)
                        .expect("it has just spoken")
                        .handle(now, written);
                }
                Output::Disk(DiskOp::Directories(directories)) => {
                    self.disks.entry(id).or_default().directories = directories;
                }
                Output::Disk(DiskOp::Checkpoint(checkpoint)) => {
                    let now = self.now;
                    self.awaited.push(checkpoint.awaited);
                    self.was_under_load = checkpoint.plan.is_under_load;
                    let about = checkpoint.description.encode();
                    let bytes = Encoder::new(checkpoint.view, &about).flatten().collect();
                    self.disks.entry(id).or_default().checkpoint = Some(bytes);
                    if self.manual_checkpoints == Some(id) {
                        self.unconfirmed.push(checkpoint.index);
                        continue;
                    }
                    let durable = Input::Checkpointed {
                        index: checkpoint.index,
                        result: Ok(1),
                        files: None,
                    };
                    self.members
                        .get_mut(&id)
                        .expect("it has just spoken")
                        .handle(now, durable);
                }
                Output::Disk(DiskOp::DropCovered { .. }) | Output::Compacted { .. } => {}
                Output::Publish(published) => {
                    self.visible_revisions.insert(id, published.view.revision());
                    *self.publications.entry(id).or_default() += 1;
                    let (term, leader) = (published.term, published.leader);
                    let named = self.leaders.entry(id).or_default();
                    if named.last().is_none_or(|it| (it.1, it.2) != (term, leader)) {
                        named.push((self.now, term, leader));
                    }
                }
                Output::Send { to, message } => self.send(id, to, message),
                Output::Response { token, result } => self.record_response(id, token, result),
                Output::Stop(Stop::Removed) => self.removed.push(id),
                Output::Stop(Stop::Diverged { .. } | Stop::Disputed { .. }) => {
                    self.diverged.push(id)
                }
                Output::Stop(Stop::LostDirectory { .. }) => self.lost_directory.push(id),
                Output::Report(report) => self.record_report(id, report),
                Output::Directories(_) | Output::Findings(_) => {}
                _ => unreachable!("all values and entries are in memory"),
            }
        }
        busy
    }

    fn record_report(&mut self, id: u64, report: Report) {
        match report {
            Report::SnapshotWithheld { target, differs } => self.withheld.push((target, differs)),
            Report::LockKeyCleanupFailed(_) | Report::LeaderGone(_) | Report::HandsOver(_) => {}
            Report::LearnerPromoted(learner) => self.promoted.push(learner),
            Report::Corrupt { .. } => self.corrupt.push(id),
            Report::CorruptionCleared => self.corruption_cleared.push(id),
            _ => unreachable!("all values are in memory"),
        }
    }

    /// The position of a random message.
    fn draw(&mut self) -> usize {
        self.rng_state = self
            .rng_state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        usize::try_from(self.rng_state >> 33).unwrap_or(0) % self.wire.len().max(1)
    }

    fn send(&mut self, from: u64, to: u64, message: PeerMessage) {
        self.messages += 1;
        if self.lost_snapshot_replies > 0 && matches!(message.body, Body::Reply(Reply::Snapshot(_)))
        {
            self.lost_snapshot_replies -= 1;
            return;
        }
        if self.drops_forwarded && matches!(message.body, Body::Forwarded(_)) {
            return;
        }
        if self.starved == Some(to) && message.is_bulk() {
            return self.missed_appends.push_back((from, to, message));
        }
        let compares = matches!(message.body, Body::Request(PeerRequest::Compare(_)));
        if compares && [Some(from), Some(to)].contains(&self.mute) {
            return;
        }
        self.appends += usize::from(message.kind() == MessageKind::Append);
        if let Body::Forwarded(Forwarded::ProposalResults(_)) = message.body {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            self.result_bytes_max = self.result_bytes_max.max(bytes.len());
        }
        if let Body::Forwarded(Forwarded::LeaseResponses(_)) = message.body {
            self.lease_responses.push(message.clone());
        }
        if !self.latency.is_zero() {
            let at = self.now + self.latency;
            return self.in_flight.push_back((at, from, to, message));
        }
        let chunk = matches!(message.body, Body::Request(PeerRequest::Chunk(_)));
        let queue = match chunk && self.slow && !self.cut_off.contains(&to) {
            true => &mut self.waiting_chunks,
            false => &mut self.wire,
        };
        queue.push_back((from, to, message));
    }

    /// Lets time pass, from timeout to timeout.
    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        // A member with far more timeouts is in an endless loop.
        let mut rings_left = 10_000 + 20_000 * time.as_secs();
        loop {
            rings_left = rings_left.checked_sub(1).expect("timeouts are rare");
            let next = self
                .members
                .values()
                .filter_map(Member::poll_timeout)
                .chain(self.in_flight.front().map(|message| message.0))
                .min()
                .unwrap_or(end);
            self.now = next.min(end).max(self.now);
            let now = self.now;
            let here = |message: &mut (Duration, u64, u64, PeerMessage)| message.0 <= now;
            while let Some((_, from, to, message)) = self.in_flight.pop_front_if(here) {
                self.wire.push_back((from, to, message));
            }
            for member in self.members.values_mut() {
                if member.poll_timeout().is_some_and(|at| at <= now) {
                    member.handle(now, Input::Tick);
                }
            }
            self.settle();
            if self.now >= end {
                return;
            }
        }
    }

    fn leader(&self) -> Option<u64> {
        let connected = self
            .members
            .iter()
            .filter(|(id, _)| !self.cut_off.contains(id));
        connected
            .filter(|(id, m)| m.published().leader == Some(**id))
            .map(|(id, _)| *id)
            .next()
    }

    fn put(&mut self, at: u64, token: u64, key: &str) {
        let put = PutRequest {
            key: key.into(),
            value: b"v".to_vec(),
            ..PutRequest::default()
        };
        let command = Request::Put(put).into();
        self.handle(at, client::propose(vec![Proposal { token, command }]));
    }
}

mod avoided_leadership;
mod awaited_results;
mod basics;
mod check_quorum;
mod checkpoints;
mod client;
mod compactions;
mod condition;
mod corruption_check;
mod crash_hints;
mod divergence;
mod force_new_cluster;
mod forwarded_changes;
mod large_deletes;
mod latency;
mod leader_transfer;
mod learner_promotion;
mod leases;
mod lock_keys;
mod member_discovery;
mod membership;
mod memory_quota;
mod partitions;
mod peer_directories;
mod proposals;
mod read_index;
mod responses;
mod snapshots;
mod survey;
mod upgrades;
mod wal_stall;
