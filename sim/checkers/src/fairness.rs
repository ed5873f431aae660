//! Checks that no client waits long while many leases expire at once or while watchers read slowly.

use std::time::Duration;

use super::Failure;
use crate::history::Record;

/// Checks that no request that started between `from` and `to` took longer than `longest`. The period must be free of
/// faults.
pub fn check(
    history: &[Record],
    (from, to): (Duration, Duration),
    longest: Duration,
) -> Result<(), Failure> {
    let within = history
        .iter()
        .filter(|record| (from..=to).contains(&record.begun.time));
    for record in within {
        let Some((ended, _)) = &record.ended else {
            continue;
        };
        let took = ended.time - record.begun.time;
        if took > longest {
            let details = format!("{record}\n  took {:.3}s", took.as_secs_f64());
            return Err(Failure::new("fairness", details));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Ending, Moment};
    use crate::model::Op;

    #[test]
    fn a_slow_response_is_noticed_within_the_period() {
        let at = |ordinal, seconds| Moment {
            ordinal,
            time: Duration::from_secs(seconds),
        };
        let record = Record {
            client: 1,
            op: Op::read(b"k".to_vec(), Vec::new()),
            begun: at(1, 5),
            ended: Some((at(2, 8), Ending::Lost)),
        };
        let verdict = |from, to| {
            let window = (Duration::from_secs(from), Duration::from_secs(to));
            let checked = check(
                std::slice::from_ref(&record),
                window,
                Duration::from_secs(1),
            );
            checked.map_err(|failure| failure.checker)
        };
        assert_eq!(verdict(5, 6), Err("fairness"));
        assert_eq!(verdict(6, 9), Ok(()));
    }
}
