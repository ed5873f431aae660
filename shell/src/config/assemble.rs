//! Builds the configuration from the flag values, and checks flags that depend on each other.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::error::ConfigError;
use super::value::{FlagValues, Value};
use super::{
    AuthConfig, AuthToken, AutoCompaction, ClusterState, Config, KeepaliveConfig, LogConfig,
    LogFormat, LogLevel, MetricsLevel, OverloadConfig, SecurityConfig, Side, TlsConfig, TlsVersion,
    Url, backup, discovery, duration, security, support, urls,
};

/// Builds the configuration, or returns the first error in it.
pub(super) fn assemble(
    settings: &FlagValues,
    default_host: Option<IpAddr>,
    warnings: &mut Vec<String>,
) -> Result<Config, ConfigError> {
    urls::check_bootstraps(settings)?;
    warnings.extend(support::check(settings)?);
    let name = settings.text("name");
    let initial_advertise_peer_urls = urls::advertised_to_peers(settings, default_host)?;
    let (heartbeat_interval, election_timeout) = election_timing(settings)?;
    let config = Config {
        data_dir: data_dir(settings, &name),
        wal_dir: settings.path("wal-dir"),
        listen_peer_urls: urls::at_least_one(settings, "listen-peer-urls")?,
        listen_client_urls: urls::at_least_one(settings, "listen-client-urls")?,
        listen_client_http_urls: settings.urls("listen-client-http-urls"),
        listen_metrics_urls: settings.urls("listen-metrics-urls"),
        take_over_client_urls: settings.urls("take-over-client-urls"),
        initial_cluster: urls::initial_cluster(settings, &name, &initial_advertise_peer_urls),
        peer_local_address: urls::local_address(settings, &initial_advertise_peer_urls, warnings),
        initial_advertise_peer_urls,
        has_given_peer_urls: settings.is_given("initial-advertise-peer-urls"),
        advertise_client_urls: urls::advertised_to_clients(settings, default_host)?,
        name,
        initial_cluster_state: cluster_state(settings),
        initial_cluster_file: settings.path("initial-cluster-file"),
        bootstrap_despite_backups: settings.bool("bootstrap-despite-backups"),
        discovery: discovery::read(settings)?,
        initial_cluster_token: settings.text("initial-cluster-token"),
        strict_reconfig_check: settings.bool("strict-reconfig-check"),
        force_new_cluster: settings.bool("force-new-cluster"),
        auto_promote_learners: settings.bool("auto-promote-learners"),
        avoid_leadership: settings.bool("avoid-leadership"),
        max_learners: settings.unsigned_32("max-learners"),
        heartbeat_interval,
        election_timeout,
        pre_vote: settings.bool("pre-vote"),
        snapshot_count: unless_zero(settings.unsigned("snapshot-count"), SNAPSHOT_COUNT),
        snapshot_catchup_entries: settings.unsigned("snapshot-catchup-entries"),
        quota_backend_bytes: quota(settings.signed("quota-backend-bytes")),
        value_memory_bytes: settings.signed("value-memory-bytes").try_into().ok(),
        max_txn_ops: settings.unsigned_32("max-txn-ops"),
        max_request_bytes: max_request_bytes(settings, warnings),
        overload: overload(settings),
        grpc_keepalive: keepalive(settings),
        unsafe_no_fsync: settings.bool("unsafe-no-fsync"),
        security: security(settings, warnings),
        auth: auth(settings, warnings),
        log: log(settings)?,
        tracing: super::monitoring::tracing(settings),
        warning_apply_duration: settings.duration("warning-apply-duration"),
        metrics: metrics(settings),
        warning_unary_request_duration: match settings.duration("warning-unary-request-duration") {
            // As in etcd, zero stands for the default.
            Duration::ZERO => Duration::from_millis(300),
            other => other,
        },
        backup: backup::read(settings)?,
        access_log: access_log(settings),
        console: console(settings),
        pages: pages(settings),
        auto_compaction: auto_compaction(settings, warnings)?,
        watch_progress_notify_interval: progress_interval(settings, warnings),
        watch_progress_window: progress_window(settings, warnings),
        enable_grpc_gateway: settings.bool("enable-grpc-gateway"),
    };
    complete(config, settings, warnings)
}

/// Derives and checks what depends on several flags.
fn complete(
    mut config: Config,
    settings: &FlagValues,
    warnings: &mut Vec<String>,
) -> Result<Config, ConfigError> {
    super::member_list::complete(&mut config, settings)?;
    config
        .take_over_client_urls
        .retain(|it| !config.listen_client_urls.contains(it));
    check_listeners(&config, warnings)?;
    warn(&config, warnings);
    if !settings.is_given("advertise-client-urls")
        && config.listen_client_urls != config.advertise_client_urls
    {
        let url = &config.advertise_client_urls[0];
        warnings.push(format!("advertise-client-urls is not set, so clients that ask for the members are sent to {url}"));
    }
    Ok(config)
}

fn cluster_state(settings: &FlagValues) -> ClusterState {
    match settings.text("initial-cluster-state").as_str() {
        "existing" => ClusterState::Existing,
        "auto" => ClusterState::Auto,
        _ => ClusterState::New,
    }
}

fn access_log(settings: &FlagValues) -> Option<super::AccessLogConfig> {
    Some(super::AccessLogConfig {
        dir: settings.path("access-log")?,
        bytes: settings.unsigned("access-log-bytes"),
    })
}

fn console(settings: &FlagValues) -> super::Console {
    match settings.text("console").as_str() {
        "disabled" => super::Console::Off,
        "read-write" => super::Console::ReadWrite,
        _ => super::Console::ReadOnly,
    }
}

fn pages(settings: &FlagValues) -> super::PagesConfig {
    super::PagesConfig {
        retention: unless_off(settings.duration("page-retention")),
        bytes_max: Some(settings.unsigned("max-page-bytes")).filter(|it| *it > 0),
    }
}

fn data_dir(settings: &FlagValues, name: &str) -> PathBuf {
    let given = settings.path("data-dir");
    given.unwrap_or_else(|| PathBuf::from(format!("{name}.etcd")))
}

fn check_listeners(config: &Config, warnings: &mut Vec<String>) -> Result<(), ConfigError> {
    security::check(config, Side::Client, warnings)?;
    security::check(config, Side::Peer, warnings)?;
    match config
        .listen_client_http_urls
        .iter()
        .find(|url| config.listen_client_urls.contains(url))
    {
        Some(url) => Err(ConfigError::SharedListener { url: url.clone() }),
        None => Ok(()),
    }
}

fn warn(config: &Config, warnings: &mut Vec<String>) {
    if config
        .backup
        .as_ref()
        .is_some_and(|it| PathBuf::from(&it.url).starts_with(&config.data_dir))
    {
        warnings.push(
            "--backup-url is inside --data-dir, so losing the data directory also loses the backups".to_owned(),
        );
    }
    if config.log.rotation.is_some()
        && !config
            .log
            .outputs
            .iter()
            .any(|it| matches!(it, super::LogOutput::File(_)))
    {
        warnings.push(
            "--enable-log-rotation has no effect, because --log-outputs names no file".to_owned(),
        );
    }
    if config.unsafe_no_fsync {
        warnings.push("--unsafe-no-fsync is set: a crash can lose acknowledged writes".to_owned());
    }
    let advertised = [
        &config.advertise_client_urls,
        &config.initial_advertise_peer_urls,
    ];
    let listened = [&config.listen_client_urls, &config.listen_peer_urls];
    let flags = ["advertise-client-urls", "initial-advertise-peer-urls"];
    for ((advertised, listened), flag) in advertised.into_iter().zip(listened).zip(flags) {
        let has_other_scheme = |url: &&Url| {
            !listened.contains(url) && listened.iter().any(|it| it.endpoint == url.endpoint)
        };
        if let Some(url) = advertised.iter().find(has_other_scheme) {
            warnings.push(format!(
                "--{flag} has {url}, but that port listens with another scheme"
            ));
        }
        if advertised.iter().all(Url::is_local) && !listened.iter().all(Url::is_local) {
            warnings.push(format!(
                "--{flag} has only loopback URLs although the member listens on the network; set it to a URL that \
                 other machines can reach"
            ));
        }
    }
}

/// The heartbeat interval and the election timeout.
fn election_timing(settings: &FlagValues) -> Result<(Duration, Duration), ConfigError> {
    let heartbeat = settings.unsigned("heartbeat-interval");
    let election = settings.unsigned("election-timeout");
    if heartbeat == 0 {
        return Err(ConfigError::IntervalZero("heartbeat-interval"));
    }
    if election == 0 {
        return Err(ConfigError::IntervalZero("election-timeout"));
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(ConfigError::ElectionTooShort {
            election,
            heartbeat,
        });
    }
    if election > ELECTION_TIMEOUT_MS_MAX {
        return Err(ConfigError::ElectionTooLong {
            election,
            max: ELECTION_TIMEOUT_MS_MAX,
        });
    }
    Ok((
        Duration::from_millis(heartbeat),
        Duration::from_millis(election),
    ))
}

fn quota(bytes: i64) -> Option<u64> {
    Some(unless_zero(u64::try_from(bytes).ok()?, QUOTA_BYTES))
}

fn max_request_bytes(settings: &FlagValues, warnings: &mut Vec<String>) -> u32 {
    let bytes = settings.unsigned_32("max-request-bytes");
    if bytes > REQUEST_BYTES_ADVISED {
        warnings.push(format!(
            "--max-request-bytes={bytes} exceeds the recommended maximum of {REQUEST_BYTES_ADVISED} (10 MiB)"
        ));
    }
    bytes
}

fn progress_interval(settings: &FlagValues, warnings: &mut Vec<String>) -> Duration {
    let interval = unless_off(settings.duration("watch-progress-notify-interval"))
        .unwrap_or(PROGRESS_INTERVAL);
    if interval < PROGRESS_INTERVAL_MIN {
        warnings
            .push("--watch-progress-notify-interval is raised to its minimum of 100ms".to_owned());
    }
    interval.max(PROGRESS_INTERVAL_MIN)
}

pub(super) fn auto_compaction(
    settings: &FlagValues,
    warnings: &mut Vec<String>,
) -> Result<AutoCompaction, ConfigError> {
    const FLAG: &str = "auto-compaction-retention";
    let retention = settings.text(FLAG);
    let nanoseconds = || {
        let parsed = duration::parse_nanoseconds(&retention).map(i64::unsigned_abs);
        parsed.map_err(|error| settings.invalid(FLAG, retention.clone(), error.to_string()))
    };
    let counts_revisions = settings.text("auto-compaction-mode") == "revision";
    Ok(match retention.parse::<u64>() {
        Ok(0) => AutoCompaction::Off,
        Ok(revisions) if counts_revisions => AutoCompaction::Revisions(revisions),
        Ok(hours) => {
            AutoCompaction::Periodic(Duration::from_secs(hours.min(RETENTION_HOURS_MAX) * 3_600))
        }
        Err(_) if counts_revisions => {
            let revisions = nanoseconds()?;
            warnings.push(format!(
                "--{FLAG}={retention} keeps {revisions} revisions, as in etcd, because --auto-compaction-mode is revision; \
                 give a number, or use the mode periodic"
            ));
            AutoCompaction::Revisions(revisions)
        }
        Err(_) => AutoCompaction::Periodic(Duration::from_nanos(nanoseconds()?)),
    })
}

fn security(settings: &FlagValues, warnings: &mut Vec<String>) -> SecurityConfig {
    SecurityConfig {
        client_tls: client_tls(settings),
        peer_tls: security::without_impossible_checks(peer_tls(settings), warnings),
        cipher_suites: settings.list("cipher-suites"),
        tls_min_version: tls_version(&settings.text("tls-min-version"))
            .unwrap_or(TlsVersion::Tls12),
        tls_max_version: tls_version(&settings.text("tls-max-version")),
        self_signed_cert_validity_years: settings.unsigned_32("self-signed-cert-validity").max(1),
        cors: settings.list("cors"),
        host_whitelist: settings.list("host-whitelist"),
    }
}

fn auth(settings: &FlagValues, warnings: &mut Vec<String>) -> AuthConfig {
    let mut bcrypt_cost = settings.unsigned_32("bcrypt-cost");
    if !(4..=31).contains(&bcrypt_cost) {
        warnings.push(format!(
            "--bcrypt-cost={bcrypt_cost} is out of range; using {BCRYPT_COST}"
        ));
        bcrypt_cost = BCRYPT_COST;
    }
    AuthConfig {
        token: auth_token(&settings.text("auth-token")),
        token_ttl: Duration::from_secs(unless_zero(
            settings.unsigned("auth-token-ttl"),
            TOKEN_TTL_SECONDS,
        )),
        bcrypt_cost,
        root_password_env: Some(settings.text("root-password-env")).filter(|it| !it.is_empty()),
    }
}

fn auth_token(text: &str) -> AuthToken {
    match text.strip_prefix("jwt") {
        Some(options) => AuthToken::Jwt(options.trim_start_matches(',').to_owned()),
        None => AuthToken::Simple,
    }
}

fn tls_version(text: &str) -> Option<TlsVersion> {
    match text {
        "TLS1.2" => Some(TlsVersion::Tls12),
        "TLS1.3" => Some(TlsVersion::Tls13),
        _ => None,
    }
}

fn client_tls(settings: &FlagValues) -> TlsConfig {
    TlsConfig {
        cert_file: settings.path("cert-file"),
        key_file: settings.path("key-file"),
        client_cert_file: settings.path("client-cert-file"),
        client_key_file: settings.path("client-key-file"),
        trusted_ca_file: settings.path("trusted-ca-file"),
        crl_file: settings.path("client-crl-file"),
        client_cert_auth: settings.bool("client-cert-auth"),
        auto_tls: settings.bool("auto-tls"),
        allowed_cns: settings.list("client-cert-allowed-cn"),
        allowed_hostnames: settings.list("client-cert-allowed-hostname"),
        skip_client_san_verification: false,
    }
}

fn peer_tls(settings: &FlagValues) -> TlsConfig {
    TlsConfig {
        cert_file: settings.path("peer-cert-file"),
        key_file: settings.path("peer-key-file"),
        client_cert_file: settings.path("peer-client-cert-file"),
        client_key_file: settings.path("peer-client-key-file"),
        trusted_ca_file: settings.path("peer-trusted-ca-file"),
        crl_file: settings.path("peer-crl-file"),
        client_cert_auth: settings.bool("peer-client-cert-auth"),
        auto_tls: settings.bool("peer-auto-tls"),
        allowed_cns: settings.list("peer-cert-allowed-cn"),
        allowed_hostnames: settings.list("peer-cert-allowed-hostname"),
        skip_client_san_verification: settings.bool("peer-skip-client-san-verification"),
    }
}

fn overload(settings: &FlagValues) -> OverloadConfig {
    let limit = |name| Some(settings.unsigned(name)).filter(|it| *it > 0);
    OverloadConfig {
        connection_streams: unless_zero(settings.unsigned_32("max-concurrent-streams"), u32::MAX),
        calls: limit("max-inflight-calls"),
        streams: limit("max-open-streams"),
        request_bytes: limit("max-inflight-request-bytes"),
        response_bytes: limit("max-inflight-response-bytes"),
    }
}

fn keepalive(settings: &FlagValues) -> KeepaliveConfig {
    KeepaliveConfig {
        interval: unless_off(settings.duration("grpc-keepalive-interval")),
        timeout: unless_off(settings.duration("grpc-keepalive-timeout")),
    }
}

fn metrics(settings: &FlagValues) -> MetricsLevel {
    match settings.text("metrics").as_str() {
        "extensive" => MetricsLevel::Extensive,
        _ => MetricsLevel::Basic,
    }
}

pub(super) fn log(settings: &FlagValues) -> Result<LogConfig, ConfigError> {
    Ok(LogConfig {
        hints: super::Hints::of(settings)?,
        rotation: super::monitoring::rotation(settings)?,
        level: match settings.text("log-level").as_str() {
            "debug" => LogLevel::Debug,
            "warn" | "warning" => LogLevel::Warn,
            "error" => LogLevel::Error,
            "panic" | "dpanic" => LogLevel::Panic,
            "fatal" => LogLevel::Fatal,
            _ => LogLevel::Info,
        },
        format: match settings.text("log-format").as_str() {
            "console" => LogFormat::Console,
            _ => LogFormat::Json,
        },
        outputs: match settings.value("log-outputs") {
            Value::LogOutputs(outputs) => outputs,
            other => panic!("--log-outputs is a list of outputs, not {other:?}"),
        },
    })
}

/// Zero means the default.
fn unless_zero<N: Default + PartialEq>(number: N, default: N) -> N {
    if number == N::default() {
        default
    } else {
        number
    }
}

fn progress_window(settings: &FlagValues, warnings: &mut Vec<String>) -> Duration {
    let window = settings.duration("watch-progress-window");
    if !window.is_zero() && window < Duration::from_millis(100) {
        warnings.push(format!(
            "--watch-progress-window={window:?} ends before Kubernetes' next progress request, so its reads will wait; use 150ms"
        ));
    }
    window
}

/// Zero means off.
fn unless_off(duration: Duration) -> Option<Duration> {
    Some(duration).filter(|duration| !duration.is_zero())
}

const SNAPSHOT_COUNT: u64 = 10_000;
const ELECTION_TIMEOUT_MS_MAX: u64 = 50_000;
const QUOTA_BYTES: u64 = 2 << 30;

const REQUEST_BYTES_ADVISED: u32 = 10 << 20;
const TOKEN_TTL_SECONDS: u64 = 300;
/// The longest of Go's durations, which is 292 years.
const RETENTION_HOURS_MAX: u64 = 2_562_047;
const BCRYPT_COST: u32 = 10;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
