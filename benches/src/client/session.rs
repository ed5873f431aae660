//! Sessions: runs in which responses decide what is sent next.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use crate::client::http2::Receiver;
use crate::client::pool::ConnectionPool;
use crate::client::status::Failure;

/// The server to measure.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Target {
    pub(crate) endpoint: SocketAddr,
    /// The process whose processor time and memory are read.
    pub(crate) server_pid: Option<u32>,
    /// A run fails if the server sends nothing for this long.
    pub(crate) timeout: Duration,
}

/// A client whose next request depends on the responses it receives.
pub(crate) trait Session: Receiver {
    /// Sends everything that is due at `now`. Returns when to call this again.
    fn poll(&mut self, now: Instant, pool: &mut ConnectionPool) -> io::Result<Next>;

    /// Records a failure.
    fn fail(&mut self, failure: Failure);
}

/// When a session is polled again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Never: the session is complete.
    Done,
    /// When something was received.
    OnReceive,
    /// At this time, or earlier when something was received.
    At(Instant),
}

/// Polls `session` until it is done, a connection is lost, or the server sends nothing for `timeout`.
///
/// Returns an error only for errors of this machine. Errors of the server are reported with [`Session::fail`].
pub(crate) fn run_session<P: Session>(
    pool: &mut ConnectionPool,
    session: &mut P,
    timeout: Duration,
) -> io::Result<()> {
    let mut last_received = Instant::now();
    let mut ready = Vec::new();
    loop {
        let now = Instant::now();
        if !pool.all_accept() {
            let reason = "a connection accepts no more requests";
            session.fail(Failure::ConnectionLost(reason.to_owned()));
            return Ok(());
        }
        let next = session.poll(now, pool)?;
        pool.flush(session)?;
        let silence = timeout.saturating_sub(now - last_received);
        let wait = match next {
            Next::Done => return Ok(()),
            Next::OnReceive => silence,
            Next::At(time) => time.saturating_duration_since(now).min(silence),
        };
        if pool.wait(wait, &mut ready)? {
            last_received = Instant::now();
        } else if last_received.elapsed() >= timeout {
            session.fail(Failure::NoResponse);
            return Ok(());
        }
        for index in ready.drain(..) {
            pool.read(index, session)?;
        }
        for closed in pool.closed() {
            if closed.requests == 0 {
                session.fail(Failure::ConnectionLost(closed.reason));
            }
        }
    }
}
