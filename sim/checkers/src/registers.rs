//! Checks the linearizability of single keys (registers) without relying on revisions. It searches for an order of all
//! operations on a key that explains what every client saw, using Wing and Gong's algorithm with Lowe's memoization.
//!
//! Only single-key operations touch these keys. A search that grows too large is abandoned. This checker cross-checks
//! `linearizability.rs` and does not replace it.

use std::collections::{BTreeMap, BTreeSet};

use super::Failure;
use super::linearizability::is_single_key_read;
use crate::history::{Ending, Record};
use crate::model::{Keys, Op};

/// Only single-key puts, deletes and reads touch keys with this prefix.
pub const PREFIX: &[u8] = b"b/";

/// The search takes at most this many operations on a key, the first ones.
const OPERATIONS_MAX: usize = 300;
/// The most states that a search visits.
const STEPS_MAX: usize = 200_000;

/// An operation on a register. Values are numbered.
#[derive(Debug, Clone, Copy)]
struct Step {
    begun: u64,
    /// None if the outcome is unknown.
    ended: Option<u64>,
    kind: Kind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// The new value. None after a delete.
    Write(Option<usize>),
    Read(Option<usize>),
}

/// Counts the outcomes of the searches. There is one search per register.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Searched {
    /// The number of registers that were read and for which a valid order was found.
    pub decided: u64,
    /// The number of searches that were abandoned without a result because they grew too large.
    pub given_up: u64,
    /// The number of searches that covered only the first operations.
    pub cut: u64,
}

/// Checks every register in a history that started with `keys_at_first`. Returns the outcomes of the searches.
///
/// # Errors
/// Fails if no order explains what the clients saw.
pub fn check(history: &[Record], keys_at_first: &Keys) -> Result<Searched, Failure> {
    let mut keys: BTreeMap<&[u8], Vec<&Record>> = BTreeMap::new();
    for record in history {
        let key = match &record.op {
            Op::Put { key, .. } | Op::Delete { key, .. } => key,
            op if is_single_key_read(op) => match op {
                Op::Read { key, .. } => key,
                _ => continue,
            },
            _ => continue,
        };
        if key.starts_with(PREFIX) {
            keys.entry(key).or_default().push(record);
        }
    }
    let mut searched = Searched::default();
    for (key, records) in keys {
        let at_first = keys_at_first.get(key).map(|kv| kv.value.as_slice());
        let (mut steps, value) = steps(&records, at_first);
        searched.cut += u64::from(cut(&mut steps));
        let any_read = steps.iter().any(|step| matches!(step.kind, Kind::Read(_)));
        match linearizable(&steps, value) {
            Some(true) => searched.decided += u64::from(any_read),
            Some(false) => {
                let details = format!(
                    "no order of its {} operations explains what the clients of {} saw",
                    records.len().min(OPERATIONS_MAX),
                    key.escape_ascii()
                );
                return Err(Failure::new("registers", details));
            }
            None => searched.given_up += 1,
        }
    }
    Ok(searched)
}

/// The operations in order, and the number of the initial value.
fn steps(records: &[&Record], at_first: Option<&[u8]>) -> (Vec<Step>, Option<usize>) {
    let mut values: BTreeMap<&[u8], usize> = BTreeMap::new();
    let first = at_first.map(|value| *values.entry(value).or_insert(0));
    for record in records {
        if let Some(value) = record.op.own_value() {
            let number = values.len();
            values.entry(value).or_insert(number);
        }
    }
    let mut steps = Vec::new();
    for record in records {
        let ended = record.ended.as_ref();
        let ending = ended.map(|(_, ending)| ending);
        if ending.is_some_and(Ending::had_no_effect) {
            continue;
        }
        let known = ended.filter(|(_, ending)| ending.revision().is_some());
        let kind = match (&record.op, ending) {
            (Op::Put { value, .. }, _) => Kind::Write(values.get(value.as_slice()).copied()),
            (Op::Delete { .. }, _) => Kind::Write(None),
            (_, Some(Ending::Read(Ok(response)))) => {
                let read = response.kvs.first();
                // A value that nobody wrote gets a number that no other value has.
                Kind::Read(read.map(|kv| {
                    values
                        .get(kv.value.as_slice())
                        .copied()
                        .unwrap_or(usize::MAX)
                }))
            }
            _ => continue,
        };
        steps.push(Step {
            begun: record.begun.ordinal,
            ended: known.map(|(moment, _)| moment.ordinal),
            kind,
        });
    }
    steps.sort_by_key(|step| step.begun);
    (steps, first)
}

/// Keeps only the first operations if there are too many. Returns whether there were.
fn cut(steps: &mut Vec<Step>) -> bool {
    let Some(cut) = steps.get(OPERATIONS_MAX).map(|step| step.begun) else {
        return false;
    };
    // The dropped operations started later, so the kept ones alone must explain every operation that had completed by
    // then.
    steps.truncate(OPERATIONS_MAX);
    for step in steps.iter_mut() {
        step.ended = step.ended.filter(|ended| *ended < cut);
    }
    steps.retain(|step| step.ended.is_some() || matches!(step.kind, Kind::Write(_)));
    true
}

/// Whether there is an order that starts with a value. None if the search was given up.
fn linearizable(steps: &[Step], value: Option<usize>) -> Option<bool> {
    let mut tried: BTreeSet<(Vec<u64>, Option<usize>)> = BTreeSet::new();
    let first = (vec![0; steps.len().div_ceil(64)], value);
    let mut stack = vec![first];
    while let Some((done, value)) = stack.pop() {
        let is_done = |number: usize| done[number / 64] >> (number % 64) & 1 == 1;
        let open = || (0..steps.len()).filter(|number| !is_done(*number));
        // The next operation must have begun before the first of the others ended.
        let ends = open().filter_map(|number| steps[number].ended).min();
        let Some(ends) = ends else {
            return Some(true);
        };
        for number in open().take_while(|number| steps[*number].begun < ends) {
            let after = match steps[number].kind {
                Kind::Read(read) if read != value => continue,
                Kind::Read(_) => value,
                Kind::Write(written) => written,
            };
            let mut next = done.clone();
            next[number / 64] |= 1 << (number % 64);
            if tried.insert((next.clone(), after)) {
                stack.push((next, after));
            }
        }
        if tried.len() > STEPS_MAX {
            return None;
        }
    }
    Some(false)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use metastore_core::api::response::CommandResponse;
    use metastore_proto::etcdserverpb::{PutResponse, RangeResponse, ResponseHeader};

    use super::*;
    use crate::history::Moment;

    fn step(begun: u64, ended: u64, kind: Kind) -> Step {
        Step {
            begun,
            ended: Some(ended),
            kind,
        }
    }

    #[test]
    fn a_stale_read_has_no_order() {
        let write = step(1, 2, Kind::Write(Some(0)));
        assert_eq!(
            linearizable(&[write, step(3, 4, Kind::Read(None))], None),
            Some(false)
        );
        assert_eq!(
            linearizable(&[write, step(3, 4, Kind::Read(Some(0)))], None),
            Some(true)
        );
        let overlapping = step(1, 5, Kind::Write(Some(0)));
        assert_eq!(
            linearizable(&[overlapping, step(3, 4, Kind::Read(None))], None),
            Some(true)
        );
    }

    #[test]
    fn reads_never_go_back_during_a_write() {
        let write = step(1, 9, Kind::Write(Some(0)));
        let new_then_old = [
            write,
            step(2, 3, Kind::Read(Some(0))),
            step(4, 5, Kind::Read(None)),
        ];
        assert_eq!(linearizable(&new_then_old, None), Some(false));
    }

    #[test]
    fn an_unknown_write_may_be_applied_late_or_never() {
        let unknown = Step {
            ended: None,
            ..step(1, 0, Kind::Write(Some(0)))
        };
        let late = [
            unknown,
            step(5, 6, Kind::Read(None)),
            step(7, 8, Kind::Read(Some(0))),
        ];
        assert_eq!(linearizable(&late, None), Some(true));
        assert_eq!(linearizable(&late[..2], None), Some(true));
        let twice = [
            unknown,
            step(2, 3, Kind::Read(Some(0))),
            step(4, 5, Kind::Write(None)),
            step(6, 7, Kind::Read(Some(0))),
        ];
        assert_eq!(linearizable(&twice, None), Some(false));
    }

    #[test]
    fn the_initial_value_may_be_read_until_it_is_overwritten() {
        let read = step(1, 2, Kind::Read(Some(0)));
        assert_eq!(linearizable(&[read], Some(0)), Some(true));
        let write = step(1, 2, Kind::Write(None));
        let late = step(3, 4, Kind::Read(Some(0)));
        assert_eq!(linearizable(&[write, late], Some(0)), Some(false));
    }

    fn records(count: u64, read: impl Fn(u64) -> Option<Ending>) -> Vec<Record> {
        let moment = |ordinal| Moment {
            ordinal,
            time: Duration::ZERO,
        };
        let key = || [PREFIX, b"1"].concat();
        let record = |number: u64| {
            let (op, ending) = match read(number) {
                Some(ending) => (Op::read(key(), Vec::new()), ending),
                None => {
                    let put = Op::put(key(), number.to_string().into_bytes());
                    let done = PutResponse {
                        header: Some(ResponseHeader::default()),
                        prev_kv: None,
                    };
                    (put, Ending::Wrote(CommandResponse::Put(done)))
                }
            };
            Record {
                client: 1,
                op,
                begun: moment(2 * number),
                ended: Some((moment(2 * number + 1), ending)),
            }
        };
        (0..count).map(record).collect()
    }

    #[test]
    fn the_results_of_searches_are_counted() {
        let searched = |count, empty_at: u64| {
            let found_nothing = || Ending::Read(Ok(with_header()));
            let history = records(count, |it| (it == empty_at).then(found_nothing));
            check(&history, &Keys::new()).map_err(|failure| failure.checker)
        };
        let decided = Searched {
            decided: 1,
            ..Searched::default()
        };
        assert_eq!(searched(10, 0), Ok(decided));
        assert_eq!(searched(10, 5), Err("registers"));
        // Without reads there is nothing to decide.
        assert_eq!(searched(10, 99), Ok(Searched::default()));
        assert_eq!(searched(400, 0), Ok(Searched { cut: 1, ..decided }));
        let cut = Searched {
            cut: 1,
            ..Searched::default()
        };
        assert_eq!(searched(400, 350), Ok(cut));
    }

    fn with_header() -> RangeResponse {
        RangeResponse {
            header: Some(ResponseHeader::default()),
            ..RangeResponse::default()
        }
    }

    #[test]
    fn a_search_that_grows_too_large_is_given_up() {
        let writes =
            (0..40_u8).map(|number| step(number.into(), 1000, Kind::Write(Some(number.into()))));
        let mut steps: Vec<Step> = writes.collect();
        steps.push(step(2000, 2001, Kind::Read(Some(77))));
        assert_eq!(linearizable(&steps, None), None);
    }
}
