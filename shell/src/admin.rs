//! The Admin service, which is the back end of the console and of the operator commands. `proto/proto/admin.proto`
//! describes its API.

mod accesses;
pub(crate) mod certificates;
pub(crate) mod counters;
mod drain;
mod keys;
mod leases;
mod local;
mod members;
pub(crate) mod peer_queries;
mod problems;
pub(crate) mod space;
mod state;
pub(crate) mod status;

use std::sync::Arc;

use metastore_core::api::command::{CutOver, Request as ReplicatedRequest};
use metastore_core::api::join::MemberList;
use metastore_core::api::response::CommandResponse;
use metastore_core::state::prefix_quota::QUOTAS_MAX;
use metastore_core::state::published::Published;
use metastore_proto::metastorepb::admin_server::Admin;
use metastore_proto::metastorepb::{
    Alarm, CutOverRequest, CutOverResponse, DrainRequest, DrainResponse, KeyHistoryRequest,
    KeyHistoryResponse, ListAccessesRequest, ListAccessesResponse, ListKeysRequest,
    ListKeysResponse, ListLeasesRequest, ListLeasesResponse, ListWatchersRequest,
    ListWatchersResponse, LoadRequest, LoadResponse, OverviewRequest, OverviewResponse,
    PrefixUsage, Quotas, QuotasResponse, RebalanceRequest, RebalanceResponse, SpaceHistoryRequest,
    SpaceHistoryResponse,
};
use metastore_proto::peer::admin_request::Query;
use tonic::{Request, Response, Status};

pub(crate) use self::state::AdminState;
use crate::admission::{AdmittedRequest, LINEARIZABLE, blocking_read};
use crate::config::Console;

/// The longest prefix with a quota, and the longest name of a user with a limit, in bytes.
const QUOTA_NAME_BYTES_MAX: usize = 1024;

pub(crate) struct AdminService {
    pub(crate) request: AdmittedRequest,
    pub(crate) admin: Arc<AdminState>,
}

type Reply<T> = Result<Response<T>, Status>;

impl AdminService {
    async fn change_quotas(&self, change: Quotas) -> Result<(), Status> {
        let prefixes = change.prefixes.iter().map(|it| it.prefix.len());
        let mut lengths = prefixes.chain(change.users.iter().map(|it| it.user.len()));
        if !lengths.all(|it| (1..=QUOTA_NAME_BYTES_MAX).contains(&it)) {
            let error = format!("a prefix or a user has 1 to {QUOTA_NAME_BYTES_MAX} bytes");
            return Err(Status::invalid_argument(error));
        }
        let command = self.request.command(ReplicatedRequest::Quotas(change));
        match self.request.propose(command).await? {
            CommandResponse::QuotasChanged { is_accepted: true } => {
                self.request.log_change("changed quotas");
                Ok(())
            }
            _ => Err(Status::failed_precondition(format!(
                "there may be {QUOTAS_MAX} quotas of prefixes, and as many of users; remove some"
            ))),
        }
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn overview(&self, _: Request<OverviewRequest>) -> Reply<OverviewResponse> {
        let context = &self.request.context;
        let members = status::of_all(&self.admin).await?;
        let count = |it: &Published, _: &mut _| Ok(it.view.key_count());
        let keys = blocking_read::run_from(&self.request, 0, count).await?;
        let published = context.published();
        let alarms = context.alarms().into_iter().map(|it| Alarm {
            member_id: it.member_id,
            kind: it.alarm().as_str_name().into(),
            is_manual: published.alarms().any(|raised| {
                (raised.member_id, raised.kind, raised.until_bytes)
                    == (it.member_id, it.alarm, None)
            }),
        });
        let desired = MemberList(&published.cluster.desired_list);
        let mut overview = OverviewResponse {
            header: Some(context.current_header()),
            problems: Vec::new(),
            members,
            keys: i64::try_from(keys).unwrap_or(i64::MAX),
            compact_revision: published.view.compact_revision(),
            alarms: alarms.collect(),
            quotas: Some(quotas(&published)),
            is_writable: self.admin.console == Console::ReadWrite,
            desired_members: desired.names().into_iter().map(Into::into).collect(),
            membership_events: self.admin.membership_log.events(),
        };
        overview.problems = problems::find(&overview);
        for problem in &mut overview.problems {
            if let Some(hint) = self.admin.hints.find(&[&problem.remedy]) {
                problem.remedy = format!("{} {hint}", problem.remedy);
            }
        }
        Ok(Response::new(overview))
    }

    async fn list_keys(&self, request: Request<ListKeysRequest>) -> Reply<ListKeysResponse> {
        let request = request.into_inner();
        let list = move |it: &Published, work: &mut _| Ok(keys::list(&it.view, &request, work)?);
        blocking_read::run(&self.request, list)
            .await
            .map(Response::new)
    }

    async fn key_history(&self, request: Request<KeyHistoryRequest>) -> Reply<KeyHistoryResponse> {
        let request = request.into_inner();
        let read = move |it: &Published, work: &mut _| Ok(keys::history(&it.view, &request, work)?);
        blocking_read::run_from(&self.request, 0, read)
            .await
            .map(Response::new)
    }

    async fn space_history(&self, _: Request<SpaceHistoryRequest>) -> Reply<SpaceHistoryResponse> {
        let samples = space::history(&self.admin, &self.request).await?;
        Ok(Response::new(SpaceHistoryResponse { samples }))
    }

    async fn load(&self, request: Request<LoadRequest>) -> Reply<LoadResponse> {
        let (mut all, missing) = match request.into_inner() {
            request if request.with_clients => {
                members::gather(&self.admin, Query::Clients(request)).await?
            }
            _ => Default::default(),
        };
        local::sort_clients(&mut all.clients);
        let samples = self.admin.counters.history(&self.request.context.member);
        Ok(Response::new(LoadResponse {
            samples,
            clients: all.clients,
            missing,
        }))
    }

    async fn list_watchers(
        &self,
        request: Request<ListWatchersRequest>,
    ) -> Reply<ListWatchersResponse> {
        let query = Query::Watchers(request.into_inner());
        let (all, missing) = members::gather(&self.admin, query).await?;
        let mut watchers = all.watchers;
        local::sort_watchers(&mut watchers);
        Ok(Response::new(ListWatchersResponse { watchers, missing }))
    }

    async fn list_leases(&self, request: Request<ListLeasesRequest>) -> Reply<ListLeasesResponse> {
        leases::list(&self.admin, &self.request, request.into_inner().id)
            .await
            .map(Response::new)
    }

    async fn list_accesses(
        &self,
        request: Request<ListAccessesRequest>,
    ) -> Reply<ListAccessesResponse> {
        let request = request.into_inner();
        let limit = accesses::limit(&request);
        let (all, missing) = members::gather(&self.admin, Query::Accesses(request)).await?;
        let mut accesses = all.accesses;
        accesses.sort_by_key(|it| std::cmp::Reverse(it.unix_micros));
        accesses.truncate(limit);
        Ok(Response::new(ListAccessesResponse { accesses, missing }))
    }

    async fn set_quotas(&self, request: Request<Quotas>) -> Reply<QuotasResponse> {
        match request.into_inner() {
            change if change == Quotas::default() => self.request.admit_read(LINEARIZABLE).await?,
            change => self.change_quotas(change).await?,
        }
        Ok(Response::new(quotas(&self.request.context.published())))
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Reply<DrainResponse> {
        drain::serve(&self.admin, &self.request, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn cut_over(&self, request: Request<CutOverRequest>) -> Reply<CutOverResponse> {
        let revision = request.into_inner().revision;
        let command = self
            .request
            .command(ReplicatedRequest::CutOver(CutOver { revision }));
        let CommandResponse::CutOver { is_recorded: true } = self.request.propose(command).await?
        else {
            return Err(Status::failed_precondition(format!(
                "the store is not at revision {revision}"
            )));
        };
        self.request
            .log_change("recorded the cut-over of a migration");
        Ok(Response::new(CutOverResponse {}))
    }

    async fn rebalance(&self, request: Request<RebalanceRequest>) -> Reply<RebalanceResponse> {
        drain::rebalance(
            &self.admin,
            &self.request,
            request.into_inner().keep_connections,
        )
        .await
        .map(Response::new)
    }
}

/// Lists all quotas, and for each prefix quota the bytes in use.
pub(crate) fn quotas(published: &Published) -> QuotasResponse {
    let prefixes = published
        .quotas
        .prefixes
        .iter()
        .zip(published.prefix_sizes.iter());
    let prefixes = prefixes.map(|(quota, (_, used_bytes))| PrefixUsage {
        prefix: quota.prefix.clone(),
        allowed_bytes: quota.bytes,
        used_bytes,
    });
    QuotasResponse {
        prefixes: prefixes.collect(),
        users: published.quotas.users.clone(),
    }
}
