//! Configurations that are errors.

use super::*;

#[test]
fn flags_may_spell_out_their_defaults() {
    let args = "--client-cert-auth=false --auto-tls=false --auth-token simple --initial-cluster-state new --cors * \
                --host-whitelist=* --force-new-cluster=false --tls-min-version TLS1.2 --cert-file= \
                --discovery-dial-timeout 2000ms --discovery-fallback exit";
    let (config, warnings) = started(run(args, &[]));
    assert_eq!(warnings, Vec::<String>::new());
    assert_eq!(config.security.client_tls, TlsConfig::default());
    assert_eq!(config.auth.token, AuthToken::Simple);
}

#[test]
fn incomplete_tls_settings_are_errors_if_a_listener_would_be_unprotected() {
    let listeners =
        "--listen-client-http-urls https://localhost:1 --listen-peer-urls https://localhost:2";
    for (args, text) in [
        ("--cert-file c", "--cert-file needs --key-file"),
        (
            "--peer-key-file k",
            "--peer-key-file needs --peer-cert-file",
        ),
        (
            "--peer-client-cert-file c",
            "--peer-client-cert-file needs --peer-client-key-file",
        ),
        (
            "--auto-tls --client-cert-auth",
            "--client-cert-auth needs --trusted-ca-file",
        ),
        (
            "--client-cert-allowed-hostname h",
            "--client-cert-allowed-hostname needs --trusted-ca-file",
        ),
    ] {
        let client = if args.contains("--peer") {
            "--auto-tls"
        } else {
            ""
        };
        assert_eq!(
            fault(run(&format!("{listeners} {client} {args}"), &[])),
            (text.to_owned(), 1)
        );
        assert!(warnings(args).contains(&text.to_owned()), "{args}");
    }
    let text = "listening on unixs://m needs --cert-file and --key-file, or --auto-tls";
    assert_eq!(
        fault(run("--listen-metrics-urls unixs://m", &[])),
        (text.to_owned(), 1)
    );
    let (_, warnings) = started(run("--trusted-ca-file ca", &[]));
    assert!(warnings[0].starts_with("http://localhost:2379 is plain text"));
    let (_, warnings) = started(run("--advertise-client-urls https://localhost:2379", &[]));
    assert!(warnings[0].ends_with("listens with another scheme"));
}

#[test]
fn a_port_that_others_can_use_freely_is_warned_of() {
    let clients = |rest| format!("--advertise-client-urls http://a:1 --listen-client-urls {rest}");
    for (args, is_auth_enabled, warns) in [
        (String::new(), false, false),
        (clients("http://0.0.0.0:1"), true, true),
        (clients("https://0.0.0.0:1 --auto-tls"), false, true),
        (clients("https://0.0.0.0:1 --auto-tls"), true, false),
        (
            clients("https://0.0.0.0:1 --auto-tls --trusted-ca-file ca"),
            false,
            false,
        ),
        (
            "--listen-peer-urls https://0.0.0.0:1 --peer-auto-tls".into(),
            true,
            true,
        ),
    ] {
        let (config, _) = started(run(&args, &[]));
        assert_eq!(config.exposure(is_auth_enabled).is_some(), warns, "{args}");
    }
}

#[test]
fn settings_that_contradict_each_other_are_refused() {
    let cases = [
        (
            "--listen-client-urls http://10.0.0.1:2379",
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            "--listen-peer-urls http://example.com:2380",
            "--listen-peer-urls: expected IP in URL for binding (http://example.com:2380); \
             use an IP address or localhost instead of a name",
        ),
        (
            "--listen-client-http-urls http://localhost:2379",
            "http://localhost:2379 is in both --listen-client-http-urls and --listen-client-urls; give each its own port",
        ),
        (
            "--election-timeout 499",
            "--election-timeout (499 ms) must be at least 5 times --heartbeat-interval (100 ms)",
        ),
        (
            "--heartbeat-interval 0",
            "--heartbeat-interval must be above 0 ms",
        ),
        (
            "--election-timeout 0",
            "--election-timeout must be above 0 ms",
        ),
        (
            "--election-timeout 50001",
            "--election-timeout (50001 ms) must be at most 50000 ms",
        ),
        (
            "--initial-cluster a=http://b:1 --discovery-srv example.com",
            "only one of --initial-cluster, --discovery-srv and --discovery-endpoints may be set",
        ),
        (
            "--listen-peer-urls ,",
            "--listen-peer-urls is empty; give it at least one URL",
        ),
    ];
    for (args, text) in cases {
        assert_eq!(fault(run(args, &[])), (text.to_owned(), 1), "{args}");
    }
    assert_eq!(
        config("--election-timeout 50000").election_timeout,
        Duration::from_secs(50)
    );
    assert_eq!(
        config("--max-request-bytes 9999999999").max_request_bytes,
        128 << 20
    );
    assert_eq!(
        config("--election-timeout 500").election_timeout,
        Duration::from_millis(500)
    );
}
