//! Finds the largest cluster that passes: doubles the size until a trial fails, then bisects.

use std::{fmt, io};

use serde_json::json;

use super::trial::{Limit, Trial};
use crate::measurement::report::Report;

/// The trials of a search in their order; at least one.
pub(crate) struct Search(Vec<Trial>);

impl Search {
    /// Searches from `nodes_start` up to `nodes_max`. `play` runs one trial.
    pub(crate) fn run(
        nodes_start: u32,
        nodes_max: u32,
        mut play: impl FnMut(u32) -> io::Result<Trial>,
    ) -> io::Result<Self> {
        let mut search = Self::from(play(nodes_start.min(nodes_max))?);
        while let Some(nodes) = search.next_size(nodes_max) {
            search.0.push(play(nodes)?);
        }
        Ok(search)
    }

    /// Whether some size passed and no response was wrong.
    pub(crate) fn succeeded(&self) -> bool {
        self.largest_passed().is_some() && self.limit() != Limit::Correctness
    }

    /// The trial of the largest size that passed.
    pub(crate) fn largest_passed(&self) -> Option<&Trial> {
        self.0.iter().rfind(|trial| trial.limit.is_none())
    }

    /// The report of the largest size that passed, or else of the last trial.
    pub(crate) fn report(&self) -> Report<'_> {
        let trial = self.largest_passed().or(self.0.last());
        Report {
            name: "kubernetes",
            measurement: &trial.expect("a search has a trial").measurement,
        }
    }

    /// The report, the result and all trials as one line of JSON.
    pub(crate) fn json(&self) -> String {
        let name = |limit: Limit| format!("{limit:?}");
        let trials = self.0.iter().map(|trial| {
            json!({"nodes": trial.nodes, "limit": trial.limit.map(name), "detail": trial.detail})
        });
        let mut json = self.report().json_value();
        json["nodes"] = self.nodes().into();
        json["limit"] = name(self.limit()).into();
        json["trials"] = trials.collect();
        json.to_string()
    }

    fn nodes(&self) -> u32 {
        self.largest_passed().map_or(0, |trial| trial.nodes)
    }

    fn smallest_failed(&self) -> Option<&Trial> {
        self.0.iter().rfind(|trial| trial.limit.is_some())
    }

    fn limit(&self) -> Limit {
        self.smallest_failed()
            .and_then(|trial| trial.limit)
            .unwrap_or(Limit::NodesMax)
    }

    fn next_size(&self, nodes_max: u32) -> Option<u32> {
        let passed = self.nodes();
        let Some(failed) = self.smallest_failed() else {
            return (passed < nodes_max).then(|| nodes_max.min(passed * 2));
        };
        let close = failed.nodes - passed <= passed.div_ceil(PRECISION_DIVISOR).max(1);
        (!close && !self.limit().ends_search()).then(|| passed.midpoint(failed.nodes))
    }
}

impl From<Trial> for Search {
    fn from(trial: Trial) -> Self {
        Self(vec![trial])
    }
}

impl fmt::Display for Search {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "carries {} nodes; ", self.nodes())?;
        match self.smallest_failed() {
            Some(trial) => trial.fmt(f),
            None => Limit::NodesMax.fmt(f),
        }
    }
}

/// The search ends when a size has failed that is at most an eighth above one that passed.
const PRECISION_DIVISOR: u32 = 8;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurement::{Counts, Meter, Tally};

    /// Searches from 100 to 1000 nodes on a server that meets `limit` above `capacity`.
    fn check(capacity: u32, limit: Limit, sizes: &[u32]) -> Search {
        let search = Search::run(100, 1000, |nodes| {
            let meter = Meter::begin(None)?;
            let tally = Tally::new(meter.start);
            Ok(Trial {
                nodes,
                measurement: meter.end(tally, Counts::REQUESTS)?,
                limit: (nodes > capacity).then_some(limit),
                detail: String::new(),
            })
        });
        let search = search.expect("no process is read");
        assert_eq!(
            Vec::from_iter(search.0.iter().map(|trial| trial.nodes)),
            sizes
        );
        search
    }

    #[test]
    fn the_search_doubles_and_then_bisects() {
        let search = check(520, Limit::Latency, &[100, 200, 400, 800, 600, 500, 550]);
        assert!(search.succeeded());
        assert!(search.to_string().starts_with("carries 500 nodes; 550"));
        assert!(search.json().contains(r#""limit":"Latency""#));
    }

    #[test]
    fn the_search_ends_at_the_maximum_and_says_so() {
        let search = check(5000, Limit::Latency, &[100, 200, 400, 800, 1000]);
        assert!(search.to_string().contains("1000 nodes; --nodes-max"));
    }

    #[test]
    fn the_search_fails_if_no_size_passes() {
        assert!(!check(0, Limit::Latency, &[100, 50, 25, 12, 6, 3, 1]).succeeded());
    }

    #[test]
    fn the_quota_and_wrong_responses_end_the_search() {
        assert!(
            check(150, Limit::Quota, &[100, 200])
                .to_string()
                .contains("QUOTA")
        );
        assert!(!check(150, Limit::Correctness, &[100, 200]).succeeded());
    }
}
