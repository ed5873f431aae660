//! The configuration that flags lead to.

use super::*;

#[test]
fn the_defaults_are_those_users_know() {
    let config = config("");
    let url = |text: &str| vec![text.parse::<Url>().unwrap()];
    assert_eq!(config.name, "default");
    assert_eq!(config.data_dir, PathBuf::from("default.etcd"));
    assert_eq!(config.wal_dir, None);
    assert_eq!(config.listen_client_urls, url("http://localhost:2379"));
    assert_eq!(config.advertise_client_urls, url("http://localhost:2379"));
    assert_eq!(config.listen_peer_urls, url("http://localhost:2380"));
    assert_eq!(
        config.initial_cluster,
        BTreeMap::from([("default".to_owned(), url("http://localhost:2380"))])
    );
    assert_eq!(config.initial_cluster_state, ClusterState::New);
    assert_eq!(config.initial_cluster_token, "etcd-cluster");
    assert!(config.listen_client_http_urls.is_empty() && config.listen_metrics_urls.is_empty());
    assert_eq!(config.heartbeat_interval, Duration::from_millis(100));
    assert_eq!(config.election_timeout, Duration::from_secs(1));
    assert_eq!(
        (config.snapshot_count, config.snapshot_catchup_entries),
        (10_000, 5_000)
    );
    assert_eq!(config.quota_backend_bytes, Some(2_147_483_648));
    assert_eq!(
        (config.max_txn_ops, config.max_request_bytes),
        (128, 1_572_864)
    );
    assert_eq!(config.overload.connection_streams, 10_000);
    assert_eq!(
        config.grpc_keepalive,
        KeepaliveConfig {
            interval: Some(Duration::from_secs(7_200)),
            timeout: Some(Duration::from_secs(20)),
        }
    );
    assert!(config.pre_vote && config.strict_reconfig_check);
    assert!(config.enable_grpc_gateway && !config.unsafe_no_fsync && !config.force_new_cluster);
    assert_eq!(
        (config.auth.token_ttl, config.auth.bcrypt_cost),
        (Duration::from_secs(300), 10)
    );
    assert_eq!(
        config.warning_unary_request_duration,
        Duration::from_millis(300)
    );
    assert_eq!(
        config.watch_progress_notify_interval,
        Duration::from_secs(600)
    );
    assert_eq!(config.auto_compaction, AutoCompaction::Off);
    assert_eq!(
        (config.security.cors, config.security.host_whitelist),
        (vec!["*".to_owned()], vec!["*".to_owned()])
    );
    assert_eq!(
        config.log,
        LogConfig {
            hints: Default::default(),
            rotation: None,
            level: LogLevel::Info,
            format: LogFormat::Json,
            outputs: vec![LogOutput::Stderr]
        }
    );
}

#[test]
fn the_data_directory_and_the_cluster_follow_the_name() {
    let config =
        config("--name m1 --initial-advertise-peer-urls http://10.0.0.1:2380,http://10.0.0.1:2380");
    assert_eq!(config.data_dir, PathBuf::from("m1.etcd"));
    assert_eq!(
        texts(&config.initial_cluster["m1"]),
        ["http://10.0.0.1:2380"]
    );
}

#[test]
fn a_name_that_repeats_in_the_initial_cluster_has_all_its_urls() {
    let config = config(
        "--name m1 --initial-advertise-peer-urls http://10.0.0.1:2380,http://10.1.0.1:2380 \
         --initial-cluster m1=http://10.1.0.1:2380,m2=http://10.0.0.2:2380,m1=http://10.0.0.1:2380",
    );
    let urls = |name| texts(&config.initial_cluster[name]);
    assert_eq!(urls("m1"), ["http://10.0.0.1:2380", "http://10.1.0.1:2380"]);
    assert_eq!(urls("m2"), ["http://10.0.0.2:2380"]);
    assert_eq!(config.initial_cluster.len(), 2);
}

#[test]
fn zero_means_the_default_or_off() {
    let config = config(
        "--quota-backend-bytes 0 --snapshot-count 0 \
         --watch-progress-notify-interval 0 --grpc-keepalive-interval 0 --grpc-keepalive-timeout 0s",
    );
    assert_eq!(config.quota_backend_bytes, Some(2 << 30));
    assert_eq!(config.snapshot_count, 10_000);
    assert_eq!(
        config.watch_progress_notify_interval,
        Duration::from_secs(600)
    );
    assert_eq!(
        (
            config.grpc_keepalive.interval,
            config.grpc_keepalive.timeout
        ),
        (None, None)
    );
}

#[test]
fn doubtful_values_are_accepted_with_a_warning() {
    let cases = [
        (
            "--max-request-bytes 10485761",
            "--max-request-bytes=10485761 exceeds the recommended maximum of 10485760 (10 MiB)",
        ),
        (
            "--watch-progress-notify-interval 99ms",
            "--watch-progress-notify-interval is raised to its minimum of 100ms",
        ),
        (
            "--watch-progress-window 150ns",
            "--watch-progress-window=150ns ends before Kubernetes' next progress request, so its reads will wait; use 150ms",
        ),
        (
            "--unsafe-no-fsync",
            "--unsafe-no-fsync is set: a crash can lose acknowledged writes",
        ),
        (
            "--listen-peer-urls http://0.0.0.0:2380",
            "--initial-advertise-peer-urls has only loopback URLs although the member listens on the network; \
             set it to a URL that other machines can reach",
        ),
    ];
    for (args, warning) in cases {
        let mut found = warnings(args);
        // The warning about flags without effect has a test of its own.
        found.retain(|line| !line.contains(" has no effect: "));
        assert_eq!(found, [warning], "{args}");
    }
    assert_eq!(
        config("--watch-progress-notify-interval 99ms").watch_progress_notify_interval,
        Duration::from_millis(100)
    );
    assert_eq!(
        warnings("--quota-backend-bytes 30000000000"),
        Vec::<String>::new()
    );
    assert_eq!(
        config("--quota-backend-bytes 8589934593").quota_backend_bytes,
        Some(8_589_934_593)
    );
}

#[test]
fn lists_of_listeners_collapse_duplicates() {
    let config = config(
        "--listen-client-urls http://127.0.0.1:2,http://127.0.0.1:1,http://127.0.0.1:2 \
         --advertise-client-urls http://store.example.com:1",
    );
    assert_eq!(
        texts(&config.listen_client_urls),
        ["http://127.0.0.1:1", "http://127.0.0.1:2"]
    );
    assert_eq!(
        texts(&config.advertise_client_urls),
        ["http://store.example.com:1"]
    );
}

#[test]
fn log_outputs_are_names_or_files() {
    let outputs = |text: &str| config(&format!("--log-outputs {text}")).log.outputs;
    assert_eq!(outputs("default"), [LogOutput::Stderr]);
    assert_eq!(
        outputs("stderr,stdout,stderr"),
        [LogOutput::Stderr, LogOutput::Stdout]
    );
    assert_eq!(
        outputs("/var/log/m.log"),
        [LogOutput::File(PathBuf::from("/var/log/m.log"))]
    );
    let reason = |text: &str| fault(run(&format!("--log-outputs {text}"), &[])).0;
    assert!(
        reason("default,stdout")
            .ends_with("default cannot be combined with other outputs; write stderr instead")
    );
    assert!(reason(",").ends_with("expected default, stderr, stdout or a file path"));
}

#[test]
fn log_levels_and_formats_are_read() {
    let log = config("--log-level warn --log-format console").log;
    assert_eq!(
        (log.level, log.format),
        (LogLevel::Warn, LogFormat::Console)
    );
    for (name, level) in [
        ("debug", LogLevel::Debug),
        ("DEBUG", LogLevel::Debug),
        ("warning", LogLevel::Warn),
        ("dpanic", LogLevel::Panic),
        ("error", LogLevel::Error),
        ("panic", LogLevel::Panic),
        ("fatal", LogLevel::Fatal),
    ] {
        assert_eq!(config(&format!("--log-level {name}")).log.level, level);
    }
}

#[test]
fn retention_is_hours_a_duration_or_revisions_by_mode() {
    let assembled = |mode: &str, retention: &str| {
        let mut settings = value::FlagValues::default();
        let row = |name| flag_table::find(name).unwrap();
        settings.set(
            row("auto-compaction-mode"),
            mode,
            SettingOrigin::CommandLine,
        )?;
        settings.set(
            row("auto-compaction-retention"),
            retention,
            SettingOrigin::CommandLine,
        )?;
        assemble::auto_compaction(&settings, &mut Vec::new())
    };
    let cases = [
        ("periodic", "0", Ok(AutoCompaction::Off)),
        ("revision", "0", Ok(AutoCompaction::Off)),
        ("periodic", "0m", Ok(AutoCompaction::Off)),
        (
            "periodic",
            "2",
            Ok(AutoCompaction::Periodic(Duration::from_secs(7_200))),
        ),
        (
            "periodic",
            "30m",
            Ok(AutoCompaction::Periodic(Duration::from_secs(1_800))),
        ),
        ("revision", "1000", Ok(AutoCompaction::Revisions(1_000))),
        (
            "revision",
            "30m",
            Ok(AutoCompaction::Revisions(1_800_000_000_000)),
        ),
        ("periodic", "-1h", Ok(AutoCompaction::Off)),
        (
            "periodic",
            "18446744073709551615",
            Ok(AutoCompaction::Periodic(Duration::from_secs(
                2_562_047 * 3_600,
            ))),
        ),
        (
            "periodic",
            "soon",
            Err("a duration needs a number before each unit, such as 300ms, 5s or 1h30m"),
        ),
    ];
    let config = config("--auto-compaction-mode=revision --auto-compaction-retention 1000");
    assert_eq!(config.auto_compaction, AutoCompaction::Revisions(1_000));
    for (mode, retention, expected) in cases {
        match (assembled(mode, retention), expected) {
            (Ok(compaction), Ok(expected)) => {
                assert_eq!(compaction, expected, "{mode} {retention}")
            }
            (Err(error), Err(end)) => assert!(
                error.to_string().ends_with(end),
                "{mode} {retention}: {error}"
            ),
            (actual, _) => panic!("{mode} {retention}: {actual:?}"),
        }
    }
}

#[test]
fn feature_gates_are_checked_although_they_have_no_effect() {
    let [warning] = &warnings("--feature-gates InitialCorruptCheck=true")[..] else {
        panic!("expected one warning")
    };
    assert!(
        warning.starts_with("--feature-gates has no effect"),
        "{warning}"
    );
    let (text, code) = fault(run("--feature-gates Nonsense=true", &[]));
    assert!(
        text.contains("unrecognized feature gate: Nonsense"),
        "{text}"
    );
    assert_eq!(code, 2);
}
