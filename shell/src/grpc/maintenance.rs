//! The Maintenance service: status, alarms, hashes and leader transfers. The rest is not implemented yet.

use std::pin::Pin;

use futures_util::Stream;
use metastore_core::auth::Access;
use metastore_core::state::published::Published;
use metastore_core::state::quota;
use metastore_proto::etcdserverpb::alarm_request::AlarmAction;
use metastore_proto::etcdserverpb::maintenance_server::Maintenance;
use metastore_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    DowngradeInfo, DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest,
    HashResponse, MoveLeaderRequest, MoveLeaderResponse, ResponseHeader, SnapshotRequest,
    SnapshotResponse, StatusRequest, StatusResponse,
};
use tonic::{Request, Response, Status};

use super::authorization::caller;
use super::{Context, blocking_read, status};
use crate::config;

pub(crate) struct MaintenanceService {
    context: Context,
}

impl MaintenanceService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }
}

/// The bytes in use, in whole pages. There is one at least, because clients divide by the result.
fn allocated(bytes_in_use: u64) -> i64 {
    let pages = bytes_in_use.div_ceil(PAGE_BYTES).max(1);
    i64::try_from(pages.saturating_mul(PAGE_BYTES)).unwrap_or(i64::MAX)
}

const PAGE_BYTES: u64 = 4096;

/// The quota in a status when there is none; 0 would mean the default.
const NO_QUOTA: i64 = -1;

/// An alarm as an error in a status.
fn alarm_text(alarm: &AlarmMember) -> String {
    let kind = AlarmType::try_from(alarm.alarm).map_or("NONE", |kind| kind.as_str_name());
    format!("memberID:{} alarm:{kind}", alarm.member_id)
}

fn not_implemented<T>(what: &str) -> Result<Response<T>, Status> {
    Err(Status::unimplemented(format!(
        "{what} is not implemented yet"
    )))
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let published = self.context.published();
        let leaderless = published.leader.is_none();
        let errors = leaderless.then(|| "etcdserver: no leader".to_owned());
        let alarm = self.context.alarm().map(|it| alarm_text(&it));
        let in_use = i64::try_from(published.bytes_in_use).unwrap_or(i64::MAX);
        Ok(Response::new(StatusResponse {
            header: Some(self.context.header(published.view.revision())),
            version: config::ETCD_VERSION.to_owned(),
            db_size: allocated(published.bytes_in_use),
            leader: published.leader.unwrap_or(0),
            raft_index: published.committed,
            raft_term: published.term,
            raft_applied_index: published.applied,
            errors: errors.into_iter().chain(alarm).collect(),
            db_size_in_use: in_use,
            is_learner: self.context.is_learner(),
            storage_version: config::ETCD_VERSION.to_owned(),
            db_size_quota: self
                .context
                .limits
                .admission
                .quota_bytes
                .map_or(NO_QUOTA, |quota| {
                    let quota = quota.min(quota::size_max(&published));
                    i64::try_from(quota).unwrap_or(i64::MAX)
                }),
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let request = request.into_inner();
        let access = match AlarmAction::try_from(request.action) {
            Ok(AlarmAction::Get) => Access::AnyUser,
            _ => Access::Root,
        };
        self.context.authorize(&caller(), access).await?;
        let concerns = |alarm: &AlarmMember| {
            let same_kind = request.alarm == alarm.alarm;
            match AlarmAction::try_from(request.action) {
                Ok(AlarmAction::Deactivate) => same_kind && request.member_id == alarm.member_id,
                _ => same_kind || request.alarm == AlarmType::None as i32,
            }
        };
        if request.action == AlarmAction::Activate as i32 {
            return not_implemented("raising alarms");
        }
        // An alarm ends when there is room again, and not before. A request to deactivate it returns it.

        let alarms = self.context.alarm().into_iter().filter(concerns);
        Ok(Response::new(AlarmResponse {
            header: Some(self.context.current_header()),
            alarms: alarms.collect(),
        }))
    }

    async fn defragment(
        &self,
        _: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        not_implemented("defragment")
    }

    async fn hash(&self, _: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        not_implemented("hash")
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        let revision = request.into_inner().revision;
        let hashes = self.context.compaction_hashes.clone();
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
        let hashed = blocking_read::run_from(&self.context, blocking_read::LAST_CLASS, hash);
        let mut response = hashed.await?;
        self.context.complete(&mut response.header);
        Ok(Response::new(response))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<SnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        _: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        not_implemented("snapshot")
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let to = request.into_inner().target_id;
        let moved = self.context.member.transfer_leader(to).await;
        moved.map_err(|error| status::from_request_error(&error))?;
        // As in etcd, this response has no header.
        Ok(Response::new(MoveLeaderResponse { header: None }))
    }

    async fn downgrade(
        &self,
        _: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        not_implemented("downgrade")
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
