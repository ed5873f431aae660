//! Asks all members for their parts of an answer.

use std::time::Duration;

use futures_util::future::join;
use metastore_core::api::response::MemberInfo;
use metastore_proto::metastorepb::Missing;
use metastore_proto::peer::admin_request::Query;
use metastore_proto::peer::{AdminRequest, AdminResponse};
use tonic::{Code, Status};

use super::local::answer;
use super::state::AdminState;
use crate::peers::admin::ask_all;

/// The error shown for a member that is running but does not know the query.
const OLDER_RELEASE: &str = "the member runs an older release that does not report this";

/// How long a member may take to read its access log.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks each member for which there is a query. The results are in the order of their names.
pub(super) async fn ask(
    admin: &AdminState,
    query: impl Fn(&MemberInfo) -> Option<Query>,
) -> Result<Vec<(MemberInfo, Result<AdminResponse, String>)>, Status> {
    let members = admin.context.published().committed_members.to_vec();
    let asked = members.into_iter().filter_map(|it| Some((query(&it)?, it)));
    let (own, others): (Vec<_>, Vec<_>) =
        asked.partition(|(_, it)| it.id == admin.context.ids.member_id);
    let timeout = match others.first() {
        Some((Query::Accesses(_), _)) => SEARCH_TIMEOUT,
        _ => admin
            .context
            .limits
            .election_timeout
            .max(Duration::from_secs(1)),
    };
    let requests = others.iter().map(|(query, member)| {
        let request = AdminRequest {
            cluster_id: admin.context.ids.cluster_id,
            member_id: member.id,
            query: Some(query.clone()),
        };
        (member.peer_urls.clone(), request)
    });
    let theirs = ask_all(
        requests.collect(),
        admin.dialer.clone(),
        admin.connectivity.clone(),
        timeout,
    );
    let ours = async {
        let (query, member) = own.into_iter().next()?;
        Some((member, answer(admin, query).await))
    };
    let (theirs, ours) = join(theirs, ours).await;
    let all = others
        .into_iter()
        .map(|(_, member)| member)
        .zip(theirs?)
        .chain(ours);
    let mut all: Vec<_> = all
        .map(|(member, result)| (member, result.map_err(reason)))
        .collect();
    all.sort_by(|(a, _), (b, _)| (&a.name, a.id).cmp(&(&b.name, b.id)));
    Ok(all)
}

/// Asks all members and concatenates their lists. Each listed client is labelled with the name of its member.
pub(super) async fn gather(
    admin: &AdminState,
    query: Query,
) -> Result<(AdminResponse, Vec<Missing>), Status> {
    let (mut all, mut missing) = (AdminResponse::default(), Vec::new());
    for (member, result) in ask(admin, |_| Some(query.clone())).await? {
        let member = name(member.id, &member.name);
        match result {
            Ok(mut part) => {
                let watchers = part.watchers.iter_mut().map(|it| &mut it.client);
                let renewals = part.renewals.iter_mut().map(|it| &mut it.client);
                let accesses = part.accesses.iter_mut().map(|it| &mut it.client);
                let loads = part.clients.iter_mut().map(|it| &mut it.client);
                for client in watchers
                    .chain(renewals)
                    .chain(accesses)
                    .chain(loads)
                    .flatten()
                {
                    client.member.clone_from(&member);
                }
                all.clients.append(&mut part.clients);
                all.watchers.append(&mut part.watchers);
                all.renewals.append(&mut part.renewals);
                all.accesses.append(&mut part.accesses);
            }
            Err(reason) => missing.push(Missing { member, reason }),
        }
    }
    Ok((all, missing))
}

/// The name under which a member is shown. A member that has never started has none, so its id is used.
pub(super) fn name(id: u64, name: &str) -> String {
    match name {
        "" => format!("{id:x}"),
        name => name.into(),
    }
}

fn reason(status: Status) -> String {
    match status.code() {
        Code::Unimplemented => OLDER_RELEASE.into(),
        _ => status.message().into(),
    }
}
