//! Mutation testing for the simulator. It reports which bugs in the core and the disk code the simulator finds, with
//! which seed and by which checker.
//!
//! The mutants are the patches in `sim/mutants`, or a random draw. They exist only in a copy of the source tree.

mod draw;
mod patch;
mod score;
mod tree;
mod weave;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, OnceLock};
use std::thread;

use crate::command::{Failure, Outcome};
use crate::verbs::misuse;
use score::Score;

/// The numbers of seeds within which a patch and a drawn mutant count as found.
const SEEDS: u64 = 100;
const DRAWN_SEEDS: u64 = 200;
/// Half of the patches that name a checker must be found within this number of seeds.
const PROOFS_MEDIAN_MAX: u64 = 50;
/// The same for the other patches.
const OTHERS_MEDIAN_MAX: u64 = 99;
/// The percentages of all patches and of a random draw that must be found.
const FOUND_PERCENT_MIN: usize = 90;
const DRAWN_PERCENT_MIN: usize = 60;

/// Limits on CPU seconds and on memory in KiB, because a mutant may loop or allocate forever. Both are many times what
/// a seed needs.
const LIMITS: &str = "ulimit -t 15; ulimit -v 4000000; ulimit -c 0";
/// Stands in for the checker when a run has crashed or exceeded its limits.
const NO_RESULT: &str = "no-result";

/// A deliberate bug. See [`patch`] for the meaning of the fields.
#[derive(Debug, Default)]
struct Mutant {
    name: String,
    edits: Vec<Edit>,
    /// Source code to append, with the path of its file.
    items: Vec<(String, String)>,
    checkers: Vec<String>,
    seeds: Option<u64>,
    set: Option<String>,
    missed: Option<String>,
}

/// Replaces the bytes at `place`, which lie within the body of a function.
#[derive(Debug)]
struct Edit {
    file: String,
    place: Range<usize>,
    new: String,
}

/// The result for one mutant.
enum Verdict {
    /// The mutant was found with this seed, by these checkers.
    Found(u64, String),
    /// The mutant was missed, although this many seeds ran its function.
    Missed(usize),
}

/// Implements `cargo x mutants`, which takes `[--seeds N] [--every N] [--draw SEED] [name…]`. Fails if a
/// mutant is missed and its patch does not say why, or if too few are found.
pub(crate) fn mutants(arguments: &[String]) -> Outcome {
    let mut names = arguments;
    let seeds = take_number(&mut names, "--seeds")?;
    let every = take_number(&mut names, "--every")?.unwrap_or(1);
    let draw = take_number(&mut names, "--draw")?;
    let (all, seeds) = match draw {
        Some(seed) => (draw::draw(seed)?, seeds.unwrap_or(DRAWN_SEEDS)),
        None => (
            patch::read_all().map_err(Failure::new)?,
            seeds.unwrap_or(SEEDS),
        ),
    };
    check_names(&all, names)?;
    tree::build(&all)?;
    // `--every` skips no mutant that proves a checker.
    let (proofs, others) = all
        .iter()
        .partition::<Vec<_>, _>(|it| !it.checkers.is_empty());
    let others = others
        .into_iter()
        .step_by(usize::try_from(every).unwrap_or(usize::MAX));
    let chosen = others
        .chain(proofs)
        .filter(|it| names.is_empty() || names.contains(&it.name));
    let most_seeds = all.iter().filter_map(|it| it.seeds).fold(seeds, u64::max);
    let baseline = Baseline((0..most_seeds).map(|_| OnceLock::new()).collect());
    let verdicts = in_parallel(chosen.collect(), |mutant| {
        let verdict = search(mutant, mutant.seeds.unwrap_or(seeds), &baseline)?;
        println!("{}", line(mutant, &verdict));
        Ok((mutant, verdict))
    });
    let verdicts = verdicts.into_iter().collect::<Result<Vec<_>, Failure>>()?;
    let whole = Score::of(&verdicts, |_| true);
    println!("{whole}");
    let percent_min = draw.map_or(FOUND_PERCENT_MIN, |_| DRAWN_PERCENT_MIN);
    if draw.is_none() {
        check_patches(&verdicts, every == 1 && names.is_empty())?;
    }
    match names.is_empty() {
        true => whole.check_percent(percent_min),
        false => Ok(()),
    }
}

/// Judges the two kinds of patches separately. Those that name a checker are all found, and would hide misses among
/// the others.
fn check_patches(verdicts: &[(&Mutant, Verdict)], is_all: bool) -> Outcome {
    let unexplained = Score::of(verdicts, |it| it.missed.is_none()).missed;
    if unexplained > 0 {
        return Err(Failure::new(format!(
            "{unexplained} mutants are missed without a reason"
        )));
    }
    let proofs = Score::of(verdicts, |it| !it.checkers.is_empty());
    let others = Score::of(verdicts, |it| it.checkers.is_empty());
    println!("naming a checker: {proofs}\nnaming none: {others}");
    proofs.check_median(PROOFS_MEDIAN_MAX)?;
    others.check_median(OTHERS_MEDIAN_MAX)?;
    match is_all {
        true => others.check_percent(FOUND_PERCENT_MIN),
        false => Ok(()),
    }
}

/// Builds the simulator with all patches, among which `names` must be, and returns its path.
pub(crate) fn build(names: &[String]) -> Result<PathBuf, Failure> {
    let all = patch::read_all().map_err(Failure::new)?;
    check_names(&all, names)?;
    tree::build(&all).map(|()| tree::program())
}

fn check_names(all: &[Mutant], names: &[String]) -> Outcome {
    match names
        .iter()
        .find(|name| all.iter().all(|it| it.name != **name))
    {
        None => Ok(()),
        Some(name) => Err(misuse(format!(
            "there is no mutant {name}; use the name of a patch in sim/mutants, without its extension"
        ))),
    }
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

/// The runs of seeds 1, 2, … without a mutant. Each is made when it is first needed.
struct Baseline(Vec<OnceLock<Result<BTreeSet<String>, String>>>);

impl Baseline {
    /// Whether a seed runs the function of a mutant. The seed must pass, or it would appear to find every mutant.
    fn reaches(&self, seed: u64, mutant: &Mutant) -> Result<bool, String> {
        let slot = &self.0[usize::try_from(seed - 1).expect("a seed of the baseline")];
        let reached = slot.get_or_init(|| {
            let text = run_unchanged(seed, None)?;
            let names = text
                .lines()
                .filter_map(|line| line.strip_prefix("reached "));
            Ok(names.map(str::to_owned).collect())
        });
        Ok(reached.as_ref()?.contains(&mutant.name))
    }
}

/// Runs seeds until the mutant is found: by each of its checkers if it names any, and otherwise by any failure.
fn search(mutant: &Mutant, seeds: u64, baseline: &Baseline) -> Result<Verdict, Failure> {
    let (mut wanted, mut tried) = (mutant.checkers.clone(), 0);
    let set = mutant.set.as_deref();
    for seed in 1..=seeds {
        if set.is_none() && !baseline.reaches(seed, mutant).map_err(Failure::new)? {
            continue;
        }
        tried += 1;
        let Some(checker) = run(seed, &mutant.name, set).map_err(Failure::new)?.1 else {
            continue;
        };
        if checker == NO_RESULT && !mutant.checkers.is_empty() {
            let name = &mutant.name;
            return Err(Failure::new(format!("{name}: seed {seed} has no result")));
        }
        wanted.retain(|it| *it != checker);
        if wanted.is_empty() {
            // The baseline says nothing about a world with other parameters.
            if set.is_some() {
                run_unchanged(seed, set).map_err(Failure::new)?;
            }
            let by = match mutant.checkers.is_empty() {
                true => checker,
                false => mutant.checkers.join(" and "),
            };
            return Ok(Verdict::Found(seed, by));
        }
    }
    Ok(Verdict::Missed(tried))
}

/// The output of a seed that must pass.
fn run_unchanged(seed: u64, set: Option<&str>) -> Result<String, String> {
    match run(seed, "", set)? {
        (text, None) => Ok(text),
        (_, Some(checker)) => Err(format!(
            "seed {seed} fails without a mutant: {checker} {}",
            set.unwrap_or_default()
        )),
    }
}

/// The output of a seed, and the checker that failed.
fn run(seed: u64, mutant: &str, set: Option<&str>) -> Result<(String, Option<String>), String> {
    let output = Command::new("sh")
        .args([
            "-c",
            &format!("{LIMITS}; exec \"$0\" {seed} --brief \"$@\""),
        ])
        .arg(tree::program())
        .args(set.map(|it| format!("--set={it}")))
        .env("MUTANT", mutant)
        .output()
        .map_err(|error| format!("cannot run a seed: {error}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let checker = text
        .lines()
        .find_map(|line| line.strip_prefix("FAILED ")?.split(' ').next());
    let failed = (!output.status.success()).then(|| checker.unwrap_or(NO_RESULT).to_owned());
    Ok((text, failed))
}

fn line(mutant: &Mutant, verdict: &Verdict) -> String {
    let name = &mutant.name;
    match (verdict, &mutant.missed) {
        (Verdict::Found(seed, checker), _) => format!("{name}: found in seed {seed} by {checker}"),
        (Verdict::Missed(seeds), Some(why)) => format!("{name}: missed in {seeds} seeds: {why}"),
        (Verdict::Missed(seeds), None) => format!("{name}: MISSED in {seeds} seeds that run it"),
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
