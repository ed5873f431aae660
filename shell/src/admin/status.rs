//! The status of all members, and which of them can be counted on for a quorum.

use std::time::Duration;

use metastore_core::api::response::MemberInfo;
use metastore_core::quorum::majority;
use metastore_proto::metastorepb::{MemberStatus, OverviewRequest};
use metastore_proto::peer::admin_request::Query;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::members;
use super::state::AdminState;

/// A member counts as behind if it has more than this many log entries left to apply.
pub(super) const LAG_MAX: u64 = 1000;

/// How long a member that lacks entries is watched, and how often it is asked meanwhile.
const WATCH_TIME: Duration = Duration::from_secs(2);
const WATCH_PAUSE: Duration = Duration::from_millis(100);

/// Fetches the status of every member, ordered by name.
pub(super) async fn of_all(admin: &AdminState) -> Result<Vec<MemberStatus>, Status> {
    let mut statuses = fetch(admin).await?;
    // A member proves that it works by having all committed entries, or by applying one.
    for member in &mut statuses {
        member.is_stuck = member.lag > 0 && member.leader != 0 && is_sound(member);
    }
    let deadline = Instant::now() + WATCH_TIME;
    while statuses.iter().any(|it| it.is_stuck) && Instant::now() < deadline {
        sleep(WATCH_PAUSE).await;
        let is_stuck = |id| statuses.iter().any(|it| it.id == id && it.is_stuck);
        let query = |it: &MemberInfo| is_stuck(it.id).then_some(Query::Status(OverviewRequest {}));
        for (member, answer) in members::ask(admin, query).await? {
            let applied = answer.ok().and_then(|it| it.status).map(|it| it.applied);
            for status in statuses.iter_mut().filter(|it| it.id == member.id) {
                status.is_stuck = applied <= Some(status.applied);
            }
        }
    }
    Ok(statuses)
}

/// Whether a member has answered, and knows of nothing that would keep it from applying entries.
fn is_sound(member: &MemberStatus) -> bool {
    member.error.is_empty() && !member.has_trouble && !member.is_fenced && !member.is_disk_stalled
}

async fn fetch(admin: &AdminState) -> Result<Vec<MemberStatus>, Status> {
    // A member is compared with a commit index from before its answer, or a busy one would always seem behind.
    let committed_before = admin.context.published().committed;
    let answers = members::ask(admin, |_| Some(Query::Status(OverviewRequest {}))).await?;
    let statuses = answers.into_iter().map(|(member, answer)| {
        let known = match answer.map(|it| it.status.unwrap_or_default()) {
            Ok(status) => MemberStatus {
                lag: committed_before.saturating_sub(status.applied),
                ..status
            },
            Err(error) => MemberStatus {
                error,
                ..MemberStatus::default()
            },
        };
        MemberStatus {
            id: member.id,
            name: members::name(member.id, &member.name),
            client_urls: member.client_urls,
            peer_urls: member.peer_urls,
            is_learner: member.is_learner,
            ..known
        }
    });
    let mut statuses: Vec<_> = statuses.collect();
    let committed = statuses.iter().map(|it| it.committed).max().unwrap_or(0);
    if let Some(own) = statuses
        .iter_mut()
        .find(|it| it.id == admin.context.ids.member_id)
    {
        own.lag = committed.saturating_sub(admin.context.published().applied);
    }
    Ok(statuses)
}

/// Whether a member can take part in a quorum now.
pub fn is_working_voter(member: &MemberStatus) -> bool {
    let is_working = member.error.is_empty()
        && member.leader != 0
        && member.lag <= LAG_MAX
        && !member.is_disk_stalled
        && !member.has_dropped_out
        && !member.is_stuck
        && !member.is_corrupt;
    is_working && !member.is_learner
}

/// The number of voters that form a majority.
pub(super) fn quorum(members: &[MemberStatus]) -> usize {
    majority(members.iter().filter(|it| !it.is_learner).count())
}
