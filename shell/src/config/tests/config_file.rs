//! The YAML file.

use super::*;

fn read(file: &str) -> (Config, Vec<String>) {
    started(run_with_file("--config-file conf.yml", &[], Some(file)))
}

fn file_fault(file: &str) -> (String, u8) {
    fault(run_with_file("--config-file conf.yml", &[], Some(file)))
}

#[test]
fn a_file_sets_what_flags_set() {
    let (config, warnings) = read(SAMPLE);
    assert_eq!(
        warnings,
        ["--socket-reuse-port has no effect: two members must never share a port"]
    );
    assert_eq!(config.name, "m1");
    assert_eq!(config.data_dir, PathBuf::from("/var/lib/m1"));
    assert_eq!(
        texts(&config.listen_client_urls),
        ["http://0.0.0.0:2379", "http://127.0.0.1:2479"]
    );
    assert_eq!(
        texts(&config.initial_cluster["m1"]),
        ["http://10.0.0.1:2380"]
    );
    assert_eq!(config.initial_cluster_token, "17");
    assert_eq!(config.quota_backend_bytes, Some(4_294_967_296));
    assert_eq!(config.heartbeat_interval, Duration::from_millis(200));
    assert_eq!(config.election_timeout, Duration::from_millis(2_000));
    assert_eq!(config.grpc_keepalive.timeout, Some(Duration::from_secs(5)));
    assert_eq!(
        config.log.outputs,
        [
            LogOutput::Stderr,
            LogOutput::File(PathBuf::from("/var/log/m1.log"))
        ]
    );
    assert_eq!(config.log.level, LogLevel::Warn);
    assert!(!config.pre_vote);
    assert!(config.listed_peer_urls().unwrap() == config.initial_advertise_peer_urls);
}

const SAMPLE: &str = r#"
# a member
name: m1
data-dir: "/var/lib/m1"
wal-dir: ~
listen-client-urls: http://0.0.0.0:2379,http://127.0.0.1:2479
advertise-client-urls: http://10.0.0.1:2379
listen-peer-urls: http://10.0.0.1:2380
initial-advertise-peer-urls: http://10.0.0.1:2380
initial-cluster: m1=http://10.0.0.1:2380
initial-cluster-token: 17
initial-cluster-state: new
quota-backend-bytes: 4294967296
heartbeat-interval: 200
election-timeout: 2000
grpc-keepalive-timeout: 5000000000
auto-compaction-mode: periodic
auto-compaction-retention: "0"
cors: "*"
pre-vote: no
log-level: warn
log-outputs: [stderr, /var/log/m1.log]
client-transport-security:
  cert-file: ""
  client-cert-auth: false
peer-transport-security:
socket-options:
  reuse-port: true
discovery-config: {token: "", endpoints: []}
"#;

#[test]
fn a_file_with_every_key_of_etcds_sample_starts() {
    let (config, warnings) = read(KEYS_OF_ETCDS_SAMPLE);
    assert_eq!(config.name, "s1");
    assert_eq!(
        config.auto_compaction,
        AutoCompaction::Periodic(Duration::from_secs(7_200))
    );
    let mut expected: Vec<String> = [
        "discovery",
        "discovery-proxy",
        "proxy",
        "proxy-failure-wait",
        "proxy-refresh-interval",
        "proxy-dial-timeout",
        "proxy-write-timeout",
        "proxy-read-timeout",
    ]
    .map(removed)
    .to_vec();
    expected.push(ignored("discovery-fallback"));
    expected.extend(super::warnings(
        "--enable-pprof --max-snapshots=1 --max-wals=1",
    ));
    let sorted = |mut lines: Vec<String>| {
        lines.sort();
        lines
    };
    assert_eq!(sorted(warnings), sorted(expected));
}

/// The keys are those of etcd's sample file, the values are others.
const KEYS_OF_ETCDS_SAMPLE: &str = r#"
name: s1
data-dir:
wal-dir:
snapshot-count: 20000
heartbeat-interval: 50
election-timeout: 500
quota-backend-bytes: 0
listen-peer-urls: http://127.0.0.1:12380
listen-client-urls: http://127.0.0.1:12379
max-snapshots: 3
max-wals: 3
cors:
initial-advertise-peer-urls: http://127.0.0.1:12380
advertise-client-urls: http://127.0.0.1:12379
discovery:
discovery-fallback: proxy
discovery-proxy:
discovery-srv:
initial-cluster:
initial-cluster-token: s
initial-cluster-state: new
strict-reconfig-check: true
enable-pprof: true
proxy: off
proxy-failure-wait: 1
proxy-refresh-interval: 1
proxy-dial-timeout: 1
proxy-write-timeout: 1
proxy-read-timeout: 1
client-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
peer-transport-security:
  cert-file:
  key-file:
  client-cert-auth: false
  trusted-ca-file:
  auto-tls: false
self-signed-cert-validity: 1
log-level: info
logger: zap
log-outputs: [stdout]
force-new-cluster: false
auto-compaction-mode: periodic
auto-compaction-retention: "2"
cipher-suites: [TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256]
tls-min-version: TLS1.2
tls-max-version: TLS1.2
"#;

fn ignored(key: &str) -> String {
    format!("the key {key:?} of the configuration file is unknown and ignored")
}

fn removed(key: &str) -> String {
    format!("the key {key:?} of the configuration file is ignored: etcd has removed it")
}

#[test]
fn a_misspelt_key_names_the_right_one_and_stops_the_start_if_it_is_about_security() {
    for (file, key, meant, is_fatal) in [
        ("data_dir: /d", "data_dir", "data-dir", false),
        ("nmae: m1", "nmae", "name", false),
        (
            "socket-option: {reuse-port: true}",
            "socket-option",
            "socket-options",
            false,
        ),
        ("host-whitelst: a", "host-whitelst", "host-whitelist", true),
        (
            "peer-transport-securty: {}",
            "peer-transport-securty",
            "peer-transport-security",
            true,
        ),
        (
            "client-transport-security: {cert-fle: c}",
            "client-transport-security.cert-fle",
            "cert-file",
            true,
        ),
    ] {
        let text = format!(
            "the configuration file conf.yml has the unknown key {key:?}; did you mean {meant:?}?"
        );
        if is_fatal {
            assert_eq!(file_fault(file), (text, 1), "{file}");
        } else {
            let (_, warnings) = started(run_with_file("--config-file conf.yml", &[], Some(file)));
            assert_eq!(warnings, [format!("{text} It is ignored")]);
        }
    }
}

#[test]
fn keys_of_older_etcd_versions_are_not_misspelt() {
    let (config, warnings) = read("experimental-max-learners: 3\nlog-output: [a]\ndebug: true\n");
    assert_eq!(config.max_learners, 3);
    let renamed = r#"the key "experimental-max-learners" is now called "max-learners""#.to_owned();
    assert_eq!(warnings, [renamed, removed("log-output"), removed("debug")]);
}

#[test]
fn keys_may_have_capital_letters() {
    let (config, warnings) = read("Name: m1\nData-Dir: /d\n");
    assert_eq!(
        (config.name.as_str(), config.data_dir),
        ("m1", PathBuf::from("/d"))
    );
    assert_eq!(warnings, Vec::<String>::new());
}

#[test]
fn a_file_replaces_flags_and_variables() {
    let startup = run_with_file(
        "--config-file conf.yml --name flag",
        &["ETCD_NAME=env"],
        Some("data-dir: /d"),
    );
    let (config, warnings) = started(startup);
    assert_eq!(
        (config.name.as_str(), config.data_dir),
        ("default", PathBuf::from("/d"))
    );
    assert_eq!(
        warnings,
        [
            "the configuration file conf.yml is in use, so all other flags and environment variables are ignored"
        ]
    );
}

#[test]
fn a_variable_can_name_the_file() {
    for variable in [
        "ETCD_CONFIG_FILE=conf.yml",
        "METASTORE_CONFIG_FILE=conf.yml",
    ] {
        let (config, warnings) = started(run_with_file("", &[variable], Some("name: m1")));
        assert_eq!(
            (config.name.as_str(), warnings.len()),
            ("m1", 0),
            "{variable}"
        );
    }
    let both = run_with_file(
        "--config-file conf.yml",
        &["ETCD_CONFIG_FILE=other.yml"],
        Some("name: m1"),
    );
    assert_eq!(started(both).0.name, "m1");
}

#[test]
fn an_empty_file_is_all_defaults() {
    for file in ["", "---\n", "# nothing\n", "{}"] {
        assert_eq!(read(file).0, config(""), "{file:?}");
    }
}

#[test]
fn unknown_keys_are_ignored_with_a_warning() {
    let (config, warnings) =
        read("name: m1\nnonsense: 1\nsocket-options: {other: 2}\nversion: true\n");
    assert_eq!(config.name, "m1");
    assert_eq!(
        warnings,
        ["nonsense", "socket-options.other", "version"].map(ignored)
    );
}

#[test]
fn errors_of_a_file_have_exit_code_one_and_name_the_key() {
    let in_file = |flag: &str, key: &str| format!("--{flag} ({key} in the configuration file)");
    let cases = [
        (
            "max-txn-ops: many",
            format!(
                "invalid value \"many\" for {}: expected a whole number of at least 0",
                in_file("max-txn-ops", "max-txn-ops")
            ),
        ),
        (
            "socket-options: {reuse-port: maybe}",
            format!(
                "invalid value \"maybe\" for {}: expected true or false",
                in_file("socket-reuse-port", "socket-options.reuse-port")
            ),
        ),
        (
            "socket-options: 5",
            format!(
                "invalid value \"5\" for {}: expected a mapping under socket-options",
                in_file("socket-reuse-port", "socket-options")
            ),
        ),
        ("name: [a]", format!("invalid value \"\" for {}: expected a single value", in_file("name", "name"))),
        (
            "- a list",
            "cannot parse the configuration file conf.yml: expected a mapping of settings, such as \"name: default\"".to_owned(),
        ),
    ];
    for (file, text) in cases {
        assert_eq!(file_fault(file), (text, 1), "{file}");
    }
    let (text, code) = file_fault("name: \"open");
    assert!(
        text.starts_with("cannot parse the configuration file conf.yml: "),
        "{text}"
    );
    assert_eq!(code, 1);
    let (text, code) = fault(run_with_file("--config-file absent.yml", &[], Some("")));
    assert!(
        text.starts_with("cannot read the configuration file absent.yml: "),
        "{text}"
    );
    assert_eq!(code, 1);
}

#[test]
fn dangerous_settings_of_a_file_are_refused_too() {
    for (file, start) in [
        (
            "client-transport-security: {cert-file: c}",
            "--cert-file needs",
        ),
        (
            "client-transport-security: {client-cert-auth: true}",
            "--client-cert-auth needs",
        ),
        (
            "client-transport-security: {allowed-cn: [a]}",
            "--client-cert-allowed-cn needs",
        ),
        ("cert-file: c", "--cert-file needs"),
        ("discovery-config: {token: t}", "--discovery-token needs"),
        (
            "discovery-config: {client: {auth: {username: u}}}",
            "--discovery-user needs",
        ),
    ] {
        let (text, code) = file_fault(&format!("listen-client-urls: https://localhost:1\n{file}"));
        assert!(text.starts_with(start), "{file}: {text}");
        assert_eq!(code, 1, "{file}");
    }
}

#[test]
fn numbers_durations_and_mappings_are_read_as_etcd_reads_them() {
    let file = "common: &common {max-txn-ops: 5, name: merged}\n<<: *common\nmax-txn-ops: 6\nmax-txn-ops: 010\n\
                quota-backend-bytes: 8.589934592e+09\ngrpc-keepalive-interval: 5e9\ngrpc-keepalive-timeout: 7s\n\
                listen-client-urls: https://0.0.0.0:1\nlisten-peer-urls: http://0.0.0.0:2\nauto-tls: true";
    let (config, _) = started(run_with_file("--config-file conf.yml", &[], Some(file)));
    assert_eq!(
        (
            &*config.name,
            config.max_txn_ops,
            config.quota_backend_bytes
        ),
        ("merged", 8, Some(8 << 30))
    );
    let KeepaliveConfig { interval, timeout } = config.grpc_keepalive;
    assert_eq!(
        [interval, timeout],
        [5, 7].map(|it| Some(Duration::from_secs(it)))
    );
    assert_eq!(
        texts(&config.advertise_client_urls),
        ["https://192.0.2.7:1"]
    );
    assert_eq!(
        texts(&config.initial_cluster["merged"]),
        ["http://192.0.2.7:2"]
    );
}
