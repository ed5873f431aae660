//! Passes the member's inputs to its survey, and performs what that decides.

use std::time::Duration;

use super::standing::{checksums_of, own_list};
use super::{Action, refusals};
use crate::api::command::Request;
use crate::api::condition::Corruption;
use crate::api::join::{Answer, MemberList, Question};
use crate::api::standing::Yielded;
use crate::member::requests::pending_proposals::Proposer;
use crate::member::{Member, Stop};
use crate::raft::RESTORED_INDEX;
use crate::raft::metrics::RaftStatus;
use crate::raft::network::Reply;
use crate::raft::types::Vote;

impl Member {
    /// Answers another process. Afterwards, pass the question as [`Input::Question`](crate::member::Input::Question).
    pub fn answer(&self, question: &Question) -> Answer {
        let mut own = self.cluster.survey.standing(&self.cx);
        own.confirmed_reads = self.requests.read_index.confirmed();
        let caller = question.standing.as_ref();
        if let Some(rival) = caller.filter(|it| it.history.differs_from(own.history)) {
            own.callers_checksums = checksums_of(&self.cx, rival.revision);
        }
        self.cluster.reconciler.answer(&self.cx, question, own)
    }

    pub(in crate::member) fn handle_question(&mut self, question: Question) {
        let own = self.cluster.survey.standing(&self.cx);
        if let Some(caller) = &question.standing {
            self.cluster.survey.handle_call(&self.cx, &own, caller);
            let serves = caller.has_leader && caller.addresses().any(|it| own.member.is(it));
            self.stop_if_outgrown(caller.member.id, serves);
            if !self.is_stopped && caller.history.differs_from(own.history) {
                self.requests.read_index.confirm_quorum(&mut self.cx);
            }
        }
        let is_for_others = |it| own.history.differs_from(it);
        if !self.is_stopped
            && !question.addressee.is_some_and(is_for_others)
            && let Some(change) = self.cluster.reconciler.handle_request(&self.cx, question)
        {
            self.requests.membership_changes.reconcile(&self.cx, change);
        }
    }

    /// Stops the first member of a cluster that has grown, if it has lost its data and has bootstrapped again. It then knows
    /// no address to ask. An old volume makes the same claim against a reinstalled cluster, so a member that has had a
    /// key believes only a sender whose cluster `serves` and lists it.
    pub(in crate::member) fn stop_if_outgrown(&mut self, sender: u64, serves: bool) {
        if let Some(last) = self.cluster.peer_directories.claim_of(&self.cx, sender)
            && !self.is_stopped
            && (serves || self.cluster.survey.standing(&self.cx).is_unused())
        {
            self.stop(last);
        }
    }

    pub(in crate::member) fn handle_answer(
        &mut self,
        call: (u64, String),
        answer: Option<Box<Answer>>,
    ) {
        match self
            .cluster
            .survey
            .handle_answer(&self.cx, call, answer.map(|it| *it))
        {
            Some(Action::Yield(yielded)) => self.withdraw(yielded),
            Some(Action::Resume) => return self.stop(Stop::Resumes),
            Some(Action::Retire(cluster_id)) => {
                return self.stop(Stop::Retired {
                    cluster_id,
                    is_removed: true,
                });
            }
            Some(Action::Propose(history)) if !self.is_stopped => {
                let request = Request::NewHistory(history);
                self.requests
                    .proposals
                    .propose(&self.cx, Proposer::Survey, request);
            }
            Some(Action::Learn(applied, urls)) => {
                self.cluster
                    .member_discovery
                    .handle_urls(&self.cx, applied, urls);
            }
            Some(Action::Propose(_)) | None => {}
        }
        self.cluster.survey.report(&mut self.cx);
    }

    /// Handles a call of a leader that lacks entries of this member. `last` is the reason for which this member would stop.
    pub(in crate::member) fn handle_divergence(
        &mut self,
        leader: (u64, Vote),
        call: u64,
        last: Stop,
    ) {
        // Without an earlier membership, the leader was elected by the current voters.
        let applied = *self.cx.state_machine.borrow().membership.log_id();
        if applied.is_none_or(|it| it.index() <= RESTORED_INDEX) {
            return self.stop(last);
        }
        self.cluster
            .survey
            .refusals
            .add(leader, last, self.cluster.survey.round);
        self.cluster.survey.report(&mut self.cx);
        self.refuses(leader, call);
    }

    /// Returns whether this leader is known to have diverged. Its call has then been handled.
    pub(in crate::member) fn refuses(&mut self, leader: (u64, Vote), call: u64) -> bool {
        let survey = &mut self.cluster.survey;
        match survey.refusals.handle_message(leader, survey.round) {
            refusals::MessageVerdict::Accept => return false,
            refusals::MessageVerdict::Stop(last) => self.stop(last),
            refusals::MessageVerdict::Refuse => {
                let reply = Reply::Failed("the leader lacks entries of this member".into());
                self.cx.outbox.borrow_mut().reply(leader.0, call, reply);
            }
        }
        true
    }

    /// Begins a round if one is due. A corrupt member retires only then, so that it can first hand over its leadership.
    pub(in crate::member) fn poll_survey(&mut self) {
        let is_due = (!self.is_stopped || self.cluster.survey.has_yielded())
            && self.cluster.survey.poll(&mut self.cx);
        if is_due && !self.is_stopped && self.condition().corruption == Corruption::Confirmed {
            self.retire_if_managed(false);
        }
    }

    pub(in crate::member) fn stop_if_removed(&mut self, is_raft_leader: bool) {
        let may_be_forked = || self.cluster.survey.has_found_fork(&self.cx);
        if !self.is_stopped
            && self
                .cluster
                .member_discovery
                .is_removed(&self.cx, is_raft_leader, may_be_forked)
            && !self.retire_if_managed(true)
        {
            self.stop(Stop::Removed);
        }
    }

    /// Returns whether this member is in the state `auto`, and so will rejoin its cluster under a new id.
    pub(in crate::member) fn retire_if_managed(&mut self, is_removed: bool) -> bool {
        let (is_managed, cluster_id) = (
            !own_list(&self.cx).is_empty(),
            self.cx.config.survey.cluster_id,
        );
        if is_managed {
            self.stop(Stop::Retired {
                cluster_id,
                is_removed,
            });
        }
        is_managed
    }

    /// Returns whether an earlier process has yielded on these data. This one then never enters raft.
    pub(in crate::member) fn stay_withdrawn(&mut self) -> bool {
        if let Some(yielded) = self.cluster.survey.yielded.clone() {
            self.cx.executor.run_until_idle(self.cx.now);
            self.withdraw(yielded);
        }
        self.cluster.survey.has_yielded()
    }

    /// Leaves raft, and shows clients that this member no longer serves.
    fn withdraw(&mut self, mut yielded: Yielded) {
        let is_alone = MemberList(own_list(&self.cx)).names().len() <= 1;
        yielded.ignores_force = self.cx.config.survey.has_force_flag && is_alone;
        self.cluster.survey.yielded = Some(yielded.clone());
        self.stop(Stop::Yielded(yielded.into()));
        let status = {
            let applied = &self.cx.state_machine.borrow().membership;
            RaftStatus::at(&self.cx.raft, applied, self.cx.now, Duration::ZERO)
        };
        self.publish(&status, None);
    }
}
