//! The protocols that decide who belongs to the cluster, and whether this member still does.

pub(super) mod attributes;
pub(super) mod bootstrap;
pub(super) mod fence;
pub mod joiner;
pub(super) mod learner_promotion;
pub(super) mod member_discovery;
pub(super) mod peer_directories;
pub(super) mod reconciler;
pub(super) mod standing;
pub(super) mod survey;

use std::sync::Arc;

use attributes::AttributePublisher;
use fence::Fencing;
use learner_promotion::LearnerPromotion;
use member_discovery::MemberDiscovery;
use peer_directories::PeerDirectories;
use reconciler::Reconciler;
use standing::{awaits_majority, is_managed, own_list, standing};
use survey::Survey;

use super::context::Context;
use super::integrity::divergence::Leader;
use super::{Output, Stop};
use crate::api::join::{Answer, JoinVerdict, Question};
use crate::api::membership::MembershipChange;
use crate::api::standing::{Findings, Standing};
use crate::raft::PeerMessage;
use crate::storage::directories::Directories;

pub(super) struct MembershipProtocols {
    pub(super) attributes: AttributePublisher,
    pub(super) learner_promotion: LearnerPromotion,
    pub(super) reconciler: Reconciler,
    pub(super) member_discovery: MemberDiscovery,
    pub(super) survey: Survey,
    pub(super) fencing: Fencing,
    pub(super) peer_directories: PeerDirectories,
    /// What the caller has last been told.
    findings: Arc<Findings>,
}

impl MembershipProtocols {
    /// `directories` are the ids of the peers' data directories, and `logged_version` is the cluster version at the end of the log,
    /// both as recovered from this member's disk.
    pub(super) fn new(
        cx: &mut Context,
        directories: Directories,
        logged_version: Option<u32>,
    ) -> Self {
        let removed = Arc::clone(cx.state_machine.borrow().state.removed());
        Self {
            peer_directories: PeerDirectories::new(cx, directories),
            attributes: AttributePublisher::new(logged_version),
            learner_promotion: LearnerPromotion::default(),
            reconciler: Reconciler::default(),
            member_discovery: MemberDiscovery::new(cx, &removed),
            survey: Survey::default(),
            fencing: Fencing::new(cx.config.survey.fence.clone(), cx.config.election_timeout),
            findings: Arc::default(),
        }
    }

    /// Handles the handshake of a connection that another member has opened.
    ///
    /// # Errors
    /// The reason for which this member must stop.
    pub(super) fn handle_handshake(
        &mut self,
        cx: &mut Context,
        (from, directory): (u64, u64),
        known: Directories,
        version: u32,
    ) -> Result<(), Stop> {
        let is_member = |cx: &Context, id| self.member_discovery.knows(cx, id);
        self.peer_directories
            .handle_handshake(cx, (from, directory), known, is_member)?;
        self.attributes.handle_handshake(cx, from, version);
        self.peer_directories.check_claim(cx, from, false)
    }

    /// Returns a peer's message, unless the check of the peer's data directory id holds or drops it.
    pub(super) fn admit(
        &mut self,
        cx: &mut Context,
        sender: (u64, u64),
        message: PeerMessage,
    ) -> Option<PeerMessage> {
        let is_member = |cx: &Context, id| self.member_discovery.knows(cx, id);
        self.peer_directories.admit(cx, sender, message, is_member)
    }

    /// Adopts the data directory ids from the replicated state.
    ///
    /// # Errors
    /// The reason for which this member must stop.
    pub(super) fn handle_members_changed(&mut self, cx: &mut Context) -> Result<(), Stop> {
        let is_member = |cx: &Context, id| self.member_discovery.knows(cx, id);
        self.peer_directories.handle_state(cx, is_member)
    }

    /// Handles a question that this member has answered. Returns the change that it asks for, if that is allowed.
    ///
    /// # Errors
    /// The reason for which this member must stop.
    pub(super) fn handle_question(
        &mut self,
        cx: &Context,
        question: Question,
    ) -> Result<Option<MembershipChange>, Stop> {
        let own = standing(cx);
        if let Some(caller) = &question.standing {
            self.survey.handle_call(cx, &own, caller);
            if let Some(fence) = self.fencing.handle_call(cx.now, &own, caller) {
                return Err(Stop::Fenced(fence.into()));
            }
            let serves_with_this_member =
                caller.serves() && caller.lists(&own.member.name, &own.member.peer_urls);
            self.peer_directories
                .check_claim(cx, caller.member.id, serves_with_this_member)?;
        }
        // The address may have gone to another cluster since the joiner has chosen one.
        if (question.addressee).is_some_and(|it| own.history.differs_from(it)) {
            return Ok(None);
        }
        Ok(self.reconciler.handle_request(cx, question))
    }

    /// Handles the result of a call of the survey. `None` stands for a call that has failed.
    ///
    /// # Errors
    /// The reason for which this member must stop.
    pub(super) fn handle_answer(
        &mut self,
        cx: &Context,
        (round, url): (u64, &str),
        answer: Option<Box<Answer>>,
    ) -> Result<(), Stop> {
        let answer = answer.map(|it| *it);
        let mut own = standing(cx);
        // After a restart, the majority may be in the entries that have yet to be applied again. And the desired list may be
        // that from before a force, until this member has published its own.
        own.awaits_majority &= own.applied >= cx.published.committed && own.list == own_list(cx).0;
        self.survey
            .handle_answer(cx, &own, (round, url), answer.as_ref());
        let Some(Answer::Member {
            cluster,
            verdict,
            standing: other,
        }) = answer
        else {
            return Ok(());
        };
        if let Some(fence) = self.fencing.handle_answer(cx.now, &own, (url, &other)) {
            return Err(Stop::Fenced(fence.into()));
        }
        if !is_current_peer(&own, url, &other) {
            return Ok(());
        }
        if verdict != JoinVerdict::Removed {
            self.member_discovery
                .handle_urls(cx, other.applied, cluster.members);
        } else if own.leader.is_none() && is_managed(cx) && !self.has_found_relative(cx) {
            // The peers in its own log cannot tell this member of its removal, if all were replaced while it was down.
            return Err(Stop::Retired);
        }
        Ok(())
    }

    /// The sender of an append or a snapshot, as the checks for divergence need it.
    pub(super) fn sender(&self, id: u64) -> Leader {
        let disputed = self.peer_directories.disputed_with(id);
        Leader { id, disputed }
    }

    /// Whether another cluster has this one's id. Its members may say that this one was removed, which is not true here.
    fn has_found_relative(&self, cx: &Context) -> bool {
        let mut conflicts = self.survey.conflicts();
        conflicts.any(|(_, rival)| rival.history.cluster_id == cx.config.survey.cluster_id)
    }

    /// Checks that this member has not been removed.
    ///
    /// # Errors
    /// The reason for which it must stop. In the state `auto` it will rejoin under a new id.
    pub(super) fn check_removal(&self, cx: &Context, is_raft_leader: bool) -> Result<(), Stop> {
        let may_be_forked = || self.has_found_relative(cx);
        match (self.member_discovery).is_removed(cx, is_raft_leader, may_be_forked) {
            true if is_managed(cx) => Err(Stop::Retired),
            true => Err(Stop::Removed),
            false => Ok(()),
        }
    }

    /// Whether this member may announce that it serves. One that is about to be fenced should not take writes first.
    pub(super) fn is_settled(&self, cx: &Context) -> bool {
        !awaits_majority(cx) && !self.fencing.has_suspects(cx.now)
    }

    /// Tells the caller what has been found, if that has changed. `refused` are the ids of the leaders that this member refuses.
    pub(super) fn report(&mut self, cx: &mut Context, refused: &[u64]) {
        let conflicts = self.survey.conflicts();
        let members = cx.published.members.iter();
        let refused = members.filter(|it| refused.contains(&it.id));
        let findings = Findings {
            fence: self.fencing.fence().cloned(),
            awaits_majority: awaits_majority(cx) && self.survey.is_past_start(),
            conflicts: conflicts.map(|(kind, it)| (kind, it.clone())).collect(),
            refused_leaders: refused.map(|it| it.name.clone()).collect(),
        };
        if findings != *self.findings {
            self.findings = findings.into();
            cx.output(Output::Findings(Arc::clone(&self.findings)));
        }
    }
}

/// Whether `other`, which has answered at `url`, may tell `own` about the membership. A copy of a member may not, because it
/// advertises another address, and neither may an old volume.
fn is_current_peer(own: &Standing, url: &str, other: &Standing) -> bool {
    !own.history.differs_from(other.history)
        && other.history.id != 0
        && other.member.id != own.member.id
        && other.is_at(url)
        && !other.is_fenced
        && other.membership_index >= own.membership_index
}
