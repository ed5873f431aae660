//! `cargo x nightly`: longer versions of the randomized tests in `.ci/run`, and the tests that take too long for it. Each
//! part picks random seeds and prints them.
//!
//! A part that has passed is recorded with a hash of the sources, and is skipped until they change or all parts have passed.

use std::fs;
use std::path::Path;
use std::time::Instant;

use crate::command::{Child, Failure, Outcome, at_root};
use crate::tools;
use crate::verbs::{build_release, cargo_test, misuse};

type Part = (&'static str, fn() -> Outcome);

const VALUE_MEMORY: &str = "ETCD_VALUE_MEMORY_BYTES";
const LONG_RUNS: [(&str, &str); 3] = [
    ("METASTORE_TEST_OPS", "100000"),
    ("METASTORE_TEST_CRASHES", "100"),
    ("METASTORE_TEST_CHAOS_SECONDS", "600"),
];

#[rustfmt::skip]
const PARTS: &[Part] = &[
    ("seeds-1", seeds),
    ("seeds-2", seeds),
    ("seeds-3", seeds),
    ("seeds-4", seeds),
    ("seeds-5", seeds),
    ("careless", || x("sim --seeds 3000 --set careless_mistakes=8")),
    ("scenarios", || x("sim scenario all")),
    ("coverage", || x("sim coverage")),
    ("mutants", || x("mutants --seeds 300")),
    ("drawn-mutants", || x(&format!("mutants --draw {}", std::process::id()))),
    ("processes", || processes(&LONG_RUNS)),
    ("full-stores", || cargo_test("--test processes -- --ignored ::nightly_").run()),
    ("robustness", || x("robustness --runs 200")),
    ("robustness-mutants", || x("robustness --mutants")),
    ("power-loss", || x("power-loss --runs 1000")),
    ("fsyncs", || x("fsyncs")),
    ("certificates", certificates),
    ("releases", || x("releases")),
    ("clients", || x("clients etcd-e2e vitess cilium")),
    ("evicted-processes", || processes(&[(VALUE_MEMORY, "0")])),
    ("evicted-clients", || Child::cargo("x clients").variable(VALUE_MEMORY, "0").run()),
    ("interleavings", || cargo_test("--lib interleavings").variable("METASTORE_TEST_ROUNDS", "20").run()),
    ("cost", cost),
    ("memory", || x("compare --suite memory --memory-limit 512 --only metastore")),
    ("control-plane", || build_release().and_then(|_| Child::new("bash", "shell/tests/deployment/run control_plane").run())),
    ("kubelet", || x("kubelet")),
    ("fuzz", || x("fuzz all 120")),
    ("soak", || x("soak")),
];

pub(crate) fn nightly(names: &[String]) -> Outcome {
    let all = Vec::from_iter(PARTS.iter().map(|it| it.0));
    if names.iter().any(|it| !all.contains(&it.as_str())) {
        return Err(misuse(format!("the parts are {}", all.join(", "))));
    }
    tools::etcd()?;
    let hash = "{ git rev-parse HEAD^{tree}; git diff --binary HEAD; git ls-files -o --exclude-standard | git hash-object --stdin-paths; } | git hash-object --stdin";
    let sources = Child::new("sh", "-ec").argument(hash).output()?;
    run(
        PARTS,
        names,
        &at_root(&format!("target/nightly/{}", sources.trim())),
    )
}

/// A part that is named runs even if it has passed. A failure does not stop the other parts.
fn run(parts: &[Part], names: &[String], passed: &Path) -> Outcome {
    let unwritable = |error| Failure::new(format!("cannot write in {}: {error}", passed.display()));
    fs::create_dir_all(passed).map_err(unwritable)?;
    let (mut rows, mut failures) = (String::new(), 0);
    for (name, part) in parts {
        let record = passed.join(name);
        let mut result = fs::read_to_string(&record).unwrap_or("not run".into());
        if names.iter().any(|it| it == name) || names.is_empty() && !record.exists() {
            let (began, _) = (Instant::now(), fs::remove_file(&record));
            if let Err(failure) = part() {
                (result, failures) = (format!("FAILED: {failure}"), failures + 1);
            } else {
                result = format!("passed in {} s", began.elapsed().as_secs());
                fs::write(&record, &result).map_err(unwritable)?;
            }
        }
        rows += &format!("{name:<20} {result}\n");
    }
    print!("{rows}");
    if parts.iter().all(|it| passed.join(it.0).exists()) {
        fs::remove_dir_all(passed).map_err(unwritable)?;
    }
    (failures == 0)
        .then_some(())
        .ok_or_else(|| Failure::new(format!("{failures} parts have failed")))
}

fn x(words: &str) -> Outcome {
    Child::cargo(&format!("x {words}")).run()
}

/// All 10,000 seeds take hours, so an interruption must not undo them.
fn seeds() -> Outcome {
    x("sim --seeds 2000")
}

/// Runs the suites in turn, because each needs the machine to itself.
fn processes(variables: &[(&str, &str)]) -> Outcome {
    for suite in ["differential", "faults crash::", "faults chaos::"] {
        let mut test = cargo_test(&format!("--test {suite} -- --include-ignored --nocapture"));
        for &(name, value) in variables {
            test = test.variable(name, value);
        }
        test.run()?;
    }
    Ok(())
}

fn certificates() -> Outcome {
    cargo_test("--test processes -- --ignored --nocapture generated_chains")
        .variable("METASTORE_TEST_SEED", std::process::id().to_string())
        .variable("METASTORE_TEST_CHAINS", "10000")
        .run()
}

fn cost() -> Outcome {
    cargo_test("--test processes -- --ignored --nocapture process::cost")
        .variable("METASTORE_TEST_PROGRAM", build_release()?)
        .run()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_goes_on_with_what_has_not_passed_and_then_begins_afresh() {
        let passed = at_root(&format!("target/nightly/test-{}", std::process::id()));
        let [passes, fails]: [fn() -> Outcome; 2] = [|| Ok(()), || Err(Failure::new("no"))];
        let is_ok = |a, b| run(&[("a", a), ("b", b)], &[], &passed).is_ok();
        assert!(!is_ok(fails, passes) && is_ok(passes, fails));
        assert!(!is_ok(passes, fails) && is_ok(fails, passes));
    }
}
