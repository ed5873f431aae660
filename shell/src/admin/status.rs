//! The status of all members, and which of them can be counted on for a quorum.

use metastore_proto::metastorepb::{MemberStatus, OverviewRequest};
use metastore_proto::peer::admin_request::Query;
use tonic::Status;

use super::members;
use super::state::AdminState;

/// A member counts as behind if it has more than this many log entries left to apply.
pub(super) const LAG_MAX: u64 = 1000;

/// Fetches the status of every member, ordered by name.
pub(super) async fn of_all(admin: &AdminState) -> Result<Vec<MemberStatus>, Status> {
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

/// Whether a member can take part in a quorum now. A member with an older release reports no status, but it has
/// answered, so it is assumed to work.
pub(super) fn is_working_voter(member: &MemberStatus) -> bool {
    let is_working = match member.error.as_str() {
        "" => {
            member.leader != 0
                && member.lag <= LAG_MAX
                && !member.is_disk_stalled
                && !member.is_corrupt
        }
        error => error == members::OLDER_RELEASE,
    };
    is_working && !member.is_learner
}

/// The number of voters that form a majority.
pub(super) fn quorum(members: &[MemberStatus]) -> usize {
    members.iter().filter(|it| !it.is_learner).count() / 2 + 1
}
