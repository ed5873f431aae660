//! A failed start must print the reason on one line, exit with the right code, and write no data.

use std::{
    collections::BTreeSet,
    fs,
    net::TcpListener,
    path::{Path, PathBuf},
};

use metastore_test_support::etcd_programs::{clean_command, etcd};
use metastore_test_support::server_process::{
    ProcessOutput, ServerProcess, contents, program_under_test, run_to_exit,
};
use tempfile::TempDir;

/// The only line on stderr that is not a log line.
fn error_line(output: &ProcessOutput) -> &str {
    let lines: Vec<_> = output
        .stderr
        .lines()
        .filter(|line| !line.starts_with('{'))
        .collect();
    assert_eq!(lines.len(), 1, "one line was expected: {output:?}");
    assert_eq!(output.stdout, "", "nothing on stdout");
    lines[0]
}

#[test]
fn a_client_port_in_use_is_a_start_error_and_no_data_is_written() {
    let mut server = ServerProcess::metastore(&[]);
    let _in_the_way = TcpListener::bind(server.client_address()).expect("the port is free");
    let output = server.run_to_error();
    let port = server.client_address().port().to_string();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(error_line(&output).contains(&port), "{output:?}");
    assert!(
        !server.data_dir().exists(),
        "data was made before the port was known to be free"
    );
}

#[test]
fn a_data_directory_in_use_is_a_start_error_and_its_owner_goes_on() {
    let mut owner = ServerProcess::metastore(&[]);
    owner.start();
    let flag = format!("--data-dir={}", owner.data_dir().display());
    let mut second = ServerProcess::metastore(&[&flag]);
    let output = second.run_to_error();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let path = owner.data_dir().display().to_string();
    assert!(error_line(&output).contains(&path), "{output:?}");
    owner.wait_until_healthy();
    assert!(owner.is_running(), "the owner must not notice");
}

#[test]
fn a_copy_of_a_data_directory_does_not_write_the_log_of_the_original() {
    let folder = TempDir::new().expect("a temporary folder");
    let log = folder.path().join("log");
    let log_flag = format!("--wal-dir={}", log.display());
    let mut owner = ServerProcess::metastore(&[&log_flag]);
    owner.start();
    let (original, copy) = (owner.data_dir(), folder.path().join("copy"));
    fs::create_dir(&copy).expect("a folder");
    for (path, bytes) in contents(&original) {
        let to = copy.join(path.strip_prefix(&original).expect("it is in the folder"));
        if path.is_dir() {
            fs::create_dir_all(to).expect("a folder");
        } else {
            fs::write(to, bytes).expect("a file");
        }
    }
    let mut second =
        ServerProcess::metastore(&[&log_flag, &format!("--data-dir={}", copy.display())]);
    let output = second.run_to_error();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let line = error_line(&output);
    let named = line.contains(&log.display().to_string()) && line.contains("--wal-dir");
    assert!(named, "{output:?}");
    owner.stop();
    owner.start();
}

#[test]
fn a_data_directory_that_cannot_be_created_is_a_start_error() {
    let folder = TempDir::new().expect("a temporary folder");
    let file = folder.path().join("a file");
    fs::write(&file, "not a folder").expect("a file");
    let before = contents(folder.path());
    // Not even root can create files in /proc.
    for path in [
        file.clone(),
        file.join("below"),
        PathBuf::from("/proc/metastore"),
    ] {
        let flag = format!("--data-dir={}", path.display());
        let mut server = ServerProcess::metastore(&[&flag]);
        let output = server.run_to_error();
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        let named = path.display().to_string();
        let line = error_line(&output);
        assert!(
            line.contains(&named) || line.contains(&file.display().to_string()),
            "{named} is not named: {output:?}"
        );
    }
    assert_eq!(contents(folder.path()), before);
}

#[test]
fn an_unknown_flag_is_reported_with_the_closest_known_one() {
    let mut server = ServerProcess::metastore(&["--snapshot-cuont=1"]);
    let output = server.run_to_error();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let line = error_line(&output);
    assert!(line.contains("-snapshot-cuont;"), "{line}");
    assert!(line.ends_with("did you mean --snapshot-count?"), "{line}");
    assert!(!server.data_dir().exists());
}

/// The names of the flags in the output of `--help`.
fn listed_flags(program: &Path) -> BTreeSet<String> {
    let output = run_to_exit(clean_command(program).arg("--help=all"));
    let lines = output.stdout.lines();
    let names = lines.filter_map(|line| line.trim_start().strip_prefix("--")?.split(' ').next());
    names.map(str::to_owned).collect()
}

#[test]
#[ignore = "needs a real etcd: `cargo x etcd` builds one"]
fn every_flag_of_etcd_is_accepted_and_no_other() {
    let (etcd, metastore) = (etcd(), program_under_test());
    // With `--version` the flags are parsed, and no server starts.
    let takes = |program: &Path, flag: &str| {
        let mut command = clean_command(program);
        let output = run_to_exit(command.args([&format!("--{flag}="), "--version"]));
        !output.stderr.contains("not defined")
    };
    let listed = &listed_flags(&etcd) | &listed_flags(&metastore);
    assert!(listed.len() > 100, "{listed:?}");
    let differing = listed
        .iter()
        .filter(|flag| takes(&etcd, flag) != takes(&metastore, flag));
    assert_eq!(
        differing.collect::<Vec<_>>(),
        [
            "access-log",
            "access-log-bytes",
            "auto-promote-learners",
            "avoid-leadership",
            "backup-changes-interval",
            "backup-compression",
            "backup-hmac-key-file",
            "backup-interval",
            "backup-recipients-file",
            "backup-retention",
            "backup-url",
            "bootstrap-despite-backups",
            "check-config",
            "client-cert-allowed-cn",
            "console",
            "generate",
            "hints",
            "initial-cluster-file",
            "max-inflight-calls",
            "max-inflight-request-bytes",
            "max-inflight-response-bytes",
            "max-open-streams",
            "max-page-bytes",
            "page-retention",
            "root-password-env",
            "take-over-client-urls",
            "value-memory-bytes",
            "watch-progress-window"
        ]
    );
}

#[test]
fn an_argument_that_is_no_flag_is_rejected() {
    let mut server = ServerProcess::metastore(&["stray"]);
    let output = server.run_to_error();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(
        output
            .stderr
            .lines()
            .next()
            .unwrap_or_default()
            .contains("\"stray\" is not a valid flag"),
        "{output:?}"
    );
    assert!(!server.data_dir().exists());
}

#[test]
fn an_invalid_listen_url_is_all_that_is_printed() {
    let mut server = ServerProcess::metastore(&["--listen-client-urls=nonsense"]);
    let output = server.run_to_error();
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    let line = error_line(&output);
    assert!(
        line.contains("--listen-client-urls") && line.contains("nonsense"),
        "{output:?}"
    );
    assert!(!server.data_dir().exists());
}

#[test]
fn help_and_version_print_to_stdout_and_start_nothing() {
    let folder = TempDir::new().expect("a temporary folder");
    for (flag, start, part) in [
        ("--help", "Usage", "--listen-client-urls"),
        ("help", "Usage", "snapshot restore"),
        ("version", "etcd Version: 3.7.0\n", "metastore Version: "),
        ("--version", "etcd Version: 3.7.0\n", "metastore Version: "),
    ] {
        let mut command = clean_command(&program_under_test());
        let output = run_to_exit(command.arg(flag).current_dir(folder.path()));
        assert_eq!(output.stderr, "", "{flag}");
        assert_eq!(output.status.code(), Some(0), "{flag}");
        let response = &output.stdout;
        let responses = response.starts_with(start) && response.contains(part);
        assert!(responses, "{flag}: {response}");
    }
    assert_eq!(contents(folder.path()), []);
}
