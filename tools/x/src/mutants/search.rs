//! Runs seeds until each mutant is found or has used up its seeds.
//!
//! Nearly all the time goes to mutants that are never found, and most of those leave a run exactly as it was. Drawn
//! mutants that have rarely changed a run therefore share one, and the group is halved only if its result differs from
//! the baseline. A mutant counts as found only if a seed fails with it alone, so sharing can never raise the score.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard};
use std::thread;

use super::{Mutant, NO_RESULT, Verdict};

/// A mutant shares runs once it has survived this many seeds, as long as it has changed at most one in this many.
const QUIET_SEEDS: u64 = 4;
/// The number of seeds between two progress lines.
const PROGRESS_SEEDS: u64 = 20;

/// The output of one seed.
pub(super) struct Run {
    /// The result line, with its counts of events and messages, or the checker that failed.
    pub(super) result: Result<String, String>,
    /// The mutants whose functions ran. Only a run without mutants reports them.
    pub(super) reached: BTreeSet<String>,
}

/// Runs a seed with the named mutants and with overridden parameters.
type Simulator<'a> = &'a (dyn Fn(u64, &[&str], Option<&str>) -> Result<Run, String> + Sync);

/// Returns a verdict for each mutant. Those that name no number of seeds get `seeds`. Fails if a seed fails without a
/// mutant, because that seed would appear to find them all.
pub(super) fn search(
    mutants: &[&Mutant],
    seeds: u64,
    run: Simulator<'_>,
) -> Result<Vec<Verdict>, String> {
    let all: Vec<Candidate<'_>> = mutants
        .iter()
        .map(|mutant| Candidate {
            mutant,
            progress: Mutex::default(),
        })
        .collect();
    let next_seed = AtomicU64::new(1);
    let work = || loop {
        let seed = next_seed.fetch_add(1, Relaxed);
        let is_open = |it: &&Candidate<'_>| {
            seed <= it.mutant.seeds.unwrap_or(seeds) && !it.is_found_before(seed)
        };
        let mut open: Vec<_> = all.iter().filter(is_open).collect();
        if open.is_empty() {
            return Ok(());
        }
        if seed.is_multiple_of(PROGRESS_SEEDS) {
            println!("seed {seed}: {} left to find", open.len());
        }
        // Two workers then start at opposite ends, and the later seed skips what the earlier one has found.
        if seed.is_multiple_of(2) {
            open.reverse();
        }
        try_seed(seed, open, run).inspect_err(|_| next_seed.store(u64::from(u32::MAX), Relaxed))?;
    };
    thread::scope(|scope| -> Result<(), String> {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        workers
            .into_iter()
            .try_for_each(|it| it.join().expect("no worker panics"))
    })?;
    Ok(all.iter().map(Candidate::verdict).collect())
}

fn try_seed(seed: u64, open: Vec<&Candidate<'_>>, run: Simulator<'_>) -> Result<(), String> {
    let (in_usual_world, in_own_world): (Vec<_>, Vec<_>) =
        open.into_iter().partition(|it| it.mutant.set.is_none());
    for candidate in in_own_world.iter().filter(|it| !it.is_found_before(seed)) {
        let set = candidate.mutant.set.as_deref();
        let result = run(seed, &[&candidate.mutant.name], set)?.result;
        let checkers = &candidate.mutant.checkers;
        if result
            .as_ref()
            .is_err_and(|it| checkers.is_empty() || checkers.contains(it))
        {
            run_baseline(seed, set, run)?;
        }
        candidate.record(seed, &result, result.is_err())?;
    }
    if in_usual_world.is_empty() {
        return Ok(());
    }
    let baseline = run_baseline(seed, None, run)?;
    let (mut shared, mut functions) = (Vec::new(), BTreeSet::new());
    for candidate in in_usual_world {
        let Mutant { name, function, .. } = candidate.mutant;
        if !baseline.reached.contains(name) || candidate.is_found_before(seed) {
            continue;
        }
        // A function runs only one of its mutated bodies.
        match candidate.is_quiet() && function.is_some() && functions.insert(function) {
            true => shared.push(candidate),
            false => bisect(seed, &[candidate], &baseline, run)?,
        }
    }
    bisect(seed, &shared, &baseline, run)
}

fn bisect(
    seed: u64,
    group: &[&Candidate<'_>],
    baseline: &Run,
    run: Simulator<'_>,
) -> Result<(), String> {
    if group.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = group.iter().map(|it| &*it.mutant.name).collect();
    let result = run(seed, &names, None)?.result;
    let is_changed = result != baseline.result;
    if is_changed && group.len() > 1 {
        let mut halves = group.chunks(group.len().div_ceil(2));
        return halves.try_for_each(|half| bisect(seed, half, baseline, run));
    }
    group
        .iter()
        .try_for_each(|it| it.record(seed, &result, is_changed))
}

fn run_baseline(seed: u64, set: Option<&str>, run: Simulator<'_>) -> Result<Run, String> {
    let baseline = run(seed, &[], set)?;
    match &baseline.result {
        Ok(_) => Ok(baseline),
        Err(checker) => Err(format!(
            "seed {seed} fails without a mutant: {checker} {}",
            set.unwrap_or_default()
        )),
    }
}

/// A mutant, and what the seeds have shown about it so far.
struct Candidate<'a> {
    mutant: &'a Mutant,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    ran: u64,
    changed: u64,
    /// The checkers that failed, by seed.
    failures: BTreeMap<u64, String>,
}

impl Candidate<'_> {
    fn record(
        &self,
        seed: u64,
        result: &Result<String, String>,
        is_changed: bool,
    ) -> Result<(), String> {
        let mut progress = self.progress();
        progress.ran += 1;
        progress.changed += u64::from(is_changed);
        if let Err(checker) = result {
            if checker == NO_RESULT && !self.mutant.checkers.is_empty() {
                return Err(format!("{}: seed {seed} has no result", self.mutant.name));
            }
            progress.failures.insert(seed, checker.clone());
        }
        Ok(())
    }

    /// A mutant is found by all of its checkers if it names any, and otherwise by any failure.
    fn verdict(&self) -> Verdict {
        let (progress, checkers) = (self.progress(), &self.mutant.checkers);
        let mut wanted = checkers.clone();
        let last = progress.failures.iter().find(|(_, checker)| {
            wanted.retain(|it| it != *checker);
            wanted.is_empty()
        });
        match last {
            Some((seed, checker)) if checkers.is_empty() => Verdict::Found(*seed, checker.clone()),
            Some((seed, _)) => Verdict::Found(*seed, checkers.join(" and ")),
            None => Verdict::Missed {
                ran: progress.ran,
                changed: progress.changed,
            },
        }
    }

    fn is_found_before(&self, seed: u64) -> bool {
        matches!(self.verdict(), Verdict::Found(at, _) if at < seed)
    }

    fn is_quiet(&self) -> bool {
        let progress = self.progress();
        progress.ran >= QUIET_SEEDS * progress.changed.max(1)
    }

    fn progress(&self) -> MutexGuard<'_, Progress> {
        self.progress.lock().expect("no worker panics")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches the mutants `a` to `h` in 1,000 seeds. Returns the verdicts and the number of runs.
    fn search_with(fails: fn(u64, &[&str]) -> bool) -> Result<(Vec<Verdict>, u64), String> {
        let names = || ('a'..='h').map(String::from);
        let mutants: Vec<_> = names()
            .map(|name| Mutant {
                function: Some(name.clone()),
                name,
                ..Mutant::default()
            })
            .collect();
        let runs = AtomicU64::new(0);
        let verdicts = search(&Vec::from_iter(&mutants), 1000, &|seed, active, _| {
            runs.fetch_add(1, Relaxed);
            let result = match fails(seed, active) {
                true => Err("watch".into()),
                false => Ok(String::new()),
            };
            Ok(Run {
                result,
                reached: names().collect(),
            })
        })?;
        Ok((verdicts, runs.into_inner()))
    }

    #[test]
    fn a_rare_failure_in_a_shared_run_is_traced_to_its_mutant() {
        let (verdicts, runs) =
            search_with(|seed, active| seed == 900 && active.contains(&"c")).expect("verdicts");
        assert_eq!(verdicts[2], Verdict::Found(900, "watch".into()));
        assert_eq!(
            verdicts[3],
            Verdict::Missed {
                ran: 1000,
                changed: 0
            }
        );
        assert!(runs < 4000, "{runs}");
    }

    #[test]
    fn a_failure_that_needs_two_mutants_finds_neither() {
        let (verdicts, _) = search_with(|_, active| active.len() > 1).expect("verdicts");
        assert!(
            verdicts
                .iter()
                .all(|it| matches!(it, Verdict::Missed { .. }))
        );
    }

    #[test]
    fn a_seed_that_fails_without_a_mutant_is_an_error() {
        assert!(search_with(|seed, _| seed == 7).is_err());
    }
}
