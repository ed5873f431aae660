//! The membership changes that clients request.

use serde::{Deserialize, Serialize};

/// A membership change. The proposer chooses the ids.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Adds a member. A voter counts in the quorum only once it has caught up.
    Add {
        /// The member id. It must never have been used before.
        id: u64,
        /// The peer URLs.
        peer_urls: Vec<String>,
        /// Whether the member stays a learner until it is promoted.
        learner: bool,
    },
    /// Removes a member. Its id is never used again.
    Remove {
        /// The member id.
        id: u64,
    },
    /// Replaces the peer URLs of a member.
    Update {
        /// The member id.
        id: u64,
        /// The new peer URLs.
        peer_urls: Vec<String>,
    },
    /// Promotes a learner to a voter.
    Promote {
        /// The member id.
        id: u64,
    },
}
