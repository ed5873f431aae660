//! Shows the reference what goes into and comes out of each member, and reports where they differ.

use std::collections::BTreeMap;
use std::rc::Rc;

use metastore_checkers::Failure;
use metastore_core::api::auth::Login;
use metastore_core::api::command::{Command, Request};
use metastore_core::api::error::RequestError;
use metastore_core::api::request::ClientRequest;
use metastore_core::member::admission::{
    self, Admission, AdmissionError, AdmissionLimits, Operation,
};
use metastore_core::member::{Input, Member, Output};
use metastore_core::raft::disk_op::DiskOp;
use metastore_core::raft::layout;
use metastore_core::raft::types::Entry;
use metastore_core::raft::types::command_of;
use metastore_core::state::published::Published;
use metastore_core::storage::wal::Record;
use metastore_model::Error;

use super::difference::{brief, same};
use super::responses::Pending;
use super::{describe, records};
use crate::cluster::{Cluster, Process};
use crate::faults::targeted;
use crate::runner::coverage;
use crate::story::event::Kind;

/// What the reference knows about one process.
#[derive(Default)]
pub(crate) struct Observed {
    /// The entries in its log that no member has applied yet, by index.
    entries: BTreeMap<u64, Entry>,
    /// By token.
    requests: BTreeMap<u64, Pending>,
    /// The logins that it has reported since its last view, by index.
    logins: BTreeMap<u64, Login>,
    /// The index at which its state was last compared.
    compared: Option<u64>,
}

impl Observed {
    /// A process that starts with these entries in its log.
    pub(crate) fn new(entries: &[Entry]) -> Self {
        let entries = entries
            .iter()
            .map(|it| (it.log_id.index(), it.clone()))
            .collect();
        Self {
            entries,
            ..Self::default()
        }
    }

    /// The first entries that only the log has so far, and the newest unanswered requests, for the report of a panic.
    pub(crate) fn unfinished(&self) -> impl Iterator<Item = String> {
        let commands = self
            .entries
            .iter()
            .filter_map(|(index, it)| Some((index, command_of(it)?)));
        let entries =
            commands.map(|(index, it)| format!("entry {index} in its log is {}", describe(it)));
        let requests = self
            .requests
            .values()
            .rev()
            .map(|it| format!("it has not answered {}", describe_request(&it.request)));
        entries.take(3).chain(requests.take(3))
    }
}

impl Cluster {
    /// Whether the reference applies to a member. Members that were corrupted on purpose are exempt.
    pub(crate) fn has_reference_for(&self, id: u64) -> bool {
        self.world.skips_reference == 0 && !self.divergence.affects(id)
    }

    /// Runs admission on a member, and compares its decision with the model's.
    pub(crate) fn admit(
        &self,
        process: &Process,
        operation: Operation<'_>,
        limits: &AdmissionLimits,
    ) -> Result<Admission, AdmissionError> {
        let (published, reference) = (process.published.borrow(), self.reference.borrow());
        let admitted = admission::admit(operation, &published, limits);
        if let Some(model) = reference
            .at(published.applied)
            .filter(|_| self.has_reference_for(process.id))
        {
            let found = match admitted.clone() {
                Err(AdmissionError::Invalid(error)) => Err(Error::of(error)),
                decision => Ok(decision),
            };
            if let Err(why) = same(
                "admission",
                &found,
                &model.admit(operation, &published, limits),
            ) {
                let request = match operation {
                    Operation::Command(command) | Operation::Batch(command) => describe(command),
                    read => brief(&read),
                };
                self.fail_at(
                    "reference",
                    process.id,
                    published.applied,
                    format!("{request}\n{why}"),
                );
            }
        }
        admitted
    }

    /// Called before a member handles an input.
    pub(crate) fn observe_input(&self, process: &Process, input: &Input) {
        if let (Input::Requests(requests), true) = (input, self.has_reference_for(process.id)) {
            let (mut reference, applied) = (
                self.reference.borrow_mut(),
                process.published.borrow().applied,
            );
            let pending = requests
                .iter()
                .map(|(token, it)| (*token, reference.register(it, applied)));
            process.observed.borrow_mut().requests.extend(pending);
        }
    }

    /// Called before an output of a member is performed.
    pub(crate) fn observe_output(self: &Rc<Self>, process: &Process, output: &Output) {
        if !self.has_reference_for(process.id) {
            return;
        }
        let (id, applied) = (process.id, process.published.borrow().applied);
        match output {
            Output::Disk(DiskOp::Write { records, .. }) => {
                for record in records {
                    if let Record::Entry { index, payload } = record
                        && *index >= self.reference.borrow().next_index()
                    {
                        let entry = layout::decode(payload).expect("the core has encoded it");
                        targeted::entry_appended(self, process, &entry);
                        process.observed.borrow_mut().entries.insert(*index, entry);
                    }
                }
            }
            Output::Login { index, login } => drop(
                process
                    .observed
                    .borrow_mut()
                    .logins
                    .insert(*index, login.clone()),
            ),
            Output::Publish(published) => self.observe_view(process, published),
            // A member that takes itself for corrupt rejects requests without an entry.
            Output::Response {
                result: Err(RequestError::Corrupt),
                ..
            } if self.divergence.reports.borrow().divergence.is_some() => {}
            Output::Response { token, result } => {
                let pending = process.observed.borrow_mut().requests.remove(token);
                let pending = pending.expect("a request has only one response");
                let checked = self
                    .reference
                    .borrow_mut()
                    .check_response(&pending, result, applied);
                if let Err(why) = checked {
                    let request = describe_request(&pending.request);
                    self.fail_at(
                        "reference",
                        id,
                        applied,
                        format!("its response to {request} is wrong:\n{why}"),
                    );
                }
            }
            _ => {}
        }
    }

    /// Compares the whole state of a member with the replica's, after the member has handled an input. The records are
    /// compared only now and then, because that reads all of them. In between, the `one-history` checker sees every
    /// change.
    pub(crate) fn observe_state(&self, process: &Process, member: &Member) {
        let applied = member.published().applied;
        let before = process.observed.borrow_mut().compared.replace(applied);
        if before == Some(applied) || !self.has_reference_for(process.id) {
            return;
        }
        let (reference, state) = (self.reference.borrow(), member.inspect().whole_state());
        let mut checked = reference.check_state(&state);
        let previous = before.and_then(|it| reference.at(it));
        let is_due = previous.is_none_or(|it| it.kv.compact_revision() != state.compact_revision)
            || before.map(|it| it / RECORDS_INTERVAL) != Some(applied / RECORDS_INTERVAL);
        if let Some(model) = state
            .applied
            .and_then(|it| reference.at(it))
            .filter(|_| is_due)
        {
            checked = checked.and_then(|()| records::check(&member.state_view().kv, &model.kv));
        }
        if let Err(why) = checked {
            self.fail_at("equal-states", process.id, applied, why);
        }
    }

    fn observe_view(&self, process: &Process, published: &Published) {
        let (id, applied) = (process.id, published.applied);
        if let Err(mut failure) = self.learn(process, applied) {
            failure.details = format!("m{id} is the first to apply an entry: {}", failure.details);
            return self.fail(failure);
        }
        let reference = self.reference.borrow();
        let mut checked = reference.check_published(published);
        for (index, login) in std::mem::take(&mut process.observed.borrow_mut().logins) {
            let same_login = |(command, _): (&Command, _)| {
                same("login", &Request::Login(login), command.request())
            };
            checked = checked.and(reference.command(index).map_or(Ok(()), same_login));
        }
        let listed = &process.published.borrow().compactions;
        if let (Some(model), Some(last)) = (reference.at(applied), published.compactions.last())
            && !listed.contains(last)
        {
            checked =
                checked.and_then(|()| records::check_compaction(&published.view, *last, &model.kv));
        }
        // A large delete must not be visible before its entry is applied.
        if let Some(model) = reference.at(applied).filter(|_| process.is_deleting.get()) {
            checked = checked.and_then(|()| records::check(&published.view, &model.kv));
        }
        if let Err(why) = checked {
            self.fail_at(
                "equal-states",
                id,
                applied,
                format!("its view is wrong:\n{why}"),
            );
        }
    }

    /// Passes the entries up to `applied` from the log of this process to the reference, unless it has them already.
    fn learn(&self, process: &Process, applied: u64) -> Result<(), Failure> {
        let (reference, entries) = (
            &mut *self.reference.borrow_mut(),
            &mut process.observed.borrow_mut().entries,
        );
        while applied > 0 && reference.next_index() <= applied {
            let index = reference.next_index();
            let missing = || Failure::new("reference", format!("entry {index} is not in its log"));
            let checked = reference.apply(entries.get(&index).ok_or_else(missing)?);
            self.trace
                .keep(None, || (Kind::Committed(index), reference.describe(index)));
            checked?;
            coverage::committed(
                self,
                reference.at(index.saturating_sub(1)),
                reference.command(index),
            );
            self.check_compaction(reference, index)?;
        }
        entries.retain(|index, _| *index >= reference.next_index());
        Ok(())
    }

    /// Reports that a member with this applied index differs from the reference.
    pub(crate) fn fail_at(&self, checker: &'static str, id: u64, applied: u64, why: String) {
        self.fail(Failure::new(
            checker,
            format!("m{id} at entry {applied}: {why}"),
        ));
    }
}

/// A request to a member, for reports.
pub(crate) fn describe_request(request: &ClientRequest) -> String {
    match request {
        ClientRequest::Propose(command) => describe(command),
        ClientRequest::Lock(lock) => describe(&lock.create),
        other => brief(other),
    }
}

/// The number of entries between two comparisons of all records.
const RECORDS_INTERVAL: u64 = 128;
