//! Every configuration with which etcd starts is accepted.

use std::ffi::OsString;
use std::time::Duration;

use metastore_server::config::flag_table::{self, Kind};
use metastore_server::config::{self, Action};
use metastore_test_support::certificates::Authority;
use metastore_test_support::cluster::put;
use metastore_test_support::etcd_programs::clean_command;
use metastore_test_support::server_process::{free_addresses, run_to_exit, spawn};

use super::*;

/// Values that are valid, extreme or odd for a kind of flag.
fn values(kind: Kind) -> Vec<&'static str> {
    let words = match kind {
        Kind::Integer(..) | Kind::Unsigned(_) | Kind::Signed(..) => {
            "0 1 -1 9999999999 18446744073709551615"
        }
        Kind::Duration => "0 -1s 1ns 2562047h",
        Kind::Retention => "1 -1h 0s 9999999999",
        Kind::Choice(_) | Kind::Lenient(_) => "other",
        Kind::AuthToken => "simple,ttl=1m other",
        Kind::FeatureGates => "AllAlpha=true AllBeta=false Other=true",
        Kind::AdvertiseUrls => {
            "unix:socket:0 unix:/run/socket http://under_score:1 http://dotted.example.:1"
        }
        _ => "",
    };
    words.split_whitespace().collect()
}

/// Whether etcd becomes ready with these arguments, rather than exiting.
fn is_started(command: &mut std::process::Command) -> bool {
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("log");
    let mut child = spawn(
        command
            .current_dir(&folder)
            .stderr(std::fs::File::create(&log).unwrap()),
    )
    .unwrap();
    for _ in 0..6000 {
        let is_ready = std::fs::read_to_string(&log)
            .unwrap()
            .contains("ready to serve client requests");
        if is_ready || child.try_wait().unwrap().is_some() {
            child.kill().unwrap();
            child.wait().unwrap();
            return is_ready;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    child.kill().unwrap();
    panic!("{command:?} neither starts nor exits: {:?}", child.wait());
}

#[test]
#[ignore = "needs etcd"]
fn a_flag_value_is_refused_only_if_etcd_refuses_it() {
    let flags = flag_table::flags().filter(|it| !it.help.contains("Not in etcd"));
    let cases = flags.flat_map(|it| {
        values(it.kind)
            .into_iter()
            .map(|value| format!("--{}={value}", it.name))
    });
    let (mut refused, mut wrongly) = (0, Vec::new());
    for flag in cases {
        let parsed = config::parse(
            [OsString::from(&flag)].into_iter(),
            std::iter::empty(),
            None,
            |it| std::fs::read_to_string(it),
        );
        if let Err(error) = parsed {
            refused += 1;
            wrongly.extend(
                is_started(&mut ServerProcess::of(&etcd(), &[&flag]).command()).then_some(error),
            );
        }
    }
    assert!(refused > 20 && wrongly.is_empty(), "{refused} {wrongly:#?}");
}

/// The largest values must not overflow anything while a member runs.
#[tokio::test]
async fn a_member_works_with_the_extremes_of_all_numbers_and_durations() {
    let flags = flag_table::flags().filter(|it| !it.help.contains("Not in etcd"));
    let flags: Vec<_> = flags
        .filter(|it| !["heartbeat-interval", "election-timeout"].contains(&it.name))
        .collect();
    for (unsigned, signed, duration) in [
        ("18446744073709551615", "9223372036854775807", "2562047h"),
        ("0", "-1", "-1s"),
    ] {
        let extremes = flags.iter().filter_map(|it| {
            let value = match it.kind {
                // With these at 0, etcd refuses every write too.
                Kind::Unsigned(_) if unsigned == "0" && it.name == "max-request-bytes" => {
                    return None;
                }
                Kind::Unsigned(_) => unsigned,
                Kind::Signed(..) => signed,
                Kind::Duration | Kind::Retention => duration,
                _ => return None,
            };
            Some(format!("--{}={value}", it.name))
        });
        let extremes: Vec<_> = extremes.collect();
        let mut server = started(
            &program_under_test(),
            &Vec::from_iter(extremes.iter().map(|it| &**it)),
        );
        put(&server, "k", "v").await.unwrap();
        assert!(server.stderr().contains("is out of range; using"));
        server.stop();
        assert!(!server.stderr().contains("panic"), "{}", server.stderr());
    }
}

/// Additions to a minimal file, and whether MetaStore warns about them.
const FILES: &[(&str, bool)] = &[
    (
        "quota-backend-bytes: 8.589934592e+09\nsnapshot-count: 1e4\ngrpc-keepalive-interval: 7.2e+12",
        false,
    ),
    (
        "auto-compaction-retention: '1'\nmax-wals: 5.0\nmax-txn-ops: 1_024\nmax-request-bytes: 0x200000",
        false,
    ),
    (
        "pre-vote: yes\nstrict-reconfig-check: Off\nwal-dir: ~\ncors: Null\nLog-Level: info\nlog-outputs: [stderr]",
        false,
    ),
    (
        "initial-cluster: default=http://localhost:2380\ninitial-cluster-state: ''\nself-signed-cert-validity: 0",
        false,
    ),
    (
        "defaults: &defaults\n  max-txn-ops: 200\n<<: *defaults\nmax-txn-ops: 300",
        true,
    ),
    ("snapshot-count: 100\nsnapshot-count: 200", true),
    (
        "log-level:\tinfo\nlog-outputs: []\ncipher-suites: [\n]",
        false,
    ),
    (
        "peer-transport-security:\n  allowed-cn: [\n    a,\n  b\n  ]\n  auto-tls: true",
        true,
    ),
    (
        "snapshot-cont: 100\ndata_dir: elsewhere\nenable-v2: false\nexperimental-initial-corrupt-check: true",
        true,
    ),
    (
        "raft-read-timeout: soon\nv2-deprecation: not-yet\nmetrics: detailed\nbcrypt-cost: 0\nmax-txn-ops: 9999999999",
        true,
    ),
    (
        "client-transport-security:\n  cert-file: missing.crt\n  key-file: missing.key\n  client-cert-auth: true",
        true,
    ),
    (
        "peer-transport-security:\n  client-cert-auth: true\n  auto-tls: true",
        true,
    ),
    (
        "auto-compaction-mode: revision\nauto-compaction-retention: 5m\n---\n{ not closed",
        true,
    ),
];

#[test]
#[ignore = "needs etcd"]
fn files_with_which_etcd_starts_start_a_member() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("config.yaml");
    for ((addition, warns), program) in FILES
        .iter()
        .flat_map(|it| both().map(|program| (it, program)))
    {
        let [client, peer] = free_addresses(2)[..] else {
            unreachable!()
        };
        // It has a byte order mark, and no advertise-client-urls.
        let text = format!(
            "\u{feff}name: m1\nheartbeat-interval: 10\nelection-timeout: 100\nlisten-client-urls: http://{client}\n\
             listen-peer-urls: http://{peer}\ninitial-advertise-peer-urls: http://{peer}\n{addition}\n"
        );
        std::fs::write(&path, text).unwrap();
        let flag = format!("--config-file={}", path.display());
        assert!(
            is_started(clean_command(&program).arg(&flag)),
            "{program:?}: {addition}"
        );
        let parsed = config::parse([flag.into()].into_iter(), std::iter::empty(), None, |it| {
            std::fs::read_to_string(it)
        });
        let parsed = parsed.unwrap();
        assert!(matches!(parsed.action, Action::Run(_)));
        assert_eq!(
            parsed
                .warnings
                .iter()
                .any(|it| !it.starts_with("advertise-client-urls is not set")),
            *warns,
            "{addition}: {:?}",
            parsed.warnings
        );
    }
}

#[test]
#[ignore = "needs etcd"]
fn tls_settings_that_are_never_used_do_not_stop_the_start() {
    let files = Authority::new("ca");
    files.issue_with("server", |it| {
        it.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ServerAuth]
    });
    let pair =
        ["cert-file=server.crt", "key-file=server.key"].map(|it| it.split_once('=').unwrap());
    let pair = pair.map(|(flag, file)| format!("--{flag}={}", files.path(file)));
    let words = |text: &str| Vec::from_iter(text.split(' ').map(str::to_owned));
    for (uses_tls, flags) in [
        (true, files.flags()),
        (
            true,
            [
                &pair[..],
                &words("--peer-auto-tls --peer-client-cert-auth --peer-cert-allowed-cn=m"),
            ]
            .concat(),
        ),
        (
            false,
            words("--client-cert-auth --peer-client-cert-auth --client-crl-file=missing"),
        ),
        (
            false,
            words("--cert-file=missing --trusted-ca-file=missing --client-cert-allowed-hostname=m"),
        ),
    ] {
        for program in both() {
            let mut server = ServerProcess::of(&program, &QUICK);
            if uses_tls {
                server.use_tls(&[]);
            }
            assert!(
                is_started(server.command().args(&flags)),
                "{program:?}: {flags:?}"
            );
        }
    }
}

#[test]
fn the_proxies_of_etcd_are_recommended() {
    for command in ["gateway", "grpc-proxy"] {
        let output = run_to_exit(clean_command(&program_under_test()).args([command, "start"]));
        assert!(
            !output.status.success() && output.stderr.contains(&format!("run `etcd {command}`")),
            "{output:?}"
        );
    }
}
