//! Logs why a connection or a request was rejected below the API. Most clients report only a timeout or a reset, so these
//! lines are the only clue that their users get.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::LazyLock;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::Side;
use crate::logging::rate_limit::LogRateLimit;

const ERROR_LETTERS_MAX: usize = 600;

/// Logs a rejected connection in etcd's wording. `remote` is `None` for a unix socket.
pub(crate) fn log_rejection(side: Side, remote: Option<SocketAddr>, error: impl Display) {
    log(side, "connection", remote, &error.to_string());
}

/// Logs a request that h2 has reset.
pub(super) fn log_reset(remote: Option<SocketAddr>, reason: h2::Reason) {
    let error = format!(
        "the request violates HTTP/2 and was reset with {reason:?}; check its headers and any proxy"
    );
    log(Side::Client, "request", remote, &error);
}

fn log(side: Side, what: &str, remote: Option<SocketAddr>, error: &str) {
    static LIMITS: LazyLock<[Mutex<LogRateLimit>; 2]> = LazyLock::new(Default::default);
    // It may have names from a certificate, which anybody can choose.
    let error = &format!("{error:.ERROR_LETTERS_MAX$}");
    let subject = format!("{:?} {error}", remote.map(|it| it.ip()));
    if LIMITS[side as usize]
        .lock()
        .allows(&subject, Instant::now())
    {
        let remote_addr = remote.map_or_else(|| "unix socket".to_owned(), |it| it.to_string());
        tracing::warn!(
            "remote-addr" = remote_addr,
            error,
            "rejected {what} on {side} endpoint"
        );
    }
}
