//! The configuration of openraft.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use metastore_store::config::MemberConfig;

/// For this many thousandths of an election timeout after a message from its leader, a follower grants no vote. It is also
/// the time for which openraft waits for a vote, and so the longest round trip with which a leader can be elected.
pub const LEADER_LEASE_PERMILLE: u32 = 1150;

/// How long a peer may take to install a received snapshot, in milliseconds. Writing a large one to a slow disk takes
/// minutes, and after a timeout all of it is sent again. Meanwhile the sender checks that the peer still has the
/// snapshot, and a peer that lost it says so.
pub(super) const INSTALL_TIMEOUT_MS: u64 = 60 * 60 * 1000;

/// The configuration of openraft for this member.
pub(crate) fn openraft_config(member: &MemberConfig) -> Config {
    let millis = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    let election = millis(member.election_timeout);
    let lease = millis(member.election_timeout * LEADER_LEASE_PERMILLE / 1000);
    let config = Config {
        cluster_name: "metastore".into(),
        // The member schedules heartbeats (`check_quorum.rs`), and each ends before this timeout (`heartbeats.rs`).
        heartbeat_interval: (election / 4).max(millis(member.heartbeat) + 1),
        enable_heartbeat: false,
        // openraft's own timer would wait for the sum of these two, so the member starts elections (`election_timer.rs`).
        enable_elect: false,
        // Its tick serves only those two timers, and would wake an idle member 20 times a second.
        enable_tick: false,
        election_timeout_min: lease - 1,
        election_timeout_max: lease,
        install_snapshot_timeout: INSTALL_TIMEOUT_MS,
        max_payload_entries: 4096,
        replication_lag_threshold: member.snapshot_entries.max(1) + member.catch_up_entries,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(member.snapshot_entries.max(1)),
        // `log_compaction.rs` alone decides what is purged.
        max_in_snapshot_log_to_keep: u64::MAX,
        // A follower may restart without entries that it had, because its disk lied or was told not to sync. It gets
        // them again. Without this setting the leader would send the same entries forever, without a pause.
        allow_log_reversion: Some(true),
        // With this setting, a leader that restarts would campaign at once, although it may have a successor.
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
                assert!(config.heartbeat_interval > heartbeat);
                assert!(config.heartbeat_interval < config.election_timeout_min);
                assert!(config.election_timeout_max < election * 6 / 5);
            }
        }
    }
}
