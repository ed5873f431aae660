//! Asks all members for their part of an answer, and gives the part of this one.

use std::cmp::Reverse;
use std::time::Duration;

use futures_util::future::join;
use futures_util::{StreamExt, stream};
use metastore_core::api::response::MemberInfo;
use metastore_proto::metastorepb::{Missing, Watchers};
use metastore_proto::peer::admin_request::Query;
use metastore_proto::peer::{AdminRequest, AdminResponse};
use tonic::{Code, Status};

use super::{accesses, drain, lock, status};
use crate::grpc::{Context, watch_streams};
use crate::peers::admin::{self, AdminResult};

/// The error of a member that runs, but cannot be asked.
pub(super) const OLDER_RELEASE: &str = "it has an older release, which does not tell";

const WATCHERS_MAX: usize = 500;

/// The questions of other members that are answered at a time.
const ANSWERS_MAX: usize = 8;

/// How long a member may take to read its access log.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Asks each member for which there is a query. The results are in the order of their names.
pub(super) async fn ask(
    context: &Context,
    query: impl Fn(&MemberInfo) -> Option<Query>,
) -> Result<Vec<(MemberInfo, Result<AdminResponse, String>)>, Status> {
    let members = context.published().committed_members.to_vec();
    let asked = members.into_iter().filter_map(|it| Some((query(&it)?, it)));
    let (own, others): (Vec<_>, Vec<_>) = asked.partition(|(_, it)| it.id == context.ids.member_id);
    let timeout = match others.first() {
        Some((Query::Accesses(_), _)) => SEARCH_TIMEOUT,
        _ => context.limits.election_timeout.max(Duration::from_secs(1)),
    };
    let requests = others.iter().map(|(query, member)| {
        let request = AdminRequest {
            cluster_id: context.ids.cluster_id,
            member_id: member.id,
            query: Some(query.clone()),
        };
        (member.peer_urls.clone(), request)
    });
    let theirs = admin::ask_all(requests.collect(), context.admin.peer_tls.clone(), timeout);
    let ours = async {
        let (query, member) = own.into_iter().next()?;
        Some((member, answer(context, query).await))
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

/// Asks all members, and joins their lists. Each client gets the name of its member.
pub(super) async fn gather(
    context: &Context,
    query: Query,
) -> Result<(AdminResponse, Vec<Missing>), Status> {
    let (mut all, mut missing) = (AdminResponse::default(), Vec::new());
    for (member, result) in ask(context, |_| Some(query.clone())).await? {
        let member = name(member.id, &member.name);
        match result {
            Ok(mut part) => {
                let watchers = part.watchers.iter_mut().map(|it| &mut it.client);
                let renewals = part.renewals.iter_mut().map(|it| &mut it.client);
                let accesses = part.accesses.iter_mut().map(|it| &mut it.client);
                for client in watchers.chain(renewals).chain(accesses).flatten() {
                    client.member.clone_from(&member);
                }
                all.watchers.append(&mut part.watchers);
                all.renewals.append(&mut part.renewals);
                all.accesses.append(&mut part.accesses);
            }
            Err(reason) => missing.push(Missing { member, reason }),
        }
    }
    Ok((all, missing))
}

/// A member that has never started has only its id.
pub(super) fn name(id: u64, name: &str) -> String {
    match name {
        "" => format!("{id:x}"),
        name => name.into(),
    }
}

pub(super) fn sort_watchers(watchers: &mut [Watchers]) {
    watchers.sort_by_key(|it| Reverse((it.lag, it.count)));
}

/// Runs until the server stops.
pub(super) async fn answer_questions(context: Context) {
    let context = &context;
    let questions = stream::repeat(()).then(|()| context.admin.questions.next());
    let answering = questions.for_each_concurrent(ANSWERS_MAX, |question| async move {
        let result = answer_peer(context, question.request, question.is_authenticated).await;
        // The member may have stopped waiting.
        let _ = question.answer.send(result);
    });
    answering.await;
}

/// Without a certificate anybody may be asking. With auth, such a one learns of no key and no client, and sends no
/// client away that a rebalance would not.
async fn answer_peer(
    context: &Context,
    request: AdminRequest,
    is_authenticated: bool,
) -> AdminResult {
    let is_open =
        context.has_joined(&context.published()) && !context.published().auth.is_enabled();
    match request
        .query
        .ok_or_else(|| Status::unimplemented("an unknown query"))?
    {
        query if is_authenticated || is_open => answer(context, query).await,
        query @ Query::Status(_) => answer(context, query).await,
        Query::Shed(_) => answer(context, Query::Shed(drain::own_surplus(context).await?)).await,
        _ => Err(Status::permission_denied(
            "with auth it tells only members with a certificate; set --peer-client-cert-auth, or ask it directly",
        )),
    }
}

async fn answer(context: &Context, query: Query) -> AdminResult {
    let mut response = AdminResponse::default();
    let count = |number| usize::try_from(number).unwrap_or(usize::MAX);
    match query {
        Query::Status(_) => response.status = Some(status::of_this(context)),
        Query::Watchers(_) => response.watchers = watchers(context).await,
        Query::Renewals(leases) => response.renewals = context.admin.renewals.get(&leases.ids),
        Query::Accesses(request) => response.accesses = accesses::of_this(context, request).await?,
        Query::Shed(surplus) => {
            let clients = &context.admin.clients;
            response.closed =
                clients.shed(count(surplus.streams), count(surplus.connections)) as u64;
        }
    }
    Ok(response)
}

async fn watchers(context: &Context) -> Vec<Watchers> {
    let (threads, mut all) = (lock(&context.admin.threads).clone(), Vec::new());
    for thread in threads {
        // An error means that the thread has ended.
        let listed = thread
            .spawn(async { watch_streams::list(WATCHERS_MAX) })
            .await;
        all.extend(listed.unwrap_or_default());
    }
    sort_watchers(&mut all);
    all.truncate(WATCHERS_MAX);
    all
}

fn reason(status: Status) -> String {
    match status.code() {
        Code::Unimplemented => OLDER_RELEASE.into(),
        _ => status.message().into(),
    }
}
