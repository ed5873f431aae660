//! The verbs that run real processes with the programs of `tools/faults`.

use crate::command::{Child, Failure, Outcome, at_root};
use crate::mutants::{build_server, take_number};
use crate::tools;
use crate::verbs::{build_release, cargo_test, misuse, words};

const ROBUSTNESS: &str = "--test robustness -- --nocapture";

/// The commit of release 0.2.0, from which the rolling upgrade starts.
const OLDEST_RELEASE: &str = "433b0ef2";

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
    if arguments == ["--quick"] {
        build("judge")?;
        // These runs have each kind of traffic, and need no build of the oldest release.
        return tests(ROBUSTNESS, &words("--seed 1 --runs 5"))?.run();
    }
    let is_proof = arguments == ["--mutants"];
    let test = || tests(ROBUSTNESS, if is_proof { &[] } else { arguments });
    test()?;
    build("judge")?;
    let oldest = oldest_release()?;
    let test = || Ok::<_, Failure>(test()?.variable("METASTORE_TEST_OLDEST_RELEASE", &oldest));
    if !is_proof {
        return test()?.run();
    }
    let server = build_server()?.display().to_string();
    MUTANTS.into_iter().try_for_each(|mutant| {
        test()?
            .variable("METASTORE_TEST_PROGRAM", &server)
            .variable("METASTORE_TEST_SEED", "0")
            .variable("MUTANT", mutant)
            .run()
    })
}

pub(crate) fn power_loss(arguments: &[String]) -> Outcome {
    let all = "--test power_loss -- --nocapture --skip acknowledged_writes::";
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
    let mut test = cargo_test("--test robustness -- --nocapture --ignored");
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

/// Builds that release once, from the history of this repository.
fn oldest_release() -> Result<String, Failure> {
    let program = at_root(&format!("target/faults/metastore-{OLDEST_RELEASE}"));
    if !program.exists() {
        let script = r#"tree=$(mktemp -d); trap 'rm -rf "$tree"' EXIT
            git archive --output "$tree/all.tar" $0; cd "$tree"; tar -xf all.tar
            cargo build --target-dir target --bin metastore; mv target/debug/metastore "$1""#;
        Child::new("sh", "-ec")
            .argument(script)
            .argument(OLDEST_RELEASE)
            .argument(program.display().to_string())
            .run()?;
    }
    Ok(program.display().to_string())
}
