//! Finds the backup for a point in time, even though the clocks that dated the files may have been wrong.
//!
//! The order of the files is known without a clock. If the timestamps contradict that order, there is no way to tell
//! which of them is wrong, so the result is an error rather than a guess.

use super::{BackupFile, SelectError, Selected, Series};

/// The clocks of two machines may differ by this much before one of them counts as wrong.
const CLOCK_TOLERANCE_MS: i64 = 5000;

/// The time that is asked for, and the present time.
#[derive(Clone, Copy)]
struct Query {
    time_ms: i64,
    now_ms: i64,
}

impl Query {
    /// The time of such a file is known to be wrong, so it is no evidence against other files.
    fn is_in_future(self, file: &BackupFile) -> bool {
        file.time_ms > self.now_ms.saturating_add(CLOCK_TOLERANCE_MS)
    }
}

/// The newest state of one history that is not later than `time_ms`. `None` if all files are later.
pub(super) fn select<'a>(
    all: &[&'a Series],
    time_ms: i64,
    now_ms: i64,
) -> Result<Option<Selected<'a>>, SelectError> {
    let query = Query { time_ms, now_ms };
    let last_of = |series: &Series| series.files.iter().rposition(|it| it.time_ms <= time_ms);
    let candidates = all.iter().filter_map(|it| Some(it.up_to(last_of(it)?)));
    let selected = candidates.max_by_key(Selected::progress);
    for series in all {
        // Whatever its times are, a series that ends before the selected file has no better answer.
        let is_overtaken = selected.is_some_and(|it| is_before(series.newest(), it.newest()));
        if !is_overtaken {
            // The answer rests on the times of two files: the last that is early enough, and the next.
            let next = last_of(series).map_or(0, |at| at + 1);
            for at in next.saturating_sub(1)..series.files.len().min(next + 1) {
                check_order(&series.files, at, query)?;
            }
        }
        // By the clock of this member, the cluster had not yet reached the selected state.
        let objection = series.files.iter().find(|file| {
            file.time_ms > time_ms.saturating_add(CLOCK_TOLERANCE_MS)
                && !query.is_in_future(file)
                && selected
                    .is_some_and(|it| it.series.name != series.name && is_before(file, it.newest()))
        });
        if let Some(earlier) = objection {
            return Err(wrong_clock(
                earlier,
                selected.as_ref().map(Selected::newest),
            ));
        }
    }
    Ok(selected)
}

/// Fails unless the time of a file agrees with the times of all files before and after it.
fn check_order(files: &[BackupFile], at: usize, query: Query) -> Result<(), SelectError> {
    let file = &files[at];
    if query.is_in_future(file) && file.time_ms > query.time_ms {
        return Err(wrong_clock(file, None));
    }
    let is_later = |it: &&BackupFile| it.time_ms > file.time_ms && !query.is_in_future(it);
    if let Some(earlier) = files[..at].iter().rfind(is_later) {
        return Err(wrong_clock(earlier, Some(file)));
    }
    match files[at..].iter().find(|it| it.time_ms < file.time_ms) {
        Some(later) => Err(wrong_clock(file, Some(later))),
        None => Ok(()),
    }
}

/// Whether one file of a history has an earlier state than another.
fn is_before(one: &BackupFile, other: &BackupFile) -> bool {
    one.position.index < other.position.index
}

fn wrong_clock(earlier: &BackupFile, later: Option<&BackupFile>) -> SelectError {
    SelectError::WrongClock {
        earlier: Box::new(*earlier),
        later: later.copied().map(Box::new),
    }
}
