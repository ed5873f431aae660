//! Calls of the Cluster service, which list and change the members.

use metastore_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    ResponseHeader,
};

use crate::{cluster::status_text, connection::Connection};

impl Connection {
    /// Returns the linearizable member list.
    ///
    /// # Errors
    /// Returns the gRPC status as text.
    pub async fn members(&mut self) -> Result<Vec<Member>, String> {
        let list = MemberListRequest { linearizable: true };
        let listed = self.cluster.member_list(list).await.map_err(status_text)?;
        Ok(listed.into_inner().members)
    }

    /// Adds a voter or a learner.
    ///
    /// # Errors
    /// Returns the gRPC status as text.
    pub async fn add_member(&mut self, url: &str, is_learner: bool) -> Result<Member, String> {
        let add = MemberAddRequest {
            peer_ur_ls: vec![url.to_owned()],
            is_learner,
        };
        let added = self.cluster.member_add(add).await.map_err(status_text)?;
        Ok(added.into_inner().member.expect("the new member"))
    }

    /// Removes a member.
    ///
    /// # Errors
    /// Returns the gRPC status as text.
    pub async fn remove_member(&mut self, id: u64) -> Result<(), String> {
        let removed = self.cluster.member_remove(MemberRemoveRequest { id }).await;
        removed.map(|_| ()).map_err(status_text)
    }

    /// Promotes a learner to a voter.
    ///
    /// # Errors
    /// Returns the gRPC status as text.
    pub async fn promote_member(&mut self, id: u64) -> Result<ResponseHeader, String> {
        let promoted = self
            .cluster
            .member_promote(MemberPromoteRequest { id })
            .await;
        let promoted = promoted.map_err(status_text)?.into_inner();
        Ok(promoted.header.expect("a header"))
    }
}
