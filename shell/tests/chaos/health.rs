//! Checks `metastore status` in both directions: it calls a cluster without faults healthy, and names a lasting fault.

use std::fs;
use std::process::Command;
use std::time::Duration;

use metastore_checkers::Failure;
use metastore_test_support::server_process::{program_under_test, run_to_exit};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::run::Run;

const LIMIT: Duration = Duration::from_secs(30);

/// What a member logs for trouble that no fault of this test causes.
const FALSE_CAUSES: [&str; 4] = [
    "were deleted or moved",
    "cannot be written",
    "is full, apart",
    "has outgrown",
];

/// Moves the data directory of one member away and back, in a cluster whose other faults have ended.
pub(crate) async fn is_reported_truly(run: &Run, seed: u64) -> Result<(), Failure> {
    let count = run.members.count();
    for log in (0..count).map(|index| run.members.log(index)) {
        if let Some(line) = log
            .lines()
            .find(|line| FALSE_CAUSES.iter().any(|it| line.contains(it)))
        {
            return Err(Failure::new(
                "health",
                format!("a member without that fault says: {line}"),
            ));
        }
    }
    says(run, None).await?;
    let index = usize::try_from(seed % count as u64).expect("it is small");
    let (dir, name) = (run.members.data_dir(index), run.members.name(index));
    let moved = dir.with_file_name("moved");
    run.log("a data directory is moved");
    fs::rename(&dir, &moved).expect("its own directory");
    says(run, Some(format!("Files of {name} were deleted or moved"))).await?;
    fs::rename(&moved, &dir).expect("its own directory");
    says(run, None).await
}

/// Waits until the status names a problem and fails, or until it succeeds.
async fn says(run: &Run, problem: Option<String>) -> Result<(), Failure> {
    let (deadline, address) = (Instant::now() + LIMIT, run.members.client_address(0));
    loop {
        let mut command = Command::new(program_under_test());
        command.args([
            "status",
            "-w",
            "json",
            &format!("--endpoints=http://{address}"),
        ]);
        let output = spawn_blocking(move || run_to_exit(&mut command)).await;
        let output = output.expect("it does not panic");
        let is_named = problem.as_ref().is_none_or(|it| output.stdout.contains(it));
        if is_named && output.status.success() == problem.is_none() {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(Failure::new(
                "health",
                format!("expected the problem {problem:?}: {output:?}"),
            ));
        }
        sleep(Duration::from_millis(300)).await;
    }
}
