//! The state machine for openraft. It applies committed entries to the replicated state, one index at a time.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use openraft::LogIdOptionExt;
use openraft::entry::RaftEntry;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::TypeConfigExt;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use prost::Message;
use serde::{Deserialize, Serialize};

use self::waits::ApplyWaits;
use super::membership::MembershipConfig;
use super::outbox::SharedOutbox;
use super::types::{Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use crate::layout;
use crate::request_id::first_request_id;
use metastore_store::api::auth::Login;
use metastore_store::api::command::{Command, Origin, Request};
use metastore_store::api::lease::{self};
use metastore_store::config::MemoryShares;
use metastore_store::config::{MemberConfig, MemberLimits};
use metastore_store::mvcc::work::Work;
use metastore_store::mvcc::{Store, View, txn};
use metastore_store::sizes::Size;
use metastore_store::state::checkpoint::{
    BadMetadata, Checkpoint, EncodedMetadata, SnapshotMetadata,
};
use metastore_store::state::{LargeDelete, State, StateHasher, StateView};
use metastore_store::storage::plan::Plan;

#[cfg(test)]
mod tests;
mod waits;

/// The replicated state and its position in the log.
pub struct StateMachineData {
    /// The replicated state.
    pub state: State,
    /// The last entry that was applied to it.
    pub last_applied: Option<LogId>,
    /// The last membership that was applied.
    pub membership: StoredMembership,
    /// Leases that were created or removed since the member last took this list.
    pub affected_leases: Vec<i64>,
    /// Logins that were applied since the last published view, with their indexes.
    pub logins: Vec<(u64, Login)>,
    /// Whether a snapshot has replaced the state since the member last checked.
    pub replaced_by_snapshot: bool,
    /// Whether the member has finished starting. Until then, apply need not yield to other tasks.
    pub is_started: bool,
    /// Whether an entry is being applied in small steps on a copy of the state. Background compaction must pause
    /// meanwhile, because the copy would bring back what it removes.
    pub is_deleting: bool,
    /// Whether the members, their attributes or the term of the last entry may have changed since the member last
    /// checked.
    pub members_changed: bool,
    /// An index for which the leader wants a state hash. The hash is stored when that entry is applied.
    pub wanted_digest: Option<u64>,
    /// What apply is waiting for.
    pub waits: ApplyWaits,
    /// How the member's memory is divided.
    pub memory: MemoryShares,
    /// Hashes at indexes that are the same on every member, oldest first.
    digests: VecDeque<StateDigest>,
    hasher: RefCell<StateHasher>,
}

/// The state at one index: the content of a snapshot in memory.
#[derive(Clone)]
pub struct SnapshotData {
    /// The state, which shares its keys with the current one.
    pub view: Box<StateView>,
}

/// Entries between two stored hashes.
const DIGEST_INTERVAL: usize = 256;

/// The maximum number of stored hashes.
const DIGESTS_MAX: usize = 64;

/// A hash of the state at an index. Corruption checks compare it between members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateDigest {
    /// The index of the last entry that the hash covers.
    pub index: u64,
    /// The hash.
    pub digest: u32,
}

impl StateMachineData {
    pub(crate) fn new() -> Self {
        Self {
            state: State::new(),
            last_applied: None,
            membership: StoredMembership::default(),
            affected_leases: Vec::new(),
            logins: Vec::new(),
            replaced_by_snapshot: false,
            is_started: false,
            is_deleting: false,
            members_changed: true,
            wanted_digest: None,
            waits: ApplyWaits::default(),
            memory: MemoryShares::default(),
            digests: VecDeque::new(),
            hasher: RefCell::default(),
        }
    }

    /// The state machine data from a checkpoint.
    pub(crate) fn restore(store: Store, description: &[u8]) -> Result<Self, BadMetadata> {
        let (description, meta) = decode_metadata(description)?;
        let applied = meta.last_log_id.as_ref().map(LogId::index);
        Ok(Self::at(description.restore(store, applied)?, meta))
    }

    /// The data of a restored state and its position.
    pub(super) fn at(mut state: State, meta: SnapshotMeta) -> Self {
        state.set_non_voters(
            meta.last_membership
                .membership()
                .non_write_voter_ids()
                .collect(),
        );
        Self {
            state,
            last_applied: meta.last_log_id,
            membership: meta.last_membership,
            ..Self::new()
        }
    }

    /// Restores the data from `checkpoint`, or creates the empty data of a new member if there is none.
    pub fn of(checkpoint: Option<(Store, Vec<u8>)>) -> Result<Self, BadMetadata> {
        match checkpoint {
            Some((store, description)) => Self::restore(store, &description),
            None => Ok(Self::new()),
        }
    }

    /// The index of the last applied entry.
    pub fn applied(&self) -> Option<u64> {
        self.last_applied.map(|id| id.index())
    }

    /// Whether the last applied entry is of this term, so that all committed entries of earlier terms are applied.
    pub fn has_applied_term(&self, term: u64) -> bool {
        self.last_applied
            .is_some_and(|id| id.committed_leader_id().term == term)
    }

    pub(super) fn apply_membership(&mut self, log_id: LogId, membership: &MembershipConfig) {
        let before = self.membership.membership().nodes().map(|(id, _)| *id);
        let left = before.filter(|id| membership.get_node(id).is_none());
        let left: Vec<u64> = left.collect();
        let is_new = |id: &u64| self.membership.membership().get_node(id).is_none();
        self.state
            .add_members(membership.nodes().map(|(id, _)| *id).filter(is_new));
        self.state.remove_members(log_id.index(), &left);
        self.state
            .readmit_members(membership.nodes().map(|(id, _)| *id));
        self.state
            .set_non_voters(membership.non_write_voter_ids().collect());
        self.state.end_alarms();
        self.membership = StoredMembership::new(Some(log_id), membership.clone());
        self.members_changed = true;
    }

    /// A copy of the state for the disk. It takes O(1), because the keys are shared and not copied.
    pub fn checkpoint(&self, plan: Plan) -> Option<Checkpoint> {
        let index = self.applied()?;
        let (view, description) = describe(&self.meta(), self.state.view());
        Some(Checkpoint {
            index,
            view,
            description,
            awaited: false,
            plan: plan.into(),
        })
    }

    fn record_digest(&mut self, index: u64) {
        let interval = Size::DigestInterval.or(DIGEST_INTERVAL) as u64;
        let is_wanted = self.wanted_digest == Some(index);
        if !Size::DigestInterval.counted(index.is_multiple_of(interval)) && !is_wanted {
            return;
        }
        if Size::Digests.is_reached(self.digests.len(), DIGESTS_MAX) {
            self.digests.pop_front();
        }
        self.digests.push_back(StateDigest {
            index,
            digest: self.compared_hash(),
        });
    }

    fn compared_hash(&self) -> u32 {
        self.hasher.borrow_mut().hash(&self.state)
    }

    /// The hash at the applied index, even if no member stores a hash at that index. Idle members have the same applied
    /// index.
    fn current_digest(&self) -> Option<StateDigest> {
        self.last_applied.map(|at| StateDigest {
            index: at.index(),
            digest: self.compared_hash(),
        })
    }

    /// The newest stored hashes and the current one, oldest first.
    pub fn newest_digests(&self, count: usize) -> Vec<StateDigest> {
        let now = self.current_digest();
        let before = |digest: &&StateDigest| now.is_none_or(|now| digest.index < now.index);
        let digests: Vec<StateDigest> = self.digests.iter().filter(before).copied().collect();
        let skipped = (digests.len() + 1).saturating_sub(count);
        digests.into_iter().skip(skipped).chain(now).collect()
    }

    /// This member's hashes at the indexes of `digests`, where it still has them.
    pub fn digests_at(&self, digests: &[StateDigest]) -> Vec<StateDigest> {
        let now = self.current_digest();
        let before = |digest: &&StateDigest| now.is_none_or(|now| digest.index < now.index);
        let wanted = |own: &StateDigest| digests.iter().any(|digest| digest.index == own.index);
        let remembered = self.digests.iter().filter(before).copied();
        remembered.chain(now).filter(wanted).collect()
    }

    pub(super) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last_applied,
            last_membership: self.membership.clone(),
        }
    }

    /// Replaces the state with a durable snapshot at `index`.
    fn install(&mut self, meta: &SnapshotMeta, data: &SnapshotData, index: u64) {
        let applied = self.last_applied.index();
        assert!(Some(index) >= applied, "a snapshot undoes no entry");
        let old = self.state.kv();
        let released_bytes = old.view.released_bytes + old.peak_bytes();
        *self = Self {
            replaced_by_snapshot: true,
            is_started: true,
            memory: self.memory,
            ..Self::at(State::from_view(&data.view, index), meta.clone())
        };
        self.state.kv_mut().view.released_bytes = released_bytes;
    }

    /// A snapshot of the current state. It shares the keys, and so copies none.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot {
            meta: self.meta(),
            snapshot: SnapshotData {
                view: Box::new(self.state.view()),
            },
        }
    }
}

pub(crate) fn position_of(description: &[u8]) -> Result<Option<LogId>, BadMetadata> {
    let (_, meta) = decode_metadata(description)?;
    Ok(meta.last_log_id)
}

/// Decodes the metadata of a checkpoint, and raft's part of it.
pub(super) fn decode_metadata(
    bytes: &[u8],
) -> Result<(EncodedMetadata, SnapshotMeta), BadMetadata> {
    let metadata = EncodedMetadata::decode(bytes).map_err(|e| BadMetadata(e.to_string()))?;
    let meta = layout::decode(&metadata.meta).map_err(|e| BadMetadata(e.to_string()))?;
    Ok((metadata, meta))
}

/// The snapshot from a checkpoint.
pub(super) fn snapshot_from(store: Store, description: &[u8]) -> Result<Snapshot, BadMetadata> {
    Ok(StateMachineData::restore(store, description)?.snapshot())
}

/// Splits a state into its keys and everything else.
pub(super) fn describe(meta: &SnapshotMeta, view: StateView) -> (View, SnapshotMetadata) {
    view.into_checkpoint(layout::encode(meta))
}

/// The state machine that openraft drives.
pub struct StateMachine {
    id: u64,
    /// The incarnation of the member.
    incarnation: u32,
    data: Rc<RefCell<StateMachineData>>,
    outbox: SharedOutbox,
    /// Whether openraft has built or installed a snapshot. It does not matter which one, because a newer one serves as
    /// well. Keeping an old root would keep everything alive that was replaced since.
    has_snapshot: Rc<Cell<bool>>,
    limits: MemberLimits,
    /// How often an entry that lacks a value looks for it again.
    repair_interval: Duration,
    /// The work of the entries in this batch since the last pause.
    work: u64,
}

/// Builds an in-memory snapshot. This copies one root pointer, regardless of the size of the state.
pub struct Builder {
    /// The state between two batches of entries. openraft does not know yet that later entries are applied.
    snapshot: Snapshot,
    has_snapshot: Rc<Cell<bool>>,
}

/// More proposals than one incarnation makes: at a hundred thousand per second they last ninety years. The numbers of
/// other incarnations are further away, except for one in 65,536. For those, responses are made that no client needs.
const PROPOSALS_PER_INCARNATION: u64 = 1 << 48;

/// A transaction with more ranges than this waits for background compaction.
const RANGES_BEFORE_COMPACTION: usize = 64;

impl StateMachine {
    /// A state machine that applies entries to the shared data.
    pub fn new(
        config: &MemberConfig,
        data: Rc<RefCell<StateMachineData>>,
        outbox: SharedOutbox,
    ) -> Self {
        let has_snapshot = data.borrow().last_applied.is_some();
        data.borrow_mut().memory = config.memory();
        Self {
            id: config.id,
            incarnation: config.incarnation,
            data,
            outbox,
            has_snapshot: Rc::new(Cell::new(has_snapshot)),
            limits: config.limits,
            repair_interval: config.heartbeat,
            work: 0,
        }
    }

    /// Applies an entry that deletes many keys, in small steps on a copy of the state, until the result can be made
    /// visible. None for any other entry.
    async fn prepare_large_delete(
        &mut self,
        entry: &Entry,
        with_response: bool,
    ) -> Option<LargeDelete> {
        let EntryPayload::Normal(command) = &entry.payload else {
            return None;
        };
        let keys = usize::try_from(self.limits.apply_work / Work::WRITE).unwrap_or(usize::MAX);
        let mut delete = {
            let mut data = self.data.borrow_mut();
            let delete = data
                .state
                .begin_large_delete(command, with_response, keys)?;
            data.is_deleting = true;
            delete
        };
        while delete.delete_some(keys) {
            self.pause().await;
            self.await_readers().await;
        }
        self.data.borrow_mut().is_deleting = false;
        Some(delete)
    }

    /// Whether an entry has to wait until more compacted records are removed. No result depends on this.
    ///
    /// Those records count against no quota, so a write waits while they leave it no memory. They do not count as work
    /// either, so a transaction waits that would have to skip them many times.
    fn waits_for_compaction(&self, entry: &Entry) -> bool {
        let data = self.data.borrow();
        let (kv, EntryPayload::Normal(command)) = (data.state.kv(), &entry.payload) else {
            return false;
        };
        if kv.is_compaction_finished() {
            return false;
        }
        let compacted_bytes = kv.bytes_in_use().saturating_sub(kv.retained_bytes());
        // Large values have their own budget. Their share of the compacted records is assumed to be that of the others.
        let compacted_bytes =
            compacted_bytes / (kv.retained_bytes() / kv.index_record_bytes().max(1)).max(1);
        let lacks_memory =
            data.state.usage().memory_bytes + compacted_bytes > data.memory_bytes_max();
        match command.request() {
            Request::Put(_) => lacks_memory,
            Request::Txn(txn) => {
                lacks_memory
                    || Size::RangesBeforeCompaction
                        .is_exceeded(txn::ranges(txn), RANGES_BEFORE_COMPACTION)
            }
            _ => false,
        }
    }

    async fn await_compaction(&mut self, entry: &Entry) {
        while self.waits_for_compaction(entry) {
            if self.data.borrow().is_started {
                self.pause().await;
            } else {
                self.data.borrow_mut().state.remove_compacted(usize::MAX);
            }
        }
    }

    /// Lets other tasks of the member run. Otherwise other members could miss its heartbeats, and reads would wait
    /// while entries are applied.
    async fn pause(&mut self) {
        if self.data.borrow().is_started {
            TypeConfig::sleep(self.limits.apply_pause).await;
        }
    }

    /// Applies an entry, or makes a prepared large delete visible.
    fn apply_entry(&mut self, entry: &Entry, with_response: bool, deleted: Option<LargeDelete>) {
        let mut data = self.data.borrow_mut();
        let log_id = entry.log_id();
        let before = data.last_applied.replace(log_id);
        assert!(before.index() < Some(log_id.index()), "apply goes forward");
        match &entry.payload {
            EntryPayload::Normal(command) => {
                let index = log_id.index();
                let response = match deleted {
                    Some(deleted) => data.state.finish_large_delete(index, deleted),
                    None if with_response => data.state.apply(index, command),
                    None => data.state.apply_without_response(index, command),
                };
                let affected_lease = lease::affected_lease(command.request());
                data.affected_leases.extend(affected_lease);
                match command.request() {
                    Request::Login(login) if data.is_started => {
                        data.logins.push((index, login.clone()))
                    }
                    Request::Publish(_) => data.members_changed = true,
                    _ => {}
                }
                self.outbox.borrow_mut().set_response(response);
            }
            EntryPayload::Blank => {
                data.state.skip(log_id.index());
                data.members_changed = true;
            }
            EntryPayload::Membership(membership) => data.apply_membership(log_id, membership),
        }
        data.record_digest(log_id.index());
        self.work += data.state.take_work();
    }

    /// Responds to a client of this member whose proposal was made by another member.
    fn respond_to_own_client(&self, command: &Command, log_id: LogId) {
        if let Some(origin) = command.origin().filter(|it| it.member == self.id) {
            let mut outbox = self.outbox.borrow_mut();
            outbox.finish_applied(origin.number, log_id.index());
        }
    }

    /// Whether a client of this member may wait for the response to an entry.
    fn needs_response(&self, entry: &Entry, has_responder: bool) -> bool {
        match &entry.payload {
            EntryPayload::Normal(command) => match command.origin() {
                None => has_responder,
                Some(origin) => self.is_own_proposal(origin),
            },
            EntryPayload::Blank | EntryPayload::Membership(_) => false,
        }
    }

    /// Whether this proposal comes from this incarnation of this member, so that a client may wait for it.
    ///
    /// A starting member has no clients, and cannot load the values of a response. So it must not mistake the numbers of an
    /// earlier incarnation for its own.
    fn is_own_proposal(&self, origin: Origin) -> bool {
        let since = origin
            .number
            .wrapping_sub(first_request_id(self.incarnation));
        origin.member == self.id
            && since < PROPOSALS_PER_INCARNATION
            && self.data.borrow().is_started
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        self.has_snapshot.set(true);
        Ok(self.snapshot.clone())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let data = self.data.borrow();
        Ok((data.last_applied, data.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        self.work = 0;
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let mut with_response = self.needs_response(&entry, responder.is_some());
            self.await_compaction(&entry).await;
            let mut loaded = Vec::new();
            if self.may_wait() {
                self.await_memory(&entry).await;
                self.await_values(&entry, &mut with_response, &mut loaded)
                    .await;
                // A client of a skipped entry gets a timeout, as it does after any other snapshot.
                if self.data.borrow_mut().skip_for_snapshot(entry.index()) {
                    continue;
                }
            }
            let deleted = self.prepare_large_delete(&entry, with_response).await;
            self.apply_entry(&entry, with_response, deleted);
            for evicted in loaded {
                self.data.borrow_mut().state.kv_mut().replace(evicted);
            }
            match (responder, &entry.payload) {
                (Some(responder), _) => responder.send(()),
                (None, EntryPayload::Normal(command)) => {
                    self.respond_to_own_client(command, entry.log_id())
                }
                (None, EntryPayload::Blank | EntryPayload::Membership(_)) => {}
            }
            self.outbox.borrow_mut().clear_response();
            if self.work >= self.limits.apply_work {
                self.work = 0;
                self.pause().await;
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            snapshot: self.data.borrow().snapshot(),
            has_snapshot: Rc::clone(&self.has_snapshot),
        }
    }

    /// The snapshot is already durable, see `snapshot_install.rs`.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        data: SnapshotData,
    ) -> Result<(), io::Error> {
        let index = meta
            .last_log_id
            .map(|id| id.index())
            .ok_or_else(|| io::Error::other("the snapshot is empty"))?;
        self.data.borrow_mut().install(meta, &data, index);
        self.has_snapshot.set(true);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        Ok(self
            .has_snapshot
            .get()
            .then(|| self.data.borrow().snapshot()))
    }
}
