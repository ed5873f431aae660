//! Reads the configuration from etcd's flags, environment variables or YAML file.
//!
//! [`parse`] is a pure function of the arguments, the variables and a callback that reads a file. A configuration file
//! replaces all other sources. Without one, a setting comes from the command line, a `METASTORE_…` variable, an
//! `ETCD_…` variable or the default, in that order. Setting both a flag and its variable is an error.

mod assemble;
mod backup;
mod command_line;
mod discovery;
pub mod duration;
mod environment;
mod error;
mod feature_gates;
pub mod flag_table;
mod help;
mod hints;
mod member_list;
mod monitoring;
mod security;
mod support;
mod urls;
mod value;
pub(crate) mod version;
mod yaml_file;
mod yaml_tree;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use backup::BackupConfig;
pub use discovery::{Discovery, DiscoveryService};
pub use error::{ConfigError, Setting, SettingOrigin};
pub use help::{ETCD_CLUSTER_VERSION, ETCD_VERSION, SOURCES, description, usage, version_text};
pub use hints::Hints;
pub use metastore_client::url::{Endpoint, Scheme, Url, UrlError};
pub use metastore_core::config::AutoCompaction;
pub use monitoring::{LogRotation, TracingConfig};
pub use security::Side;

/// The result of reading the configuration.
#[derive(Debug)]
pub struct Startup {
    /// What the process has to do.
    pub action: Action,
    /// One-line warnings, to be logged once logging is initialized.
    pub warnings: Vec<String>,
}

/// What the process has to do.
#[derive(Debug)]
pub enum Action {
    /// Run a member.
    Run(Box<Config>),
    /// Check that a member could start, and exit.
    Check(Box<Config>),
    /// Print the [`usage`] of this group of flags, or the overview, and exit with 0.
    Help(Option<String>),
    /// Print the man page or the completions for a shell, as this value of `--generate` says, and exit with 0.
    Generate(String),
    /// Print this version on stdout and exit with 0.
    Version(String),
}

/// The configuration of one member. Lists of URLs are sorted and contain no duplicates.
///
/// Flags that have no effect (see [`flag_table::Support`]) are parsed and checked, but have no field here.
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// Name of the member. Not empty.
    pub name: String,
    /// The data directory; `<name>.etcd` by default.
    pub data_dir: PathBuf,
    /// A separate directory for the WAL, or `None` if the WAL is in `data_dir`.
    pub wal_dir: Option<PathBuf>,

    /// Listeners for members. At least one; IP addresses or `localhost`.
    pub listen_peer_urls: Vec<Url>,
    /// Listeners for clients: gRPC, and HTTP unless `listen_client_http_urls` has any. At least one.
    pub listen_client_urls: Vec<Url>,
    /// Listeners only for HTTP clients. If not empty, `listen_client_urls` serve gRPC only.
    pub listen_client_http_urls: Vec<Url>,
    /// Listeners for metrics and probes only.
    pub listen_metrics_urls: Vec<Url>,
    /// Listeners for clients that are opened after the cut-over of a migration.
    pub take_over_client_urls: Vec<Url>,
    /// The URLs at which other members connect. At least one.
    pub initial_advertise_peer_urls: Vec<Url>,
    /// Whether those URLs are from the operator, and not a default.
    pub has_given_peer_urls: bool,
    /// The URLs at which clients connect. At least one.
    pub advertise_client_urls: Vec<Url>,
    /// The address from which this member connects to others, if the feature gate `SetMemberLocalAddr` is on.
    pub peer_local_address: Option<IpAddr>,

    /// The initial members with their peer URLs; by default only this member.
    pub initial_cluster: BTreeMap<String, Vec<Url>>,
    /// How to find the initial members at the first start, instead of `initial_cluster`.
    pub discovery: Option<Discovery>,
    /// Whether the cluster exists already. Ignored if the member has data.
    pub initial_cluster_state: ClusterState,
    /// The file from which `initial_cluster` was read.
    pub initial_cluster_file: Option<PathBuf>,
    /// Whether [`ClusterState::Auto`] bootstraps a cluster without looking for backups.
    pub bootstrap_despite_backups: bool,
    /// An input to the cluster and member ids.
    pub initial_cluster_token: String,
    /// Reject membership changes that would lose the quorum.
    pub strict_reconfig_check: bool,
    /// Keep the data, and make this member the only member of its cluster.
    pub force_new_cluster: bool,
    /// Promote learners that have caught up.
    pub auto_promote_learners: bool,
    /// Hand the leadership to a member without this setting, whenever one is in sync.
    pub avoid_leadership: bool,
    /// The maximum number of learners.
    pub max_learners: u32,

    /// The interval between the leader's heartbeats, in whole milliseconds. Not zero.
    pub heartbeat_interval: Duration,
    /// The election timeout, in whole milliseconds; at least five heartbeats and at most 50 s.
    pub election_timeout: Duration,
    /// Check whether an election can be won before starting it.
    pub pre_vote: bool,
    /// The number of applied entries after which the raft log in memory is compacted. Not 0.
    pub snapshot_count: u64,
    /// Entries kept for slow followers after a snapshot.
    pub snapshot_catchup_entries: u64,

    /// The space quota in bytes, above which writes that add data are rejected. `None` means no quota.
    pub quota_backend_bytes: Option<u64>,
    /// The memory for large values in bytes. `None` derives it from the memory limit.
    pub value_memory_bytes: Option<u64>,
    /// The maximum number of operations in a transaction.
    pub max_txn_ops: u32,
    /// The maximum size of a request, in bytes.
    pub max_request_bytes: u32,
    /// The limits on clients.
    pub overload: OverloadConfig,
    /// Pings on client connections.
    pub grpc_keepalive: KeepaliveConfig,
    /// Do not fsync. A crash can then lose acknowledged writes.
    pub unsafe_no_fsync: bool,

    /// TLS, and who may connect.
    pub security: SecurityConfig,
    /// Tokens and passwords.
    pub auth: AuthConfig,

    /// Log level, format and outputs.
    pub log: LogConfig,
    /// Which metrics are recorded.
    pub metrics: MetricsLevel,
    /// Requests that take longer than this are logged.
    pub warning_unary_request_duration: Duration,
    /// A batch of entries that takes longer than this to apply is logged.
    pub warning_apply_duration: Duration,
    /// The export of traces, or `None` if it is off.
    pub tracing: Option<TracingConfig>,

    /// The policy for automatic compaction.
    pub auto_compaction: AutoCompaction,
    /// Scheduled backups, or `None` if they are off.
    pub backup: Option<BackupConfig>,
    /// The access log, or `None` if it is off.
    pub access_log: Option<AccessLogConfig>,
    /// What `/console` offers.
    pub console: Console,
    /// The settings for paginated range requests.
    pub pages: PagesConfig,
    /// Interval of watch progress notifications, at least 100 ms.
    pub watch_progress_notify_interval: Duration,
    /// For how long after a progress request a watch stream is told of each new revision. Zero turns that off.
    pub watch_progress_window: Duration,
    /// Serve the JSON gateway under /v3/.
    pub enable_grpc_gateway: bool,
}

/// The settings of the access log, which records every call that reads or changes keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessLogConfig {
    /// The directory of the access log.
    pub dir: PathBuf,
    /// The total size of its files in bytes. At least 64 KiB.
    pub bytes: u64,
}

/// What `/console` offers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Console {
    /// The console is not served, and nothing is recorded for it.
    Off,
    /// The console only displays information.
    ReadOnly,
    /// The console also offers actions that change the cluster.
    ReadWrite,
}

/// The settings for range requests that have a limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PagesConfig {
    /// How long after a compaction such requests can still read the compacted revisions. `None` means not at all.
    pub retention: Option<Duration>,
    /// The maximum size of the keys and values in one response, in bytes. `None` means no maximum.
    pub bytes_max: Option<u64>,
}

/// Whether the cluster exists already when the member starts without data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterState {
    /// The member bootstraps the cluster together with the other members of `initial_cluster`.
    New,
    /// The member was added to a running cluster.
    Existing,
    /// The member asks the others, and the cluster keeps its membership equal to `initial_cluster`.
    Auto,
}

/// The limits on clients. For a limit that is `None`, the server picks a value based on its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverloadConfig {
    /// HTTP/2 streams of one connection.
    pub connection_streams: u32,
    /// Unary calls in progress.
    pub calls: Option<u64>,
    /// Streams and calls that wait for locks.
    pub streams: Option<u64>,
    /// Bytes of requests in progress.
    pub request_bytes: Option<u64>,
    /// Bytes of memory for responses that are not sent yet.
    pub response_bytes: Option<u64>,
}

/// Pings on client connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeepaliveConfig {
    /// The interval between pings to an idle client. `None` disables them.
    pub interval: Option<Duration>,
    /// How long to wait for the reply to a ping before closing the connection. `None` means no timeout.
    pub timeout: Option<Duration>,
}

/// TLS, and who may connect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecurityConfig {
    /// TLS towards clients.
    pub client_tls: TlsConfig,
    /// TLS between members.
    pub peer_tls: TlsConfig,
    /// Names of allowed cipher suites; empty leaves the choice to the server.
    pub cipher_suites: Vec<String>,
    /// Lowest TLS version.
    pub tls_min_version: TlsVersion,
    /// Highest TLS version; `None` leaves the choice to the server.
    pub tls_max_version: Option<TlsVersion>,
    /// Years a generated certificate is valid.
    pub self_signed_cert_validity_years: u32,
    /// Origins allowed to call from a browser; `*` is all.
    pub cors: Vec<String>,
    /// Host names accepted in plain-text HTTP requests; `*` is all.
    pub host_whitelist: Vec<String>,
}

/// Tokens and passwords.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthConfig {
    /// Kind of tokens.
    pub token: AuthToken,
    /// How long an unused simple token stays valid, in whole seconds. Not zero.
    pub token_ttl: Duration,
    /// Cost of hashing a password, 4 to 31.
    pub bcrypt_cost: u32,
    /// The environment variable with the password that root gets if a start finds auth disabled.
    pub root_password_env: Option<String>,
}

/// The TLS settings for either clients or peers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsConfig {
    /// The certificate presented on incoming connections.
    pub cert_file: Option<PathBuf>,
    /// The private key of `cert_file`.
    pub key_file: Option<PathBuf>,
    /// The certificate presented on outgoing connections. `None` means `cert_file`.
    pub client_cert_file: Option<PathBuf>,
    /// The private key of `client_cert_file`.
    pub client_key_file: Option<PathBuf>,
    /// The CAs that verify the other side's certificate.
    pub trusted_ca_file: Option<PathBuf>,
    /// Revoked certificates.
    pub crl_file: Option<PathBuf>,
    /// Require and verify a certificate on incoming connections.
    pub client_cert_auth: bool,
    /// Use a generated certificate.
    pub auto_tls: bool,
    /// The common names to accept. An empty list accepts all.
    pub allowed_cns: Vec<String>,
    /// The host names to accept. An empty list accepts all.
    pub allowed_hostnames: Vec<String>,
    /// Do not check that the certificate of an incoming connection names its address.
    pub skip_client_san_verification: bool,
}

/// A version of TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TlsVersion {
    /// 1.2
    Tls12,
    /// 1.3
    Tls13,
}

/// Kind of auth tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AuthToken {
    /// Random tokens that the server remembers.
    Simple,
    /// Signed tokens; the options as written after `jwt,`.
    Jwt(String),
}

/// Log level, format and outputs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogConfig {
    /// The minimum level that is logged.
    pub level: LogLevel,
    /// The format of a line.
    pub format: LogFormat,
    /// The destinations, each of which gets every line. At least one.
    pub outputs: Vec<LogOutput>,
    /// How files among them are rotated, or `None` if they are not.
    pub rotation: Option<LogRotation>,
    /// The advice that is added to warnings and errors.
    pub hints: Hints,
}

/// The lowest level that is logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogLevel {
    /// Everything.
    Debug,
    /// Normal events.
    Info,
    /// Warnings.
    Warn,
    /// Errors.
    Error,
    /// Only the error that ends the process.
    Panic,
    /// The same as `Panic`.
    Fatal,
}

/// The format of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// One JSON object.
    Json,
    /// Tab-separated columns.
    Console,
}

/// A destination for log lines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LogOutput {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file that is appended to.
    File(PathBuf),
}

/// Which metrics are recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MetricsLevel {
    /// Counters and gauges.
    Basic,
    /// Also a latency histogram of each call.
    Extensive,
}

/// The environment variables of this process, for [`parse`]. Variables that are not UTF-8 are skipped.
pub fn variables() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

/// The address of this machine on its default route, for [`parse`]. A member that listens on 0.0.0.0 advertises it by
/// default, as in etcd. Connecting a UDP socket only chooses the route, and sends nothing.
pub fn default_host() -> Option<IpAddr> {
    let socket = UdpSocket::bind("0.0.0.0:0").ok()?;
    // An address for documentation (RFC 5737), to which no more specific route leads.
    socket.connect("203.0.113.1:9").ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Parses the arguments (without the binary's name), the environment variables, and the configuration file if either
/// names one. `default_host` is the result of [`default_host`].
///
/// # Errors
/// Each error is displayed as one line and has an exit code; see [`ConfigError::exit_code`].
pub fn parse(
    args: impl Iterator<Item = OsString>,
    env: impl Iterator<Item = (String, String)>,
    default_host: Option<IpAddr>,
    read_file: impl Fn(&Path) -> io::Result<String>,
) -> Result<Startup, ConfigError> {
    parse_with_log(args, env, default_host, read_file, &mut None)
}

/// Like [`parse`]. It also sets `log` as soon as that is known, so that the caller can log an error of the other settings.
pub fn parse_with_log(
    args: impl Iterator<Item = OsString>,
    env: impl Iterator<Item = (String, String)>,
    default_host: Option<IpAddr>,
    read_file: impl Fn(&Path) -> io::Result<String>,
    log: &mut Option<LogConfig>,
) -> Result<Startup, ConfigError> {
    let mut warnings = Vec::new();
    let at_once = |action| {
        Ok(Startup {
            action,
            warnings: Vec::new(),
        })
    };
    let flags = match command_line::read(args)? {
        command_line::CommandLine::Help(group) => return at_once(Action::Help(group)),
        command_line::CommandLine::Flags(settings) => settings,
    };
    if flags.bool("version") {
        return at_once(Action::Version(version_text()));
    }
    if !flags.text("generate").is_empty() {
        return at_once(Action::Generate(flags.text("generate")));
    }
    let is_check = flags.bool("check-config");
    let action = if is_check { Action::Check } else { Action::Run };
    let mut note_log = |it: &_| *log = assemble::log(it).ok().filter(|_| !is_check);
    note_log(&flags);
    let environment = environment::Environment::new(env);
    let config_file = flags
        .path("config-file")
        .or_else(|| environment.get("CONFIG_FILE").map(PathBuf::from));
    let mentioned = [&flags.mentioned[..], &environment.mentioned].concat();
    let mut settings = match &config_file {
        Some(path) => {
            let text = read_file(path).map_err(|error| ConfigError::FileUnreadable {
                path: path.clone(),
                error,
            })?;
            warnings.extend(ignored_beside(path, &flags, &environment));
            yaml_file::read(&text, path, &mut warnings)?
        }
        None => {
            let mut settings = flags;
            environment.add_to(&mut settings, &mut warnings)?;
            settings
        }
    };
    note_log(&settings);
    warnings.append(&mut settings.warnings);
    let config = assemble::assemble(&settings, default_host, &mut warnings)?;
    if let Some(backup) = &config.backup {
        backup.check_no_key_is_ignored(&[mentioned, settings.mentioned].concat())?;
    }
    Ok(Startup {
        action: action(Box::new(config)),
        warnings,
    })
}

/// The warning for settings that a configuration file overrides.
fn ignored_beside(
    file: &Path,
    flags: &value::FlagValues,
    environment: &environment::Environment,
) -> Option<String> {
    let is_alone = flags
        .given()
        .all(|(flag, ..)| ["config-file", "check-config"].contains(&flag.name))
        && environment
            .names()
            .all(|name| name.ends_with("_CONFIG_FILE"));
    (!is_alone).then(|| format!("the configuration file {} is in use, so all other flags and environment variables are ignored", file.display()))
}

impl Config {
    /// The URLs of this member in `initial_cluster`.
    ///
    /// # Errors
    /// If it does not list this member, or two members share a URL.
    pub fn listed_peer_urls(&self) -> Result<&[Url], ConfigError> {
        let mut owners: BTreeMap<&Url, &String> = BTreeMap::new();
        for (name, urls) in &self.initial_cluster {
            for url in urls {
                if let Some(first) = owners.insert(url, name).filter(|first| *first != name) {
                    return Err(ConfigError::SharedPeerUrl {
                        url: url.clone(),
                        first: first.clone(),
                        second: name.clone(),
                    });
                }
            }
        }
        let listed = self.initial_cluster.get(&self.name).map(Vec::as_slice);
        listed.ok_or_else(|| ConfigError::NotInInitialCluster(self.name.clone()))
    }
}
