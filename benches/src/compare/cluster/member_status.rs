//! Queries the status of members to find the leader, and to tell whether a member has caught up with it.

use std::net::SocketAddr;
use std::time::Duration;

use metastore_proto::etcdserverpb::{
    MoveLeaderRequest, MoveLeaderResponse, RangeRequest, RangeResponse, StatusRequest,
    StatusResponse,
};

use crate::client::request::{MOVE_LEADER_PATH, RANGE_PATH, STATUS_PATH};
use crate::client::status::Failure;
use crate::client::unary::{self, UnaryClient};

/// The index of the leader, if all members at `endpoints` agree on it. Otherwise what they report.
pub(crate) fn agreed_leader(endpoints: &[SocketAddr]) -> Result<usize, String> {
    let mut ids = Vec::new();
    for endpoint in endpoints {
        let status = open(*endpoint).and_then(|mut client| status(&mut client));
        let status = status.map_err(|failure| format!("{endpoint}: {failure}"))?;
        ids.push((member_id(&status), status.leader));
    }
    let leader_id = ids.first().map_or(0, |(_, leader)| *leader);
    if ids.iter().any(|(_, leader)| *leader != leader_id) {
        return Err(format!("members and their leaders differ: {ids:?}"));
    }
    let leader = ids.iter().position(|(member, _)| *member == leader_id);
    leader.ok_or_else(|| format!("none of the members leads: {ids:?}"))
}

/// Compares `member` with what `leader` had applied before. `None` if `member` has caught up.
///
/// Checks both the applied index and the revision of the data.
pub(crate) fn lag(member: SocketAddr, leader: SocketAddr) -> Result<Option<String>, Failure> {
    let lead = progress(&mut open(leader)?)?;
    let own = progress(&mut open(member)?)?;
    let in_sync = own.applied_index >= lead.applied_index && own.revision >= lead.revision;
    Ok((!in_sync).then(|| format!("it has {own:?}, the leader had {lead:?}")))
}

/// Transfers the leadership from the member at `leader` to the member at `target`.
pub(crate) fn move_leader(
    leader: SocketAddr,
    target: SocketAddr,
    timeout: Duration,
) -> Result<(), Failure> {
    let request = MoveLeaderRequest {
        target_id: member_id(&status(&mut open(target)?)?),
    };
    unary::call_once(leader, timeout, MOVE_LEADER_PATH, &request)
        .map(|MoveLeaderResponse { .. }| ())
}

/// The highest term of the members that answer.
pub(crate) fn newest_term(endpoints: &[SocketAddr]) -> u64 {
    endpoints
        .iter()
        .flat_map(|it| status(&mut open(*it)?))
        .map(|it| it.raft_term)
        .max()
        .unwrap_or(0)
}

/// What a member has applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Progress {
    applied_index: u64,
    revision: i64,
}

fn progress(client: &mut UnaryClient) -> Result<Progress, Failure> {
    let applied_index = status(client)?.raft_applied_index;
    let range = RangeRequest {
        key: b"0".to_vec(),
        serializable: true,
        ..RangeRequest::default()
    };
    let RangeResponse { header, .. } = client.call(RANGE_PATH, &range)?;
    Ok(Progress {
        applied_index,
        revision: header.unwrap_or_default().revision,
    })
}

fn status(client: &mut UnaryClient) -> Result<StatusResponse, Failure> {
    client.call(STATUS_PATH, &StatusRequest::default())
}

fn member_id(status: &StatusResponse) -> u64 {
    status.header.unwrap_or_default().member_id
}

fn open(endpoint: SocketAddr) -> Result<UnaryClient, Failure> {
    UnaryClient::open(endpoint, TIMEOUT)
}

const TIMEOUT: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use metastore_proto::etcdserverpb::{RangeResponse, ResponseHeader, StatusResponse};
    use prost::Message as _;

    use super::{agreed_leader, lag};
    use crate::client::fake_server::{Response, serve};

    /// A member that always reports this status.
    fn member(member_id: u64, leader: u64, applied: u64, revision: i64) -> SocketAddr {
        let header = Some(ResponseHeader {
            member_id,
            revision,
            ..ResponseHeader::default()
        });
        let range = RangeResponse {
            header,
            ..RangeResponse::default()
        };
        let status = StatusResponse {
            header,
            leader,
            raft_applied_index: applied,
            ..StatusResponse::default()
        };
        serve(move |call| {
            let message = match call.path {
                "/etcdserverpb.Maintenance/Status" => status.encode_to_vec(),
                _ => range.encode_to_vec(),
            };
            vec![Response {
                stream: call.stream,
                message,
                last: true,
            }]
        })
    }

    #[test]
    fn the_leader_is_the_member_that_all_members_report() {
        let members = [1, 2, 3].map(|id| member(id, 2, 10, 5));
        assert_eq!(agreed_leader(&members), Ok(1));
    }

    #[test]
    fn there_is_no_leader_while_members_disagree_or_report_an_unknown_one() {
        for leaders in [[2, 2, 0], [2, 3, 2], [0, 0, 0], [9, 9, 9]] {
            let [first, second, third] = leaders;
            let members = [(1, first), (2, second), (3, third)];
            let members = members.map(|(id, leader)| member(id, leader, 10, 5));
            assert!(agreed_leader(&members).is_err(), "{leaders:?}");
        }
    }

    #[test]
    fn a_member_may_lag_in_its_index_or_in_its_data() {
        let leader = member(1, 1, 10, 5);
        for (applied, revision, in_sync) in [
            (10, 5, true),
            (11, 6, true),
            (9, 5, false),
            // The applied index is up to date, but the data is not.
            (10, 4, false),
        ] {
            let lag = lag(member(2, 1, applied, revision), leader).expect("both answer");
            assert_eq!(lag.is_none(), in_sync, "{lag:?}");
        }
    }
}
