//! `cargo x fsyncs`: removes each call of fsync in turn, and expects the test that [`TABLE`] names to fail.
//!
//! The calls are found in the source, so a new one cannot be forgotten.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use super::weave::{function_at, read};
use super::{Edit, Mutant, Verdict, build, build_server, check_names, line, search, tree};
use crate::command::{Child, Failure, Outcome, at_root};
use crate::faults::prepare_power_loss;
use crate::sim::in_sim;
use crate::verbs::{cargo_test, misuse, words};

pub(super) const PREFIX: &str = "fsync:";
const TABLE: &str = "sim/mutants/fsyncs.md";
const SOURCES: &str = "shell/src shell/cli/src shell/disk/src";
/// How the judges in the table begin. The last two go on with the name of a test.
const KINDS: [&str; 3] = ["seeds", "simulated disk: ", "power loss: "];
const SEEDS: u64 = 1000;
/// What a power loss destroys is random, so a test may need several runs.
const RUNS: usize = 20;

/// How a call begins, and the type of its error. The first that matches counts.
const CALLS: [(&str, &str); 6] = [
    ("self.sync_dir(", "DataDirError"),
    (" sync_dir(files,", "DataDirError"),
    (".sync_dir(", "std::io::Error"),
    (".sync(", "std::io::Error"),
    (".sync_all(", "std::io::Error"),
    (".sync_data(", "std::io::Error"),
];

pub(crate) fn fsyncs(names: &[String]) -> Outcome {
    let mut all = removals().map_err(Failure::new)?;
    check_names(&all, names)?;
    all.retain(|it| names.is_empty() || names.contains(&it.name));
    let judges = judges().map_err(Failure::new)?;
    let of_kind = |kind: &str| {
        let rest = |it: &Mutant| judges.get(&it.name)?.strip_prefix(kind);
        Vec::from_iter(all.iter().filter_map(|it| Some((it, rest(it)?))))
    };
    let [seeds, disk, power] = KINDS.map(of_kind);
    let count = seeds.len() + disk.len() + power.len();
    if !names.is_empty() && count < all.len() {
        return Err(misuse(format!("name only calls with a judge in {TABLE}")));
    }
    build(&[])?;
    let mut missed = simulate(&Vec::from_iter(seeds.iter().map(|it| it.0)))?;
    missed += run_tests(&disk, &|test| in_sim("test", tree::MANIFEST).argument(test))?;
    if !power.is_empty() {
        prepare_power_loss()?;
        let server = build_server()?.display().to_string();
        missed += run_tests(&power, &|test| {
            cargo_test("--test faults -- --ignored")
                .argument(test)
                .variable("METASTORE_TEST_PROGRAM", &server)
        })?;
    }
    println!("{} of {count} removed fsyncs were noticed", count - missed);
    (missed == 0)
        .then_some(())
        .ok_or_else(|| Failure::new(format!("{TABLE} is not true")))
}

/// Returns the number of misses.
fn simulate(mutants: &[&Mutant]) -> Result<usize, Failure> {
    let verdicts = search::search(mutants, SEEDS, &tree::run).map_err(Failure::new)?;
    for (mutant, verdict) in mutants.iter().zip(&verdicts) {
        println!("{}", line(mutant, verdict));
    }
    Ok(verdicts
        .iter()
        .filter(|it| matches!(it, Verdict::Missed { .. }))
        .count())
}

/// Runs each mutant with its test, and returns the number of misses.
fn run_tests(
    mutants: &[(&Mutant, &str)],
    command: &dyn Fn(&str) -> Child,
) -> Result<usize, Failure> {
    let log = at_root("target/mutants/fsyncs.log");
    let run = |test, mutant: &str| command(test).variable("MUTANT", mutant).run_into(&log);
    // A test that fails anyway would seem to notice everything.
    for test in BTreeSet::from_iter(mutants.iter().map(|it| it.1)) {
        run(test, "none")?;
    }
    let mut missed = 0;
    for (Mutant { name, .. }, test) in mutants {
        let runs = (1..=RUNS).find(|_| run(test, name).is_err());
        let output = fs::read_to_string(&log).unwrap_or_default();
        let message = output
            .lines()
            .skip_while(|it| !it.contains("panicked at"))
            .nth(1);
        if let Some((runs, message)) = runs.zip(message) {
            println!("{name}: found in run {runs}: {message:.200}");
        } else {
            println!("{name}: MISSED by {test}");
            missed += 1;
        }
    }
    Ok(missed)
}

/// The second column of the table, by the name of the mutant.
fn judges() -> Result<BTreeMap<String, String>, String> {
    let table = read(TABLE)?.replace('`', "");
    let rows = table.lines().filter_map(|row| {
        let mut cells = row.split('|').skip(1).map(str::trim);
        let name = cells.next().filter(|it| it.starts_with(PREFIX))?;
        Some((name.into(), cells.next()?.into()))
    });
    Ok(rows.collect())
}

/// One mutant for each call, named after its file and its function. Later calls in a function get a number.
pub(super) fn removals() -> Result<Vec<Mutant>, String> {
    let found = Child::new(
        "grep",
        "-rlF sync --include=*.rs --exclude=tests.rs --exclude-dir=tests",
    )
    .arguments(&words(SOURCES))
    .output()
    .map_err(|it| it.to_string())?;
    let (mut files, mut mutants) = (Vec::from_iter(found.lines()), Vec::new());
    files.sort_unstable();
    for file in files {
        mutants.extend(removals_in(file, &read(file)?));
    }
    Ok(mutants)
}

fn removals_in(file: &str, source: &str) -> Vec<Mutant> {
    let product = source.split("\nmod tests {").next().unwrap_or_default();
    let stem = file
        .trim_end_matches(".rs")
        .rsplit('/')
        .next()
        .unwrap_or(file);
    let mut by_end = BTreeMap::new();
    for (call, error) in CALLS {
        for (start, _) in product.match_indices(call) {
            by_end.entry(start + call.len()).or_insert((start, error));
        }
    }
    let mut counts = BTreeMap::new();
    let mutants = by_end.into_iter().filter_map(|(end, (start, error))| {
        let function = function_at(source, &(start..end))?.name;
        let name = match counts.entry(function).and_modify(|it| *it += 1).or_insert(1) {
            1 => format!("{PREFIX}{stem}:{function}"),
            number => format!("{PREFIX}{stem}:{function}:{number}"),
        };
        let receiver = if source[start..].starts_with('.') { "" } else { " ()" };
        let argument = if source[end..].starts_with(')') { "()" } else { "" };
        let skip = format!(
            "trait Skip{end} {{ fn skip_{end}(&self, _: impl Sized) -> std::result::Result<(), {error}> {{ Ok(()) }} }}\n\
             impl<T> Skip{end} for T {{}}\n"
        );
        Some(Mutant {
            name,
            edits: vec![Edit { file: file.into(), place: start..end, new: format!("{receiver}.skip_{end}({argument}") }],
            items: vec![(file.into(), skip)],
            ..Mutant::default()
        })
    });
    mutants.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_a_judge_for_each_call() {
        let mut calls = Vec::from_iter(removals().unwrap().into_iter().map(|it| it.name));
        calls.sort();
        let judges = judges().unwrap();
        assert_eq!(calls, Vec::from_iter(judges.keys().cloned()));
        for judge in judges.values() {
            let mut kinds = KINDS.iter().chain(&["none"]);
            assert!(kinds.any(|it| judge.starts_with(it)), "{judge}");
        }
    }
}
