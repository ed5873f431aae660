//! The configuration of openraft.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use crate::config::MemberConfig;

/// The part of an election timeout that a heartbeat and its reply may take. Operators are told to set the election
/// timeout to ten round trips.
const HEARTBEAT_SHARE: u64 = 4;

/// How long a peer may take to install a received snapshot, in milliseconds. Writing a large one to a slow disk takes
/// minutes, and after a timeout all of it is sent again. Meanwhile the sender checks that the peer still has the
/// snapshot, and a peer that lost it says so.
pub(super) const INSTALL_TIMEOUT_MS: u64 = 60 * 60 * 1000;

/// The configuration of openraft for this member.
pub(crate) fn openraft_config(member: &MemberConfig) -> Config {
    let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    let election = millis(member.election_timeout);
    let heartbeat = (election / HEARTBEAT_SHARE).max(millis(member.heartbeat));
    // This version of openraft checks its timers at intervals. On average they fire late by half an interval.
    let late = heartbeat * 13 / 64 / 2;
    let config = Config {
        cluster_name: "metastore".into(),
        // openraft gives up a heartbeat after this time and sends no other one meanwhile. So this is the longest round
        // trip with which a leader without writes can keep its leadership. The member sends heartbeats more often
        // (`check_quorum.rs`).
        heartbeat_interval: heartbeat,
        enable_heartbeat: false,
        // A follower without heartbeats first waits for the end of the leader's lease, which takes the maximum timeout,
        // and then for its own timeout. The sum is 1.25 to 1.5 times the configured election timeout.
        election_timeout_min: election / 2 - late,
        election_timeout_max: election * 3 / 4 - late,
        install_snapshot_timeout: INSTALL_TIMEOUT_MS,
        max_payload_entries: 4096,
        replication_lag_threshold: member.snapshot_entries.max(1) + member.catch_up_entries,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(member.snapshot_entries.max(1)),
        // `log_compaction.rs` alone decides what is purged.
        max_in_snapshot_log_to_keep: u64::MAX,
        enable_pre_vote: Some(member.pre_vote),
        // A follower may restart without entries that it had, because its disk lied or was told not to sync. It gets
        // them again. Without this setting the leader would send the same entries forever, without a pause.
        allow_log_reversion: Some(true),
        // A leader may lose its unsynced entries in a crash. If it led the same term again, it would write other
        // entries at indexes that its followers already have.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config
        .validate()
        .expect("the configuration was validated before")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(heartbeat: u64, election: u64) -> MemberConfig {
        MemberConfig {
            heartbeat: Duration::from_millis(heartbeat),
            election_timeout: Duration::from_millis(election),
            ..MemberConfig::usual(1)
        }
    }

    #[test]
    fn openraft_accepts_all_allowed_timeouts() {
        for heartbeat in (1..=50).chain([99, 100, 101, 500, 5_000, 10_000]) {
            for election in [5 * heartbeat, 5 * heartbeat + 1, 10 * heartbeat, 50_000] {
                let config = openraft_config(&member(heartbeat, election));
                assert!(config.heartbeat_interval >= heartbeat);
                assert!(config.heartbeat_interval < config.election_timeout_min);
                assert!(config.election_timeout_max < election);
            }
        }
    }

    #[test]
    fn by_default_a_heartbeat_may_take_250_ms() {
        let config = openraft_config(&member(100, 1000));
        assert_eq!(config.heartbeat_interval, 250);
        let (least, most) = (config.election_timeout_min, config.election_timeout_max);
        assert_eq!((least, most), (475, 725));
    }
}
