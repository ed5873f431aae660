//! What every handler knows: the member, its ids, and the limits on requests.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::Guard;
use metastore_core::api::auth::Caller;
use metastore_core::api::command::Command;
use metastore_core::api::error::RequestError;
use metastore_core::api::response::{CommandResponse, MemberInfo};
use metastore_core::member::admission::{AdmissionLimits, Operation};
use metastore_core::state::published::Published;
use metastore_disk::data_dir::MemberIdentity;
use metastore_proto::etcdserverpb::ResponseHeader;
use tonic::Status;

use super::admin::AdminState;
use super::alarms::SpaceReport;
use super::key_cleanup::KeyCleanup;
use super::rate_limits::RateLimits;
use super::status;
use crate::access_log::{AccessLog, Entry};
use crate::auth::Authenticator;
use crate::member::compacted_views::CompactedViews;
use crate::member::compaction_hashes::CompactionHashes;
use crate::member::handle::MemberHandle;
use crate::peers::PeerConnectivity;

/// What every handler knows; cloning copies pointers.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) member: MemberHandle,
    pub(crate) auth: Arc<Authenticator>,
    pub(crate) ids: HeaderIds,
    pub(crate) limits: RequestLimits,
    pub(crate) space_report: Arc<SpaceReport>,
    pub(crate) rate_limits: Arc<RateLimits>,
    /// Whether this member was added as a learner. It counts only until the member knows the members of its cluster.
    pub(crate) joins_as_learner: bool,
    pub(crate) connectivity: PeerConnectivity,
    pub(crate) compaction_hashes: CompactionHashes,
    pub(crate) compacted_views: Option<CompactedViews>,
    pub(crate) key_cleanup: KeyCleanup,
    pub(crate) access_log: AccessLog,
    pub(crate) admin: Arc<AdminState>,
}

/// The ids in every response header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HeaderIds {
    pub(crate) cluster_id: u64,
    pub(crate) member_id: u64,
}

/// Limits on what one request may ask.
#[derive(Debug, Clone)]
pub(crate) struct RequestLimits {
    pub(crate) admission: AdmissionLimits,
    /// The most bytes of a range with a limit.
    pub(crate) page_bytes_max: Option<u64>,
    /// The shortest TTL that a lease is granted, in seconds.
    pub(crate) lease_ttl_seconds_min: i64,
    /// Whether this member promotes learners while it leads.
    pub(crate) auto_promote_learners: bool,
    /// Whether membership changes that endanger the quorum are rejected.
    pub(crate) strict_reconfiguration: bool,
    /// How long a request waits for the quorum.
    pub(crate) request_timeout: Duration,
    /// How long a leader may be silent.
    pub(crate) election_timeout: Duration,
}

impl HeaderIds {
    pub(crate) fn new(identity: &MemberIdentity) -> Self {
        Self {
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
        }
    }

    pub(crate) fn header(self, revision: i64, raft_term: u64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            revision,
            raft_term,
        }
    }
}

impl Context {
    pub(crate) fn published(&self) -> Guard<Arc<Published>> {
        self.member.published()
    }

    /// A header with this revision and the present term.
    pub(crate) fn header(&self, revision: i64) -> ResponseHeader {
        self.ids.header(revision, self.published().term)
    }

    /// A header with the present revision and term.
    pub(crate) fn current_header(&self) -> ResponseHeader {
        let published = self.published();
        self.ids.header(published.view.revision(), published.term)
    }

    /// Completes a header of the core, which has only a revision.
    pub(crate) fn complete(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |h| h.revision);
        *header = Some(self.header(revision));
    }

    /// Proposes a command, if it is admitted.
    pub(crate) async fn propose(&self, command: Command) -> Result<CommandResponse, Status> {
        self.admit(Operation::Command(&command)).await?;
        self.propose_admitted(command).await
    }

    /// Proposes a command that was admitted.
    pub(crate) async fn propose_admitted(
        &self,
        command: Command,
    ) -> Result<CommandResponse, Status> {
        let access = self.access_log.command(&command);
        let caller = command.caller().clone();
        self.end_proposal(access, &caller, self.member.propose(command).await)
    }

    /// Like [`Context::propose`], but waits until the outcome is known, however long that takes.
    pub(crate) async fn propose_without_timeout(
        &self,
        command: Command,
    ) -> Result<CommandResponse, Status> {
        self.admit(Operation::Command(&command)).await?;
        let access = self.access_log.command(&command);
        let caller = command.caller().clone();
        let result = self.member.propose_without_timeout(command).await;
        self.end_proposal(access, &caller, result)
    }

    #[inline]
    fn end_proposal(
        &self,
        access: Option<Box<Entry<'_>>>,
        caller: &Caller,
        result: Result<CommandResponse, RequestError>,
    ) -> Result<CommandResponse, Status> {
        let result = result.map_err(|error| match error {
            RequestError::NoSpace(error) => self.no_space(&error, caller),
            error => status::from_write_error(&error),
        });
        if let Some(mut access) = access {
            access.end_command(&result);
        }
        result
    }

    /// Whether this member has applied the entry with its own name, and so everything before its first start.
    pub(crate) fn has_joined(&self, published: &Published) -> bool {
        let is_named = |it: &MemberInfo| it.id == self.ids.member_id && !it.name.is_empty();
        published.committed_members.iter().any(is_named)
    }

    /// Whether this member is a learner.
    pub(crate) fn is_learner(&self, published: &Published) -> bool {
        let listed = |members: &[MemberInfo]| {
            let own = members.iter().find(|it| it.id == self.ids.member_id);
            own.map(|own| own.is_learner)
        };
        listed(&published.committed_members)
            .or_else(|| listed(&published.members))
            .unwrap_or(self.joins_as_learner)
    }
}

#[cfg(test)]
impl Context {
    /// The context of a member that has published this, and the receiver of its calls, which does not respond.
    pub(crate) fn with_published(
        published: &Arc<arc_swap::ArcSwap<Published>>,
    ) -> (Self, crate::member::queue::CallReceiver) {
        let (calls, receiver) = crate::member::queue::new();
        let auth = crate::config::AuthConfig {
            token: crate::config::AuthToken::Simple,
            token_ttl: Duration::from_secs(300),
            bcrypt_cost: 4,
        };
        let context = Self {
            auth: Arc::new(Authenticator::new(&auth).expect("simple tokens need nothing")),
            member: MemberHandle::new(calls, Arc::clone(published)),
            ids: HeaderIds {
                cluster_id: 1,
                member_id: 2,
            },
            limits: RequestLimits {
                admission: AdmissionLimits {
                    request_bytes_max: 1024,
                    shape: Default::default(),
                },
                page_bytes_max: None,
                lease_ttl_seconds_min: 1,
                auto_promote_learners: false,
                strict_reconfiguration: true,
                request_timeout: Duration::from_secs(7),
                election_timeout: Duration::from_secs(1),
            },
            space_report: Arc::default(),
            joins_as_learner: false,
            connectivity: PeerConnectivity::default(),
            compaction_hashes: CompactionHashes::default(),
            compacted_views: None,
            key_cleanup: KeyCleanup::default(),
            rate_limits: Arc::default(),
            access_log: AccessLog::default(),
            admin: AdminState::new(crate::config::Console::Off, None, Default::default()).into(),
        };
        (context, receiver)
    }
}

#[cfg(test)]
mod tests {
    use metastore_core::mvcc::Store;

    use super::*;

    #[test]
    fn a_new_member_is_what_it_was_added_as_until_the_members_are_known() {
        let (own, other) = (2, 3);
        let list = |list: &[(u64, bool)]| -> Arc<[MemberInfo]> {
            let member = |(id, is_learner): &(u64, bool)| MemberInfo {
                id: *id,
                name: String::new(),
                peer_urls: Vec::new(),
                client_urls: Vec::new(),
                is_learner: *is_learner,
            };
            list.iter().map(member).collect()
        };
        for (members, agreed, expected) in [
            (list(&[]), list(&[]), None),
            (list(&[(own, false)]), list(&[]), Some(false)),
            (list(&[(own, true)]), list(&[]), Some(true)),
            (list(&[(own, false)]), list(&[(own, true)]), Some(true)),
            (list(&[(own, true)]), list(&[(own, false)]), Some(false)),
            // The log begins with the members before this one was added.
            (list(&[(other, false)]), list(&[(other, false)]), None),
        ] {
            let published = Published {
                members,
                committed_members: agreed,
                ..Published::at_start(Store::new().view(), 0)
            };
            let published = Arc::new(arc_swap::ArcSwap::from_pointee(published));
            let (mut context, _calls) = Context::with_published(&published);
            assert_eq!(context.ids.member_id, own);
            for joins_as_learner in [false, true] {
                context.joins_as_learner = joins_as_learner;
                assert_eq!(
                    context.is_learner(&context.published()),
                    expected.unwrap_or(joins_as_learner)
                );
            }
        }
    }
}
