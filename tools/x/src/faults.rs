//! The verbs that run real processes with the programs of `tools/faults`.

use crate::command::{Child, Failure, Outcome};
use crate::mutants::{build_server, take_number};
use crate::tools;
use crate::verbs::{build_release, cargo_test, misuse, words};

const ROBUSTNESS: &str = "--test faults -- --ignored --nocapture robustness::";

/// The patches of `sim/mutants` that etcd's validators must find: a stale read, a lost write, lost events, a wrong
/// previous value, and events from before a watcher's start.
const MUTANTS: [&str; 5] = [
    "read-without-read-index",
    "reuses-revision",
    "watch-skips-compacted",
    "newest-as-previous",
    "watch-starts-early",
];

pub(crate) fn robustness(arguments: &[String]) -> Outcome {
    let arguments = match arguments {
        // These runs have each kind of traffic.
        [flag] if flag == "--quick" => &words("--seed 1 --runs 5"),
        [flag] if flag == "--mutants" => return find_mutants(),
        _ => arguments,
    };
    let test = tests(ROBUSTNESS, arguments)?;
    build("judge")?;
    test.run()
}

fn find_mutants() -> Outcome {
    build("judge")?;
    let server = build_server()?.display().to_string();
    MUTANTS.into_iter().try_for_each(|mutant| {
        cargo_test(ROBUSTNESS)
            .variable("METASTORE_TEST_PROGRAM", &server)
            .variable("METASTORE_TEST_SEED", "0")
            .variable("MUTANT", mutant)
            .run()
    })
}

pub(crate) fn power_loss(arguments: &[String]) -> Outcome {
    let all = "--test faults -- --ignored --nocapture power_loss::";
    let test = match arguments == ["--quick"] {
        true => tests(&format!("{all} --skip tasks::"), &words("--runs 20"))?,
        false => tests(all, arguments)?,
    };
    prepare_power_loss()?;
    test.run()
}

pub(crate) fn prepare_power_loss() -> Outcome {
    tools::etcd()?;
    build("powerfs")
}

pub(crate) fn soak(arguments: &[String]) -> Outcome {
    let rest = &mut arguments.to_vec();
    let mut test = cargo_test("--test faults -- --ignored --nocapture soak::");
    if let Some(minutes) = take_number(rest, "--minutes")? {
        test = test.variable("METASTORE_TEST_MINUTES", minutes.to_string());
    }
    if !rest.is_empty() {
        return Err(misuse("expected only --minutes N"));
    }
    let program = std::env::var("METASTORE_TEST_PROGRAM").or_else(|_| build_release())?;
    test.variable("METASTORE_TEST_PROGRAM", program).run()
}

fn tests(selection: &str, arguments: &[String]) -> Result<Child, Failure> {
    let (mut test, rest) = (cargo_test(selection), &mut arguments.to_vec());
    for (flag, variable) in [
        ("--runs", "METASTORE_TEST_RUNS"),
        ("--seed", "METASTORE_TEST_SEED"),
    ] {
        if let Some(number) = take_number(rest, flag)? {
            test = test.variable(variable, number.to_string());
        }
    }
    rest.is_empty()
        .then_some(test)
        .ok_or_else(|| misuse("expected --runs N and --seed N"))
}

fn build(program: &str) -> Outcome {
    Child::new(
        "go",
        "build -C tools/faults -mod=readonly -o ../../target/faults/",
    )
    .argument(format!("./{program}"))
    // As for etcd, so that both share their compiled packages.
    .variable("CGO_ENABLED", "0")
    .run()
}
