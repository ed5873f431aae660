//! Mutation testing for the simulator. It reports which bugs in the core and the disk code the simulator finds, with
//! which seed and by which checker.
//!
//! The mutants are the patches in `sim/mutants`, or a random draw. They exist only in a copy of the source tree.

mod draw;
mod fsync;
mod patch;
mod score;
mod search;
mod tree;
mod weave;

use std::ops::Range;
use std::path::PathBuf;

use crate::command::{Failure, Outcome};
use crate::verbs::misuse;
pub(crate) use fsync::fsyncs;
use score::Score;
pub(crate) use tree::MANIFEST;

/// The numbers of seeds within which a patch and a drawn mutant count as found.
const SEEDS: u64 = 100;
const DRAWN_SEEDS: u64 = 200;
/// The usual number of mutants in a draw.
const DRAWN_COUNT: u64 = 60;
/// Half of the patches that name a checker must be found within this number of seeds.
const PROOFS_MEDIAN_MAX: u64 = 50;
/// The same for the other patches.
const OTHERS_MEDIAN_MAX: u64 = 99;
/// The percentages of all patches and of a random draw that must be found. A draw includes equivalent mutants, and its
/// score varies by about five points from one draw to the next.
const FOUND_PERCENT_MIN: usize = 90;
const DRAWN_PERCENT_MIN: usize = 70;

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
    /// The file and the signature of the function that a drawn mutant changes. It is `None` for a patch.
    function: Option<String>,
}

/// Replaces the bytes at `place`, which lie within the body of a function.
#[derive(Debug)]
struct Edit {
    file: String,
    place: Range<usize>,
    new: String,
}

/// The result for one mutant.
#[derive(Debug, PartialEq)]
enum Verdict {
    /// The mutant was found with this seed, by these checkers.
    Found(u64, String),
    /// The mutant was missed, although `ran` seeds ran its function and `changed` of them took another course.
    Missed { ran: u64, changed: u64 },
}

/// Implements `cargo x mutants`, which takes `[--seeds N] [--every N] [--draw SEED [--count N]] [name…]`. Fails if a
/// mutant is missed and its patch does not say why, or if too few are found.
pub(crate) fn mutants(arguments: &[String]) -> Outcome {
    let names = &mut arguments.to_vec();
    let seeds = take_number(names, "--seeds")?;
    let every = take_number(names, "--every")?.unwrap_or(1);
    let draw = take_number(names, "--draw")?;
    let count = take_number(names, "--count")?.unwrap_or(DRAWN_COUNT);
    let (all, seeds) = match draw {
        Some(seed) => (
            draw::draw(seed, usize::try_from(count).unwrap_or(usize::MAX))?,
            seeds.unwrap_or(DRAWN_SEEDS),
        ),
        None => (stored()?, seeds.unwrap_or(SEEDS)),
    };
    check_names(&all, names)?;
    tree::build(&all)?;
    // A known miss takes all its seeds and cannot fail, so a sample has none.
    let chosen = all
        .iter()
        .filter(|it| !it.name.starts_with(fsync::PREFIX) || names.contains(&it.name))
        .filter(|it| every == 1 || it.missed.is_none())
        .step_by(usize::try_from(every).unwrap_or(usize::MAX))
        .filter(|it| names.is_empty() || names.contains(&it.name));
    let chosen: Vec<&Mutant> = chosen.collect();
    let verdicts = search::search(&chosen, seeds, &tree::run).map_err(Failure::new)?;
    let mut verdicts: Vec<_> = chosen.into_iter().zip(verdicts).collect();
    // The misses come last, where the end of a log shows them.
    verdicts.sort_by_key(|it| matches!(it.1, Verdict::Missed { .. }));
    for (mutant, verdict) in &verdicts {
        println!("{}", line(mutant, verdict));
    }
    let whole = Score::of(&verdicts, |_| true);
    println!("{whole}");
    let percent_min = draw.map_or(FOUND_PERCENT_MIN, |_| DRAWN_PERCENT_MIN);
    if draw.is_none() {
        check_patches(&verdicts, every == 1 && names.is_empty())?;
    }
    match names.is_empty() && every == 1 {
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
    let all = stored()?;
    check_names(&all, names)?;
    tree::build(&all).map(|()| tree::program())
}

/// Builds the server with all patches, and returns its path.
pub(crate) fn build_server() -> Result<PathBuf, Failure> {
    tree::build_server(&stored()?)
}

/// The patches and the removed fsyncs share one build.
fn stored() -> Result<Vec<Mutant>, Failure> {
    let mut all = patch::read_all().map_err(Failure::new)?;
    all.extend(fsync::removals().map_err(Failure::new)?);
    Ok(all)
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

/// Removes a flag with its number from the arguments, if they have it.
pub(crate) fn take_number(arguments: &mut Vec<String>, flag: &str) -> Result<Option<u64>, Failure> {
    let Some(at) = arguments.iter().position(|it| it == flag) else {
        return Ok(None);
    };
    let number = arguments
        .get(at + 1)
        .and_then(|it| it.parse().ok())
        .filter(|it| *it > 0);
    let number = number.ok_or_else(|| misuse(format!("{flag} takes a positive number")))?;
    arguments.drain(at..at + 2);
    Ok(Some(number))
}

fn line(mutant: &Mutant, verdict: &Verdict) -> String {
    let name = &mutant.name;
    match (verdict, &mutant.missed) {
        (Verdict::Found(seed, checker), _) => format!("{name}: found in seed {seed} by {checker}"),
        (Verdict::Missed { ran, .. }, Some(why)) => format!("{name}: missed in {ran} seeds: {why}"),
        (Verdict::Missed { ran, changed }, None) => {
            format!("{name}: MISSED; {ran} seeds run it, and it changes the course of {changed}")
        }
    }
}
