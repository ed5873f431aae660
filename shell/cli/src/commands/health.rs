//! `metastore status`: prints the members and the console's diagnoses, with an exit code for health checks.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use indicatif::BinaryBytes;
use metastore_proto::metastorepb::{MemberStatus, OverviewRequest, OverviewResponse, Problem};
use metastore_server::tooling::probe_read;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::connection::ClusterFlags;
use super::{positive_duration, text};

/// Print the health of the cluster and what is wrong with it
///
/// Unlike other commands, it asks every endpoint, and each of those asks the members that it knows. The exit code is 1 if no member answers, a linearizable read fails, or there is a critical problem.
#[derive(clap::Args)]
pub(super) struct Health {
    /// The output format
    #[arg(long, short = 'w', default_value = "simple", value_parser = ["simple", "json"])]
    write_out: String,
    /// Also exit with 1 if there is a warning, such as a member that is down
    #[arg(long)]
    strict: bool,
    /// How long each endpoint may take to answer
    #[arg(long, default_value = "5s", value_parser = positive_duration)]
    timeout: Duration,
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Health {
    pub(super) async fn run(self) -> Result<()> {
        let endpoints = self.cluster.endpoints.split(',');
        let results = join_all(endpoints.map(async |it| (it, self.ask(it).await))).await;
        let overview = merge(results);
        let health = match overview.problems.iter().map(|it| it.is_critical).max() {
            _ if overview.header.is_none() => "unknown",
            None => "healthy",
            Some(false) => "degraded",
            Some(true) => "unhealthy",
        };
        match self.write_out.as_str() {
            "json" => say!("{}", to_json(health, &overview)),
            _ => print(health, &overview),
        }
        let fails = overview
            .problems
            .iter()
            .any(|it| it.is_critical || self.strict);
        ensure!(!fails, "the health check has failed");
        Ok(())
    }

    async fn ask(&self, endpoint: &str) -> Result<OverviewResponse> {
        let client = self.cluster.credentials.client(endpoint)?;
        let read = probe_read();
        let (overview, read) = tokio::join!(
            timeout(self.timeout, client.call_once(&OverviewRequest {})),
            client.call_within(self.timeout, &read)
        );
        let mut overview = overview
            .ok()
            .with_context(|| format!("{endpoint} does not answer"))??;
        if let Err(error) = read
            && !overview.problems.iter().any(|it| it.is_critical)
        {
            overview.problems.insert(
                0,
                critical(
                    format!("A linearizable read has failed: {error}."),
                    "Read the log of that member.",
                ),
            );
        }
        Ok(overview)
    }
}

/// The first overview, with what the others add to it.
fn merge(results: Vec<(&str, Result<OverviewResponse>)>) -> OverviewResponse {
    let (mut answers, mut errors) = (Vec::new(), Vec::new());
    for (endpoint, result) in results {
        match result {
            Ok(overview) => answers.push((endpoint, overview)),
            Err(error) => errors.push(critical(
                format!("Cannot get the status: {error:#}."),
                "Check the endpoint and the credentials. A member that has yet to join serves no clients, and its log says why.",
            )),
        }
    }
    let Some(((first_endpoint, first), others)) = answers.split_first() else {
        return OverviewResponse {
            problems: errors,
            ..OverviewResponse::default()
        };
    };
    let mut problems = Vec::new();
    for (endpoint, other) in others.iter().filter(|it| is_other_cluster(first, &it.1)) {
        problems.push(critical(
            format!("{first_endpoint} and {endpoint} belong to different clusters, or to copies of one, so they do not serve the same data."),
            "If that is intended, never give a client both endpoints. Otherwise run this command for each endpoint alone, and follow its advice for the cluster that you do not want.",
        ));
        let members = other.members.iter();
        problems.extend(members.flat_map(|it| &it.problems).cloned());
    }
    // A member that is down has a problem of its own.
    if first.members.iter().all(|it| it.error.is_empty()) {
        problems.extend(errors.into_iter().map(|it| Problem {
            is_critical: false,
            ..it
        }));
    }
    let mut merged = first.clone();
    let mut seen = BTreeSet::from_iter(first.problems.iter().map(|it| it.what.clone()));
    problems.retain(|it| seen.insert(it.what.clone()));
    merged.problems.splice(..0, problems);
    merged.problems.sort_by_key(|it| !it.is_critical);
    merged
}

/// Whether two members have different cluster ids or histories, know one member by different processes, or have different
/// leaders of different members.
fn is_other_cluster(one: &OverviewResponse, other: &OverviewResponse) -> bool {
    let differ = |one: u64, other: u64| one != other && one != 0 && other != 0;
    let describe = |overview: &OverviewResponse| {
        let header = overview.header.unwrap_or_default();
        let mut members = overview.members.iter();
        let own = members.find(|it| it.id == header.member_id);
        let (history, leader) = own.map_or((0, 0), |it| (it.history_id, it.leader));
        (header.cluster_id, history, leader)
    };
    let (cluster, history, leader) = describe(one);
    let (other_cluster, other_history, other_leader) = describe(other);
    let has_twin = |member: &MemberStatus| {
        let mut twins = other.members.iter().filter(|it| it.id == member.id);
        twins.any(|it| differ(it.process_id, member.process_id))
    };
    let ids = |it: &OverviewResponse| BTreeSet::from_iter(it.members.iter().map(|it| it.id));
    cluster != other_cluster
        || differ(history, other_history)
        || differ(leader, other_leader) && ids(one) != ids(other)
        || one.members.iter().any(has_twin)
}

fn critical(what: String, remedy: &str) -> Problem {
    Problem {
        is_critical: true,
        what,
        remedy: remedy.into(),
    }
}

fn role(member: &MemberStatus) -> &'static str {
    match member.leader {
        _ if member.is_learner => "learner",
        _ if !member.error.is_empty() => "unreachable",
        _ if member.is_fenced => "fenced",
        _ if member.has_dropped_out => "dropped out",
        0 => "leaderless",
        leader if leader == member.id => "leader",
        _ => "follower",
    }
}

fn severity(problem: &Problem) -> &'static str {
    if problem.is_critical {
        "critical"
    } else {
        "warning"
    }
}

fn print(health: &str, overview: &OverviewResponse) {
    say!("Health: {health}");
    let rows = overview.members.iter().map(|it| {
        let known = |text: String| {
            if it.error.is_empty() {
                text
            } else {
                "-".into()
            }
        };
        [
            text::name(&it.name),
            format!("{:x}", it.id),
            role(it).into(),
            known(it.lag.to_string()),
            known(BinaryBytes(it.bytes_in_use).to_string()),
        ]
    });
    if !overview.members.is_empty() {
        say!(
            "{}",
            text::table(["MEMBER", "ID", "ROLE", "LAG ", "SIZE "], rows).join("\n")
        );
    }
    for problem in &overview.problems {
        say!(
            "{}: {}\n  {}",
            severity(problem),
            problem.what.replace(char::is_control, " "),
            problem.remedy
        );
    }
}

/// Ids are hexadecimal strings, because many JSON parsers round numbers of 64 bits.
fn to_json(health: &str, overview: &OverviewResponse) -> Value {
    let members = overview.members.iter().map(|it| {
        let known = |number: u64| it.error.is_empty().then_some(number);
        json!({"name": it.name, "id": format!("{:x}", it.id), "role": role(it), "sickness": it.sickness, "is_closed": it.is_closed, "lag": known(it.lag), "bytes_in_use": known(it.bytes_in_use)})
    });
    let problems = overview
        .problems
        .iter()
        .map(|it| json!({"severity": severity(it), "what": it.what, "remedy": it.remedy}));
    let events = overview
        .membership_events
        .iter()
        .map(|it| json!({"unix_millis": it.unix_millis, "what": it.what}));
    json!({
        "health": health,
        "cluster_id": overview.header.map(|it| format!("{:x}", it.cluster_id)),
        "revision": overview.header.map(|it| it.revision),
        "members": Value::from_iter(members),
        "problems": Value::from_iter(problems),
        "desired_members": overview.desired_members,
        "membership_events": Value::from_iter(events),
    })
}
