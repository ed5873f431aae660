//! Features for operators and their tools.

mod access_log;
mod compatibility;
mod configuration;
mod console;
mod documents;
mod drain;
mod metrics;
mod prefix_quota;
mod quota;
mod top;
mod upgrade;

use std::path::{Path, PathBuf};
use std::process::Command;

use metastore_test_support::server_process::{
    ProcessOutput, ServerProcess, program_under_test, run_to_exit,
};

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
