//! `metastore drain`.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use metastore_proto::metastorepb::drain_request::Action;
use metastore_proto::metastorepb::{DrainRequest, DrainResponse, RebalanceResponse};
use tokio::time::{Instant, sleep, timeout_at};

use super::client::{CallError, Client, ClusterFlags, RETRY_PAUSE};
use super::{positive_duration, text};

/// The time between two rounds of a rebalance, in which the clients that were sent away come back.
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// A rebalance gives up after so many rounds in which the member has gained nothing.
const IDLE_ROUNDS_MAX: u32 = 8;

/// Prepare the stop of one member: hand over leadership, send its clients to the others, and wait for that
#[derive(clap::Args)]
pub(super) struct Drain {
    /// After the restart, or instead of it: wait until the member serves, and spread the clients over all members
    #[arg(long)]
    undo: bool,
    /// Drain although the others have no quorum without this member
    #[arg(long, conflicts_with = "undo")]
    force: bool,
    /// Close the connections at random times within this
    #[arg(long, default_value = "2s", value_parser = positive_duration)]
    jitter: Duration,
    /// Fail after so long. The member stays draining
    #[arg(long, default_value = "60s", value_parser = positive_duration)]
    timeout: Duration,
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Drain {
    pub(super) async fn run(self) -> Result<()> {
        ensure!(
            !self.cluster.endpoints.contains(','),
            "give the one member that is meant, with --endpoints"
        );
        let client = Client::new(&self.cluster.endpoints, &self.cluster.credentials)?;
        let deadline = Instant::now() + self.timeout;
        match self.undo {
            true => self.undo(&client, deadline).await,
            false => self.drain(&client, deadline).await,
        }
    }

    async fn drain(&self, client: &Client, deadline: Instant) -> Result<()> {
        let mut state = self.ask(client, Action::Begin, deadline).await?;
        let name = text::name(&state.member);
        say!("{name} is draining.");
        loop {
            ensure!(
                state.is_draining,
                "somebody has ended the drain of {name}, or has restarted it"
            );
            if state.dependents.is_empty() {
                say!("Nothing depends on {name} any more. It can be stopped.");
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "this still depends on {name}: {}. Such clients wait for a lock, read nothing, or keep coming back. \
                 Stop the member nevertheless, or run `metastore drain --undo`",
                state.dependents.join("; ")
            );
            sleep(RETRY_PAUSE).await;
            state = self.ask(client, Action::Get, deadline).await?;
        }
    }

    async fn undo(&self, client: &Client, deadline: Instant) -> Result<()> {
        let name = self.ask(client, Action::End, deadline).await?.member;
        let shown = text::name(&name);
        let (mut most, mut idle_rounds) = (None, 0);
        loop {
            let round: RebalanceResponse = client.call("Admin/Rebalance", &()).await?;
            let own = round.members.iter().find(|it| it.name == name);
            let load = own.map(|it| it.streams + it.connections);
            idle_rounds = if load > most || load.is_none() {
                0
            } else {
                idle_rounds + 1
            };
            most = most.max(load);
            let is_late = Instant::now() >= deadline;
            match own {
                None if is_late => {
                    bail!("{shown} is a learner, or has not caught up with its cluster")
                }
                Some(_) if round.closed == 0 || idle_rounds == IDLE_ROUNDS_MAX || is_late => {
                    let loads = round.members.iter().map(|it| {
                        [
                            text::name(&it.name),
                            it.connections.to_string(),
                            it.streams.to_string(),
                        ]
                    });
                    say!(
                        "{shown} serves.\n{}",
                        text::table(["MEMBER", "CONNECTIONS ", "STREAMS "], loads).join("\n")
                    );
                    if round.closed > 0 {
                        say!("The other clients do not come over. Do they all know its URL?");
                    }
                    return Ok(());
                }
                _ => sleep(ROUND_PAUSE).await,
            }
        }
    }

    /// Repeats the call while the member is unavailable. One that is down is waited for only after its restart.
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
        // The last answer may take a moment beyond the deadline.
        let last_call = deadline + 5 * ROUND_PAUSE;
        let mut has_said = false;
        loop {
            match timeout_at(last_call, client.call_once("Admin/Drain", &request)).await {
                Ok(Err(error)) if is_repeated(&error) && Instant::now() < deadline => {
                    if !std::mem::replace(&mut has_said, true) && !error.is_refused() {
                        eprintln!("Trying again. {error}");
                    }
                    sleep(RETRY_PAUSE).await
                }
                Ok(result) => return Ok(result?),
                Err(_) => bail!("{} does not answer", client.endpoint()),
            }
        }
    }
}
