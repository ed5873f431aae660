//! The table of all server flags, with the name, kind, default, support level and help text of each.

use super::feature_gates;

/// One setting, which can be given as a command-line flag, an environment variable or a key of the configuration file.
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
    /// The description in `--help`.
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
    /// One of etcd's unsigned numbers. A value above this bound is reduced to it, with a warning.
    Unsigned(i64),
    /// One of etcd's signed numbers. A value outside these bounds is changed to the nearer one, with a warning.
    Signed(i64, i64),
    /// A Go duration, or whole nanoseconds in the configuration file. A negative one is changed to 0, with a warning.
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
    /// One of these words. As in etcd, any other one means the first, with a warning.
    Lenient(&'static [&'static str]),
    /// `simple`, or `jwt` with its options.
    AuthToken,
    /// A retention: a whole number or a duration, depending on the compaction mode.
    Retention,
    /// `Name=true,Other=false`.
    FeatureGates,
    /// A comma-separated list of log destinations.
    LogOutputs,
    /// An obsolete flag that exists so that old command lines keep working. It is parsed like a boolean but accepts any
    /// value.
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

    /// Whether its value is a whole number.
    pub fn is_number(&self) -> bool {
        matches!(
            self.kind,
            Kind::Integer(..) | Kind::Unsigned(_) | Kind::Signed(..)
        )
    }

    /// Whether the flag may be given without a value.
    pub fn is_boolean(&self) -> bool {
        matches!(self.kind, Kind::Bool | Kind::Ignored)
    }
}

/// Looks up a flag by name.
pub fn find(name: &str) -> Option<&'static Flag> {
    flags().find(|flag| flag.name == name)
}

/// The flag that etcd 3.5 and 3.6 know by this name with the prefix `experimental-`.
pub(super) fn successor(name: &str) -> Option<&'static Flag> {
    name.strip_prefix("experimental-").and_then(find)
}

/// Whether this is a switch of etcd 3.5 or 3.6 that has become a feature gate.
pub(super) fn is_former_switch(name: &str) -> bool {
    let former = name
        .strip_prefix("experimental-")
        .map(|it| it.trim_end_matches("-enabled"));
    former.and_then(feature_gates::of_former_flag).is_some()
}

/// All flags, in the order of the flag list.
pub fn flags() -> impl Iterator<Item = &'static Flag> {
    SECTIONS.iter().flat_map(|(_, flags)| flags.iter())
}

/// Whether a flag protects the member or its data from clients or peers.
pub(super) fn is_for_security(name: &str) -> bool {
    let mut sections = SECTIONS
        .iter()
        .filter(|(title, _)| ["Security", "Auth"].contains(title));
    sections.any(|(_, flags)| flags.iter().any(|flag| flag.name == name))
}

/// Suggests a flag for an unknown name. It knows that etcd's experimental flags have either dropped that prefix or
/// become feature gates.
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
    Lenient, List, ListenUrls, LogOutputs, Retention, Signed, Text, Unsigned,
};
use Support::{Inert, Supported};

const COUNT: Kind = Unsigned(i64::MAX);
const COUNT_32: Kind = Unsigned(u32::MAX as i64);
const SIGNED_COUNT: Kind = Signed(0, u32::MAX as i64);

/// A batch of the WAL and a message to another member may have 256 MiB, and a request is wrapped in them.
const REQUEST_BYTES: Kind = Unsigned(128 << 20);

const TLS_VERSION: Kind = Choice(&["TLS1.2", "TLS1.3"]);

const BBOLT: Support = Inert("the store has its own files, and there is no bbolt file");
const OWN_FILES: Support = Inert("files are removed as soon as a checkpoint covers them");
const PEER_TIMEOUTS: Support = Inert("peer timeouts are derived from --election-timeout");
const NO_IDLE: Support = Inert("discovery pings its endpoints at a fixed interval");
const ALWAYS_CHECKED: Support = Inert("members always compare their hashes, once a minute");
const PACED: Support = Inert("a compaction runs in short steps between other work");
const FORMER: Support = Inert("etcd ignores it too");

/// The sections of the flag list with their flags.
#[rustfmt::skip]
pub const SECTIONS: &[(&str, &[Flag])] = &[
    ("Member", &[
        flag("name", Text, "default", Supported, "The name of this member, as listed in --initial-cluster."),
        flag("data-dir", Text, "", Supported, "The data directory. Defaults to <name>.etcd."),
        flag("wal-dir", Text, "", Supported, "A separate directory for the write-ahead log (WAL). By default it is inside the data directory."),
        flag("listen-peer-urls", ListenUrls, "http://localhost:2380", Supported, "URLs to listen on for other members."),
        flag("listen-client-urls", ListenUrls, "http://localhost:2379", Supported, "URLs to listen on for gRPC and HTTP clients."),
        flag("listen-client-http-urls", ListenUrls, "", Supported, "URLs to listen on for HTTP clients only. If set, --listen-client-urls serves only gRPC."),
        flag("listen-metrics-urls", ListenUrls, "", Supported, "Additional URLs that serve only metrics and health probes."),
        flag("take-over-client-urls", ListenUrls, "", Supported, "The --listen-client-urls of the etcd on this host. After the cut-over of `metastore migrate`, the member listens there as soon as they are free. Not in etcd."),
        flag("max-snapshots", COUNT, "5", OWN_FILES, "Number of snapshot files to keep. etcd 3.8 does not have this flag."),
        flag("max-wals", COUNT, "5", OWN_FILES, "Number of WAL files to keep; 0 keeps all."),
        flag("snapshot-count", COUNT, "10000", Supported, "Number of applied entries after which the raft log in memory is compacted; 0 selects the default. A value other than the default also triggers a checkpoint that often."),
        flag("snapshot-catchup-entries", COUNT, "5000", Supported, "Number of raft log entries to keep so that slow followers can catch up without a snapshot. They take at most 256 MiB of WAL, or the size of the store if that is more."),
        flag("heartbeat-interval", COUNT, "100", Supported, "Interval between the leader's heartbeats, in milliseconds."),
        flag("election-timeout", COUNT, "1000", Supported, "Election timeout in milliseconds. It must be at least 5 times the heartbeat interval."),
        flag("initial-election-tick-advance", Bool, "true", Inert("the first election is not timed by ticks"), "Shorten the wait for the first election."),
        flag("pre-vote", Bool, "true", Supported, "Check that an election can be won before starting it (raft pre-vote)."),
        flag("quota-backend-bytes", Signed(i64::MIN, i64::MAX), "0", Supported, "Space quota of the store, in bytes; 0 means 2 GiB, and a negative value means no quota."),
        flag("value-memory-bytes", Signed(-1, i64::MAX), "-1", Supported, "Memory budget for values, in bytes; the others are read from disk. -1 means 1/32 of the memory limit, and at most 128 MiB. Not in etcd."),
        flag("backend-bbolt-freelist-type", Text, "map", BBOLT, "Free list of etcd's storage."),
        flag("backend-batch-interval", Duration, "0s", BBOLT, "Longest time before etcd's storage commits a batch."),
        flag("backend-batch-limit", SIGNED_COUNT, "0", BBOLT, "Most operations before etcd's storage commits a batch."),
        flag("max-txn-ops", COUNT_32, "128", Supported, "Maximum number of operations in a transaction."),
        flag("max-request-bytes", REQUEST_BYTES, "1572864", Supported, "Maximum size of a request, in bytes."),
        flag("max-concurrent-streams", COUNT_32, "10000", Supported, "Maximum number of HTTP/2 streams on one client connection; 0 means no limit."),
        flag("max-inflight-calls", COUNT_32, "0", Supported, "Maximum number of unary calls in flight across all clients; 0 means 8192, or fewer if memory is limited. Not in etcd."),
        flag("max-open-streams", COUNT_32, "0", Supported, "Maximum number of streams and lock waits across all clients; 0 means 32768, or fewer if memory is limited. Not in etcd."),
        flag("max-inflight-request-bytes", COUNT, "0", Supported, "Memory budget for requests in flight, in bytes; 0 means 256 MiB, or less if memory is limited. Not in etcd."),
        flag("max-inflight-response-bytes", COUNT, "0", Supported, "Memory budget for unsent responses, in bytes; 0 means 256 MiB, or less if memory is limited. Not in etcd."),
        flag("max-page-bytes", COUNT, "0", Supported, "Maximum size of a page, in bytes. It applies to range requests that have a limit and are sorted by key; 0 means no maximum. Not in etcd."),
        flag("page-retention", Duration, "0s", Supported, "How long after a compaction range requests with a limit can still read the compacted revisions. Not in etcd."),
        flag("grpc-keepalive-min-time", Duration, "5s", Inert("a connection is closed only if it sends more than 2,000 pings per second"), "Shortest interval between a client's pings."),
        flag("grpc-keepalive-interval", Duration, "2h", Supported, "Interval between pings to an idle client; 0 disables them."),
        flag("grpc-keepalive-timeout", Duration, "20s", Supported, "How long to wait for the reply to a ping before closing the connection; 0 means no timeout."),
        flag("socket-reuse-port", Bool, "false", Inert("two members must never share a port"), "Listen with SO_REUSEPORT."),
        flag("socket-reuse-address", Bool, "false", Inert("SO_REUSEADDR is always set"), "Listen with SO_REUSEADDR."),
        flag("raft-read-timeout", Duration, "5s", PEER_TIMEOUTS, "Read timeout of connections between members."),
        flag("raft-write-timeout", Duration, "5s", PEER_TIMEOUTS, "Write timeout of connections between members."),
        flag("memory-mlock", Bool, "false", Inert("memory is not locked; set MemorySwapMax=0 or run without swap"), "Lock the server's memory."),
        flag("max-learners", SIGNED_COUNT, "1", Supported, "Maximum number of learners in the cluster."),
        flag("auto-promote-learners", Bool, "false", Supported, "Promote learners to voters once they have caught up. Not in etcd."),
        flag("avoid-leadership", Bool, "false", Supported, "Hand the leadership to a member without this flag as soon as one is in sync. Not in etcd."),
    ]),
    ("Cluster", &[
        flag("initial-advertise-peer-urls", AdvertiseUrls, "http://localhost:2380", Supported, "URLs at which other members reach this one."),
        flag("initial-cluster", Cluster, "", Supported, "The initial members as name=url,... Defaults to this member alone."),
        flag("initial-cluster-state", Choice(&["new", "existing", "auto"]), "new", Supported, "Whether to bootstrap a cluster (new) or join one (existing). With auto, which etcd lacks, the listed members bootstrap, join and replace themselves."),
        flag("initial-cluster-file", Text, "", Supported, "A file to use in place of --initial-cluster. With the state auto, changes take effect without a restart. Not in etcd."),
        flag("bootstrap-despite-backups", Bool, "false", Supported, "With the state auto, bootstrap an empty cluster even if --backup-url has backups. Not in etcd."),
        flag("initial-cluster-token", Text, "etcd-cluster", Supported, "A token that distinguishes clusters with the same initial members."),
        flag("advertise-client-urls", AdvertiseUrls, "http://localhost:2379", Supported, "URLs at which clients reach this member."),
        flag("strict-reconfig-check", Bool, "true", Supported, "Reject membership changes that would cause a loss of quorum."),
        flag("discovery-srv", Text, "", Supported, "A DNS domain whose SRV records list the initial members."),
        flag("discovery-srv-name", Text, "", Supported, "A suffix for the SRV service name."),
        flag("discovery-token", Text, "", Supported, "The token that identifies the new cluster at the discovery service."),
        flag("discovery-endpoints", List, "", Supported, "Endpoints of the discovery service."),
        flag("discovery-dial-timeout", Duration, "2s", Supported, "Timeout for connecting to the discovery service."),
        flag("discovery-request-timeout", Duration, "5s", Supported, "Timeout for a request to the discovery service."),
        flag("discovery-keepalive-time", Duration, "2s", NO_IDLE, "Ping interval of the discovery client."),
        flag("discovery-keepalive-timeout", Duration, "6s", NO_IDLE, "Ping timeout of the discovery client."),
        flag("discovery-insecure-transport", Bool, "true", Supported, "Connect to the discovery service without TLS."),
        flag("discovery-insecure-skip-tls-verify", Bool, "false", Supported, "Do not verify the discovery service's certificate."),
        flag("discovery-cert", Text, "", Supported, "Client certificate file for the discovery service."),
        flag("discovery-key", Text, "", Supported, "Private key file for --discovery-cert."),
        flag("discovery-cacert", Text, "", Supported, "CA file that verifies the discovery service."),
        flag("discovery-user", Text, "", Supported, "User name for the discovery service."),
        flag("discovery-password", Text, "", Supported, "Password for the discovery service."),
        flag("discovery-fallback", Choice(&["exit"]), "exit", Supported, "What to do when discovery fails. Only exit is supported."),
        flag("v2-deprecation", Choice(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), "write-only", Inert("there is no v2 store"), "How etcd treats data of its v2 API. etcd 3.8 does not have this flag."),
        flag("force-new-cluster", Bool, "false", Supported, "Keep the data, and make this member the only member of its cluster. Not for the state auto."),
    ]),
    ("Security", &[
        flag("cert-file", Text, "", Supported, "TLS certificate file for the client URLs."),
        flag("key-file", Text, "", Supported, "Private key file for --cert-file."),
        flag("client-cert-auth", Bool, "false", Supported, "Use the common name of a client's certificate as its user name."),
        flag("trusted-ca-file", Text, "", Supported, "CA file that verifies clients. If set, every TLS client must present a certificate."),
        flag("client-cert-file", Text, "", Supported, "The client certificate of etcd's gRPC gateway. MetaStore checks the file but does not need it."),
        flag("client-key-file", Text, "", Supported, "Private key file for --client-cert-file."),
        flag("client-crl-file", Text, "", Supported, "Certificate revocation list for client certificates."),
        flag("client-cert-allowed-cn", List, "", Supported, "Common names to accept in client certificates. etcd has this setting only in its configuration file."),
        flag("client-cert-allowed-hostname", List, "", Supported, "Host names to accept in client certificates."),
        flag("auto-tls", Bool, "false", Supported, "Serve clients over TLS with a generated self-signed certificate."),
        flag("peer-cert-file", Text, "", Supported, "TLS certificate file for connections between members."),
        flag("peer-key-file", Text, "", Supported, "Private key file for --peer-cert-file."),
        flag("peer-client-cert-auth", Bool, "false", Supported, "Require other members to present a valid certificate."),
        flag("peer-trusted-ca-file", Text, "", Supported, "CA file that verifies other members."),
        flag("peer-client-cert-file", Text, "", Supported, "Certificate file to present when connecting to other members. Defaults to --peer-cert-file."),
        flag("peer-client-key-file", Text, "", Supported, "Private key file for --peer-client-cert-file."),
        flag("peer-crl-file", Text, "", Supported, "Certificate revocation list for the certificates of other members."),
        flag("peer-auto-tls", Bool, "false", Supported, "Use TLS between members with generated self-signed certificates."),
        flag("peer-cert-allowed-cn", List, "", Supported, "Common names to accept in the certificates of other members."),
        flag("peer-cert-allowed-hostname", List, "", Supported, "Host names to accept in the certificates of other members."),
        flag("peer-skip-client-san-verification", Bool, "false", Supported, "Do not check that the certificate of a connecting member names its address."),
        flag("self-signed-cert-validity", Unsigned(1000), "1", Supported, "Validity period of generated certificates, in years."),
        flag("cipher-suites", List, "", Supported, "Cipher suites to offer for TLS 1.2. By default the server chooses them."),
        flag("tls-min-version", TLS_VERSION, "TLS1.2", Supported, "Minimum TLS version."),
        flag("tls-max-version", TLS_VERSION, "", Supported, "Maximum TLS version. Defaults to TLS1.3."),
        flag("cors", List, "*", Supported, "Origins that may call the HTTP API from a browser."),
        flag("host-whitelist", List, "*", Supported, "Host names to accept in HTTP requests without TLS."),
    ]),
    ("Auth", &[
        flag("auth-token", AuthToken, "simple", Supported, "The type of auth tokens: simple, or jwt,sign-method=RS256,priv-key=FILE[,pub-key=FILE][,ttl=5m]."),
        flag("bcrypt-cost", COUNT_32, "10", Supported, "The bcrypt cost for hashing passwords, from 4 to 31."),
        flag("root-password-env", Text, "", Supported, "The name of an environment variable with a password. If authentication is disabled, the member enables it with this password for root before it serves clients. Not in etcd."),
        flag("auth-token-ttl", COUNT_32, "300", Supported, "Seconds after which an unused simple token expires."),
    ]),
    ("Backup", &[
        flag("backup-url", Text, "", Supported, "Write backups to this directory, or to s3://BUCKET/PREFIX, which is configured by the AWS_* variables. Not in etcd."),
        flag("backup-interval", Duration, "1h", Supported, "Interval between full snapshots. Not in etcd."),
        flag("backup-retention", Integer(1, u32::MAX as i64), "24", Supported, "Number of snapshots to keep, each with the changes that follow it. Not in etcd."),
        flag("backup-changes-interval", Duration, "0s", Supported, "Interval at which the changes between snapshots are backed up; 0 disables that. Not in etcd."),
        flag("backup-compression", Choice(&["zstd", "none"]), "zstd", Supported, "Compression of backups: zstd or none. Not in etcd."),
        flag("backup-recipients-file", Text, "", Supported, "Encrypt backups to the age public keys in this file, one on each line. Changes take effect without a restart. Not in etcd."),
        flag("backup-hmac-key-file", Text, "", Supported, "Authenticate backups with the first secret in this file. Changes take effect without a restart. Not in etcd."),
    ]),
    ("Monitoring", &[
        flag("logger", Choice(&["zap"]), "zap", Supported, "The logging style. Only zap is supported."),
        flag("log-outputs", LogOutputs, "default", Supported, "A comma-separated list of log destinations: stderr, stdout or file paths. The value default means stderr."),
        flag("log-level", Choice(&["debug", "info", "warn", "warning", "error", "dpanic", "panic", "fatal"]), "info", Supported, "Minimum level to log: debug, info, warn, error, panic or fatal."),
        flag("log-format", Choice(&["json", "console"]), "json", Supported, "Format of log lines: json or console."),
        flag("hints", Text, "", Supported, "A JSON object that maps phrases to advice for this deployment. The advice is added to each warning, error and diagnosis that has its phrase. Not in etcd."),
        flag("enable-log-rotation", Bool, "false", Supported, "Rotate the log file."),
        flag("log-rotation-config-json", Text, "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}", Supported, "The size in MiB at which the log file is rotated, and the days and number of old files to keep; 0 keeps all."),
        flag("metrics", Lenient(&["basic", "extensive"]), "basic", Supported, "Level of detail of the metrics: basic, or extensive, which adds a latency histogram for each gRPC method."),
        flag("access-log", Text, "", Supported, "Record who reads and changes each key in this directory, for `metastore who`. Values are not recorded. Not in etcd."),
        flag("access-log-bytes", Integer(1 << 16, i64::MAX), "268435456", Supported, "Total size of the access log in bytes: half for changes and half for other calls, at 256 bytes per record. Not in etcd."),
        flag("console", Choice(&["disabled", "read-only", "read-write"]), "read-only", Supported, "Mode of the web console at /console on the client URLs: disabled, read-only or read-write. Not in etcd."),
        flag("enable-pprof", Bool, "false", Inert("pprof profiles Go programs; use perf instead"), "Serve runtime profiles."),
        flag("warning-apply-duration", Duration, "100ms", Supported, "Log a warning when applying a batch of entries takes longer than this."),
        flag("warning-unary-request-duration", Duration, "300ms", Supported, "Log requests that take longer than this, with where the time went."),
        flag("enable-distributed-tracing", Bool, "false", Supported, "Export OpenTelemetry traces."),
        flag("distributed-tracing-address", Text, "localhost:4317", Supported, "The host and port of a receiver of OTLP over gRPC, without TLS."),
        flag("distributed-tracing-service-name", Text, "etcd", Supported, "Service name in traces."),
        flag("distributed-tracing-instance-id", Text, "", Supported, "Instance id in traces."),
        flag("distributed-tracing-sampling-rate", Signed(0, 1_000_000), "0", Supported, "How many of a million calls without a traceparent are traced."),
    ]),
    ("Behaviour", &[
        flag("auto-compaction-mode", Choice(&["periodic", "revision"]), "periodic", Supported, "Whether automatic compaction keeps a period of time (periodic) or a number of revisions (revision)."),
        flag("auto-compaction-retention", Retention, "0", Supported, "How much history automatic compaction keeps: a duration (a bare number means hours) or a number of revisions; 0 disables it."),
        flag("enable-grpc-gateway", Bool, "true", Supported, "Serve the JSON gateway under /v3/."),
        flag("corrupt-check-time", Duration, "0s", ALWAYS_CHECKED, "Compare members' hashes this often; 0 is never."),
        flag("compact-hash-check-time", Duration, "1m", ALWAYS_CHECKED, "Compare members' compaction hashes this often."),
        flag("compaction-batch-limit", SIGNED_COUNT, "0", PACED, "Records compacted in one step; 0 is 1000."),
        flag("compaction-sleep-interval", Duration, "0s", PACED, "Pause between two steps of compaction; 0 is 10ms."),
        flag("watch-progress-notify-interval", Duration, "0s", Supported, "Interval between watch progress notifications; 0 means 10m."),
        flag("watch-progress-window", Duration, "150ms", Supported, "How long after a progress request a watch stream is told of new revisions; 0 turns that off. Not in etcd."),
        flag("downgrade-check-time", Duration, "5s", Inert("downgrades are not supported"), "Interval of the downgrade check."),
        flag("bootstrap-defrag-threshold-megabytes", COUNT, "0", BBOLT, "Defragment at start if that frees as much; 0 is off."),
        flag("unsafe-no-fsync", Bool, "false", Supported, "Do not call fsync. This is unsafe: a crash can lose acknowledged writes."),
        flag("feature-gates", FeatureGates, "", Supported, "Features to switch on or off: Name=true,Other=false. Only SetMemberLocalAddr has an effect: the member connects to its peers from the address that it advertises."),
        flag("config-file", Text, "", Supported, "A YAML configuration file. If set, all other flags and environment variables are ignored."),
        flag("check-config", Bool, "false", Supported, "Check the configuration and its certificates, then exit. Not in etcd."),
        flag("generate", Choice(&["man", "bash", "zsh", "fish"]), "", Supported, "Print the man page, or the completions for bash, zsh or fish. Not in etcd."),
        flag("version", Bool, "false", Supported, "Print the version and exit."),
    ]),
    ("Ignored", &[
        flag("cluster-active-size", Ignored, "", FORMER, "Obsolete."),
        flag("cluster-remove-delay", Ignored, "", FORMER, "Obsolete."),
        flag("cluster-sync-interval", Ignored, "", FORMER, "Obsolete."),
        flag("config", Ignored, "", FORMER, "Obsolete."),
        flag("force", Ignored, "", FORMER, "Obsolete."),
        flag("max-result-buffer", Ignored, "", FORMER, "Obsolete."),
        flag("max-retry-attempts", Ignored, "", FORMER, "Obsolete."),
        flag("peer-heartbeat-interval", Ignored, "", FORMER, "Obsolete."),
        flag("peer-election-timeout", Ignored, "", FORMER, "Obsolete."),
        flag("retry-interval", Ignored, "", FORMER, "Obsolete."),
        flag("snapshot", Ignored, "", FORMER, "Obsolete."),
        flag("v", Ignored, "", FORMER, "Obsolete."),
        flag("vv", Ignored, "", FORMER, "Obsolete."),
    ]),
];
