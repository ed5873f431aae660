//! The Cluster service: the members, and membership changes.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use metastore_core::api::membership::MembershipChange;
use metastore_core::api::response::MemberInfo;
use metastore_core::auth::Access;
use metastore_core::member::admission::Operation;
use metastore_core::member::membership_rules;
use metastore_proto::etcdserverpb::cluster_server::Cluster;
use metastore_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, ResponseHeader,
};
use tonic::{Request, Response, Status};

use crate::admission::AdmittedRequest;
use crate::cluster::ids;
use crate::config::Url;
use crate::metrics;
use crate::peers::PeerConnectivity;
use crate::rpc::status;

pub(crate) struct ClusterService {
    pub(crate) request: AdmittedRequest,
    pub(crate) connectivity: PeerConnectivity,
}

impl ClusterService {
    /// Changes the membership, and returns all members after the change.
    async fn change(&self, change: MembershipChange) -> Result<Vec<Member>, Status> {
        if self.request.context.limits.strict_reconfiguration {
            let members = Arc::clone(&self.request.context.published().committed_members);
            let own = self.request.context.ids.member_id;
            let contact = |id| self.connectivity.get(id);
            membership_rules::check_contacts(&change, &members, own, contact)
                .map_err(status::from_membership)?;
        }
        // The change would wait for a leader, and its entry names no caller. So the permission is checked once there is one.
        self.request.catch_up_with_leader().await?;
        self.request.authorize_locally(Access::Root)?;
        let what = format!("changed the members: {change:x?}");
        let member = &self.request.context.member;
        let changed = member
            .change_membership(Some(&self.request.call), change)
            .await;
        let members = changed.map_err(|error| status::from_write_error(&error))?;
        self.request.log_change(&what);
        Ok(members.iter().map(to_proto).collect())
    }

    /// The headers of this service have no revision.
    fn header(&self) -> Option<ResponseHeader> {
        Some(self.request.context.header(0))
    }
}

fn to_proto(member: &MemberInfo) -> Member {
    Member {
        id: member.id,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}

/// Peer URLs as they are stored: sorted and without duplicates. There must be one at least.
fn peer_urls(given: &[String]) -> Result<Vec<String>, Status> {
    let invalid = || status::bad_member_urls();
    let mut urls = Vec::new();
    for text in given {
        let url: Url = text.trim().parse().map_err(|_| invalid())?;
        urls.push(url.to_string());
    }
    urls.sort_unstable();
    urls.dedup();
    match urls.is_empty() {
        true => Err(invalid()),
        false => Ok(urls),
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let serializable = !request.into_inner().linearizable;
        self.request
            .admit_read(Operation::Read { serializable })
            .await?;
        let published = self.request.context.published();
        let members = published.committed_members.iter().map(to_proto).collect();
        Ok(Response::new(MemberListResponse {
            header: self.header(),
            members,
        }))
    }

    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let request = request.into_inner();
        let peer_urls = peer_urls(&request.peer_ur_ls)?;
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
        let seconds = since_epoch.map_or(0, |it| it.as_secs());
        let id = ids::added_member_id(&peer_urls, seconds);
        let add = MembershipChange::Add {
            id,
            peer_urls,
            learner: request.is_learner,
        };
        let members = self.change(add).await?;
        Ok(Response::new(MemberAddResponse {
            header: self.header(),
            member: members.iter().find(|member| member.id == id).cloned(),
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let id = request.into_inner().id;
        let members = self.change(MembershipChange::Remove { id }).await?;
        Ok(Response::new(MemberRemoveResponse {
            header: self.header(),
            members,
        }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let request = request.into_inner();
        let update = MembershipChange::Update {
            id: request.id,
            peer_urls: peer_urls(&request.peer_ur_ls)?,
        };
        let members = self.change(update).await?;
        Ok(Response::new(MemberUpdateResponse {
            header: self.header(),
            members,
        }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let id = request.into_inner().id;
        let members = self
            .change(MembershipChange::Promote { id })
            .await
            .inspect_err(|it| {
                metrics::PROMOTION_FAILURES
                    .with_label_values(&[it.message()])
                    .inc()
            })?;
        metrics::PROMOTIONS.inc();
        Ok(Response::new(MemberPromoteResponse {
            header: self.header(),
            members,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_are_sorted_and_unsupported_ones_are_errors() {
        let check = |urls: &[&str]| {
            let urls: Vec<String> = urls.iter().map(|url| (*url).to_owned()).collect();
            peer_urls(&urls)
        };
        assert_eq!(
            check(&["unix:///c", "http://b:2", " http://a:1", "http://b:2 "]).expect("three URLs"),
            ["http://a:1", "http://b:2", "unix:///c"]
        );
        for bad in [
            &[][..],
            &["http://a"],
            &["http://a:1/path"],
            &["ftp://a:1"],
            &["http://a:1", "nonsense"],
        ] {
            let error = check(bad).expect_err("these are no peer URLs");
            assert_eq!(
                error.message(),
                "etcdserver: given member URLs are invalid",
                "{bad:?}"
            );
        }
    }
}
