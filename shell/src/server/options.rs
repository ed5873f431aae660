//! Derives the options of each part of the server from the configuration.

use std::hash::{BuildHasher, RandomState};
use std::thread;
use std::time::Duration;

use metastore_core::api::command::MemberAttributes;
use metastore_core::api::validate::TxnLimits;
use metastore_core::config::{MemberConfig, MemberLimits, SurveyConfig};
use metastore_core::member::admission::{AdmissionLimits, lease_ttl_seconds_min};
use metastore_core::watch::HubConfig;
use metastore_disk::data_dir::MemberIdentity;

use super::Shared;
use super::connections::ConnectionOptions;
use crate::admission::RequestLimits;
use crate::cluster::bootstrap::Bootstrap;
use crate::config::version::supported_version;
use crate::config::{AutoCompaction, Config, Url};
use crate::dispatch::message_max;
use crate::http::HttpAccess;
use crate::memory::MemoryBudget;
use crate::overload::{Budgets, LoadLimits};
use crate::peers::{LocalMember, join, process_id};
use crate::tls::Tls;

/// Bytes of new log after which a checkpoint is written, so that a restart has little to replay.
const CHECKPOINT_LOG_BYTES: u64 = 64 << 20;

/// The default of `--snapshot-count`. With it, only the bytes of the log decide about checkpoints: to write a large
/// state every few thousand entries would be wasteful. Another number is obeyed.
const DEFAULT_SNAPSHOT_COUNT: u64 = 10_000;

/// How often members compare their state hashes.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(60);

/// How often the remaining time of a lease is recorded. After a restart a lease lives at most this much longer.
const LEASE_RECORD_INTERVAL: Duration = Duration::from_secs(60);

/// The request timeout, without the two election timeouts that are added.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Longer than any member runs. It can be added to a point in time, which `Duration::MAX` cannot.
const FOREVER: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// The largest size of a watch response without its events, in bytes: a header with four numbers of 64 bits, the watch
/// id, and the fragment flag.
const WATCH_ENVELOPE_BYTES_MAX: u64 = 64;

pub(super) fn member_settings(config: &Config, bootstrap: &Bootstrap) -> MemberConfig {
    let known = bootstrap.known_members.iter();
    let random = RandomState::new();
    MemberConfig {
        id: bootstrap.identity.member_id,
        version: supported_version(),
        directory_id: bootstrap.identity.directory_id(),
        attributes: Some(member_attributes(config, &bootstrap.identity)),
        initial_members: bootstrap.initial_members.clone(),
        known_members: known.map(|it| (it.id, it.peer_urls.clone())).collect(),
        survey: SurveyConfig {
            cluster_id: bootstrap.identity.cluster_id,
            peer_urls: bootstrap.peer_urls.clone(),
            fence: bootstrap.fence.clone(),
            has_wal_dir: config.wal_dir.is_some(),
        },
        heartbeat: config.heartbeat_interval,
        election_timeout: config.election_timeout,
        pre_vote: config.pre_vote,
        request_timeout: request_timeout(config),
        snapshot_entries: config.snapshot_count,
        catch_up_entries: config.snapshot_catchup_entries,
        checkpoint_wal_bytes: CHECKPOINT_LOG_BYTES,
        checkpoint_entries: (config.snapshot_count != DEFAULT_SNAPSHOT_COUNT)
            .then_some(config.snapshot_count),
        values: MemoryBudget::unlimited().values,
        lease_record_interval: Some(LEASE_RECORD_INTERVAL),
        auto_compaction: match config.auto_compaction {
            AutoCompaction::Periodic(kept) => AutoCompaction::Periodic(kept.min(FOREVER)),
            other => other,
        },
        learners_max: config.max_learners as usize,
        auto_promote_learners: config.auto_promote_learners,
        avoids_leadership: config.avoid_leadership,
        strict_reconfiguration: config.strict_reconfig_check,
        comparison_interval: Some(COMPARISON_INTERVAL),
        limits: MemberLimits::default(),
        seed: random.hash_one("seed"),
        incarnation: u32::try_from(random.hash_one("incarnation") >> 32).unwrap_or_default(),
    }
}

/// What this member publishes to the cluster. Its memory is added by [`MemoryBudget::apply_to`].
fn member_attributes(config: &Config, identity: &MemberIdentity) -> MemberAttributes {
    let client_urls = config.advertise_client_urls.iter();
    MemberAttributes {
        member_id: identity.member_id,
        version: supported_version(),
        name: config.name.clone(),
        client_urls: client_urls.map(Url::to_string).collect(),
        memory_quota_bytes: 0,
        disk_quota_bytes: 0,
        has_broken_disk: false,
        member_list: config.member_list(),
        directory_id: identity.directory_id(),
        backend_quota_bytes: config.quota_backend_bytes.unwrap_or_default(),
    }
}

pub(super) fn local_member(config: &Config, bootstrap: &Bootstrap, shared: &Shared) -> LocalMember {
    let identity = &bootstrap.identity;
    LocalMember {
        dialer: shared.dialer.clone(),
        admin: shared.queries.clone(),
        requires_certificate: join::requires_certificate(config),
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        directory_id: identity.directory_id(),
        process_id: process_id(),
        peer_urls: bootstrap.peer_urls.clone(),
        recovered_members: bootstrap.recovered_members.clone(),
        election_timeout: config.election_timeout,
    }
}

pub(super) fn request_limits(config: &Config) -> RequestLimits {
    RequestLimits {
        admission: AdmissionLimits {
            request_bytes_max: config.max_request_bytes.into(),
            shape: TxnLimits {
                txn_operations_max: config.max_txn_ops as usize,
            },
        },
        page_bytes_max: config.pages.bytes_max,
        lease_ttl_seconds_min: lease_ttl_seconds_min(
            config.heartbeat_interval,
            config.election_timeout,
        ),
        strict_reconfiguration: config.strict_reconfig_check,
        request_timeout: request_timeout(config),
        election_timeout: config.election_timeout,
    }
}

fn request_timeout(config: &Config) -> Duration {
    REQUEST_TIMEOUT + 2 * config.election_timeout
}

pub(super) fn connection_options(
    config: &Config,
    memory: MemoryBudget,
    tls: Option<Tls>,
    budgets: Budgets,
) -> ConnectionOptions {
    let limits = load_limits(config, memory);
    ConnectionOptions {
        tls,
        take_over_urls: config.take_over_client_urls.clone(),
        budgets,
        access: HttpAccess::new(config).into(),
        watch: watch_settings(config),
        health_budgets: Budgets::new(limits),
        streams_max: config.overload.connection_streams,
        keepalive_interval: config.grpc_keepalive.interval,
        keepalive_timeout: config.grpc_keepalive.timeout.unwrap_or(FOREVER),
        stall_timeout: request_timeout(config) + Duration::from_secs(1),
    }
}

/// What is not set follows the memory: all calls together may take what a full state leaves.
pub(super) fn load_limits(config: &Config, memory: MemoryBudget) -> LoadLimits {
    const GIB: u64 = 1 << 30;
    let available = memory.spare_bytes.unwrap_or(GIB).clamp(GIB / 16, GIB);
    let or = |set: Option<u64>, default: u64| set.unwrap_or(default * available / GIB);
    let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX / 4);
    let message_max = message_max(config.max_request_bytes.into());
    let set = config.overload;
    LoadLimits {
        calls: size(or(set.calls, 8192).max(2)),
        streams: size(or(set.streams, 32_768).max(2)),
        // One connection gets half, and the largest request has to fit when it is decoded.
        request_bytes: size(or(set.request_bytes, 256 << 20).max(4 * message_max)),
        response_bytes: size(or(set.response_bytes, 256 << 20).max(512 << 10)),
        request_timeout: request_timeout(config),
    }
}

fn watch_settings(config: &Config) -> HubConfig {
    let message_max = message_max(config.max_request_bytes.into());
    let events_max = message_max - WATCH_ENVELOPE_BYTES_MAX;
    HubConfig {
        progress_window: config.watch_progress_window,
        ..HubConfig::new(
            config.watch_progress_notify_interval,
            usize::try_from(events_max).unwrap_or(usize::MAX),
        )
    }
}

/// The number of connection threads. It is half of the CPUs, because connections take about as much CPU time as
/// everything behind them.
pub(super) fn connection_threads() -> usize {
    thread::available_parallelism().map_or(1, |cores| (cores.get() / 2).clamp(1, 16))
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::time::Instant;

    use metastore_proto::etcdserverpb::{ResponseHeader, WatchResponse};
    use prost::Message;

    use super::*;
    use crate::config::{self, Action};

    /// The configuration of these flags.
    fn config_of(flags: &str) -> Config {
        let flags = flags.split(' ').map(Into::into);
        let startup = config::parse(flags, std::iter::empty(), None, |_| {
            Err(io::ErrorKind::NotFound.into())
        });
        let Action::Run(config) = startup.expect("flags").action else {
            panic!("the flags start a server");
        };
        *config
    }

    fn settings(config: &Config, member_id: u64) -> MemberConfig {
        let bootstrap = Bootstrap::new(MemberIdentity::new(1, member_id, config.name.clone()));
        member_settings(config, &bootstrap)
    }

    #[test]
    fn no_limit_is_so_low_that_nothing_is_served() {
        let config = config_of(
            "--max-concurrent-streams=0 --max-inflight-calls=1 --max-open-streams=1 \
             --max-inflight-request-bytes=1 --max-inflight-response-bytes=1",
        );
        assert_eq!(config.overload.connection_streams, u32::MAX);
        let limits = load_limits(&config, MemoryBudget::unlimited());
        assert_eq!((limits.calls, limits.streams), (2, 2));
        assert_eq!(
            (limits.request_bytes, limits.response_bytes),
            (8 << 20, 512 << 10)
        );
    }

    #[test]
    fn every_flag_reaches_its_option() {
        let usual = settings(&config_of("--name=m1"), 1);
        assert!(usual.strict_reconfiguration && usual.pre_vote);
        assert_eq!(usual.request_timeout, Duration::from_secs(7));

        let config = config_of(
            "--heartbeat-interval=30 --election-timeout=250 --max-learners=3 --strict-reconfig-check=false \
             --pre-vote=false --snapshot-count=77 --snapshot-catchup-entries=66 --auto-promote-learners \
             --max-txn-ops=7 --max-request-bytes=1000000 --quota-backend-bytes=12345 --max-concurrent-streams=9 \
             --grpc-keepalive-interval=8s --grpc-keepalive-timeout=6s --watch-progress-notify-interval=4s",
        );
        let time = Duration::from_millis;
        let settings = settings(&config, 5);
        assert!(!settings.strict_reconfiguration && !settings.pre_vote);
        assert_eq!((settings.id, settings.learners_max), (5, 3));
        assert_eq!(
            (settings.heartbeat, settings.election_timeout),
            (time(30), time(250))
        );
        assert_eq!(settings.request_timeout, time(5_000 + 2 * 250));
        assert_eq!(
            (settings.snapshot_entries, settings.catch_up_entries),
            (77, 66)
        );
        assert_eq!(settings.checkpoint_entries, Some(77));

        let limits = request_limits(&config);
        assert_eq!(limits.admission.shape.txn_operations_max, 7);
        assert_eq!(limits.admission.request_bytes_max, 1_000_000);
        let attributes = settings.attributes.expect("attributes");
        assert_eq!(attributes.backend_quota_bytes, 12_345);
        assert_eq!(limits.election_timeout, time(250));
        assert!(settings.auto_promote_learners);

        let connections = connection_options(
            &config,
            MemoryBudget::unlimited(),
            None,
            Budgets::new(load_limits(&config, MemoryBudget::unlimited())),
        );
        assert_eq!(connections.streams_max, 9);
        assert_eq!(connections.stall_timeout, time(5_000 + 2 * 250 + 1_000));
        assert_eq!(connections.keepalive_interval, Some(time(8_000)));
        assert_eq!(connections.keepalive_timeout, time(6_000));

        let watch = connections.watch;
        assert_eq!(watch.progress_interval, time(4_000));
        assert_eq!(watch.fragment_bytes, 1_000_000 + 512 * 1024 - 64);
    }

    #[test]
    fn the_largest_times_can_be_added_to_the_present() {
        let config = config_of(
            "--grpc-keepalive-interval=2562047h --grpc-keepalive-timeout=0 --auto-compaction-retention=5124095576030431",
        );
        let connections = connection_options(
            &config,
            MemoryBudget::unlimited(),
            None,
            Budgets::new(load_limits(&config, MemoryBudget::unlimited())),
        );
        let AutoCompaction::Periodic(kept) = settings(&config, 1).auto_compaction else {
            panic!("the retention is a time");
        };
        for time in [
            connections.keepalive_interval.expect("there is one"),
            connections.keepalive_timeout,
            kept,
        ] {
            assert!(Instant::now().checked_add(time).is_some(), "{time:?}");
        }
    }

    #[test]
    fn a_whole_watch_response_is_smaller_than_the_largest_message() {
        let header = ResponseHeader {
            cluster_id: u64::MAX,
            member_id: u64::MAX,
            revision: i64::MAX,
            raft_term: u64::MAX,
        };
        let empty = WatchResponse {
            header: Some(header),
            watch_id: i64::MAX,
            fragment: true,
            ..WatchResponse::default()
        };
        assert!(empty.encoded_len() as u64 <= WATCH_ENVELOPE_BYTES_MAX);
    }
}
