//! The reference: what a correct store would contain and answer at every index of the committed log.
//!
//! The simulator sees each entry when the first member applies it. It runs the entry through two things:
//!
//! - a [`Model`] of the whole replicated state, which is a separate implementation of the core's rules, and
//! - a [`Replica`], which is the core's own state machine on a member that never stops.
//!
//! The replica must agree with the model on every result and on everything that the model knows. Every member must then
//! agree with the replica on every field, including those that the model does not know. Requests of any client in any
//! state can thus be checked exactly, without the client having to keep track of anything.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};

use metastore_checkers::Failure;
use metastore_checkers::memberships::Configuration;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::error::{ApplyError, KvError, RequestError};
use metastore_core::api::response::CommandResponse;
use metastore_core::raft::replica::Replica;
use metastore_core::raft::types::Entry;
use metastore_core::raft::types::command_of;
use metastore_core::state::whole::WholeState;
use metastore_model::Error;

mod auth;
mod auto_compaction;
pub(crate) mod difference;
mod model;
mod observer;
pub(crate) mod reconfiguration;
mod records;
mod responses;
mod space;
mod states;
pub(crate) mod work;

use difference::{brief, same};
pub(crate) use model::Model;
pub(crate) use observer::{Observed, describe_request};
pub(crate) use records::{hash_kv, retained};
pub(crate) use space::is_nearly_full;

/// The result of a command. Errors are compared by their text, as clients compare them.
pub(crate) type Outcome = Result<CommandResponse, Error>;

/// The states after the committed entries.
#[derive(Default)]
pub(crate) struct Reference {
    replica: Replica,
    /// One for each index from `first` on.
    steps: VecDeque<Step>,
    first: u64,
    /// The model before the first entry.
    empty: Model,
    /// How many more entries each command may have, by fingerprint. Commands that members make are not listed.
    allowed: BTreeMap<u64, u64>,
    /// Whether a CORRUPT alarm is active, and all expiries that were proposed before it have been applied.
    expiries_stopped: bool,
}

/// An entry and the state after it.
struct Step {
    /// The command, its fingerprint and its result.
    command: Option<(Command, u64, Outcome)>,
    model: Model,
    state: WholeState,
}

impl Reference {
    /// The index of the first entry that no member has applied yet.
    pub(crate) fn next_index(&self) -> u64 {
        self.first + self.steps.len() as u64
    }

    /// The model after the last committed entry.
    pub(crate) fn newest(&self) -> &Model {
        self.steps.back().map_or(&self.empty, |it| &it.model)
    }

    /// The model at an applied index. Returns `None` for 0, which a member also publishes before the first entry, and
    /// for entries of earlier rounds.
    pub(crate) fn at(&self, index: u64) -> Option<&Model> {
        self.step(index).filter(|_| index > 0).map(|it| &it.model)
    }

    /// The command at an index, and its result.
    pub(crate) fn command(&self, index: u64) -> Option<(&Command, &Outcome)> {
        let (command, _, outcome) = self.step(index)?.command.as_ref()?;
        Some((command, outcome))
    }

    /// The models from `index` on.
    pub(crate) fn since(&self, index: u64) -> impl Iterator<Item = &Model> {
        let skipped = index.clamp(self.first, self.next_index()) - self.first;
        let skipped = usize::try_from(skipped).expect("an index into memory");
        self.steps.range(skipped..).map(|it| &it.model)
    }

    /// Discards all but the newest state, at the end of a round.
    pub(crate) fn forget(&mut self) {
        if self.steps.is_empty() {
            return;
        }
        self.first = self.next_index() - 1;
        self.steps.drain(..self.steps.len() - 1);
        self.steps[0].model.kv.forget_compacted();
        self.allowed.clear();
    }

    /// Applies the next committed entry to the replica and to the model, and compares them.
    fn apply(&mut self, entry: &Entry) -> Result<(), Failure> {
        let (index, mut model) = (self.next_index(), self.newest().clone());
        let (found, mut checked) = (self.replica.apply(entry), Ok(()));
        let command = command_of(entry).zip(found).map(|(command, found)| {
            // The model only estimates work. The members must still agree on this error, and nothing may change.
            let is_too_costly = found == Err(ApplyError::Kv(KvError::TooManyOperations));
            let found = found.map_err(|it| error_text(&it.into()));
            let expected = model.apply(index, command, is_too_costly);
            checked = same("result", &found, &expected);
            (command.clone(), fingerprint(command), found)
        });
        let membership = self.replica.membership();
        if membership.log_id().is_some_and(|it| it.index() == index) {
            model.change_membership(&Configuration::of(membership).expect("it has a log id"));
            checked = reconfiguration::check_step(&self.newest().members, &model.members);
        }
        let state = self.replica.state().whole();
        let checked = checked.and_then(|()| states::check_model(&state, &model, self.newest()));
        let counted = command.as_ref().map_or(Ok(()), |it| self.use_up(it.1));
        self.expiries_stopped &= model.is_corrupt();
        let stopped = match command_of(entry).map(Command::request) {
            Some(Request::LeaseExpire(_)) if self.expiries_stopped => {
                Err("no lease may expire during a CORRUPT alarm".into())
            }
            _ => Ok(()),
        };
        self.steps.push_back(Step {
            command,
            model,
            state,
        });
        let failure = |why| Failure::new("reference", format!("{}\n{why}", self.describe(index)));
        checked.and(counted).and(stopped).map_err(failure)
    }

    /// Counts an entry or a rejection against the times that a client has sent a command.
    fn use_up(&mut self, fingerprint: u64) -> Result<(), String> {
        if let Some(count) = self.allowed.get_mut(&fingerprint) {
            let left = count.checked_sub(1);
            *count = left.ok_or("it was applied twice, or both applied and rejected")?;
        }
        Ok(())
    }

    /// Says what a committed entry is, for reports.
    pub(crate) fn describe(&self, index: u64) -> String {
        match self.command(index) {
            Some((command, Ok(_))) => format!("entry {index} is {}", describe(command)),
            Some((command, Err(error))) => {
                format!(
                    "entry {index} is {}, which fails: {error}",
                    describe(command)
                )
            }
            None => format!("entry {index} is blank or a membership"),
        }
    }

    fn step(&self, index: u64) -> Option<&Step> {
        self.steps
            .get(usize::try_from(index.checked_sub(self.first)?).ok()?)
    }
}

/// A command with its caller, for reports.
pub(crate) fn describe(command: &Command) -> String {
    format!(
        "{} by {}",
        brief(command.request()),
        brief(command.caller())
    )
}

/// An error as it is compared. All quotas of the store have the same text, so the cause is appended.
pub(crate) fn error_text(error: &RequestError) -> Error {
    match error {
        RequestError::NoSpace(cause) => Error::of(format_args!("{error} ({})", brief(cause))),
        error => Error::of(error),
    }
}

/// Equal for equal requests of equal callers, whichever member has forwarded them.
fn fingerprint(command: &Command) -> u64 {
    let (mut hasher, mut bytes) = (
        DefaultHasher::new(),
        format!("{:?}", command.caller()).into_bytes(),
    );
    Request::encode(command.request(), &mut bytes);
    hasher.write(&bytes);
    hasher.finish()
}
