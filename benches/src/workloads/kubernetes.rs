//! Emulates a Kubernetes cluster by sending the requests that its API servers would send. `benches/RESULTS.md`
//! describes the model.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use crate::client::http2::WINDOW_BYTES_MAX;
use crate::client::pool::ConnectionPool;
use crate::client::session::run_session;
use crate::client::status::Failure;
use crate::measurement::{Counts, Meter, Tally};

use model::{Model, Resource};
use session::ClusterSession;
use trial::{Latencies, Trial};

pub(crate) mod model;
mod requests;
pub(crate) mod search;
mod session;
mod setup;
pub(crate) mod trial;
mod watchers;

/// How to run one trial.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    /// Endpoints, assigned to the API servers in turn; at least one.
    pub(crate) endpoints: Vec<SocketAddr>,
    /// The processes whose processor time and memory are read.
    pub(crate) server_pids: Vec<u32>,
    pub(crate) model: Model,
    pub(crate) warmup: Duration,
    pub(crate) duration: Duration,
    /// Every p99 must stay below this.
    pub(crate) p99_max: Duration,
    /// Whether to compact. Compaction affects the whole store.
    pub(crate) compacts: bool,
    /// Whether to remove the keys and leases afterwards.
    pub(crate) cleans_up: bool,
}

impl Plan {
    fn endpoint(&self, api_server: usize) -> SocketAddr {
        self.endpoints[api_server % self.endpoints.len()]
    }
}

/// Stores the cluster's objects, lists them, and then runs the load.
pub(crate) fn run(plan: &Plan) -> io::Result<Trial> {
    let mut leases = Vec::new();
    let trial = match setup::prepare(plan) {
        Ok(stored) => play(plan, stored, &mut leases),
        Err(failure) => not_started(plan, failure),
    };
    if plan.cleans_up
        && let Err(failure) = setup::clean_up(plan, &leases)
    {
        eprintln!("keys may be left under {}: {failure}", model::PREFIX);
    }
    trial
}

/// Sets `leases` to those that were granted.
fn play(plan: &Plan, stored: setup::Stored, leases: &mut Vec<i64>) -> io::Result<Trial> {
    let connections: Vec<_> = (0..plan.model.api_servers)
        .flat_map(|api_server| Resource::ALL.map(|_| (plan.endpoint(api_server), WINDOW_BYTES_MAX)))
        .collect();
    let mut pool = ConnectionPool::connect_all(&connections, TIMEOUT, &mut Vec::new())?;
    let mut session = ClusterSession::start(plan, stored, &mut pool)?;
    let outcome = run_session(&mut pool, &mut session, TIMEOUT);
    leases.append(&mut session.granted);
    outcome?;
    session.finish()
}

fn not_started(plan: &Plan, failure: Failure) -> io::Result<Trial> {
    let meter = Meter::begin(None)?;
    let mut tally = Tally::new(meter.start);
    tally.fail(failure);
    let measurement = meter.end(tally, Counts::REQUESTS)?;
    Ok(Trial::evaluate(plan, measurement, &Latencies::new()))
}

/// For connecting, and for each call before and after a trial.
const TIMEOUT: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests;
