//! The protocols that keep a member in its cluster: who leads, who belongs to it, and whether its data agree with the others'.

pub(super) mod attributes;
pub(super) mod availability;
pub(super) mod bootstrap;
pub(super) mod check_quorum;
pub(super) mod copy_check;
pub(super) mod corruption_check;
pub(super) mod divergence;
pub(super) mod drop_out;
pub(super) mod election_timer;
pub(super) mod learner_promotion;
pub(super) mod member_discovery;
pub(super) mod peer_directories;
pub(super) mod reconciler;
pub(super) mod snapshot_check;
pub(super) mod survey;

use std::sync::Arc;

use attributes::AttributePublisher;
use availability::Availability;
use check_quorum::CheckQuorum;
use copy_check::CopyCheck;
use corruption_check::CorruptionCheck;
use drop_out::DropOut;
use drop_out::quorum::Absences;
use election_timer::ElectionTimer;
use learner_promotion::LearnerPromotion;
use member_discovery::MemberDiscovery;
use peer_directories::PeerDirectories;
use reconciler::Reconciler;
use snapshot_check::SnapshotCheck;
use survey::Survey;

use super::context::Context;
use crate::storage::directories::Directories;

pub(super) struct ClusterProtocols {
    pub(super) attributes: AttributePublisher,
    pub(super) learner_promotion: LearnerPromotion,
    pub(super) reconciler: Reconciler,
    pub(super) check_quorum: CheckQuorum,
    pub(super) election_timer: ElectionTimer,
    pub(super) member_discovery: MemberDiscovery,
    pub(super) survey: Survey,
    pub(super) peer_directories: PeerDirectories,
    pub(super) corruption_check: CorruptionCheck,
    pub(super) copy_check: CopyCheck,
    pub(super) snapshot_check: SnapshotCheck,
    pub(super) drop_out: DropOut,
    pub(super) absences: Absences,
    pub(super) availability: Availability,
}

impl ClusterProtocols {
    /// `directories` are the ids of the peers' data directories, and `logged_version` is the cluster version at the end of the log,
    /// both as recovered from this member's disk.
    pub(super) fn new(
        cx: &mut Context,
        directories: Directories,
        logged_version: Option<u32>,
    ) -> Self {
        let removed = Arc::clone(cx.state_machine.borrow().state.removed());
        let peer_directories = PeerDirectories::new(cx, directories);
        Self {
            attributes: AttributePublisher::new(logged_version),
            learner_promotion: LearnerPromotion::default(),
            reconciler: Reconciler::default(),
            check_quorum: CheckQuorum::default(),
            election_timer: ElectionTimer::new(cx),
            member_discovery: MemberDiscovery::new(cx, &removed),
            survey: Survey::new(cx),
            peer_directories,
            corruption_check: CorruptionCheck::default(),
            copy_check: CopyCheck::default(),
            snapshot_check: SnapshotCheck::default(),
            drop_out: DropOut::default(),
            absences: Absences::default(),
            availability: Availability::default(),
        }
    }
}
