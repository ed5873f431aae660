//! How many mutants were found, and how quickly.

use std::fmt;

use super::{Mutant, Verdict};
use crate::command::{Failure, Outcome};

pub(super) struct Score {
    /// The seed that found each of the found mutants, in ascending order.
    found: Vec<u64>,
    pub(super) missed: usize,
}

impl Score {
    /// The score of the mutants for which `counts` is true.
    pub(super) fn of(verdicts: &[(&Mutant, Verdict)], counts: impl Fn(&Mutant) -> bool) -> Self {
        let (mut found, mut missed) = (Vec::new(), 0);
        for (_, verdict) in verdicts.iter().filter(|(mutant, _)| counts(mutant)) {
            match verdict {
                Verdict::Found(seed, _) => found.push(*seed),
                Verdict::Missed { .. } => missed += 1,
            }
        }
        found.sort_unstable();
        Self { found, missed }
    }

    /// Fails if less than this percentage was found.
    pub(super) fn check_percent(&self, min: usize) -> Outcome {
        match self.percent() >= min {
            true => Ok(()),
            false => Err(Failure::new(format!("fewer than {min}% are found: {self}"))),
        }
    }

    /// Fails unless half of the mutants, if there are any, were found within this number of seeds.
    pub(super) fn check_median(&self, max: u64) -> Outcome {
        match self.all() == 0 || self.median().is_some_and(|seeds| seeds <= max) {
            true => Ok(()),
            false => Err(Failure::new(format!(
                "half must be found within {max} seeds: {self}"
            ))),
        }
    }

    fn all(&self) -> usize {
        self.found.len() + self.missed
    }

    fn percent(&self) -> usize {
        100 * self.found.len() / self.all().max(1)
    }

    fn median(&self) -> Option<u64> {
        self.found.get(self.all() / 2).copied()
    }
}

impl fmt::Display for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (all, found, percent) = (self.all(), self.found.len(), self.percent());
        write!(f, "{all} mutants, {found} found ({percent} %)")?;
        match self.median() {
            Some(seeds) => write!(f, ", half of all within {seeds} seeds"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missed_mutants_count_against_the_percentage_and_the_median() {
        let score = |missed| Score {
            found: vec![1, 2, 60],
            missed,
        };
        assert!(score(0).check_median(50).is_ok());
        assert!(score(1).check_median(50).is_err());
        assert!(score(3).check_median(u64::MAX).is_err());
        assert!(score(1).check_percent(75).is_ok());
        assert!(score(1).check_percent(76).is_err());
    }
}
