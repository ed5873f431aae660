//! What admission and all services know about this member: its handle, its ids, and the limits on requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::Guard;
use metastore_core::api::error::RequestError;
use metastore_core::api::response::MemberInfo;
use metastore_core::member::admission::AdmissionLimits;
use metastore_core::state::published::Published;
use metastore_disk::data_dir::MemberIdentity;
use metastore_proto::etcdserverpb::{AlarmMember, AlarmType, ResponseHeader};

use super::no_space::SpaceReport;
use super::rate_limit::RateLimits;
use crate::access_log::AccessLog;
use crate::auth::Authenticator;
use crate::member::handle::MemberHandle;

/// This member as the request layer sees it. Clones share their state.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) member: MemberHandle,
    pub(crate) auth: Arc<Authenticator>,
    pub(crate) ids: HeaderIds,
    pub(crate) limits: RequestLimits,
    pub(crate) access_log: AccessLog,
    pub(super) space_report: Arc<SpaceReport>,
    pub(super) rate_limits: Arc<RateLimits>,
    /// Whether this member was added as a learner. It is used only until the member knows its cluster's membership.
    joins_as_learner: bool,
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
    /// The size limit of a range that has a key limit, in bytes.
    pub(crate) page_bytes_max: Option<u64>,
    /// The shortest TTL that a lease is granted, in seconds.
    pub(crate) lease_ttl_seconds_min: i64,
    /// Whether membership changes that endanger the quorum are rejected.
    pub(crate) strict_reconfiguration: bool,
    /// How long a request waits for the quorum.
    pub(crate) request_timeout: Duration,
    /// How long a leader may be silent before an election starts.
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
    pub(crate) fn new(
        member: MemberHandle,
        auth: Authenticator,
        ids: HeaderIds,
        limits: RequestLimits,
        access_log: AccessLog,
        joins_as_learner: bool,
    ) -> Self {
        Self {
            member,
            auth: Arc::new(auth),
            ids,
            limits,
            access_log,
            space_report: Arc::default(),
            rate_limits: Arc::default(),
            joins_as_learner,
        }
    }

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

    /// Fills in the ids and the term of a header from the core, which sets only the revision.
    pub(crate) fn complete(&self, header: &mut Option<ResponseHeader>) {
        let revision = header.as_ref().map_or(0, |h| h.revision);
        *header = Some(self.header(revision));
    }

    /// The replicated alarms, plus a CORRUPT alarm if only this member knows that it is corrupt.
    pub(crate) fn alarms(&self) -> Vec<AlarmMember> {
        let published = self.published();
        let replicated = published.alarms().map(|it| (it.kind, it.member_id));
        let mut all: BTreeSet<_> = replicated.collect();
        if published.condition.rejection() == Some(RequestError::Corrupt) {
            all.insert((AlarmType::Corrupt.into(), self.ids.member_id));
        }
        all.into_iter()
            .map(|(alarm, member_id)| AlarmMember { member_id, alarm })
            .collect()
    }

    /// Whether this member has applied the entry that publishes its name, and therefore everything from before its
    /// first start.
    pub(crate) fn has_joined(&self, published: &Published) -> bool {
        let is_named = |it: &MemberInfo| it.id == self.ids.member_id && !it.name.is_empty();
        // A restored member may yield before that, and its state is complete.
        published.condition.is_fenced || published.committed_members.iter().any(is_named)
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
    /// A context with this published view, and the receiver of its calls to the member, which never responds.
    pub(crate) fn with_published(
        published: &Arc<arc_swap::ArcSwap<Published>>,
    ) -> (Self, crate::member::queue::CallReceiver) {
        let (calls, receiver) = crate::member::queue::new();
        let auth = crate::config::AuthConfig {
            token: crate::config::AuthToken::Simple,
            token_ttl: Duration::from_secs(300),
            bcrypt_cost: 4,
            root_password_env: None,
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
                strict_reconfiguration: true,
                request_timeout: Duration::from_secs(7),
                election_timeout: Duration::from_secs(1),
            },
            space_report: Arc::default(),
            joins_as_learner: false,
            rate_limits: Arc::default(),
            access_log: AccessLog::default(),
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
