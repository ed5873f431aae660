//! Defines all metrics. Those that also exist in etcd have the same names, types, labels and buckets. The others start
//! with `metastore_`.

mod call;
mod member;
mod process;
mod rpc;
pub(crate) mod timeline;
mod wal;

use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use prometheus::{
    Counter, Gauge, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
    register_counter, register_gauge, register_histogram, register_histogram_vec,
    register_int_counter, register_int_counter_vec, register_int_gauge, register_int_gauge_vec,
};

pub(crate) use self::call::{Rpc, Wait};
pub(crate) use self::member::MemberMetrics;
pub(crate) use self::process::read_process;
pub(crate) use self::rpc::{RpcMetrics, code_name};
pub(crate) use self::wal::{log_wal_summary, record_wal_batch};
use crate::config::{Config, MetricsLevel};

const METHOD: &[&str] = &["grpc_type", "grpc_service", "grpc_method"];

macro_rules! metrics {
    ($($name:ident: $kind:ty = $register:expr;)*) => {
        $(pub(crate) static $name: LazyLock<$kind> = LazyLock::new(|| $register.expect("a valid, new name"));)*

        fn register_all() {
            $(LazyLock::force(&$name);)*
        }
    };
}

metrics! {
    // Read from the published view at each scrape.
    HAS_LEADER: IntGauge = register_int_gauge!("etcd_server_has_leader",
        "1 if this member knows a leader.");
    IS_LEADER: IntGauge = register_int_gauge!("etcd_server_is_leader",
        "1 if this member is the leader.");
    IS_LEARNER: IntGauge = register_int_gauge!("etcd_server_is_learner",
        "1 if this member is a learner.");
    COMMITTED: IntGauge = register_int_gauge!("etcd_server_proposals_committed_total",
        "The index of the last committed entry.");
    APPLIED: IntGauge = register_int_gauge!("etcd_server_proposals_applied_total",
        "The index of the last applied entry.");
    QUOTA: IntGauge = register_int_gauge!("etcd_server_quota_backend_bytes",
        "The size in bytes at which the store is full, as set by the quota, or by the memory and the free disk space that a quorum has.");
    SIZE: IntGauge = register_int_gauge!("etcd_mvcc_db_total_size_in_bytes",
        "The size of the store in bytes, rounded up to whole pages.");
    SIZE_IN_USE: IntGauge = register_int_gauge!("etcd_mvcc_db_total_size_in_use_in_bytes",
        "The size of keys, history and leases.");
    REVISION: IntGauge = register_int_gauge!("etcd_debugging_mvcc_current_revision",
        "The current revision of the store.");
    COMPACT_REVISION: IntGauge = register_int_gauge!("etcd_debugging_mvcc_compact_revision",
        "The compact revision, or -1.");
    KEYS: IntGauge = register_int_gauge!("etcd_debugging_mvcc_keys_total",
        "The number of keys.");
    AUTH_REVISION: IntGauge = register_int_gauge!("etcd_debugging_auth_revision",
        "The revision of users and roles.");
    ALARMS: IntGaugeVec = register_int_gauge_vec!("etcd_debugging_server_alarms",
        "1 for each alarm.", &["server_id", "alarm_type"]);
    PREFIX_BYTES: IntGaugeVec = register_int_gauge_vec!("metastore_prefix_used_bytes",
        "The size of each prefix with a quota, history included.", &["prefix"]);
    PREFIX_QUOTA: IntGaugeVec = register_int_gauge_vec!("metastore_prefix_quota_bytes",
        "The quota of each prefix, in bytes.", &["prefix"]);
    SERVER_ID: IntGaugeVec = register_int_gauge_vec!("etcd_server_id",
        "1 for the id of this member.", &["server_id"]);
    SERVER_VERSION: IntGaugeVec = register_int_gauge_vec!("etcd_server_version",
        "1 for the version of the API.", &["server_version"]);
    API_CLUSTER_VERSION: IntGaugeVec = register_int_gauge_vec!("etcd_cluster_version",
        "1 for the version of the API, without the patch version.", &["cluster_version"]);
    KNOWN_PEERS: IntGaugeVec = register_int_gauge_vec!("etcd_network_known_peers",
        "1 for each member.", &["Local", "Remote"]);
    ACTIVE_PEERS: IntGaugeVec = register_int_gauge_vec!("etcd_network_active_peers",
        "1 for each member that this one is connected to.", &["Local", "Remote"]);
    BUILD: IntGaugeVec = register_int_gauge_vec!("metastore_build_info",
        "1 for the release of this member.", &["version"]);
    CLUSTER_VERSION: IntGauge = register_int_gauge!("metastore_cluster_version",
        "The cluster version, which all members support.");
    CERTIFICATE_EXPIRY: IntGaugeVec = register_int_gauge_vec!("metastore_certificate_expiry_timestamp_seconds",
        "When the certificate that a flag names expires.", &["flag"]);
    CERTIFICATES_EXPIRING: IntGauge = register_int_gauge!("metastore_certificates_expiring",
        "The number of certificates that have expired or should be renewed now.");

    // The process.
    CPU_SECONDS: Counter = register_counter!("process_cpu_seconds_total",
        "Total user and system CPU time spent in seconds.");
    RESIDENT_BYTES: IntGauge = register_int_gauge!("process_resident_memory_bytes",
        "Resident memory size in bytes.");
    VIRTUAL_BYTES: IntGauge = register_int_gauge!("process_virtual_memory_bytes",
        "Virtual memory size in bytes.");
    THREADS: IntGauge = register_int_gauge!("process_threads",
        "Number of OS threads in the process.");
    START_TIME: IntGauge = register_int_gauge!("process_start_time_seconds",
        "Start time of the process since unix epoch in seconds.");
    OPEN_FDS: IntGauge = register_int_gauge!("process_open_fds",
        "Number of open file descriptors.");
    MAX_FDS: IntGauge = register_int_gauge!("process_max_fds",
        "Maximum number of open file descriptors.");
    FDS_USED: IntGauge = register_int_gauge!("os_fd_used",
        "Open files and sockets.");
    FDS_LIMIT: IntGauge = register_int_gauge!("os_fd_limit",
        "The limit on open files and sockets.");

    // The member.
    LEADER_CHANGES: IntCounter = register_int_counter!("etcd_server_leader_changes_seen_total",
        "New leaders that this member has seen.");
    PROPOSALS_PENDING: IntGauge = register_int_gauge!("etcd_server_proposals_pending",
        "Proposals that clients of this member are waiting for.");
    PROPOSALS_FAILED: IntCounter = register_int_counter!("etcd_server_proposals_failed_total",
        "Proposals that failed or were abandoned before their entry was applied.");
    READ_INDEXES_FAILED: IntCounter = register_int_counter!("etcd_server_read_indexes_failed_total",
        "Reads that got no read index.");
    COMMIT_SECONDS: Histogram = register_histogram!("etcd_disk_backend_commit_duration_seconds",
        "Duration of the steps that applied entries to the store.", doubling(0.001, 14));
    MEMBER_BUSY: Counter = register_counter!("metastore_member_busy_seconds_total",
        "Time that the member thread spent working.");
    SLOW_REQUESTS: IntCounterVec = register_int_counter_vec!("metastore_slow_requests_total",
        "Requests that waited longer than --warning-unary-request-duration.", &["cause"]);
    SLOW_APPLIES: IntCounter = register_int_counter!("etcd_server_slow_apply_total",
        "Batches of entries that took longer than --warning-apply-duration.");
    SLOW_READ_INDEXES: IntCounter = register_int_counter!("etcd_server_slow_read_indexes_total",
        "Reads that waited more than 500 ms for their read index.");
    LATE_HEARTBEATS: IntCounter = register_int_counter!("etcd_server_heartbeat_send_failures_total",
        "Times that this leader was more than a heartbeat interval late.");
    PROMOTIONS: IntCounter = register_int_counter!("etcd_server_learner_promote_successes",
        "Learners that were promoted through this member.");
    PROMOTION_FAILURES: IntCounterVec = register_int_counter_vec!("etcd_server_learner_promote_failures",
        "Requests to promote a learner that failed.", &["Reason"]);

    // Operations. Replicated ones count on every member.
    PUTS: IntCounter = register_int_counter!("etcd_mvcc_put_total",
        "Puts, including those in transactions.");
    DELETES: IntCounter = register_int_counter!("etcd_mvcc_delete_total",
        "Deletes of a key or a range, including those in transactions.");
    RANGES: IntCounter = register_int_counter!("etcd_mvcc_range_total",
        "Ranges, including those in transactions.");
    TXNS: IntCounter = register_int_counter!("etcd_mvcc_txn_total",
        "Requests with more than one operation.");
    PUT_BYTES: IntGauge = register_int_gauge!("etcd_debugging_mvcc_total_put_size_in_bytes",
        "The size of the keys and values of all puts.");
    EVENTS: IntCounter = register_int_counter!("etcd_debugging_mvcc_events_total",
        "Events that were sent to watchers.");
    LEASES_GRANTED: IntCounter = register_int_counter!("etcd_debugging_lease_granted_total",
        "Leases that were granted.");
    LEASES_REVOKED: IntCounter = register_int_counter!("etcd_debugging_lease_revoked_total",
        "Leases that were revoked or have expired.");
    LEASES_RENEWED: IntCounter = register_int_counter!("etcd_debugging_lease_renewed_total",
        "Renewals by the clients of this member.");
    LEASES_EXPIRED: IntCounter = register_int_counter!("etcd_debugging_server_lease_expired_total",
        "Leases that expired while this member was the leader.");
    LEASE_TTLS: Histogram = register_histogram!("etcd_debugging_lease_ttl_total",
        "The TTLs of granted leases, in seconds.", doubling(1.0, 24));
    COMPACTED_RECORDS: IntCounter = register_int_counter!("etcd_debugging_mvcc_db_compaction_keys_total",
        "Records that compactions have removed.");
    LAST_COMPACTION: IntGauge = register_int_gauge!("etcd_debugging_mvcc_db_compaction_last",
        "When the last compaction finished, in Unix seconds, or 0.");
    COMPACTION_MILLIS: Histogram = register_histogram!("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
        "Duration of compactions, including their pauses.", doubling(100.0, 14));
    COMPACTION_PAUSE_MILLIS: Histogram = register_histogram!("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
        "Duration of the steps that removed compacted records.", doubling(1.0, 13));
    REQUEST_SECONDS: HistogramVec = register_histogram_vec!("etcd_server_request_duration_seconds",
        "Duration of requests, from their arrival to their response.", &["type", "success"], doubling(0.001, 14));
    RANGE_SECONDS: HistogramVec = register_histogram_vec!("etcd_server_range_duration_seconds",
        "Time to find the keys of a range, without the wait for a read index.", &["success"], doubling(0.0001, 20));
    HASH_SECONDS: Histogram = register_histogram!("etcd_mvcc_hash_duration_seconds",
        "Duration of Hash calls.", doubling(0.01, 15));
    HASH_KV_SECONDS: Histogram = register_histogram!("etcd_mvcc_hash_rev_duration_seconds",
        "Duration of HashKV calls.", doubling(0.01, 15));
    SNAPSHOT_SECONDS: Histogram = register_histogram!("etcd_disk_backend_snapshot_duration_seconds",
        "Duration of Snapshot calls.", doubling(0.01, 17));
    DEFRAGMENT_SECONDS: Histogram = register_histogram!("etcd_disk_backend_defrag_duration_seconds",
        "Duration of Defragment calls.", doubling(0.1, 13));
    DEFRAGMENTING: IntGauge = register_int_gauge!("etcd_disk_defrag_inflight",
        "Defragment calls in progress.");

    // The disk.
    WAL_WRITE_SECONDS: Histogram = register_histogram!("etcd_disk_wal_write_duration_seconds",
        "Duration of writes to the WAL, without their fsync.", doubling(0.001, 14));
    FSYNC_SECONDS: Histogram = register_histogram!("etcd_disk_wal_fsync_duration_seconds",
        "Duration of the fsyncs of the WAL.", doubling(0.001, 14));
    WAL_BYTES: IntGauge = register_int_gauge!("etcd_disk_wal_write_bytes_total",
        "Bytes written to the WAL.");
    WAL_BATCH_RECORDS: Histogram = register_histogram!("metastore_wal_batch_records",
        "Records per batch written to the WAL.", doubling(1.0, 14));
    WAL_STALL_SECONDS: Gauge = register_gauge!("metastore_wal_stall_seconds",
        "How long a WAL write has been waiting for its fsync, in steps of half an election timeout.");
    WAL_STALLS: IntCounter = register_int_counter!("metastore_wal_stalls_total",
        "Times that a WAL write waited for longer than half an election timeout.");
    CHECKPOINT_SECONDS: Histogram = register_histogram!("etcd_debugging_snap_save_total_duration_seconds",
        "Duration of checkpoint writes, including their pauses.", doubling(0.001, 14));
    CHECKPOINT_FAILURES: IntCounter = register_int_counter!("metastore_checkpoint_failures_total",
        "Checkpoints that could not be written.");
    SPLIT_BRAIN: IntGauge = register_int_gauge!("metastore_split_brain",
        "1 while this member sees a second cluster that serves, refuses a leader, is fenced, or waits for a majority of its list.");
    HAS_TROUBLE: IntGauge = register_int_gauge!("metastore_has_trouble",
        "1 while a disk of this member is full, fails or hangs, its files are gone, or its memory is too small.");
    HAS_DROPPED_OUT: IntGauge = register_int_gauge!("metastore_has_dropped_out",
        "1 while this member refuses entries because of such trouble.");
    IS_CLOSED: IntGauge = register_int_gauge!("metastore_is_closed",
        "1 while this member refuses clients because it cannot serve.");
    LOST_LOG_LINES: IntCounter = register_int_counter!("metastore_log_lost_lines_total",
        "Lines that were dropped because an output of the log did not take them.");
    MEMORY_PRESSURE: IntGauge = register_int_gauge!("metastore_memory_pressure",
        "1 if the process uses two thirds of its memory limit, 2 if it uses four fifths, and otherwise 0.");

    // The values in files.
    RESIDENT_VALUE_BYTES: IntGauge = register_int_gauge!("metastore_values_in_memory_bytes",
        "The size of the values that count against --value-memory-bytes.");
    STORE_FILE_BYTES: IntGauge = register_int_gauge!("metastore_store_files_bytes",
        "The size of the index files and value files of the newest checkpoint.");
    COLD_READS: IntCounter = register_int_counter!("metastore_cold_reads_total",
        "Responses, or parts of them, whose values were not in the page cache.");
    VALUES_DAMAGED: IntCounter = register_int_counter!("metastore_values_damaged_total",
        "Values that could not be read from their files, or did not match their checksums.");
    VALUES_REPAIRED: IntCounter = register_int_counter!("metastore_values_repaired_total",
        "Damaged values that were replaced with a copy from memory or from a peer.");
    SCRUBS: IntCounter = register_int_counter!("metastore_scrubs_total",
        "Completed passes of the scrub over all value files.");

    // Backups.
    BACKUP_INTERVAL: Gauge = register_gauge!("metastore_backup_interval_seconds",
        "The value of --backup-interval, or 0 if backups are off.");
    BACKUP_TIME: IntGauge = register_int_gauge!("metastore_backup_last_success_timestamp_seconds",
        "When the newest verified snapshot of this member's history was taken, or 0.");
    BACKUP_FAILURES: IntCounter = register_int_counter!("metastore_backup_failures_total",
        "Attempts to write, check or remove a backup, or to reload its keys, that failed.");

    // Other members.
    PEER_SENT: IntCounterVec = register_int_counter_vec!("etcd_network_peer_sent_bytes_total",
        "Bytes of messages that a member has acknowledged.", &["To"]);
    PEER_RECEIVED: IntCounterVec = register_int_counter_vec!("etcd_network_peer_received_bytes_total",
        "Bytes of messages from a member.", &["From"]);
    PEER_FAILURES: IntCounterVec = register_int_counter_vec!("etcd_network_peer_sent_failures_total",
        "Messages that could not be sent to a member.", &["To"]);
    PEER_ROUND_TRIP: HistogramVec = register_histogram_vec!("etcd_network_peer_round_trip_time_seconds",
        "Round-trip time to a member.", &["To"], doubling(0.0001, 16));
    PEER_RECEIVE_FAILURES: IntCounterVec = register_int_counter_vec!("etcd_network_peer_received_failures_total",
        "Streams of messages from a member that could not be read.", &["From"]);
    PEER_DISCONNECTS: IntCounterVec = register_int_counter_vec!("etcd_network_disconnected_peers_total",
        "Times that the connection to a member was lost.", &["Local", "Remote"]);
    SNAPSHOT_SENDS: IntGaugeVec = register_int_gauge_vec!("etcd_network_snapshot_send_inflights_total",
        "Snapshots on their way to a member.", &["To"]);
    SNAPSHOT_SEND_SUCCESSES: IntCounterVec = register_int_counter_vec!("etcd_network_snapshot_send_success",
        "Complete snapshots to a member.", &["To"]);
    SNAPSHOT_SEND_FAILURES: IntCounterVec = register_int_counter_vec!("etcd_network_snapshot_send_failures",
        "Snapshots to a member that were given up.", &["To"]);
    SNAPSHOT_SEND_SECONDS: HistogramVec = register_histogram_vec!("etcd_network_snapshot_send_total_duration_seconds",
        "Duration of complete snapshots to a member.", &["To"], doubling(0.1, 10));
    SNAPSHOT_RECEIVES: IntGaugeVec = register_int_gauge_vec!("etcd_network_snapshot_receive_inflights_total",
        "Snapshots on their way from a member.", &["From"]);
    SNAPSHOT_RECEIVE_SUCCESSES: IntCounterVec = register_int_counter_vec!("etcd_network_snapshot_receive_success",
        "Complete snapshots from a member.", &["From"]);
    SNAPSHOT_RECEIVE_FAILURES: IntCounterVec = register_int_counter_vec!("etcd_network_snapshot_receive_failures",
        "Snapshots from a member that were given up.", &["From"]);
    SNAPSHOT_RECEIVE_SECONDS: HistogramVec = register_histogram_vec!("etcd_network_snapshot_receive_total_duration_seconds",
        "Duration of complete snapshots from a member.", &["From"], doubling(0.1, 10));
    SNAPSHOT_INSTALLS: IntGauge = register_int_gauge!("etcd_server_snapshot_apply_in_progress_total",
        "1 while a snapshot is being received and installed.");

    // Clients.
    CLIENT_REQUESTS: IntCounterVec = register_int_counter_vec!("etcd_server_client_requests_total",
        "Calls by the API version that their client states.", &["type", "client_api_version"]);
    STARTED: IntCounterVec = register_int_counter_vec!("grpc_server_started_total",
        "Calls that have started.", METHOD);
    HANDLED: IntCounterVec = register_int_counter_vec!("grpc_server_handled_total",
        "Calls that have completed.", &["grpc_type", "grpc_service", "grpc_method", "grpc_code"]);
    RECEIVED: IntCounterVec = register_int_counter_vec!("grpc_server_msg_received_total",
        "Messages from clients.", METHOD);
    SENT: IntCounterVec = register_int_counter_vec!("grpc_server_msg_sent_total",
        "Messages to clients.", METHOD);
    HANDLING_SECONDS: HistogramVec = register_histogram_vec!("grpc_server_handling_seconds",
        "Duration of calls. Recorded only with --metrics=extensive.", METHOD, prometheus::DEFAULT_BUCKETS.into());
    RECEIVED_BYTES: IntCounter = register_int_counter!("etcd_network_client_grpc_received_bytes_total",
        "Bytes of messages from clients.");
    SENT_BYTES: IntCounter = register_int_counter!("etcd_network_client_grpc_sent_bytes_total",
        "Bytes of messages to clients.");
    REJECTED_CALLS: IntCounter = register_int_counter!("metastore_overload_rejections_total",
        "Calls that were rejected on arrival, because their connection had too many.");
    OVER_QUOTA: IntCounterVec = register_int_counter_vec!("metastore_quota_rejections_total",
        "Calls rejected by the quota of a prefix or the rate limit of a user.", &["quota"]);
    LOST_ACCESS_RECORDS: IntCounter = register_int_counter!("metastore_access_log_lost_records_total",
        "Records that the access log could not write.");
    HEALTH_SUCCESSES: IntCounter = register_int_counter!("etcd_server_health_success",
        "Successful /health checks.");
    HEALTH_FAILURES: IntCounter = register_int_counter!("etcd_server_health_failures",
        "Failed /health checks.");
    LAST_CHECK: IntGaugeVec = register_int_gauge_vec!("etcd_server_healthcheck",
        "1 if a check of /livez or /readyz passed the last time.", &["type", "name"]);
    CHECKS: IntCounterVec = register_int_counter_vec!("etcd_server_healthchecks_total",
        "Checks of /livez and /readyz.", &["type", "name", "status"]);
    WATCH_STREAMS: IntGauge = register_int_gauge!("etcd_debugging_mvcc_watch_stream_total",
        "Open watch streams.");
    WATCHERS: IntGauge = register_int_gauge!("etcd_debugging_mvcc_watcher_total",
        "The number of watchers.");
    SLOW_WATCHERS: IntGauge = register_int_gauge!("etcd_debugging_mvcc_slow_watcher_total",
        "Unsynced watchers, which are catching up from the history.");
    WATCHER_LAG: IntGaugeVec = register_int_gauge_vec!("metastore_watcher_lag_revisions",
        "How many revisions the slowest watcher of a connection thread is behind.", &["thread"]);
}

static LEVEL: OnceLock<MetricsLevel> = OnceLock::new();
static SLOW_AFTER: OnceLock<Duration> = OnceLock::new();
static SLOW_APPLY_AFTER: OnceLock<Duration> = OnceLock::new();
static HEARTBEAT_INTERVAL: OnceLock<Duration> = OnceLock::new();

/// Registers all metrics, so that those without labels are exported as 0 from the start.
pub(crate) fn start(config: &Config) {
    LEVEL.get_or_init(|| config.metrics);
    SLOW_AFTER.get_or_init(|| config.warning_unary_request_duration);
    SLOW_APPLY_AFTER.get_or_init(|| config.warning_apply_duration);
    HEARTBEAT_INTERVAL.get_or_init(|| config.heartbeat_interval);
    register_all();
    START_TIME.set(chrono::Utc::now().timestamp());
}

/// The label value for a member id.
pub(crate) fn id(member: u64) -> [String; 1] {
    [format!("{member:x}")]
}

fn doubling(first: f64, count: usize) -> Vec<f64> {
    prometheus::exponential_buckets(first, 2.0, count).expect("positive numbers")
}

/// Counts a range outside a transaction, which took this long to find its keys.
pub(crate) fn record_range(took: Duration, is_ok: bool) {
    static SECONDS: LazyLock<[Histogram; 2]> =
        LazyLock::new(|| ["false", "true"].map(|it| RANGE_SECONDS.with_label_values(&[it])));
    RANGES.inc();
    SECONDS[usize::from(is_ok)].observe(took.as_secs_f64());
}

/// Counts a proposal as pending until it is dropped.
pub(crate) struct PendingProposal<'a> {
    /// Whether the proposal was applied. As in etcd, a proposal that its client abandons counts as failed.
    pub(crate) is_applied: bool,
    _wait: Wait<'a>,
}

impl<'a> PendingProposal<'a> {
    pub(crate) fn begin(rpc: Option<&'a Rpc>) -> Self {
        PROPOSALS_PENDING.inc();
        Self {
            is_applied: false,
            _wait: Wait::begin(Wait::COMMIT, rpc),
        }
    }
}

impl Drop for PendingProposal<'_> {
    fn drop(&mut self) {
        PROPOSALS_PENDING.dec();
        if !self.is_applied {
            PROPOSALS_FAILED.inc();
        }
    }
}
