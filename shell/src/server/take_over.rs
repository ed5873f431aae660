//! Opens `--take-over-client-urls` after the cut-over of a migration, as soon as etcd has released them.

use std::io;
use std::thread;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::config::Url;
use crate::member::handle::MemberHandle;
use crate::transport::listeners::{ClientListener, take_over_listener};

/// How often the thread looks for the cut-over.
const CUT_OVER_PAUSE: Duration = Duration::from_millis(10);
/// A gRPC client that finds the port closed waits a whole second, and no event tells that a port is free. So the attempts
/// are frequent just after the cut-over, and then become rarer.
const PAUSE_MIN: Duration = Duration::from_micros(100);
const PAUSE_MAX: Duration = Duration::from_millis(100);
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// Starts a thread that delivers the listener. It exits early if the receiver is dropped.
pub(super) fn spawn(
    url: Url,
    member: MemberHandle,
) -> io::Result<oneshot::Receiver<ClientListener>> {
    let (sender, receiver) = oneshot::channel();
    thread::Builder::new().name("take-over".into()).spawn(move || {
        tracing::info!(address = %url, "this member takes over an address after the cut-over of a migration");
        while member.published().cluster.cut_over_revision == 0 && !sender.is_closed() {
            thread::sleep(CUT_OVER_PAUSE);
        }
        let (began, mut report_after) = (Instant::now(), REPORT_AFTER);
        while !sender.is_closed() {
            match take_over_listener(&url) {
                Ok(listener) => {
                    drop(sender.send(listener));
                    return tracing::info!(address = %url, "took over a client address");
                }
                Err(error) if began.elapsed() > report_after => {
                    report_after *= 4;
                    tracing::warn!(%error, "the migration has cut over, but this member cannot take over an address yet");
                }
                Err(_) => thread::sleep((began.elapsed() / 20_000).clamp(PAUSE_MIN, PAUSE_MAX)),
            }
        }
    })?;
    Ok(receiver)
}
