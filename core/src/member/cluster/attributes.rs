//! Publishes this member's attributes through the raft log: at every start, and again whenever the replicated copy
//! differs from the configuration. The two can differ after the cluster version rises, because some fields must not be
//! sent at lower versions.

use std::time::Duration;

use crate::api::command::MemberAttributes;
use crate::member::Output;
use crate::member::context::Context;

/// The pause after a proposal has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Keeps the replicated attributes of this member equal to those of its configuration.
#[derive(Default)]
pub(crate) struct AttributePublisher {
    /// A proposal has no result yet.
    is_proposed: bool,
    /// The end of the pause after a failure.
    retry_at: Option<Duration>,
    /// A proposal of this process was applied. So this member has everything that was committed before its start.
    has_applied: bool,
    /// [`Output::AttributesPublished`] was given out.
    has_reported: bool,
}

impl AttributePublisher {
    /// Returns the attributes if they need to be proposed now. A member `is_mute` if it is corrupt or has dropped out. It does not
    /// report that they are published until its survey `is_settled`.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context,
        is_mute: bool,
        is_settled: bool,
    ) -> Option<MemberAttributes> {
        self.retry_at = self.retry_at.filter(|at| *at > cx.now);
        if self.is_proposed || self.retry_at.is_some() {
            return None;
        }
        let outdated = self.outdated(cx);
        if outdated.is_none() && self.has_applied && !self.has_reported && is_settled {
            self.has_reported = true;
            cx.output(Output::AttributesPublished);
        }
        let proposal = outdated.filter(|_| cx.leader().is_some() && !is_mute);
        self.is_proposed = proposal.is_some();
        proposal
    }

    /// The attributes that this member may send, unless they are published already.
    fn outdated(&self, cx: &Context) -> Option<MemberAttributes> {
        let own = cx.config.attributes.as_ref()?;
        let state = &cx.state_machine.borrow().state;
        let published = state.attributes(cx.id).filter(|_| self.has_applied);
        if published == Some(own) {
            return None;
        }
        let mut known = own.at_version(state.cluster().version);
        // Until this member has caught up, the cluster version may be higher than it knows. The room on its disk would
        // then become a limit for all members, and it could not take that back after dropping out.
        if !self.has_applied {
            known.backend_quota_bytes = own.backend_quota_bytes;
        }
        Some(known).filter(|it| published != Some(it))
    }

    /// Handles the result of the proposal, and schedules a retry if it failed.
    pub(crate) fn handle_result(&mut self, cx: &Context, is_applied: bool) {
        self.is_proposed = false;
        self.has_applied |= is_applied;
        self.retry_at = (!is_applied).then_some(cx.now + RETRY_PAUSE);
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.retry_at
    }
}
