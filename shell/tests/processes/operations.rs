//! Features for operators and their tools.

mod access_log;
mod compatibility;
mod configuration;
mod console;
mod counters;
mod documents;
mod drain;
mod incidents;
mod logs;
mod metrics;
mod prefix_quota;
mod quota;
mod top;
mod traces;
mod upgrade;

use std::path::{Path, PathBuf};
use std::process::Command;

use metastore_test_support::eventually::eventually;
use metastore_test_support::http_client::get;
use metastore_test_support::server_process::{
    ProcessOutput, ServerProcess, program_under_test, run_to_exit,
};
use serde_json::Value;

/// A file of the repository.
fn at_root(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path)
}

/// Runs a command of `metastore` against a member. The clients of the test go on meanwhile.
async fn run(member: &ServerProcess, words: &str) -> ProcessOutput {
    let mut command = Command::new(program_under_test());
    command.args(words.split(' ')).env_clear();
    command.env("ETCDCTL_ENDPOINTS", member.client_url());
    let running = tokio::task::spawn_blocking(move || run_to_exit(&mut command));
    running.await.unwrap()
}

/// What a command prints that must succeed.
async fn output(member: &ServerProcess, words: &str) -> String {
    let output = run(member, words).await;
    assert!(output.status.success(), "{words}: {output:?}");
    output.stdout + &output.stderr
}

/// The error of a command that must fail.
async fn error(member: &ServerProcess, words: &str) -> String {
    let output = run(member, words).await;
    assert!(!output.status.success(), "{words}: {output:?}");
    output.stderr
}

/// Fails unless a line has all these parts, in this order.
#[track_caller]
fn expect_line(text: &str, parts: &[&str]) {
    let has_all = |line| {
        parts
            .iter()
            .try_fold(line, |rest: &str, it| Some(rest.split_once(it)?.1))
    };
    assert!(
        text.lines().any(|it| has_all(it).is_some()),
        "no line with {parts:?} in\n{text}"
    );
}

/// The sum of all series of a metric.
async fn metric(address: std::net::SocketAddr, name: &str) -> f64 {
    let text = get(address, "/metrics").await.1;
    let series = text
        .lines()
        .filter(|it| it.split([' ', '{']).next() == Some(name));
    series
        .map(|it| it.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
        .sum()
}

/// Waits for a line of the log that has all these parts.
async fn logged(member: &ServerProcess, parts: &[&str]) -> Value {
    eventually(parts[0], async || {
        let log = member.stderr();
        let line = log
            .lines()
            .find(|line| parts.iter().all(|it| line.contains(it)));
        line.and_then(|it| serde_json::from_str(it).ok()).ok_or(log)
    })
    .await
}
