//! The Admin service: what the console and the commands of operators ask and do. `proto/proto/admin.proto` describes it.

mod accesses;
mod drain;
mod keys;
mod leases;
mod members;
mod problems;
mod space;
mod status;

use std::sync::{Mutex, MutexGuard, PoisonError};

use metastore_core::api::command::{Command, Request as ReplicatedRequest};
use metastore_core::api::response::CommandResponse;
use metastore_core::state::prefix_quota::QUOTAS_MAX;
use metastore_core::state::published::Published;
use metastore_proto::metastorepb::admin_server::Admin;
use metastore_proto::metastorepb::{
    Alarm, DrainRequest, DrainResponse, KeyHistoryRequest, KeyHistoryResponse, ListAccessesRequest,
    ListAccessesResponse, ListKeysRequest, ListKeysResponse, ListLeasesRequest, ListLeasesResponse,
    ListWatchersRequest, ListWatchersResponse, OverviewRequest, OverviewResponse, PrefixUsage,
    Quotas, QuotasResponse, RebalanceRequest, RebalanceResponse, SpaceHistoryRequest,
    SpaceHistoryResponse,
};
use metastore_proto::peer::admin_request::Query;
use tokio::runtime::Handle;
use tonic::{Request, Response, Status};

use super::admission::LINEARIZABLE;
use super::authorization::{caller, log_change};
use super::{Context, blocking_read};
use crate::clients::Clients;
use crate::config::Console;
use crate::peers::admin::AdminQueue;
use crate::tls::Tls;

/// The longest prefix with a quota, and the longest name of a user with a limit, in bytes.
const QUOTA_NAME_BYTES_MAX: usize = 1024;

/// Longer keys are cut in the lists of watchers and leases.
const LISTED_KEY_BYTES: usize = 1024;

/// What a member keeps for this service.
pub(crate) struct AdminState {
    pub(crate) clients: Clients,
    pub(crate) console: Console,
    peer_tls: Option<Tls>,
    questions: AdminQueue,
    /// The runtimes of the connection threads, which have the watchers.
    threads: Mutex<Vec<Handle>>,
    counters: status::RecentCounters,
    renewals: leases::Renewals,
    space: space::SpaceSamples,
}

pub(crate) struct AdminService {
    context: Context,
}

type Reply<T> = Result<Response<T>, Status>;

impl AdminState {
    pub(crate) fn new(console: Console, peer_tls: Option<Tls>, questions: AdminQueue) -> Self {
        Self {
            clients: Clients::default(),
            console,
            peer_tls,
            questions,
            threads: Mutex::default(),
            counters: status::RecentCounters::default(),
            renewals: leases::Renewals::default(),
            space: space::SpaceSamples::default(),
        }
    }

    /// Each connection thread calls this once.
    pub(crate) fn add_this_thread(&self) {
        lock(&self.threads).push(Handle::current());
    }
}

/// Starts the tasks of the service on this connection thread.
pub(crate) fn spawn_tasks(context: &Context) {
    tokio::spawn(members::answer_questions(context.clone()));
    tokio::spawn(status::sample_counters(context.clone()));
    if context.admin.console != Console::Off {
        tokio::spawn(space::sample(context.clone()));
        tokio::spawn(leases::forget_ended(context.clone()));
    }
}

impl AdminService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }

    async fn change_quotas(&self, change: Quotas) -> Result<(), Status> {
        let prefixes = change.prefixes.iter().map(|it| it.prefix.len());
        let mut lengths = prefixes.chain(change.users.iter().map(|it| it.user.len()));
        if !lengths.all(|it| (1..=QUOTA_NAME_BYTES_MAX).contains(&it)) {
            let error = format!("a prefix or a user has 1 to {QUOTA_NAME_BYTES_MAX} bytes");
            return Err(Status::invalid_argument(error));
        }
        let command = Command::new(ReplicatedRequest::Quotas(change), caller());
        match self.context.propose(command).await? {
            CommandResponse::QuotasChanged { is_accepted: true } => {
                log_change("changed quotas");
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
        let context = &self.context;
        let members = status::of_all(context).await?;
        let count = |it: &Published, _: &mut _| Ok(it.view.key_count());
        let keys = blocking_read::run_from(context, 0, count).await?;
        let published = context.published();
        let alarms = context.alarms().into_iter().map(|it| Alarm {
            member_id: it.member_id,
            kind: it.alarm().as_str_name().into(),
            is_manual: published.alarms().any(|raised| {
                (raised.member_id, raised.kind, raised.until_bytes)
                    == (it.member_id, it.alarm, None)
            }),
        });
        let mut overview = OverviewResponse {
            header: Some(context.current_header()),
            problems: Vec::new(),
            members,
            keys: i64::try_from(keys).unwrap_or(i64::MAX),
            compact_revision: published.view.compact_revision(),
            alarms: alarms.collect(),
            quotas: Some(quotas(&published)),
            is_writable: context.admin.console == Console::ReadWrite,
        };
        overview.problems = problems::find(&overview);
        Ok(Response::new(overview))
    }

    async fn list_keys(&self, request: Request<ListKeysRequest>) -> Reply<ListKeysResponse> {
        let request = request.into_inner();
        let list = move |it: &Published, work: &mut _| Ok(keys::list(&it.view, &request, work)?);
        blocking_read::run(&self.context, list)
            .await
            .map(Response::new)
    }

    async fn key_history(&self, request: Request<KeyHistoryRequest>) -> Reply<KeyHistoryResponse> {
        let key = request.into_inner().key;
        let read = move |it: &Published, _: &mut _| Ok(keys::history(&it.view, &key));
        blocking_read::run_from(&self.context, 0, read)
            .await
            .map(Response::new)
    }

    async fn space_history(&self, _: Request<SpaceHistoryRequest>) -> Reply<SpaceHistoryResponse> {
        let samples = space::history(&self.context).await?;
        Ok(Response::new(SpaceHistoryResponse { samples }))
    }

    async fn list_watchers(
        &self,
        request: Request<ListWatchersRequest>,
    ) -> Reply<ListWatchersResponse> {
        let query = Query::Watchers(request.into_inner());
        let (all, missing) = members::gather(&self.context, query).await?;
        let mut watchers = all.watchers;
        members::sort_watchers(&mut watchers);
        Ok(Response::new(ListWatchersResponse { watchers, missing }))
    }

    async fn list_leases(&self, request: Request<ListLeasesRequest>) -> Reply<ListLeasesResponse> {
        leases::list(&self.context, request.into_inner().id)
            .await
            .map(Response::new)
    }

    async fn list_accesses(
        &self,
        request: Request<ListAccessesRequest>,
    ) -> Reply<ListAccessesResponse> {
        accesses::of_all(&self.context, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn set_quotas(&self, request: Request<Quotas>) -> Reply<QuotasResponse> {
        match request.into_inner() {
            change if change == Quotas::default() => self.context.admit_read(LINEARIZABLE).await?,
            change => self.change_quotas(change).await?,
        }
        Ok(Response::new(quotas(&self.context.published())))
    }

    async fn drain(&self, request: Request<DrainRequest>) -> Reply<DrainResponse> {
        drain::serve(&self.context, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn rebalance(&self, _: Request<RebalanceRequest>) -> Reply<RebalanceResponse> {
        drain::rebalance(&self.context).await.map(Response::new)
    }
}

/// All quotas, those of prefixes with the space that is used.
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

/// A key as the lists of watchers and leases have it.
pub(super) fn listed_key(key: &[u8]) -> Vec<u8> {
    key[..key.len().min(LISTED_KEY_BYTES)].to_vec()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
