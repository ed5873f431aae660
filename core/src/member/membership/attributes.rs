//! Publishes this member's attributes through the raft log: at every start, and again whenever the replicated copy
//! differs from the configuration. The two differ after a limit has changed, and during an upgrade.
//!
//! The cluster version follows the published versions, but a member that has been rolled back votes and acknowledges entries
//! before it can publish its lower one. So a member publishes a higher version than the cluster's only while the handshakes
//! of all others name it too.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::command::MemberAttributes;
use crate::member::Output;
use crate::member::context::Context;
use crate::state::State;
use crate::state::cluster::OLDEST_VERSION;

/// The pause after a proposal has failed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Anybody can send a handshake. Beyond this many senders, those that are not known as members are forgotten.
const SENDERS_MAX: usize = 64;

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
    /// The version in each sender's last handshake with this process. A member may connect before the log lists it.
    peer_versions: BTreeMap<u64, u32>,
    /// The cluster version at the end of the log with which this process has started, if any member had published one.
    logged_version: Option<u32>,
}

impl AttributePublisher {
    pub(crate) fn new(logged_version: Option<u32>) -> Self {
        Self {
            logged_version,
            ..Self::default()
        }
    }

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
        if published == Some(own) && state.cluster().version >= own.version {
            return None;
        }
        let known = MemberAttributes {
            version: own.version.min(self.version_of_peers(cx, state)),
            ..own.clone()
        };
        Some(known).filter(|it| published != Some(it))
    }

    /// The highest version that all other members are known to support. One that has not connected may return with any release
    /// that the cluster version allows, unless it has never started.
    fn version_of_peers(&self, cx: &Context, state: &State) -> u32 {
        let version = |id| {
            let connected = self.peer_versions.get(&id).copied();
            // Until the log is applied, the state does not show who has started.
            let logged = self.logged_version.filter(|_| !self.has_applied);
            connected
                .or(logged)
                .or(state.attributes(id).map(|_| OLDEST_VERSION))
        };
        let lowest = peers(cx).filter_map(version).min();
        lowest.unwrap_or(u32::MAX).max(state.cluster().version)
    }

    /// Records the highest cluster version that the sender's process supports.
    pub(crate) fn handle_handshake(&mut self, cx: &Context, from: u64, version: u32) {
        if self.peer_versions.len() >= SENDERS_MAX {
            self.peer_versions
                .retain(|id, _| peers(cx).any(|it| it == *id));
        }
        self.peer_versions.insert(from, version);
    }

    /// Handles the result of the proposal, and schedules a retry if it failed.
    pub(crate) fn handle_result(&mut self, cx: &Context, is_applied: bool) {
        self.is_proposed = false;
        self.has_applied |= is_applied;
        self.retry_at = (!is_applied).then_some(cx.now + RETRY_PAUSE);
    }

    /// Whether the cluster has this member's attributes, and this member has everything that was committed before its start.
    pub(crate) fn has_reported(&self) -> bool {
        self.has_reported
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        self.retry_at
    }
}

/// The other members of the newest and of the applied membership. Most of them occur twice.
fn peers(cx: &Context) -> impl Iterator<Item = u64> {
    let members = cx
        .published
        .members
        .iter()
        .chain(&*cx.published.committed_members);
    members.map(|it| it.id).filter(|id| *id != cx.id)
}
