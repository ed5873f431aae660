//! The Maintenance service: status, alarms, hashes, snapshots and leader transfers.

mod snapshot;

use std::pin::Pin;
use std::time::Duration;

use futures_util::Stream;
use metastore_core::api::alarm::{Alarm, AlarmChange};
use metastore_core::api::command::Request as ReplicatedRequest;
use metastore_core::api::response::CommandResponse;
use metastore_core::auth::Access;
use metastore_core::etcd_snapshot::LeaseTime;
use metastore_core::state::published::Published;
use metastore_proto::etcdserverpb::alarm_request::AlarmAction;
use metastore_proto::etcdserverpb::downgrade_request::DowngradeAction;
use metastore_proto::etcdserverpb::maintenance_server::Maintenance;
use metastore_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest,
    HashResponse, MoveLeaderRequest, MoveLeaderResponse, ResponseHeader, SnapshotRequest,
    SnapshotResponse, StatusRequest, StatusResponse,
};
use tonic::{Request, Response, Status};

use crate::admission::{AdmittedRequest, blocking_read};
use crate::config;
use crate::member::compaction_hashes::CompactionHashes;
use crate::rpc::status;
use crate::services::values;
use crate::snapshot::FULL_TTL;

pub(crate) struct MaintenanceService {
    pub(crate) request: AdmittedRequest,
    pub(crate) compaction_hashes: CompactionHashes,
    pub(crate) has_obsolete_files: tokio::sync::watch::Receiver<bool>,
}

impl MaintenanceService {
    /// Raises or disarms an alarm, and returns whether it was raised before.
    async fn set_alarm(&self, alarm: Alarm, is_active: bool) -> Result<bool, Status> {
        let change = ReplicatedRequest::Alarm(AlarmChange { alarm, is_active });
        match self.request.propose(self.request.command(change)).await? {
            CommandResponse::AlarmChanged { was_active } => Ok(was_active),
            _ => Err(status::unexpected_response("an alarm")),
        }
    }
}

/// Rounds the bytes in use up to whole pages, for `dbSize`. The result is at least one page, because clients divide by
/// it.
pub(crate) fn allocated(bytes_in_use: u64) -> i64 {
    let pages = bytes_in_use.div_ceil(PAGE_BYTES).max(1);
    i64::try_from(pages.saturating_mul(PAGE_BYTES)).unwrap_or(i64::MAX)
}

/// The bytes in use for `dbSizeInUse`. The result is at least 1, because JSON omits a 0, and scripts expect the field.
pub(crate) fn in_use(bytes_in_use: u64) -> i64 {
    i64::try_from(bytes_in_use.max(1)).unwrap_or(i64::MAX)
}

const DELETION_TIMEOUT: Duration = Duration::from_secs(1);

const PAGE_BYTES: u64 = 4096;

/// The quota in a status when there is none; 0 would mean the default.
const NO_QUOTA: i64 = -1;

/// The size at which the store is full, in bytes, or -1 if it has no quota.
pub(crate) fn quota_in_force(published: &Published) -> i64 {
    let limits = published.limits;
    let bytes = limits.backend.and(published.usage.bytes_max(limits));
    bytes.map_or(NO_QUOTA, |it| i64::try_from(it).unwrap_or(i64::MAX))
}

/// An alarm as an error in a status.
fn alarm_text(alarm: &AlarmMember) -> String {
    let kind = AlarmType::try_from(alarm.alarm).map_or("NONE", |kind| kind.as_str_name());
    match alarm.member_id {
        // The text format of protobuf omits a field with its default value.
        0 => format!("alarm:{kind}"),
        id => format!("memberID:{id} alarm:{kind}"),
    }
}

/// Whether a text is `X.Y` or `X.Y.Z`.
fn is_version(text: &str) -> bool {
    let numbers: Result<Vec<u64>, _> = text.split('.').map(str::parse).collect();
    numbers.is_ok_and(|it| matches!(it.len(), 2 | 3))
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let published = self.request.context.published();
        let leaderless = published.leader.is_none();
        let errors = leaderless.then(|| "etcdserver: no leader".to_owned());
        let alarm = self
            .request
            .context
            .alarms()
            .into_iter()
            .map(|it| alarm_text(&it));
        Ok(Response::new(StatusResponse {
            header: Some(self.request.context.header(published.view.revision())),
            version: config::ETCD_VERSION.to_owned(),
            db_size: allocated(published.bytes_in_use),
            leader: published.leader.unwrap_or(0),
            raft_index: published.committed,
            raft_term: published.term,
            raft_applied_index: published.applied,
            errors: errors.into_iter().chain(alarm).collect(),
            db_size_in_use: in_use(published.bytes_in_use),
            is_learner: self.request.context.is_learner(&published),
            storage_version: config::ETCD_VERSION.to_owned(),
            db_size_quota: quota_in_force(&published),
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let request = request.into_inner();
        let action = AlarmAction::try_from(request.action);
        let access = match action {
            Ok(AlarmAction::Get) => Access::AnyUser,
            _ => Access::Root,
        };
        self.request.authorize(access).await?;
        let named = AlarmMember {
            member_id: request.member_id,
            alarm: request.alarm,
        };
        let alarm = Alarm {
            member_id: named.member_id,
            kind: named.alarm,
            ..Alarm::default()
        };
        let alarms = match action {
            Ok(AlarmAction::Get) => {
                self.request.catch_up().await?;
                let all = self.request.context.alarms().into_iter();
                all.filter(|it| [it.alarm, AlarmType::None.into()].contains(&named.alarm))
                    .collect()
            }
            Ok(AlarmAction::Activate) if alarm.kind() != AlarmType::None => {
                self.set_alarm(alarm, true).await?;
                vec![named]
            }
            Ok(AlarmAction::Deactivate) => {
                let was_shown = self.request.context.alarms().contains(&named);
                let was_active = self.set_alarm(alarm, false).await?;
                (was_shown || was_active)
                    .then_some(named)
                    .into_iter()
                    .collect()
            }
            _ => Vec::new(),
        };
        Ok(Response::new(AlarmResponse {
            header: Some(self.request.context.current_header()),
            alarms,
        }))
    }

    async fn defragment(
        &self,
        _: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        let done = self.request.context.member.defragment().await;
        done.map_err(|it| status::from_request_error(&it))?
            .map_err(|it| Status::internal(format!("cannot defragment: {it}")))?;
        // The old files are deleted when their last reader has ended. A slow one must not hold up this response.
        let mut has_obsolete_files = self.has_obsolete_files.clone();
        drop(tokio::time::timeout(DELETION_TIMEOUT, has_obsolete_files.wait_for(|it| !it)).await);
        tracing::info!(
            bytes = self.request.context.published().view.files().bytes(),
            "finished defragmenting directory"
        );
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, _: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        values::verify_all(&self.request).await?;
        let hash =
            |published: &Published, _: &mut _| Ok((published.hash(), published.view.revision()));
        let (hash, revision) =
            blocking_read::run_from(&self.request, blocking_read::LAST_CLASS, hash).await?;
        Ok(Response::new(HashResponse {
            header: Some(self.request.context.header(revision)),
            hash,
        }))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        let revision = request.into_inner().revision;
        let hashes = self.compaction_hashes.clone();
        // It reads the whole store. The hashes of a compaction are recorded before its view can be read.
        let hash = move |Published { view, .. }: &Published, _: &mut _| match hashes.get(revision) {
            None => Ok(view.hash_kv(revision)?),
            Some(recorded) => Ok(HashKvResponse {
                header: Some(ResponseHeader {
                    revision: view.revision(),
                    ..ResponseHeader::default()
                }),
                ..recorded
            }),
        };
        let hashed = blocking_read::run_from(&self.request, blocking_read::LAST_CLASS, hash);
        let mut response = hashed.await?;
        values::verify_all(&self.request).await?;
        self.request.context.complete(&mut response.header);
        Ok(Response::new(response))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let lease_time = match request.metadata().contains_key(FULL_TTL) {
            true => LeaseTime::Full,
            false => LeaseTime::Remaining,
        };
        Ok(Response::new(Box::pin(
            snapshot::responses(&self.request, lease_time).await?,
        )))
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let to = request.into_inner().target_id;
        let member = &self.request.context.member;
        let moved = member.transfer_leader(Some(&self.request.call), to).await;
        moved.map_err(|error| status::from_request_error(&error))?;
        // As in etcd, this response has no header.
        Ok(Response::new(MoveLeaderResponse { header: None }))
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        let request = request.into_inner();
        match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Cancel) => Ok(Response::new(DowngradeResponse {
                header: Some(self.request.context.current_header()),
                version: config::ETCD_CLUSTER_VERSION.to_owned(),
            })),
            // etcd accepts 3.6. Here that would promise that etcd 3.6 can open the data directory.
            Ok(_) if is_version(&request.version) => Err(Status::invalid_argument(
                "etcdserver: invalid downgrade target version",
            )),
            Ok(_) => Err(Status::invalid_argument(
                "etcdserver: wrong downgrade target version format",
            )),
            Err(_) => Err(Status::unknown("etcdserver: unknown method")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_is_in_whole_pages_of_which_there_is_one_at_least() {
        let sizes = [0, 1, 4096, 4097, u64::MAX].map(allocated);
        assert_eq!(sizes, [4096, 4096, 4096, 8192, i64::MAX]);
    }
}
