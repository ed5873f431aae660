//! Waits for a condition to become true.

use std::time::{Duration, Instant};

use crate::server_process::ServerProcess;

/// Retries until `attempt` succeeds. Panics with its last error on a timeout.
pub async fn eventually<T>(what: &str, attempt: impl AsyncFnMut() -> Result<T, String>) -> T {
    within(LIMIT, what, attempt).await
}

/// Like [`eventually`], with this timeout.
pub async fn within<T>(
    limit: Duration,
    what: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, String>,
) -> T {
    let began = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(reason) => assert!(
                began.elapsed() < limit,
                "{what}: not within {limit:?}: {reason}"
            ),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until a member has logged this text.
pub async fn logs(member: &ServerProcess, text: &str) {
    eventually(text, async || {
        member.stderr().find(text).ok_or_else(|| member.stderr())
    })
    .await;
}

const LIMIT: Duration = Duration::from_secs(20);
