//! Tells the cluster once the state of an added member has been compared with more than its source.
//!
//! A new member copies the state of its leader, with any corruption in it. If it voted in a corruption check at once, the two
//! could outvote the only good copy. It is therefore *unchecked* until its hash has equalled those of two checked voters, or of
//! all other voters. It votes in elections and acknowledges entries meanwhile, so a dispute never holds up a replacement.

use std::collections::BTreeMap;
use std::time::Duration;

use super::corruption_check::{Comparison, checked_voters};
use crate::api::command::{CopyChecked, Request};
use crate::member::context::Context;

/// The pause after a proposal has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct CopyCheck {
    /// A proposal has no result yet.
    is_proposed: bool,
    /// The end of the pause after a failure.
    retry_at: Option<Duration>,
}

impl CopyCheck {
    /// Returns the request to propose now.
    pub(crate) fn poll(
        &mut self,
        cx: &Context,
        comparisons: &BTreeMap<u64, Comparison>,
    ) -> Option<Request> {
        self.retry_at.take_if(|at| *at <= cx.now);
        let is_due = cx.published.cluster.unchecked.contains(&cx.id)
            && !self.is_proposed
            && self.retry_at.is_none()
            && cx.leader().is_some()
            // While the log is replayed, the list may be outdated.
            && cx.state_machine.borrow().has_applied_term(cx.term())
            && is_confirmed(cx, comparisons);
        self.is_proposed |= is_due;
        is_due.then_some(Request::CopyChecked(CopyChecked { member_id: cx.id }))
    }

    pub(crate) fn handle_result(&mut self, cx: &Context, is_applied: bool) {
        self.is_proposed = false;
        self.retry_at = (!is_applied).then_some(cx.now + RETRY_PAUSE);
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.retry_at
    }
}

fn is_confirmed(cx: &Context, comparisons: &BTreeMap<u64, Comparison>) -> bool {
    // Agreement from before the newest membership may predate what this member has copied.
    let since = cx
        .state_machine
        .borrow()
        .membership
        .log_id()
        .map(|it| it.index());
    let agrees = |id: &&u64| {
        let comparison = comparisons.get(id);
        comparison.is_some_and(|it| it.is_equal && Some(it.index) >= since)
    };
    checked_voters(cx).iter().filter(agrees).count() >= 2
        || cx.raft.voter_ids().all(|id| id == cx.id || agrees(&&id))
}
