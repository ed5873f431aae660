//! Every flag of the server as data: its name, kind, default, support level and help.

use super::feature_gates;

/// One flag: a command-line flag, an environment variable and a configuration file key at once.
#[derive(Debug)]
pub struct Flag {
    /// As written after `--`.
    pub name: &'static str,
    /// The kind of its value.
    pub kind: Kind,
    /// The default as on the command line; empty if there is none.
    pub default: &'static str,
    /// Whether the flag is supported.
    pub support: Support,
    /// Its line in the flag list.
    pub help: &'static str,
}

/// The kind of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Any text.
    Text,
    /// `--flag`, `--flag=true` or `--flag=false`.
    Bool,
    /// A whole number between the two bounds, both included.
    Integer(i64, i64),
    /// A Go duration that is not negative; whole nanoseconds in the configuration file.
    Duration,
    /// A comma-separated list of URLs to listen on: IP addresses or `localhost` only.
    ListenUrls,
    /// A comma-separated list of URLs at which others connect.
    AdvertiseUrls,
    /// `name=url[,name=url…]`.
    Cluster,
    /// A comma-separated list of texts.
    List,
    /// One of these words.
    Choice(&'static [&'static str]),
    /// `simple`, or `jwt` with its options.
    AuthToken,
    /// A retention: a whole number or a duration, depending on the compaction mode.
    Retention,
    /// `Name=true,Other=false`.
    FeatureGates,
    /// The outputs of the log.
    LogOutputs,
    /// Ignored. It exists so that old command lines work, and is a boolean that takes any value.
    Ignored,
}

/// Whether this server supports a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// Supported.
    Supported,
    /// Accepted without effect, for this reason. A value other than the default causes a warning.
    Inert(&'static str),
}

impl Flag {
    /// The environment variable without its prefix: `DATA_DIR` for `data-dir`.
    pub fn variable(&self) -> String {
        self.name.to_ascii_uppercase().replace('-', "_")
    }

    /// Whether the flag may stand without a value.
    pub fn is_boolean(&self) -> bool {
        matches!(self.kind, Kind::Bool | Kind::Ignored)
    }
}

/// The flag of that name.
pub fn find(name: &str) -> Option<&'static Flag> {
    flags().find(|flag| flag.name == name)
}

/// All flags, in the order of the flag list.
pub fn flags() -> impl Iterator<Item = &'static Flag> {
    SECTIONS.iter().flat_map(|(_, flags)| flags.iter())
}

/// The flag that was probably meant by an unknown name. Flags that etcd called experimental have lost that word, or
/// have become feature gates.
pub(super) fn nearest(name: &str) -> Option<String> {
    let former = name.strip_prefix("experimental-");
    if let Some(gate) = former.and_then(feature_gates::of_former_flag) {
        return Some(format!("feature-gates={gate}=true"));
    }
    let name = former.unwrap_or(name);
    let known = flags().filter(|flag| flag.kind != Ignored);
    let distances = known.map(|flag| (strsim::osa_distance(name, flag.name), flag.name));
    let (distance, nearest) = distances.min()?;
    // If most of the name differs, it is unclear which flag was meant.
    (distance * 3 <= name.len()).then(|| nearest.to_owned())
}

const fn flag(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    support: Support,
    help: &'static str,
) -> Flag {
    Flag {
        name,
        kind,
        default,
        support,
        help,
    }
}

use Kind::{
    AdvertiseUrls, AuthToken, Bool, Choice, Cluster, Duration, FeatureGates, Ignored, Integer,
    List, ListenUrls, LogOutputs, Retention, Text,
};
use Support::{Inert, Supported};

const COUNT: Kind = Integer(0, i64::MAX);
const COUNT_32: Kind = Integer(0, u32::MAX as i64);

const TLS_VERSION: Kind = Choice(&["TLS1.2", "TLS1.3"]);

const BBOLT: Support = Inert("the store is in memory, and there is no bbolt file");
const OWN_FILES: Support = Inert("files are removed as soon as a checkpoint covers them");
const PEER_TIMEOUTS: Support = Inert("the timeouts between members follow from --election-timeout");
const NO_IDLE: Support = Inert("each request of the discovery has its own connection");
const NO_ROTATION: Support = Inert("use logrotate with copytruncate, or log to stderr");
const NO_TRACES: Support = Inert("no traces are exported");
const ALWAYS_CHECKED: Support = Inert("members always compare their hashes, once a minute");
const PACED: Support = Inert("a compaction runs in short steps between other work");
const FORMER: Support = Inert("etcd ignores it too");

/// The sections of the flag list with their flags.
#[rustfmt::skip]
pub const SECTIONS: &[(&str, &[Flag])] = &[
    ("Member", &[
        flag("name", Text, "default", Supported, "Name of this member; its key in --initial-cluster."),
        flag("data-dir", Text, "", Supported, "Data directory; <name>.etcd if not set."),
        flag("wal-dir", Text, "", Supported, "Separate directory for the log; inside the data directory if not set."),
        flag("listen-peer-urls", ListenUrls, "http://localhost:2380", Supported, "URLs to listen on for other members."),
        flag("listen-client-urls", ListenUrls, "http://localhost:2379", Supported, "URLs to listen on for clients, gRPC and HTTP."),
        flag("listen-client-http-urls", ListenUrls, "", Supported, "URLs only for HTTP clients; takes HTTP off --listen-client-urls."),
        flag("listen-metrics-urls", ListenUrls, "", Supported, "Further URLs that serve only metrics and probes."),
        flag("max-snapshots", COUNT, "5", OWN_FILES, "Snapshot files to keep; etcd 3.8 has no such flag."),
        flag("max-wals", COUNT, "5", OWN_FILES, "Log files to keep; 0 keeps all."),
        flag("snapshot-count", COUNT, "10000", Supported, "Applied entries between two snapshots; 0 is the default."),
        flag("snapshot-catchup-entries", COUNT, "5000", Supported, "Log entries kept for slow followers after a snapshot."),
        flag("heartbeat-interval", COUNT, "100", Supported, "Leader's heartbeat in milliseconds."),
        flag("election-timeout", COUNT, "1000", Supported, "Election timeout in milliseconds; at least 5 heartbeats."),
        flag("initial-election-tick-advance", Bool, "true", Inert("the first election is not timed by ticks"), "Shorten the wait for the first election."),
        flag("pre-vote", Bool, "true", Supported, "Ask whether an election can be won before calling it."),
        flag("quota-backend-bytes", Integer(i64::MIN, i64::MAX), "0", Supported, "Space quota in bytes; 0 is 2 GiB, negative is none."),
        flag("backend-bbolt-freelist-type", Choice(&["array", "map"]), "map", BBOLT, "Free list of etcd's storage."),
        flag("backend-batch-interval", Duration, "0s", BBOLT, "Longest time before etcd's storage commits a batch."),
        flag("backend-batch-limit", COUNT, "0", BBOLT, "Most operations before etcd's storage commits a batch."),
        flag("max-txn-ops", COUNT_32, "128", Supported, "Most operations in one transaction."),
        flag("max-request-bytes", COUNT_32, "1572864", Supported, "Largest request in bytes."),
        flag("max-concurrent-streams", COUNT_32, "10000", Supported, "Most streams of one client connection; 0 is no limit."),
        flag("max-inflight-calls", COUNT_32, "0", Supported, "Most unary calls of all clients; 0 is 8192, or less by memory. Not in etcd."),
        flag("max-open-streams", COUNT_32, "0", Supported, "Most streams and lock waits of all clients; 0 is 32768, or less by memory. Not in etcd."),
        flag("max-inflight-request-bytes", COUNT, "0", Supported, "Memory for requests in progress; 0 is 256 MiB, or less by memory. Not in etcd."),
        flag("max-inflight-response-bytes", COUNT, "0", Supported, "Memory for unsent responses; 0 is 256 MiB, or less by memory. Not in etcd."),
        flag("max-page-bytes", COUNT, "0", Supported, "Ranges in key order with a limit also end at so many bytes; 0 is no limit. Not in etcd."),
        flag("page-retention", Duration, "0s", Supported, "Ranges with a limit can read compacted revisions for so long after the compaction. Not in etcd."),
        flag("grpc-keepalive-min-time", Duration, "5s", Inert("only more than 2,000 pings a second close a connection"), "Shortest interval between a client's pings."),
        flag("grpc-keepalive-interval", Duration, "2h", Supported, "Ping idle clients this often; 0 is never."),
        flag("grpc-keepalive-timeout", Duration, "20s", Supported, "Close a connection this long after an unanswered ping; 0 is never."),
        flag("socket-reuse-port", Bool, "false", Inert("two members must never share a port"), "Listen with SO_REUSEPORT."),
        flag("socket-reuse-address", Bool, "false", Inert("SO_REUSEADDR is always set"), "Listen with SO_REUSEADDR."),
        flag("raft-read-timeout", Duration, "5s", PEER_TIMEOUTS, "Read timeout of connections between members."),
        flag("raft-write-timeout", Duration, "5s", PEER_TIMEOUTS, "Write timeout of connections between members."),
        flag("memory-mlock", Bool, "false", Inert("memory is not locked; set MemorySwapMax=0 or run without swap"), "Lock the server's memory."),
        flag("max-learners", COUNT_32, "1", Supported, "Most learners in the cluster."),
        flag("auto-promote-learners", Bool, "false", Supported, "Make voters of learners that have caught up; etcd has no such flag."),
    ]),
    ("Cluster", &[
        flag("initial-advertise-peer-urls", AdvertiseUrls, "http://localhost:2380", Supported, "This member's URLs as other members are told."),
        flag("initial-cluster", Cluster, "", Supported, "The first members, name=url[,name=url...]; this member alone if not set."),
        flag("initial-cluster-state", Choice(&["new", "existing"]), "new", Supported, "Start a new cluster or join an existing one."),
        flag("initial-cluster-token", Text, "etcd-cluster", Supported, "Tells clusters with equal members apart."),
        flag("advertise-client-urls", AdvertiseUrls, "http://localhost:2379", Supported, "This member's URLs as clients are told."),
        flag("strict-reconfig-check", Bool, "true", Supported, "Refuse membership changes that would lose the quorum."),
        flag("discovery-srv", Text, "", Supported, "Domain whose SRV records name the first members."),
        flag("discovery-srv-name", Text, "", Supported, "Suffix of the SRV service name."),
        flag("discovery-token", Text, "", Supported, "Token of the new cluster at the discovery service."),
        flag("discovery-endpoints", List, "", Supported, "Endpoints of the discovery service."),
        flag("discovery-dial-timeout", Duration, "2s", Supported, "Dial timeout of the discovery client."),
        flag("discovery-request-timeout", Duration, "5s", Supported, "Request timeout of the discovery client."),
        flag("discovery-keepalive-time", Duration, "2s", NO_IDLE, "Ping interval of the discovery client."),
        flag("discovery-keepalive-timeout", Duration, "6s", NO_IDLE, "Ping timeout of the discovery client."),
        flag("discovery-insecure-transport", Bool, "true", Supported, "Speak plain text to the discovery service."),
        flag("discovery-insecure-skip-tls-verify", Bool, "false", Supported, "Do not verify the discovery service's certificate."),
        flag("discovery-cert", Text, "", Supported, "Certificate of the discovery client."),
        flag("discovery-key", Text, "", Supported, "Key of the discovery client."),
        flag("discovery-cacert", Text, "", Supported, "CA of the discovery service."),
        flag("discovery-user", Text, "", Supported, "User at the discovery service."),
        flag("discovery-password", Text, "", Supported, "Password at the discovery service."),
        flag("discovery-fallback", Choice(&["exit"]), "exit", Supported, "What to do when discovery fails; only exit."),
        flag("v2-deprecation", Choice(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), "write-only", Inert("there is no v2 store"), "What etcd does with data of its second API; etcd 3.8 has no such flag."),
        flag("force-new-cluster", Bool, "false", Supported, "Keep the data and make this its only member."),
    ]),
    ("Security", &[
        flag("cert-file", Text, "", Supported, "Server certificate for clients."),
        flag("key-file", Text, "", Supported, "Key of the server certificate."),
        flag("client-cert-auth", Bool, "false", Supported, "Take the common name of a client's certificate as its user."),
        flag("trusted-ca-file", Text, "", Supported, "CAs of clients; with it, every client needs a certificate."),
        flag("client-cert-file", Text, "", Supported, "Certificate of etcd's gateway; checked, and not needed here."),
        flag("client-key-file", Text, "", Supported, "Key of --client-cert-file."),
        flag("client-crl-file", Text, "", Supported, "Revoked client certificates."),
        flag("client-cert-allowed-cn", List, "", Supported, "Common names allowed in clients' certificates. etcd has it in the configuration file only."),
        flag("client-cert-allowed-hostname", List, "", Supported, "Names allowed in clients' certificates."),
        flag("auto-tls", Bool, "false", Supported, "TLS for clients with a generated certificate."),
        flag("peer-cert-file", Text, "", Supported, "Certificate for other members."),
        flag("peer-key-file", Text, "", Supported, "Key of --peer-cert-file."),
        flag("peer-client-cert-auth", Bool, "false", Supported, "Require and verify members' certificates."),
        flag("peer-trusted-ca-file", Text, "", Supported, "CA of members' certificates."),
        flag("peer-client-cert-file", Text, "", Supported, "Certificate this member shows when it connects to others."),
        flag("peer-client-key-file", Text, "", Supported, "Key of --peer-client-cert-file."),
        flag("peer-crl-file", Text, "", Supported, "Revoked member certificates."),
        flag("peer-auto-tls", Bool, "false", Supported, "TLS between members with generated certificates."),
        flag("peer-cert-allowed-cn", List, "", Supported, "Common names allowed in members' certificates."),
        flag("peer-cert-allowed-hostname", List, "", Supported, "Names allowed in members' certificates."),
        flag("peer-skip-client-san-verification", Bool, "false", Supported, "Do not verify the names in members' client certificates."),
        flag("self-signed-cert-validity", Integer(1, 1000), "1", Supported, "Years a generated certificate is valid."),
        flag("cipher-suites", List, "", Supported, "TLS cipher suites; chosen by the server if not set."),
        flag("tls-min-version", TLS_VERSION, "TLS1.2", Supported, "Lowest TLS version."),
        flag("tls-max-version", TLS_VERSION, "", Supported, "Highest TLS version; chosen by the server if not set."),
        flag("cors", List, "*", Supported, "Origins allowed to call from a browser."),
        flag("host-whitelist", List, "*", Supported, "Host names accepted in plain-text HTTP requests."),
    ]),
    ("Auth", &[
        flag("auth-token", AuthToken, "simple", Supported, "Kind of tokens: simple, or jwt,sign-method=RS256,priv-key=FILE[,pub-key=FILE][,ttl=5m]."),
        flag("bcrypt-cost", Integer(4, 31), "10", Supported, "Cost of hashing a password."),
        flag("auth-token-ttl", Integer(1, u32::MAX as i64), "300", Supported, "Life of an unused simple token in seconds."),
    ]),
    ("Backup", &[
        flag("backup-url", Text, "", Supported, "Write backups to this directory, or to s3://BUCKET/PREFIX with the AWS_* variables. Not in etcd."),
        flag("backup-interval", Duration, "1h", Supported, "Time between two snapshots. Not in etcd."),
        flag("backup-retention", Integer(1, u32::MAX as i64), "24", Supported, "Snapshots to keep, with the changes after them. Not in etcd."),
        flag("backup-changes-interval", Duration, "0s", Supported, "Also write the changes between snapshots this often; 0 is never. Not in etcd."),
    ]),
    ("Monitoring", &[
        flag("logger", Choice(&["zap"]), "zap", Supported, "Shape of the log; only zap."),
        flag("log-outputs", LogOutputs, "default", Supported, "default or stderr, stdout, or file paths, as a list."),
        flag("log-level", Choice(&["debug", "info", "warn", "warning", "error", "dpanic", "panic", "fatal"]), "info", Supported, "Lowest level that is logged: debug, info, warn, error, panic or fatal."),
        flag("log-format", Choice(&["json", "console"]), "json", Supported, "json or console."),
        flag("enable-log-rotation", Bool, "false", NO_ROTATION, "Rotate the log file."),
        flag("log-rotation-config-json", Text, "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}", NO_ROTATION, "How to rotate the log file."),
        flag("metrics", Choice(&["basic", "extensive"]), "basic", Supported, "extensive adds latency histograms of each call."),
        flag("flight-recorder", Text, "", Supported, "Record the member's last inputs in this directory, for `metastore replay`. It gets all keys and values. Not in etcd."),
        flag("flight-recorder-bytes", Integer(1 << 20, i64::MAX), "536870912", Supported, "The size of that ring without its checkpoints. For a large store it grows. Not in etcd."),
        flag("access-log", Text, "", Supported, "Record who reads and changes which key in this directory, for `metastore who`. It gets no values. Not in etcd."),
        flag("access-log-bytes", Integer(1 << 16, i64::MAX), "268435456", Supported, "The size of its files: half for changes, half for the rest, 256 bytes each. Not in etcd."),
        flag("console", Choice(&["disabled", "read-only", "read-write"]), "read-only", Supported, "The page /console on the client URLs. Not in etcd."),
        flag("enable-pprof", Bool, "false", Inert("these are profiles of Go; use perf"), "Serve runtime profiles."),
        flag("warning-apply-duration", Duration, "100ms", Inert("see the metric etcd_disk_backend_commit_duration_seconds"), "Warn when applying an entry takes longer."),
        flag("warning-unary-request-duration", Duration, "300ms", Supported, "A longer wait counts in metastore_slow_requests_total."),
        flag("enable-distributed-tracing", Bool, "false", NO_TRACES, "Export OpenTelemetry traces."),
        flag("distributed-tracing-address", Text, "localhost:4317", NO_TRACES, "Where traces go."),
        flag("distributed-tracing-service-name", Text, "etcd", NO_TRACES, "Service name in traces."),
        flag("distributed-tracing-instance-id", Text, "", NO_TRACES, "Instance id in traces."),
        flag("distributed-tracing-sampling-rate", Integer(0, 1_000_000), "0", NO_TRACES, "Traces kept of each million."),
    ]),
    ("Behaviour", &[
        flag("auto-compaction-mode", Choice(&["periodic", "revision"]), "periodic", Supported, "Compact by time or by number of revisions."),
        flag("auto-compaction-retention", Retention, "0", Supported, "What compaction keeps: a duration (a bare number is hours) or a number of revisions; 0 is off."),
        flag("enable-grpc-gateway", Bool, "true", Supported, "Serve the JSON gateway under /v3/."),
        flag("corrupt-check-time", Duration, "0s", ALWAYS_CHECKED, "Compare members' hashes this often; 0 is never."),
        flag("compact-hash-check-time", Duration, "1m", ALWAYS_CHECKED, "Compare members' compaction hashes this often."),
        flag("compaction-batch-limit", COUNT_32, "0", PACED, "Records compacted in one step; 0 is 1000."),
        flag("compaction-sleep-interval", Duration, "0s", PACED, "Pause between two steps of compaction; 0 is 10ms."),
        flag("watch-progress-notify-interval", Duration, "0s", Supported, "Interval of watch progress notifications; 0 is 10m."),
        flag("downgrade-check-time", Duration, "5s", Inert("there is no downgrade"), "Interval of the downgrade check."),
        flag("bootstrap-defrag-threshold-megabytes", COUNT, "0", BBOLT, "Defragment at start if that frees as much; 0 is off."),
        flag("unsafe-no-fsync", Bool, "false", Supported, "Unsafe: do not wait for the disk; a crash loses acknowledged writes."),
        flag("feature-gates", FeatureGates, "", Inert("hashes are always compared and leases always checkpointed; the other gates tune etcd's own code"), "Features to switch on or off: Name=true,Other=false."),
        flag("config-file", Text, "", Supported, "YAML file with the whole configuration; all other flags and variables are then ignored."),
        flag("check-config", Bool, "false", Supported, "Check the configuration and its certificates, and exit. Not in etcd."),
        flag("generate", Choice(&["man", "bash", "zsh", "fish"]), "", Supported, "Print the man page, or the completions for bash, zsh or fish. Not in etcd."),
        flag("version", Bool, "false", Supported, "Print the version and exit."),
    ]),
    ("Ignored", &[
        flag("cluster-active-size", Ignored, "", FORMER, "Has no meaning."),
        flag("cluster-remove-delay", Ignored, "", FORMER, "Has no meaning."),
        flag("cluster-sync-interval", Ignored, "", FORMER, "Has no meaning."),
        flag("config", Ignored, "", FORMER, "Has no meaning."),
        flag("force", Ignored, "", FORMER, "Has no meaning."),
        flag("max-result-buffer", Ignored, "", FORMER, "Has no meaning."),
        flag("max-retry-attempts", Ignored, "", FORMER, "Has no meaning."),
        flag("peer-heartbeat-interval", Ignored, "", FORMER, "Has no meaning."),
        flag("peer-election-timeout", Ignored, "", FORMER, "Has no meaning."),
        flag("retry-interval", Ignored, "", FORMER, "Has no meaning."),
        flag("snapshot", Ignored, "", FORMER, "Has no meaning."),
        flag("v", Ignored, "", FORMER, "Has no meaning."),
        flag("vv", Ignored, "", FORMER, "Has no meaning."),
    ]),
];
