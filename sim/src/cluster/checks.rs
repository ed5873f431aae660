//! The hooks through which the checkers observe members and clients while a cluster runs.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use metastore_core::member::Member;
use metastore_core::raft::types::Vote;
use metastore_core::state::published::Published;

use crate::cluster::{Cluster, Process};
use crate::contract::Contract;
use crate::runner::sometimes::Situation;
use crate::runner::trace::now;
use crate::story::event::Kind;
use metastore_checkers::Failure;
use metastore_checkers::corruption::Report;
use metastore_checkers::deadlines::{self, Unanswered};
use metastore_checkers::leftovers;
use metastore_checkers::model::Op;
use metastore_checkers::waste;

impl Cluster {
    /// Records that a vote is durable on a member's disk. In openraft, a committed vote names the leader, which need
    /// not be the candidate that the member voted for.
    pub(crate) fn vote_synced(&self, id: u64, vote: &Vote) {
        let candidate = vote.leader_id.voted_for;
        if !vote.committed || candidate == id {
            let mut checkers = self.checkers.borrow_mut();
            checkers
                .memberships
                .vote(id, vote.leader_id.term, candidate);
        }
    }

    /// Checks the candidate of a vote that a member is about to write. A member also writes a vote when it merely
    /// learns of a leader, which does not count as granting one.
    pub(crate) fn vote_written(&self, process: &Process, vote: &Vote) {
        let (candidate, applied) = (vote.leader_id.voted_for, process.applied_membership.get());
        let granted = match vote.committed || process.vote_candidate.get() != Some(candidate) {
            true => Ok(()),
            false => {
                let checkers = self.checkers.borrow();
                checkers
                    .memberships
                    .check_vote(process.id, candidate, applied)
            }
        };
        if let Err(failure) = granted {
            self.fail(failure);
        }
    }

    /// Compares what a member publishes with the history.
    pub(crate) fn observe(&self, process: &Process, published: &Published) {
        if published.term > self.newest_term_shown.get() {
            self.newest_term_shown.set(published.term);
            self.terms.borrow_mut().push(now());
        }
        if self.divergence.affects(process.id) {
            return;
        }
        let observed = self.checkers.borrow_mut().observe(
            process.id,
            &mut process.last_published.borrow_mut(),
            published,
            self.acknowledged.get(),
            now(),
        );
        self.fail_if(process, observed);
        // The committed members have a checker of their own, and mostly they are all.
        if !Arc::ptr_eq(&published.members, &published.committed_members) {
            let memberships = &self.checkers.borrow().memberships;
            let listed =
                leftovers::check_listed(memberships, published.applied, &published.members);
            self.fail_if(process, listed);
        }
    }

    /// Checks that no member kept state about a removed member. It uses the summaries from when the members last
    /// agreed.
    pub(crate) fn check_leftovers(&self) -> Result<(), Failure> {
        let checkers = self.checkers.borrow();
        let newest = checkers.memberships.newest().expect("members agree");
        for process in newest.members.keys().filter_map(|id| self.process(*id)) {
            let (published, kept) = (process.published.borrow(), process.kept.borrow());
            let checked = leftovers::check_at_rest(newest, &published.members, &kept);
            checked.map_err(|failure| on_member(&process, failure))?;
        }
        Ok(())
    }

    /// Checks a member's report that its background compaction is finished up to this revision.
    pub(crate) fn check_compacted(&self, process: &Process, member: &Member, revision: i64) {
        let checked = waste::check_compacted(&member.state_view().kv, revision);
        self.fail_if(process, checked);
    }

    /// Checks a member's report that its state differs from that of a majority or, without a majority, of its leader.
    pub(crate) fn declared_corrupt(&self, process: &Process, by_majority: bool) {
        let member = process.id;
        let words = format_args!("m{member} declares itself corrupt");
        self.trace.tell(member, Kind::Storage, words);
        let report = Report {
            member,
            leader: process.published.borrow().leader,
            by_majority,
            at: now(),
        };
        let checked = self.divergence.reports.borrow_mut().add(report);
        self.fail_if_known(checked);
    }

    /// Checks a member that withdraws its report of corruption and serves clients again.
    pub(crate) fn declared_sound(&self, process: &Process) {
        let member = process.id;
        let words = format_args!("m{member} has the state of a majority, and serves again");
        self.trace.tell(member, Kind::Storage, words);
        let checked = self.divergence.reports.borrow_mut().clear(member);
        self.fail_if_known(checked);
    }

    /// Checks a leader's decision not to send `target` a snapshot because the states of members differ.
    pub(crate) fn withheld_snapshot(&self, process: &Process, target: u64) {
        let words = format_args!("m{} withholds its snapshot from m{target}", process.id);
        self.trace.tell(process.id, Kind::Storage, words);
        self.sometimes.saw(Situation::SnapshotWithheld);
        self.divergence.withheld_from.borrow_mut().insert(target);
        if self.divergence.reports.borrow().divergence.is_none() {
            let details = format!("{words}, and all members have the same state");
            self.fail(Failure::new("corruption", details));
        }
    }

    fn fail_if_known(&self, checked: Result<(), Failure>) {
        if let Some(failure) = checked.err().filter(|_| !self.divergence.is_unknown()) {
            self.fail(failure);
        }
    }

    /// Runs a check of the contract between a process and its member.
    pub(super) fn check_contract(
        &self,
        process: &Process,
        check: impl FnOnce(&mut Contract) -> Result<(), String>,
    ) {
        if self.world.skips_reference == 0
            && let Err(why) = check(&mut process.contract.borrow_mut())
        {
            self.fail_at(
                "contract",
                process.id,
                process.published.borrow().applied,
                why,
            );
        }
    }

    fn fail_if(&self, process: &Process, checked: Result<(), Failure>) {
        if let Err(failure) = checked {
            self.fail(on_member(process, failure));
        }
    }

    /// Checks a client request that has gone unanswered for longer than any request may take.
    pub(crate) fn check_deadline(&self, process: &Process, client: u64, asked: Duration, op: &Op) {
        if matches!(op, Op::Campaign { .. }) {
            // Its outcome is reported once it is known, which is when all members agree at the latest.
            return;
        }
        let request = Unanswered {
            paused: self.was_paused_since(process, asked),
            // A server closes its client connections before it waits for its disk.
            alive: process.alive.get() && !process.stopping.get(),
        };
        let what = format!("client {client} on m{}: {op}", process.id);
        if let Err(failure) = deadlines::check(request, &what, now() - asked) {
            self.fail(failure);
        }
    }

    /// Checks that an applied entry is durable on a quorum of a membership that may be in effect.
    pub(crate) fn check_quorum(&self, applied: u64) {
        let checkers = &mut *self.checkers.borrow_mut();
        if !checkers.quorums.is_new(applied) {
            return;
        }
        let serving = self.serving().into_iter();
        let processes: Vec<Rc<Process>> = serving.filter_map(|id| self.process(id)).collect();
        let newest: Vec<_> = processes
            .iter()
            .map(|process| process.newest_membership.borrow())
            .collect();
        let known = newest.iter().filter_map(|it| it.as_ref());
        let memberships = checkers.memberships.newest().into_iter().chain(known);
        let quorums = &mut checkers.quorums;
        if let Err(failure) = quorums.show(applied, memberships, |id| self.synced_index(id)) {
            self.fail(failure);
        }
    }

    /// The members in service that belong to the newest membership. Any others may have been removed without knowing
    /// it, and cannot serve clients.
    pub(crate) fn serving_members(&self) -> Vec<u64> {
        let mut serving = self.serving();
        let checkers = self.checkers.borrow();
        let newest = checkers.memberships.newest();
        serving.retain(|id| newest.is_some_and(|newest| newest.members.contains_key(id)));
        serving
    }

    /// The last log index that is certainly durable on a member's disk, even if its node has since been lost.
    pub(crate) fn synced_index(&self, id: u64) -> u64 {
        let disk = self.nodes.borrow().disk(id);
        disk.map_or(0, |disk| disk.borrow().last_index())
    }
}

fn on_member(process: &Process, mut failure: Failure) -> Failure {
    failure.details = format!("m{}: {}", process.id, failure.details);
    failure
}
