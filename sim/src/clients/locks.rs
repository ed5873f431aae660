//! Clients that compete for locks the way etcd's locks and elections do. They create a key with a lease, wait in the
//! queue on one member after another, write while they own the lock, and then release it or let the lease expire.
//! Some abandon a call at any point and repeat it with the same lease, while the first member cleans up their key.

use std::rc::Rc;
use std::time::Duration;

use madsim::time::{sleep, timeout};
use metastore_core::api::lock::LockCallEnd;
use metastore_core::api::response::CommandResponse;
use metastore_core::mvcc::work::Work;
use metastore_core::state::concurrency::{LockKey, QueuePosition};
use metastore_core::watch::Content;

use self::call::LockCall;
use super::watch_client::WatchClient;
use crate::clients::client::{Client, TIMEOUT};
use crate::cluster::Process;
use crate::runner::rng::Rng;
use crate::runner::trace::now;
use crate::story::event::Kind;
use metastore_checkers::Failure;
use metastore_checkers::history::Ending;
use metastore_checkers::leases::min_lifetime;
use metastore_checkers::locks::{MARKS, Ownership, PREFIX, PositionReport, check_deleted, mark};
use metastore_checkers::model::Op;

mod call;

/// Runs until the fault phase ends.
pub(crate) async fn run(mut client: Client) {
    for number in 1.. {
        if !client.is_active() {
            return;
        }
        client.pause().await;
        let name = name(client.rng.index(NAMES.len()));
        let ttl_seconds = i64::try_from(client.rng.between(2, 6)).unwrap_or(2);
        let Some(mut session) = Session::open(&mut client, number, ttl_seconds).await else {
            continue;
        };
        let timeout = Duration::from_millis(client.rng.between(500, 20_000));
        let give_up_at = now() + timeout;
        let claim = session
            .acquire(&mut client, &name, |client| {
                client.is_active() && now() < give_up_at
            })
            .await;
        match claim {
            Some(claim) => {
                hold_lock(&mut client, &mut session, &name, claim.clone()).await;
                look_back(&client, &claim);
            }
            None => maybe_revoke(&mut client, &session).await,
        }
    }
}

/// In the recovery phase: every lock can be acquired, and the key of an abandoned call is deleted.
pub(crate) async fn recover(mut client: Client) -> Result<(), Failure> {
    acquire_all(&mut client).await?;
    abandoned_key_is_deleted(&mut client).await
}

/// The lease lives so long that only the member's cleanup can delete the key in time.
async fn abandoned_key_is_deleted(client: &mut Client) -> Result<(), Failure> {
    let Some(session) = Session::open(client, 9999, LONG_TTL_SECONDS).await else {
        return Ok(());
    };
    let mut verdict = Ok(());
    let call = LockCall::begin(client, &name(0), session.lease, TIMEOUT, Duration::ZERO).await;
    if let Some((call, claim)) = call.filter(|(call, _)| client.cluster.is_member(call.process.id))
    {
        let (process, give_up_at) = (Rc::clone(&call.process), now() + CLEANUP_TIMEOUT);
        drop(call);
        verdict = loop {
            sleep(Duration::from_millis(100)).await;
            match check_deleted(&client.cluster.checkers.borrow().revision_history, &claim) {
                // A member that has ended knows nothing about the call any more.
                Err(_) if !process.alive.get() => break Ok(()),
                Err(_) if now() < give_up_at => {}
                verdict => break verdict,
            }
        };
    }
    client.perform(Op::Revoke { id: session.lease }).await;
    verdict
}

async fn acquire_all(client: &mut Client) -> Result<(), Failure> {
    for (place, number) in (0..NAMES.len()).zip(1..) {
        let name = name(place);
        let give_up_at = now() + ACQUIRE_TIMEOUT;
        let mut own = None;
        while own.is_none() && now() < give_up_at {
            let members = client.cluster.serving_members();
            if members.is_empty() {
                break;
            }
            client.member = members[client.rng.index(members.len())];
            if let Some(mut session) = Session::open(client, number, 5).await {
                own = session.acquire(client, &name, |_| now() < give_up_at).await;
            }
        }
        let Some(claim) = own else {
            let name = name.escape_ascii();
            let details = format!("{name} cannot be acquired");
            return Err(Failure::new("liveness", details));
        };
        let withdraw = Op::Resign {
            claim: claim.key,
            revision: claim.revision,
        };
        client.perform(withdraw).await;
    }
    Ok(())
}

/// A lease, and until when its client knows it to live.
struct Session {
    lease: i64,
    ttl_seconds: i64,
    alive_until: Duration,
    /// Decides which calls the client abandons.
    impatience: Rng,
}

impl Session {
    async fn open(client: &mut Client, number: u64, ttl_seconds: i64) -> Option<Self> {
        let lease = i64::try_from(client.number * 10_000 + number).unwrap_or(1);
        let (begun, rate_ppm) = (now(), client.cluster.world.clock_rate_ppm_max);
        let id = lease;
        let granted = client.perform(Op::Grant { id, ttl_seconds }).await;
        matches!(granted, Ending::Wrote(_)).then(|| Self {
            lease,
            ttl_seconds,
            alive_until: begun + min_lifetime(ttl_seconds, rate_ppm),
            impatience: Rng::new(
                client.cluster.world.seed,
                &format!("abandoned calls {lease}"),
            ),
        })
    }

    /// Renews the lease. Returns whether it may still live.
    async fn renew(&mut self, client: &mut Client) -> bool {
        if client.rng.permille(200) {
            client.pick_member();
        }
        let (begun, rate_ppm) = (now(), client.cluster.world.clock_rate_ppm_max);
        match client.perform(Op::Renew { id: self.lease }).await {
            Ending::Renewed { ttl_seconds: 0 } => return false,
            Ending::Renewed { .. } => {
                self.alive_until = begun + min_lifetime(self.ttl_seconds, rate_ppm)
            }
            _ => sleep(Duration::from_millis(50)).await,
        }
        now() < self.alive_until
    }

    /// Waits until the client owns the lock. Returns nothing if the key or lease is gone, or `goes_on` says to stop.
    async fn acquire(
        &mut self,
        client: &mut Client,
        name: &[u8],
        is_active: impl Fn(&Client) -> bool,
    ) -> Option<LockKey> {
        while is_active(client) && now() < self.alive_until {
            let patience = match self.abandons(client) {
                true => Duration::from_millis(self.impatience.between(1, 40)),
                false => TIMEOUT,
            };
            let delay = Duration::from_millis([0, 20, 100, 500][self.impatience.index(4)]);
            let call = LockCall::begin(client, name, self.lease, patience, delay).await;
            let Some((mut call, claim)) = call else {
                sleep(Duration::from_millis(self.impatience.between(1, 20))).await;
                continue;
            };
            let process = Rc::clone(&call.process);
            while is_active(client) && process.alive.get() {
                if self.abandons(client) {
                    client.pick_member();
                    break;
                }
                client.cluster.wait_while_paused(&process).await;
                if now() >= self.alive_until {
                    return None;
                }
                match position(client, &process, &claim) {
                    QueuePosition::Owner => {
                        call.end = LockCallEnd::Acquired;
                        return Some(claim);
                    }
                    QueuePosition::Lost => return None,
                    QueuePosition::WaitingFor(before) => {
                        call.end = LockCallEnd::AbandonedWhileWaiting;
                        let third = u64::try_from(self.ttl_seconds * 1000 / 3).unwrap_or(1000);
                        let timeout = Duration::from_millis(client.rng.between(100, third));
                        wait_for_deletion(client, &process, &claim, &before, timeout).await;
                    }
                }
                if !self.renew(client).await {
                    return None;
                }
            }
        }
        None
    }

    /// Whether the client leaves its call now, which it does only in the fault phase.
    fn abandons(&mut self, client: &Client) -> bool {
        client.is_active() && self.impatience.permille(150)
    }
}

/// Asks for the position of a key that the client has given up. Waiting clients hardly ever lose theirs.
fn look_back(client: &Client, claim: &LockKey) {
    let process = client.cluster.process(client.member);
    if let Some(process) =
        process.filter(|it| it.published.borrow().view.revision() >= claim.revision)
    {
        position(client, &process, claim);
    }
}

/// The position of a key in the queue, as a member sees it.
fn position(client: &Client, process: &Process, claim: &LockKey) -> QueuePosition {
    let view = process.published.borrow().view.clone();
    let position = claim.place(&view, &mut Work::at_most(u64::MAX));
    let position = position.expect("the newest revision can be read");
    client.cluster.trace.detail(format_args!(
        "client {} finds its lock key {}@{} on m{} at revision {}: {position:?}",
        client.number,
        claim.key.escape_ascii(),
        claim.revision,
        process.id,
        view.revision()
    ));
    client
        .cluster
        .position_reports
        .borrow_mut()
        .push(PositionReport {
            client: client.number,
            claim: claim.clone(),
            at: view.revision(),
            position: position.clone(),
        });
    position
}

/// Waits on a member until the key before or the client's own is deleted, at most until the timeout.
async fn wait_for_deletion(
    client: &Client,
    process: &Rc<Process>,
    claim: &LockKey,
    before: &[u8],
    limit: Duration,
) {
    let from = process.published.borrow().view.revision() + 1;
    let mut watch = WatchClient::open(client, process);
    for request in claim.watches(before, from) {
        watch.create(&request);
    }
    let deleted = async {
        while let Ok(response) = watch.next().await {
            if let Content::Events(_) | Content::Compacted { .. } = response.content {
                return;
            }
        }
    };
    // In either case the position has to be read again.
    let _ = timeout(limit, deleted).await;
    watch.close();
}

/// Owns the lock for a while and writes under it, and then releases it in one way or another.
async fn hold_lock(client: &mut Client, session: &mut Session, name: &[u8], claim: LockKey) {
    let ownership = {
        let ordinal = client.cluster.trace.tell(
            None,
            Kind::Owns(claim.revision),
            format_args!(
                "client {} owns {} with revision {}",
                client.number,
                name.escape_ascii(),
                claim.revision
            ),
        );
        let mut ownerships = client.cluster.ownerships.borrow_mut();
        ownerships.push(Ownership {
            client: client.number,
            claim: claim.clone(),
            since: client.cluster.moment(ordinal),
            until: None,
        });
        ownerships.len() - 1
    };
    for _ in 0..client.rng.between(0, 6) {
        client.pause().await;
        if !client.is_active() || now() >= session.alive_until {
            return;
        }
        let word = client.unique_word();
        let marked = Op::PutAsOwner {
            claim: claim.key.clone(),
            revision: claim.revision,
            key: [MARKS, &name[PREFIX.len()..]].concat(),
            value: mark(&claim, &word),
        };
        if let Ending::Wrote(CommandResponse::Txn(response)) = client.perform(marked).await
            && !response.succeeded
        {
            break;
        }
        if !session.renew(client).await {
            break;
        }
    }
    client.cluster.ownerships.borrow_mut()[ownership].until = Some(now());
    if !client.is_active() {
        return;
    }
    if client.rng.permille(600) {
        let withdraw = Op::Resign {
            claim: claim.key,
            revision: claim.revision,
        };
        client.perform(withdraw).await;
    } else {
        maybe_revoke(client, session).await;
    }
}

/// Sometimes revokes the lease. Otherwise it expires.
async fn maybe_revoke(client: &mut Client, session: &Session) {
    if client.is_active() && client.rng.permille(300) {
        client.perform(Op::Revoke { id: session.lease }).await;
    }
}

fn name(place: usize) -> Vec<u8> {
    [PREFIX, NAMES[place]].concat()
}

const NAMES: [&[u8]; 2] = [b"lock", b"seat"];
/// Longer than the leases of a whole queue take to expire.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(40);
/// Time for several attempts of a cleanup, and a TTL that is well beyond it.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(15);
const LONG_TTL_SECONDS: i64 = 25;
