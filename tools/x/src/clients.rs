//! Runs the test suites of real clients against MetaStore, and compares the results with the expected failures.

mod auth;
mod crate_suite;
mod etcd_suite;
mod gateway_suite;
mod go_suite;
mod java_suite;
mod joiner;
mod module_suite;
mod node_suite;
mod python_suite;
mod results;
mod server;
mod tls;

use std::path::PathBuf;
use std::time::Instant;

use crate::command::{Child, Failure, Outcome, at_root};
pub(crate) use go_suite::{build_api_load, build_watch_cache};
use results::{Ended, Expectations};

/// Implements `cargo x clients`, which runs the named suites or all of them.
pub(crate) fn clients(arguments: &[String]) -> Outcome {
    // Its build takes minutes and needs no server, so `.ci/run` begins it early.
    if arguments == ["kubernetes", "--build"] {
        return go_suite::build_kubernetes(&Place::new("kubernetes", PathBuf::new())).map(drop);
    }
    let chosen: Vec<&Suite> = match arguments {
        [] => SUITES.iter().collect(),
        names => {
            let find = |name: &String| SUITES.iter().find(|suite| suite.name == name);
            names
                .iter()
                .map(find)
                .collect::<Option<_>>()
                .unwrap_or_default()
        }
    };
    if chosen.is_empty() {
        let names: Vec<&str> = SUITES.iter().map(|suite| suite.name).collect();
        return Err(Failure {
            code: 2,
            reason: format!("expected some of: {}, or nothing", names.join(", ")),
        });
    }
    let program = server::program()?;
    let mut broken = Vec::new();
    for suite in chosen {
        if let Err(failure) = suite.check(program.clone()) {
            eprintln!("{}: {failure}", suite.name);
            broken.push(suite.name);
        }
    }
    match broken.as_slice() {
        [] => Ok(()),
        names => Err(Failure::new(format!(
            "not as expected: {}",
            names.join(", ")
        ))),
    }
}

/// The tests of one client.
struct Suite {
    /// The suite's name, which is also its folder in `shell/tests/clients/` and in `target/clients/`.
    name: &'static str,
    run: fn(&Place) -> Result<Vec<Ended>, Failure>,
}

/// The paths that a suite runs with.
struct Place {
    /// The server to start.
    program: PathBuf,
    /// The suite's files in the repository.
    kept: PathBuf,
    /// Where the suite is unpacked, built and run.
    built: PathBuf,
}

impl Place {
    fn new(suite: &str, program: PathBuf) -> Self {
        Self {
            program,
            kept: at_root(KEPT).join(suite),
            built: at_root(BUILT).join(suite),
        }
    }

    /// Passes the path of the server binary to tests that start their own members.
    fn with_program(&self, tests: Child) -> Child {
        let program = std::path::absolute(&self.program).unwrap_or_else(|_| self.program.clone());
        tests.variable("METASTORE_CLIENTS_PROGRAM", program.display().to_string())
    }
}

impl Suite {
    fn check(&self, program: PathBuf) -> Outcome {
        let place = Place::new(self.name, program);
        std::fs::create_dir_all(&place.built)
            .map_err(|error| Failure::new(format!("{}: {error}", place.built.display())))?;
        let list = place.kept.join("expected_failures.txt");
        let expectations = Expectations::read(&list)?;
        let started = Instant::now();
        let ended = (self.run)(&place)?;
        let tally = expectations.check(&ended);
        for finding in &tally.findings {
            println!("{}: {finding}", self.name);
        }
        let seconds = started.elapsed().as_secs();
        println!("{}: {tally} ({seconds} s)", self.name);
        if tally.findings.is_empty() {
            return Ok(());
        }
        let count = tally.findings.len();
        Err(Failure::new(format!(
            "{count} tests were not as {} says",
            list.display()
        )))
    }
}

const SUITES: &[Suite] = &[
    Suite {
        name: "etcd-client",
        run: crate_suite::run,
    },
    Suite {
        name: "go-clientv3",
        run: go_suite::clientv3,
    },
    Suite {
        name: "kubernetes",
        run: go_suite::kubernetes,
    },
    Suite {
        name: "jetcd",
        run: java_suite::run,
    },
    Suite {
        name: "python-etcd3",
        run: python_suite::etcd3,
    },
    Suite {
        name: "aetcd",
        run: python_suite::aetcd,
    },
    Suite {
        name: "grpc-core",
        run: python_suite::grpc_core,
    },
    Suite {
        name: "etcd3gw",
        run: gateway_suite::etcd3gw,
    },
    Suite {
        name: "tooz",
        run: gateway_suite::tooz,
    },
    Suite {
        name: "patroni",
        run: gateway_suite::patroni,
    },
    Suite {
        name: "node-etcd3",
        run: node_suite::run,
    },
    Suite {
        name: "drain",
        run: go_suite::drain,
    },
    Suite {
        name: "console",
        run: node_suite::console,
    },
    Suite {
        name: "etcd-e2e",
        run: etcd_suite::run,
    },
    Suite {
        name: "vitess",
        run: module_suite::vitess,
    },
    Suite {
        name: "cilium",
        run: module_suite::cilium,
    },
];

/// The folder with the suites' files, relative to the repository root.
const KEPT: &str = "shell/tests/clients";
/// Where suites are unpacked, built and run, from the root.
const BUILT: &str = "target/clients";

#[cfg(test)]
mod tests {
    use super::{Expectations, KEPT, SUITES, at_root, clients};

    #[test]
    fn every_suite_has_a_list_of_what_may_fail() {
        for suite in SUITES {
            let list = at_root(KEPT).join(suite.name).join("expected_failures.txt");
            assert!(Expectations::read(&list).is_ok(), "{}", list.display());
        }
    }

    #[test]
    fn an_unknown_suite_is_refused_before_anything_is_built() {
        let refused = clients(&["etcd4".to_owned()]).expect_err("there is no such suite");
        assert_eq!(refused.code, 2);
        for suite in SUITES {
            assert!(refused.reason.contains(suite.name), "{refused}");
        }
    }
}
