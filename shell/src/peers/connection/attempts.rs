//! Makes attempts to connect until a member accepts one, with pauses that follow the round trip and the length of the outage.

use std::hash::{BuildHasher, RandomState};
use std::mem::take;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use metastore_core::peers::TUNNEL_AFTER;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::PeerConnection;
use crate::config::Url;
use crate::config::version::supported_version;
use crate::peers::dial::{self, AcceptedStream, DialError};
use crate::peers::handshake::Handshake;
use crate::peers::tunnel;
use crate::transport::socket::{self, Stream};

/// The shortest pause between two attempts. Earlier attempts go on meanwhile.
const PAUSE_MIN: Duration = Duration::from_millis(80);
/// The shortest pause after something has accepted the TCP connection. It may have answered in place of the member.
const ACCEPTED_PAUSE_MIN: Duration = Duration::from_millis(130);
/// The longest pause, which is also the one after a rejected handshake.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Most outages are shorter than this. From then on, each pause is half as long again as the one before.
const BACKOFF_AFTER: Duration = Duration::from_secs(5);

/// The TCP connections that are being opened at once.
const ATTEMPTS_MAX: usize = 12;

/// The least time that an attempt waits for its acceptance. It is longer than an overloaded receiver takes: with a shorter one,
/// the attempts alone would keep such a receiver busy.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeouts grow with the pauses, so that an attempt can succeed on any link.
const TIMEOUT_PAUSES: u32 = 10;

/// How long attempts fail before that is logged: members do not start at the same moment.
const UNLOGGED_FAILURE_MAX: Duration = Duration::from_secs(2);

/// A connection before its handshake. A tunnel has no permit, because it counts as an incoming connection.
type Opened = (Stream, Url, Option<OwnedSemaphorePermit>);

impl PeerConnection {
    /// Tries until the receiver accepts a connection. Earlier attempts stay open, and the first one that is accepted is used.
    pub(super) async fn dial(&self) -> AcceptedStream {
        let (began, known) = (Instant::now(), self.queue.borrow_mut().round_trip().high());
        let mut round_trip = known;
        let (mut connecting, mut handshakes) = (FuturesUnordered::new(), FuturesUnordered::new());
        let head_start = TUNNEL_AFTER + 3 * round_trip.min(PAUSE_MAX);
        let mut tunnel = pin!(self.wait_for_tunnel(head_start));
        let (mut next, mut number) = (began, 0_usize);
        let (mut was_heard, mut is_back) = (false, false);
        loop {
            let backoff = began.elapsed().saturating_sub(BACKOFF_AFTER) / 2;
            let pause = (backoff + round_trip).clamp(PAUSE_MIN, PAUSE_MAX);
            tokio::select! {
                Some(connected) = connecting.next() => match connected {
                    Ok((opened, took)) => {
                        // Only the latest attempt counts, so that one slow one does not delay all later ones.
                        round_trip = known.max(took);
                        next = next.max(with_jitter(ACCEPTED_PAUSE_MIN + 3 * round_trip.min(PAUSE_MAX)));
                        handshakes.push(self.shake_hands(opened, pause));
                    }
                    Err(error) => self.handle_failure(began, take(&mut is_back), error),
                },
                opened = tunnel.as_mut() => {
                    handshakes.extend(opened.map(|it| self.shake_hands(it, pause)));
                    tunnel.set(self.wait_for_tunnel(HANDSHAKE_TIMEOUT));
                }
                Some(accepted) = handshakes.next() => match accepted {
                    Ok(stream) => return stream,
                    Err(DialError::Rejected(status, _)) => {
                        self.log_failure(status.message(), "a member refuses the connection");
                        next = with_jitter(PAUSE_MAX);
                    }
                    Err(DialError::Unreachable(reason)) => {
                        self.handle_failure(began, take(&mut is_back), reason);
                        if handshakes.is_empty() {
                            next = next.min(with_jitter(pause));
                        }
                    }
                },
                () = self.peer.heard.notified() => {
                    next = next.min(Instant::now() + round_trip);
                    // The earlier failures say nothing about a member that has only now come back.
                    if !was_heard {
                        (was_heard, is_back) = (true, true);
                        tunnel.set(self.wait_for_tunnel(head_start));
                    }
                }
                () = sleep_until(next) => {
                    next = with_jitter(pause);
                    let urls = self.peer.urls.borrow();
                    let is_redundant = self.bulk && self.peer.is_probing.get();
                    if !self.bulk && number > 0 {
                        self.peer.is_probing.set(true);
                    }
                    if connecting.len() < ATTEMPTS_MAX && !urls.is_empty() && !is_redundant {
                        connecting.push(self.open_stream(urls[number % urls.len()].clone(), pause));
                        number += 1;
                    }
                }
            }
        }
    }

    /// Tries the member's own URLs while a tunnel is in use. The process that answers there wins over the one in the tunnel.
    pub(super) async fn dial_directly(&self) -> AcceptedStream {
        loop {
            sleep_until(with_jitter(PAUSE_MAX)).await;
            let urls = self.peer.urls.borrow().clone();
            for url in urls {
                if let Ok((opened, _)) = self.open_stream(url, PAUSE_MAX / 2).await
                    && let Ok(stream) = self.shake_hands(opened, PAUSE_MAX / 2).await
                {
                    return stream;
                }
            }
        }
    }

    /// Opens the tunnel that the member at `url` has asked for. It then pauses, because receipts in flight repeat the request.
    pub(super) async fn open_tunnel(&self, url: &Url) {
        let opening = async {
            let permit = self.permit().await?;
            let stream = tunnel::open(&self.peer.local.dialer, url, &self.handshake()).await?;
            self.peer
                .opened_tunnels
                .send((stream, permit))
                .ok()
                .context("this member is stopping")
        };
        match timeout(TIMEOUT_PAUSES * PAUSE_MAX, opening)
            .await
            .unwrap_or_else(|it| Err(it.into()))
        {
            Ok(()) if self.may_log("tunnel") => tracing::info!(
                remote_peer_id = self.id(),
                "opened a tunnel for a member that cannot dial this one"
            ),
            Ok(()) => {}
            Err(error) => {
                tracing::debug!(remote_peer_id = self.id(), %error, "cannot open a tunnel")
            }
        }
        let round_trip = self.queue.borrow_mut().round_trip().high();
        sleep(PAUSE_MIN + round_trip).await;
    }

    /// Records whether the urgent connection is a tunnel. If it is, the queries of the Admin service need tunnels too.
    pub(super) fn report_route(&self, stream: &AcceptedStream) {
        let tunnels = stream.is_tunnel.then(|| self.peer.wanted_tunnels.clone());
        self.peer.connectivity.set_tunnels(self.peer.id, tunnels);
        if stream.is_tunnel {
            self.log_failure(
                &format!("{} could not be dialled", stream.url),
                "a member is reached only through a tunnel; check its DNS record and the firewall",
            );
        }
    }

    async fn wait_for_tunnel(&self, delay: Duration) -> Option<Opened> {
        let _ = timeout(delay, self.peer.undialable.notified()).await;
        let url = self.peer.urls.borrow().first()?.clone();
        Some((self.peer.wanted_tunnels.next().await, url, None))
    }

    pub(super) async fn permit(&self) -> Result<OwnedSemaphorePermit> {
        let permits = Arc::clone(&self.peer.permits.borrow());
        Ok(permits.acquire_owned().await?)
    }

    /// Also returns how long that took.
    async fn open_stream(&self, url: Url, pause: Duration) -> Result<(Opened, Duration)> {
        let limit = self.peer.local.election_timeout.max(TIMEOUT_PAUSES * pause);
        let (permit, began) = (self.permit().await?, Instant::now());
        match timeout(limit, self.peer.local.dialer.connect(&url)).await {
            Ok(Ok(stream)) => Ok(((stream, url, Some(permit)), began.elapsed())),
            Ok(Err(error)) => bail!("{url}: {error}"),
            Err(_) => bail!("{url}: cannot connect within {limit:.0?}"),
        }
    }

    fn handshake(&self) -> Handshake {
        let local = &self.peer.local;
        Handshake {
            cluster_id: local.cluster_id,
            from: local.member_id,
            to: self.peer.id,
            peer_urls: local.peer_urls.clone(),
            process: local.process_id,
            directory: local.directory_id,
            ack_delay_ms: (local.election_timeout / 10)
                .as_millis()
                .try_into()
                .unwrap_or(u64::MAX),
            known: self.peer.directories.borrow().known.clone(),
            version: supported_version(),
        }
    }

    async fn shake_hands(
        &self,
        (stream, url, permit): Opened,
        pause: Duration,
    ) -> Result<AcceptedStream, DialError> {
        let address = socket::remote_address(&stream);
        let stream = self.peer.local.dialer.secure(stream, &url).await;
        let stream = stream.map_err(|error| DialError::Unreachable(format!("{url}: {error}")))?;
        let limit = HANDSHAKE_TIMEOUT.max(TIMEOUT_PAUSES * pause);
        let is_tunnel = permit.is_none();
        let (handshake, queue) = (self.handshake(), Rc::clone(&self.queue));
        let result = dial::shake_hands((stream, permit), &url, &handshake, queue, limit).await;
        // Two members that advertise other URLs refuse each other at first, and must still learn who is at the address.
        if let Ok(AcceptedStream { process, .. }) | Err(DialError::Rejected(_, process)) = &result
            && !is_tunnel
            && self.peer.found_process.replace(Some(*process)) != Some(*process)
        {
            self.peer.is_answering.set(false);
        }
        let mut accepted = result?;
        (accepted.is_tunnel, accepted.address) = (is_tunnel, address);
        Ok(accepted)
    }

    /// Asks for tunnels at once if the member has just come back and has no other URL. Short failures are not logged.
    fn handle_failure(&self, began: Instant, is_back: bool, reason: impl ToString) {
        if is_back && self.peer.urls.borrow().len() == 1 {
            self.peer.undialable.notify_waiters();
        }
        if began.elapsed() > UNLOGGED_FAILURE_MAX {
            self.log_failure(&reason.to_string(), "cannot reach a member");
        }
    }

    fn log_failure(&self, reason: &str, message: &'static str) {
        if self.may_log(reason) {
            tracing::warn!(remote_peer_id = self.id(), error = reason, "{message}");
        }
    }
}

/// The end of a pause that is up to half as long again, so that members do not try in lockstep.
fn with_jitter(pause: Duration) -> Instant {
    let [random, ..] = RandomState::new().hash_one(0).to_le_bytes();
    Instant::now() + pause + pause * random.into() / 512
}
