//! `metastore chart-hook`: runs before Helm applies an upgrade or a rollback of `contrib/chart`.
//!
//! Kubernetes deletes pods as soon as a StatefulSet shrinks, and a hook of a pod can only delay that. So this job makes the new
//! list take effect while all pods still run. If it fails, Helm applies nothing.
//!
//! The hook removes nobody. It writes the list that Helm is about to write, and the leader removes members by its usual rules.

mod kubernetes;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures_util::future::join_all;
use metastore_client::{CallError, Client, RETRY_PAUSE};
use metastore_core::api::join::MemberList;
use metastore_proto::metastorepb::drain_request::Action;
use metastore_proto::metastorepb::{DrainRequest, MemberStatus, OverviewRequest, OverviewResponse};
use metastore_server::tooling::{is_working_voter, probe_read};
use tokio::time::{Instant, sleep, timeout};

use self::kubernetes::Release;
use super::connection::Credentials;
use super::{positive_duration, until_signal};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// How long the clients of a leaving member get to move, and the period over which they are asked to.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
const DRAIN_JITTER_MILLIS: u32 = 2000;

/// How long a cluster gets to show that it still has a quorum. That is several elections.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the readiness probes of the chart take to notice that there is no quorum.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// Prepare the members for an upgrade or a rollback of the Helm chart, which runs this command in a job
#[derive(clap::Args)]
pub(super) struct ChartHook {
    /// What Helm is about to do
    #[arg(value_enum)]
    step: Step,
    /// The name of the StatefulSet and of its ConfigMap
    #[arg(long)]
    name: String,
    /// The members whose pods will run, with name=url on each line as in the ConfigMap
    #[arg(long)]
    members: String,
    /// The client URL of a member, with {} for the name of its pod
    #[arg(long)]
    client_url: String,
    /// How long to wait for the members that stay, and then again for the removal of the others
    #[arg(long, default_value = "90s", value_parser = positive_duration)]
    timeout: Duration,
    #[command(flatten)]
    credentials: Credentials,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Step {
    /// Run one pod for each of the members
    Scale,
    /// Stop the other pods, to force a member or to restore a backup
    Recover,
    /// Roll back to a revision that has a recovery value
    RepeatRecovery,
}

impl ChartHook {
    pub(super) async fn run(self) -> Result<()> {
        // Helm 4.2 marks an upgrade as failed when its hook fails, but not a rollback.
        self.prepare().await.map_err(|error| {
            anyhow!(
                "{error:#}.\nIf this was a rollback, Helm refuses upgrades until you roll back to the revision that `helm history` \
                 calls deployed"
            )
        })
    }

    async fn prepare(&self) -> Result<()> {
        ensure!(
            self.step != Step::RepeatRecovery,
            "that revision has a recovery value, and repeating a recovery can lose writes. Nothing was changed. Choose another \
             revision from `helm history`, or set the value again with `helm upgrade`"
        );
        let release = Release::connect(&self.name)?;
        // Tools that only render the chart run its hooks before the first install too.
        let Some((before, replicas)) = release.members().await? else {
            return Ok(());
        };
        // The ConfigMap alone is not enough, because an earlier hook may have been killed after it had changed that.
        let mut pods = names(&before);
        pods.extend(release.pods().await?.into_keys());
        // A force that has not taken effect must not become a way to drop pods. Those that stay may all be empty.
        pods.extend(replicas.into_iter().filter(|_| self.step == Step::Scale));
        let leaving = &pods - &names(&self.members);
        match self.step {
            Step::Recover if leaving.is_empty() => Ok(()),
            Step::Recover => until_signal(self.refuse_with_quorum(&release, &pods)).await,
            _ if leaving.is_empty() && before == self.members => Ok(()),
            // This must work without a quorum, because more pods may be the way back to one.
            _ if leaving.is_empty() => release.set_members(&before, &self.members).await,
            _ => self.shrink(&release, &before, &leaving).await,
        }
    }

    /// A failed read alone would be no evidence, because the password may be wrong. A probe needs none, but its result may be old.
    async fn refuse_with_quorum(&self, release: &Release, pods: &BTreeSet<String>) -> Result<()> {
        const REFUSAL: &str = "the cluster has a quorum, and a recovery gives up writes. Nothing was changed. To replace a volume, \
                               delete its claim and its pod. To recover anyway, add --no-hooks";
        let clients = self.clients(pods)?;
        let found = retry(QUORUM_TIMEOUT, async || overview(&clients).await).await;
        ensure!(found.is_err(), REFUSAL);
        let none_is_ready = async || match release.pods().await?.into_iter().find(|it| it.1) {
            Some((name, _)) => bail!("{name} is ready"),
            None => Ok(()),
        };
        retry(PROBE_TIMEOUT, none_is_ready).await.context(REFUSAL)
    }

    async fn shrink(
        &self,
        release: &Release,
        before: &str,
        leaving: &BTreeSet<String>,
    ) -> Result<()> {
        let staying = names(&self.members);
        let clients = self.clients(staying.iter().chain(leaving))?;
        let check = async || check_staying(&overview(&clients).await?, &staying);
        if let Err(error) = until_signal(retry(self.timeout, check)).await {
            let advice = match is_denied(&error) {
                true => "Set auth.rootPasswordSecret to a secret with the present password of root",
                false => {
                    "Pods can leave only while all that stay are working voters, so fix that first. If the cluster has never \
                     started, add --no-hooks"
                }
            };
            bail!("{error:#}. Nothing was changed. {advice}");
        }
        let leaving = &clients[staying.len()..];
        let removed = until_signal(async {
            // A removal would break the calls of their clients.
            join_all(leaving.iter().map(|it| drain(it))).await;
            release.set_members(before, &self.members).await?;
            retry(self.timeout, async || {
                release.refresh_volumes().await?;
                check_removed(&overview(&clients).await?, &staying)
            })
            .await
        });
        let Err(error) = removed.await else {
            say!(
                "Only {} are members now.",
                Vec::from_iter(staying).join(", ")
            );
            return Ok(());
        };
        // The pods will stay, so those that were removed already must join again.
        let restored = release.set_members(&self.members, before).await;
        let undo = DrainRequest {
            action: Action::End.into(),
            ..DrainRequest::default()
        };
        join_all(leaving.iter().map(|it| it.call_within(CALL_TIMEOUT, &undo))).await;
        restored.with_context(|| format!("{error:#}; and the former list cannot be restored"))?;
        bail!(
            "{error:#}. No pod was stopped, and the former list is in place. See `metastore status`"
        )
    }

    fn clients<'a>(&self, pods: impl IntoIterator<Item = &'a String>) -> Result<Vec<Rc<Client>>> {
        let urls = pods.into_iter().map(|it| self.client_url.replace("{}", it));
        urls.map(|it| self.credentials.client(&it)).collect()
    }
}

/// The names in the text of a ConfigMap.
fn names(text: &str) -> BTreeSet<String> {
    let list = Vec::from_iter(text.split_whitespace()).join(",");
    MemberList(&list)
        .names()
        .into_iter()
        .map(Into::into)
        .collect()
}

/// Whether a member has answered that it will not serve this client.
fn is_denied(error: &anyhow::Error) -> bool {
    let call = error.downcast_ref::<CallError>();
    call.is_some_and(|it| !it.is_transient())
}

/// Repeats `attempt` until it succeeds or is denied, and returns its last error after `limit`.
async fn retry<T>(limit: Duration, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    let (deadline, mut said) = (Instant::now() + limit, String::new());
    loop {
        let reason = match attempt().await {
            Err(error) if is_denied(&error) => return Err(error),
            Err(error) if Instant::now() < deadline => error.to_string(),
            result => return result,
        };
        if reason != said {
            eprintln!("Waiting: {reason}");
            said = reason;
        }
        sleep(ROUND_PAUSE).await;
    }
}

/// The cluster as the first member sees it that has just served a linearizable read. Another one may lack the newest members.
async fn overview(clients: &[Rc<Client>]) -> Result<OverviewResponse> {
    let read = probe_read();
    let asked = clients.iter().map(|client| {
        Box::pin(async {
            client.call_within(CALL_TIMEOUT, &read).await?;
            client.call_within(CALL_TIMEOUT, &OverviewRequest {}).await
        })
    });
    let first = futures_util::future::select_ok(asked).await;
    Ok(first.context("no member serves a linearizable read")?.0)
}

/// Fails if a member would leave while a pod that stays cannot take its part in the quorum.
fn check_staying(cluster: &OverviewResponse, staying: &BTreeSet<String>) -> Result<()> {
    // Pods that have never become voters can always go.
    let is_leaving_voter = |it: &MemberStatus| !it.is_learner && !staying.contains(&it.name);
    if !cluster.members.iter().any(is_leaving_voter) {
        return Ok(());
    }
    for name in staying {
        let works = |it: &MemberStatus| it.name == *name && is_working_voter(it) && !it.is_draining;
        ensure!(
            cluster.members.iter().any(works),
            "{name} is not a working voter"
        );
    }
    Ok(())
}

/// Fails while a leaving pod is a member, or could still become one.
fn check_removed(cluster: &OverviewResponse, staying: &BTreeSet<String>) -> Result<()> {
    ensure!(
        cluster.desired_members.iter().eq(staying),
        "most members have yet to read the new list"
    );
    for member in &cluster.members {
        let name = &member.name;
        ensure!(staying.contains(name), "the leader has not removed {name}");
        ensure!(
            member.list_problem.is_empty(),
            "the list of {name} {}",
            member.list_problem
        );
    }
    Ok(())
}

/// Moves clients and leadership away from a member, as far as that works in time. It goes on voting.
async fn drain(client: &Client) {
    let request = DrainRequest {
        action: Action::Begin.into(),
        force: true,
        jitter_millis: DRAIN_JITTER_MILLIS,
    };
    let has_dependents = async || {
        let state = client.call_once(&request).await;
        state.is_ok_and(|it| !it.dependents.is_empty())
    };
    let drained = async {
        while has_dependents().await {
            sleep(RETRY_PAUSE).await;
        }
    };
    let _ = timeout(DRAIN_TIMEOUT, drained).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(count: usize) -> OverviewResponse {
        let member = |number| MemberStatus {
            name: format!("m{number}"),
            leader: 1,
            ..MemberStatus::default()
        };
        let members = Vec::from_iter((0..count).map(member));
        OverviewResponse {
            desired_members: members.iter().map(|it| it.name.clone()).collect(),
            members,
            ..OverviewResponse::default()
        }
    }

    #[test]
    fn voters_leave_only_while_all_pods_that_stay_are_working_voters() {
        let staying = names("m0=a\nm1=b\n");
        check_staying(&cluster(3), &staying).unwrap();
        let faults: [fn(&mut MemberStatus); 4] = [
            |it| it.error = "it does not answer".into(),
            |it| it.is_learner = true,
            |it| it.is_draining = true,
            |it| it.name = "m7".into(),
        ];
        for fault in faults {
            let mut three = cluster(3);
            fault(&mut three.members[1]);
            check_staying(&three, &staying).unwrap_err();
        }
        let mut three = cluster(3);
        (three.members[1].is_corrupt, three.members[2].is_learner) = (true, true);
        check_staying(&three, &staying).unwrap();
    }

    #[test]
    fn pods_may_stop_only_when_they_are_neither_members_nor_desired() {
        let staying = names("m0=a\nm1=b\n");
        check_removed(&cluster(2), &staying).unwrap();
        for (members, desired) in [(3, 2), (2, 3)] {
            let mut mixed = cluster(members);
            mixed.desired_members = cluster(desired).desired_members;
            check_removed(&mixed, &staying).unwrap_err();
        }
    }
}
