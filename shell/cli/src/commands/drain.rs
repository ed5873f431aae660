//! `metastore drain`: moves leadership and clients away from a member, and rebalances the clients afterwards.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use metastore_client::{CallError, Client, ErrorKind, RETRY_PAUSE};
use metastore_proto::etcdserverpb::MemberListRequest;
use metastore_proto::metastorepb::drain_request::Action;
use metastore_proto::metastorepb::{
    DrainRequest, DrainResponse, RebalanceRequest, RebalanceResponse,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::connection::ClusterFlags;
use super::{positive_duration, text};

/// The pause between two rounds of rebalancing, during which the disconnected clients reconnect.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Longer than an election takes.
const LEADERLESS_MAX: Duration = Duration::from_secs(5);

/// Rebalancing stops after this many consecutive rounds in which the member gained no clients.
const IDLE_ROUNDS_MAX: u32 = 8;
/// The same while no client has come back by itself, and no connection has been closed.
const EMPTY_ROUNDS_MAX: u32 = 4;

/// Prepare a member for shutdown by moving its leadership and its clients to the others
#[derive(clap::Args)]
pub(super) struct Drain {
    /// End the drain, with or without a restart: wait until the member serves, then spread the clients over all members
    #[arg(long)]
    undo: bool,
    /// Drain even if the other members have no quorum without this one
    #[arg(long, conflicts_with = "undo")]
    force: bool,
    /// Wait until the other members have a quorum without this one. This is for hooks, after which the member stops anyway
    #[arg(long, conflicts_with_all = ["undo", "force"])]
    wait: bool,
    /// Close each client connection at a random time within this period
    #[arg(long, default_value = "2s", value_parser = positive_duration)]
    jitter: Duration,
    /// Give up after this long. The member keeps draining
    #[arg(long, default_value = "60s", value_parser = positive_duration)]
    timeout: Duration,
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Drain {
    pub(super) async fn run(self) -> Result<()> {
        ensure!(
            !self.cluster.endpoints.contains(','),
            "--endpoints must name exactly one member"
        );
        let client = self.cluster.credentials.client(&self.cluster.endpoints)?;
        let deadline = Instant::now() + self.timeout;
        if self.undo {
            self.undo(&client, deadline).await
        } else if self.wait {
            // Without a quorum, a login can only time out.
            tokio::select! {
                result = self.drain_when_possible(&client, deadline) => result,
                () = lost_leader(&client) => bail!("{} has no leader, so there is no quorum to wait for", client.endpoint()),
            }
        } else {
            self.drain(&client, deadline).await
        }
    }

    async fn drain_when_possible(&self, client: &Client, deadline: Instant) -> Result<()> {
        let mut last_reason = String::new();
        loop {
            let Err(error) = self.drain(client, deadline).await else {
                return Ok(());
            };
            let refusal = match error.downcast_ref::<CallError>() {
                Some(it) if it.is_refused() => {
                    say!("{} serves no clients.", client.endpoint());
                    return Ok(());
                }
                Some(it) if it.kind() == ErrorKind::EndsQuorum => it.message(),
                _ => return Err(error),
            };
            // Of one or two voters, the others are never a quorum.
            let members = client.call(&MemberListRequest::default()).await?.members;
            let voters = members.iter().filter(|it| !it.is_learner).count();
            if voters < 3 || Instant::now() >= deadline {
                return Err(error);
            }
            if last_reason != refusal {
                last_reason = refusal.to_owned();
                eprintln!("Waiting, because {refusal}");
            }
            // Two members that have begun to drain at once would wait for each other. Random pauses let one go first.
            self.ask(client, Action::End, deadline).await?;
            let random = RandomState::new().hash_one(()) % 10;
            sleep(RETRY_PAUSE * (1 + random as u32)).await;
        }
    }

    async fn drain(&self, client: &Client, deadline: Instant) -> Result<()> {
        let mut state = self.ask(client, Action::Begin, deadline).await?;
        let name = text::name(&state.member);
        say!("{name} is draining.");
        loop {
            ensure!(
                state.is_draining,
                "{name} is no longer draining: the drain was undone, or the member restarted"
            );
            if state.dependents.is_empty() {
                say!("Nothing depends on {name} any more. It can be stopped.");
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "this still depends on {name}: {}. Such clients usually wait for a lock, have stopped reading, or keep reconnecting. \
                 Stop the member anyway, or run `metastore drain --undo`",
                state.dependents.join("; ")
            );
            sleep(RETRY_PAUSE).await;
            // Beginning again fails if the others have lost their quorum.
            let action = if self.wait {
                Action::Begin
            } else {
                Action::Get
            };
            state = self.ask(client, action, deadline).await?;
        }
    }

    async fn undo(&self, client: &Client, deadline: Instant) -> Result<()> {
        let name = self.ask(client, Action::End, deadline).await?.member;
        let shown = text::name(&name);
        let mut round = rebalance(client, &name, true, deadline).await?;
        if !round.is_balanced {
            round = rebalance(client, &name, false, deadline).await?;
        }
        let loads = round.members.iter().map(|it| {
            [
                text::name(&it.name),
                it.connections.to_string(),
                it.streams.to_string(),
                it.calls_per_second.to_string(),
            ]
        });
        let table = text::table(["MEMBER", "CONNECTIONS ", "STREAMS ", "CALLS/S "], loads);
        say!("{shown} serves clients again.\n{}", table.join("\n"));
        if !round.is_balanced {
            say!(
                "The other clients are not moving to {shown}. Check that they all have its URL, and try again later."
            );
        }
        Ok(())
    }

    /// Retries the call while the member is unavailable. Only `--undo` waits for a member that is down.
    async fn ask(
        &self,
        client: &Client,
        action: Action,
        deadline: Instant,
    ) -> Result<DrainResponse> {
        let request = DrainRequest {
            action: action.into(),
            force: self.force,
            jitter_millis: self.jitter.as_millis().try_into().unwrap_or(u32::MAX),
        };
        let is_repeated =
            |error: &CallError| error.is_transient() && (self.undo || !error.is_refused());
        // The last call may finish a little after the deadline.
        let last_call = deadline + 5 * ROUND_PAUSE;
        let mut has_said = false;
        loop {
            match timeout_at(last_call, client.call_once(&request)).await {
                Ok(Err(error)) if is_repeated(&error) && Instant::now() < deadline => {
                    if !std::mem::replace(&mut has_said, true) && !error.is_refused() {
                        eprintln!("Trying again. {error}");
                    }
                    sleep(RETRY_PAUSE).await
                }
                Ok(result) => return Ok(result?),
                Err(_) => bail!("{} does not respond", client.endpoint()),
            }
        }
    }
}

/// Resolves when the member has said for [`LEADERLESS_MAX`] that it has no leader. Its metrics need no login.
async fn lost_leader(client: &Client) {
    let mut since = Instant::now();
    while since.elapsed() < LEADERLESS_MAX {
        let metrics = client.metrics().await.unwrap_or_default();
        if !metrics.lines().any(|it| it == "etcd_server_has_leader 0") {
            since = Instant::now();
        }
        sleep(ROUND_PAUSE).await;
    }
}

/// Runs rounds until the load is even, or until the member with this name stops gaining any. Returns the last round.
async fn rebalance(
    client: &Client,
    name: &str,
    keep_connections: bool,
    deadline: Instant,
) -> Result<RebalanceResponse> {
    let (mut most, mut idle_rounds, mut settled_streams) = (0, 0, 0);
    loop {
        let round = client.call(&RebalanceRequest { keep_connections }).await?;
        let is_late = Instant::now() >= deadline;
        if let Some(own) = round.members.iter().find(|it| it.name == name) {
            let load = own.streams + own.connections;
            idle_rounds = if load > most { 0 } else { idle_rounds + 1 };
            most = most.max(load);
            // Streams that were ended and have not been reopened yet would make any cluster look even.
            let streams: u64 = round.members.iter().map(|it| it.streams).sum();
            settled_streams = settled_streams.max(streams - streams / 10);
            let is_done = round.is_balanced || !keep_connections && round.closed == 0;
            let patience = if keep_connections && most == 0 {
                EMPTY_ROUNDS_MAX
            } else {
                IDLE_ROUNDS_MAX
            };
            if is_done && streams >= settled_streams || idle_rounds >= patience || is_late {
                return Ok(round);
            }
        }
        ensure!(
            !is_late,
            "{} is a learner, or has not caught up with its cluster",
            text::name(name)
        );
        sleep(ROUND_PAUSE).await;
    }
}
