//! Mutation testing for the simulator. It reports which bugs in the core and the disk code the simulator finds, with
//! which seed and by which checker.
//!
//! The patches in `sim/mutants` are applied to a copy of the tree, each behind a runtime switch, so one build is
//! enough.

mod patch;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::thread;

use crate::command::{Child, Failure, Outcome, at_root};
use crate::verbs::{misuse, words};
use patch::Patch;

const TREE: &str = "target/mutants/tree";
/// The simulator's target directory, shared so that dependencies are built only once. The binary has a different name.
const BUILD: &str = "target/sim";
const PROGRAM: &str = "\n[[bin]]\nname = \"mutants\"\npath = \"src/main.rs\"\n";
/// What the simulator is built from.
const COPIED: [&str; 5] = ["Cargo.toml", "core", "proto", "shell/disk", "sim"];

const SEEDS: u64 = 100;
/// The median number of seeds needed to find a mutant must be below this.
const MEDIAN_SEEDS: u64 = 100;
/// The percentage of all mutants that must be found.
const FOUND_PERCENT_MIN: usize = 90;

/// Limits on CPU seconds and on memory in KiB, because a mutant may loop or allocate forever. Both are many times what
/// a seed needs.
const LIMITS: &str = "ulimit -t 15; ulimit -v 4000000; ulimit -c 0";

/// The result for one mutant.
enum Verdict {
    /// The mutant was found with this seed, by this checker.
    Found(u64, String),
    /// The mutant was missed, although this many seeds reached its code.
    Missed(usize),
}

/// Implements `cargo x mutants`, which takes `[--seeds N] [--every N] [name…]` or `--build`. Fails if a mutant is
/// missed and its patch does not say why.
pub(crate) fn mutants(arguments: &[String]) -> Outcome {
    let mut names = arguments;
    let seeds = take_number(&mut names, "--seeds")?.unwrap_or(SEEDS);
    let every = take_number(&mut names, "--every")?.unwrap_or(1);
    let patches = patch::read_all().map_err(Failure::new)?;
    if names == ["--build"] {
        return build(&patches);
    }
    if let Some(name) = names
        .iter()
        .find(|name| patches.iter().all(|it| it.name != **name))
    {
        return Err(misuse(format!("there is no mutant {name}")));
    }
    build(&patches)?;
    let reached = in_parallel((1..=seeds).collect(), reached_by);
    let reached: Vec<BTreeSet<usize>> = reached.into_iter().collect::<Result<_, _>>()?;
    let chosen = patches
        .iter()
        .enumerate()
        .step_by(usize::try_from(every).unwrap_or(usize::MAX))
        .filter(|(_, it)| names.is_empty() || names.contains(&it.name));
    let verdicts = in_parallel(chosen.collect(), |(number, patch)| {
        let verdict = search(number, &reached)?;
        println!("{}", line(patch, &verdict));
        Ok((patch, verdict))
    });
    sum_up(
        &verdicts.into_iter().collect::<Result<Vec<_>, Failure>>()?,
        seeds,
        every == 1 && names.is_empty(),
    )
}

/// Takes a flag with its number, if the arguments begin with it.
fn take_number(arguments: &mut &[String], flag: &str) -> Result<Option<u64>, Failure> {
    if arguments.first().is_none_or(|it| it != flag) {
        return Ok(None);
    }
    let number = arguments
        .get(1)
        .and_then(|it| it.parse().ok())
        .filter(|it| *it > 0);
    let number = number.ok_or_else(|| misuse(format!("{flag} takes a positive number")))?;
    *arguments = &arguments[2..];
    Ok(Some(number))
}

fn build(patches: &[Patch]) -> Outcome {
    let patched = patch::apply_all(patches).map_err(Failure::new)?;
    let contents = |path: &str| match patched.get(path) {
        Some(text) => Ok(text.clone().into_bytes()),
        None if path == "sim/Cargo.toml" => {
            Ok([&fs::read(at_root(path))?, PROGRAM.as_bytes()].concat())
        }
        None => fs::read(at_root(path)),
    };
    for path in COPIED {
        copy(path, &contents)
            .map_err(|error| Failure::new(format!("cannot copy {path}: {error}")))?;
    }
    Child::cargo("build --target-dir")
        .argument(BUILD)
        .arguments(&words(&format!("--manifest-path {TREE}/sim/Cargo.toml")))
        .variable("RUSTFLAGS", "--cfg madsim")
        .run()
}

/// Copies a file or a folder. Unchanged files are not rewritten, so that cargo does not rebuild them.
fn copy(path: &str, contents: &dyn Fn(&str) -> io::Result<Vec<u8>>) -> io::Result<()> {
    let (from, to) = (at_root(path), at_root(TREE).join(path));
    if from.is_dir() {
        let mut entries = fs::read_dir(from)?
            .flatten()
            .filter(|it| it.file_name() != "target");
        return entries
            .try_for_each(|it| copy(&format!("{path}/{}", it.file_name().display()), contents));
    }
    let bytes = contents(path)?;
    if fs::read(&to).is_ok_and(|there| there == bytes) {
        return Ok(());
    }
    fs::create_dir_all(to.parent().unwrap_or(Path::new(TREE)))?;
    fs::write(to, bytes)
}

/// Returns the mutants whose code a seed reaches. The seed must pass without mutants, or it would appear to find them
/// all.
fn reached_by(seed: u64) -> Result<BTreeSet<usize>, Failure> {
    let (text, failed) = run(seed, None)?;
    if let Some(checker) = failed {
        return Err(Failure::new(format!(
            "seed {seed} fails without a mutant: {checker}"
        )));
    }
    let numbers = text
        .lines()
        .filter_map(|line| line.strip_prefix("reached "));
    Ok(numbers.filter_map(|number| number.parse().ok()).collect())
}

/// Searches for a seed that finds the mutant. Seeds that do not reach its code would run unchanged, and are skipped.
fn search(number: usize, reached: &[BTreeSet<usize>]) -> Result<Verdict, Failure> {
    let seeds = (1..).zip(reached).filter(|(_, it)| it.contains(&number));
    for (seed, _) in seeds.clone() {
        if let (_, Some(checker)) = run(seed, Some(number))? {
            return Ok(Verdict::Found(seed, checker));
        }
    }
    Ok(Verdict::Missed(seeds.count()))
}

/// The output of a seed, and the checker that failed.
fn run(seed: u64, mutant: Option<usize>) -> Result<(String, Option<String>), Failure> {
    let output = Command::new("sh")
        .args(["-c", &format!("{LIMITS}; exec \"$0\" {seed} --brief")])
        .arg(at_root(BUILD).join("debug/mutants"))
        .env("MUTANT", mutant.map_or(String::new(), |it| it.to_string()))
        .output()
        .map_err(|error| Failure::new(format!("cannot run a seed: {error}")))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let checker = text
        .lines()
        .find_map(|line| line.strip_prefix("FAILED ")?.split(' ').next());
    let failed = (!output.status.success()).then(|| checker.unwrap_or("no-result").to_owned());
    Ok((text, failed))
}

fn line(patch: &Patch, verdict: &Verdict) -> String {
    let name = &patch.name;
    match (verdict, &patch.missed) {
        (Verdict::Found(seed, checker), _) => format!("{name}: found in seed {seed} by {checker}"),
        (Verdict::Missed(seeds), Some(why)) => {
            format!("{name}: missed, reached in {seeds} seeds: {why}")
        }
        (Verdict::Missed(seeds), None) => {
            format!("{name}: MISSED WITHOUT A REASON, reached in {seeds} seeds")
        }
    }
}

fn sum_up(verdicts: &[(&Patch, Verdict)], seeds: u64, is_all: bool) -> Outcome {
    let needed = |(_, verdict): &(&Patch, Verdict)| match verdict {
        Verdict::Found(seed, _) => Some(*seed),
        Verdict::Missed(_) => None,
    };
    let mut found: Vec<u64> = verdicts.iter().filter_map(needed).collect();
    found.sort_unstable();
    let (all, median) = (verdicts.len(), found.get(verdicts.len() / 2));
    let half = median.map_or("not".into(), |seeds| format!("within {seeds}"));
    println!(
        "{all} mutants, {} found within {seeds} seeds ({} %), half of all {half}",
        found.len(),
        100 * found.len() / all.max(1)
    );
    let is_enough = 100 * found.len() >= FOUND_PERCENT_MIN * all;
    let unexplained = verdicts
        .iter()
        .filter(|it| needed(it).is_none() && it.0.missed.is_none());
    match unexplained.count() {
        0 if (is_enough || !is_all) && median.is_some_and(|seeds| *seeds < MEDIAN_SEEDS) => Ok(()),
        0 => Err(Failure::new("too few mutants are found in time")),
        count => Err(Failure::new(format!(
            "{count} mutants are missed without a reason"
        ))),
    }
}

/// The results for all items in their order, computed on all processors.
fn in_parallel<T: Send, R: Send>(items: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let (items, results) = (
        Mutex::new(items.into_iter().enumerate()),
        Mutex::new(Vec::new()),
    );
    let next = || items.lock().expect("no worker panics").next();
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                while let Some((place, item)) = next() {
                    let result = work(item);
                    results
                        .lock()
                        .expect("no worker panics")
                        .push((place, result));
                }
            });
        }
    });
    let mut results = results.into_inner().expect("no worker panics");
    results.sort_by_key(|(place, _)| *place);
    results.into_iter().map(|(_, result)| result).collect()
}
