//! A run of the comparison, from its seed to its report.

use std::{
    collections::BTreeMap,
    path::Path,
    time::{Duration, Instant},
};

use metastore_proto::etcdserverpb::RangeRequest;
use metastore_test_support::{
    operation::{Operation, Response},
    random::number_from_environment,
};

use super::{
    comparison::{Difference, difference},
    generator::Generator,
    pair::{Pair, Step, Subject, comes_in_chunks, loses_keys_in_chunks},
    releases::forgive,
    shrink,
};

/// A comparison of two servers with random requests from one seed.
pub(crate) struct Run<'a> {
    pub(crate) test: &'a str,
    pub(crate) subject: Subject<'a>,
    pub(crate) etcd: &'a Path,
    pub(crate) seed: u64,
    pub(crate) operations: u64,
    /// Number of operations between two restarts of the subject.
    pub(crate) restart_every: u64,
}

/// A pair of servers, and the steps so far.
struct Playing {
    seed: u64,
    pair: Pair,
    generator: Generator,
    history: Vec<Step>,
    reached: BTreeMap<String, u64>,
    /// The number of operations on earlier pairs, and the number of those pairs.
    compared_before: usize,
    ends: u64,
}

/// How often etcd may crash in one run.
const ENDS_MAX: u64 = 10;

impl Playing {
    fn compared(&self) -> usize {
        let restarts = |step: &&Step| matches!(step, Step::Restart { .. });
        let history = &self.history;
        self.compared_before + history.len() - history.iter().filter(restarts).count()
    }
}

impl Run<'_> {
    pub(crate) fn compare(&self) {
        println!(
            "{}: seed {}, {} operations",
            self.test, self.seed, self.operations
        );
        let started = Instant::now();
        let mut playing = self.play(self.seed);
        for number in 1..=self.operations {
            if number % self.restart_every == 0 {
                let random = &mut playing.generator.random;
                let step = Step::Restart {
                    kill: random.percent(50),
                    settled: random.percent(50),
                };
                (playing, _) = self.compare_one(playing, &step);
            }
            let step = playing.generator.draw_step();
            let responses;
            (playing, responses) = self.compare_one(playing, &step);
            let (Step::Send(operation), Some((_, reference))) = (&step, responses) else {
                continue;
            };
            playing.generator.observe(operation, &reference);
            *playing
                .reached
                .entry(format!("{} {}", operation.kind(), reference.outcome()))
                .or_insert(0) += 1;
        }
        for operation in self.questions_about_the_whole_state(&playing.generator) {
            (playing, _) = self.compare_one(playing, &Step::Send(operation));
        }
        if let Err(difference) = playing.pair.finish() {
            self.report(playing, &difference, true);
        }
        let compared = playing.compared();
        let mut reached = playing.reached;
        reached.append(&mut playing.pair.watchers.reached);
        print_what_was_reached(&reached);
        self.assert_reached_everything(&reached);
        println!(
            "{}: {compared} operations compared, no difference in {:?}",
            self.test,
            started.elapsed()
        );
    }

    fn play(&self, seed: u64) -> Playing {
        Playing {
            seed,
            pair: Pair::start(self.subject, self.etcd),
            generator: Generator::new(seed),
            history: Vec::new(),
            reached: BTreeMap::new(),
            compared_before: 0,
            ends: 0,
        }
    }

    /// etcd sometimes crashes (3.7.4: "range failed to find revision pair"). Then there is no response to compare,
    /// and the run goes on with a new pair.
    fn play_on(&self, mut before: Playing) -> Playing {
        let ends = before.ends + 1;
        assert!(ends <= ENDS_MAX, "etcd has ended by itself {ends} times");
        let seed = before.seed.wrapping_add(1);
        println!(
            "etcd has ended by itself after {} operations; a new pair goes on with seed {seed}",
            before.history.len()
        );
        let compared_before = before.compared();
        before.reached.append(&mut before.pair.watchers.reached);
        let reached = before.reached;
        drop(before.pair);
        Playing {
            reached,
            compared_before,
            ends,
            ..self.play(seed)
        }
    }

    /// Runs one step. Panics with a report if there is a difference.
    fn compare_one(
        &self,
        mut playing: Playing,
        step: &Step,
    ) -> (Playing, Option<(Response, Response)>) {
        playing.history.push(step.clone());
        match difference_of(&mut playing.pair, step) {
            Ok(responses) => (playing, responses),
            Err(_) if playing.pair.only_etcd_has_ended() => (self.play_on(playing), None),
            Err(difference) => self.report(playing, &difference, false),
        }
    }

    /// All keys at the newest revisions, at the compact revision, and just before and after it.
    fn questions_about_the_whole_state(&self, generator: &Generator) -> Vec<Operation> {
        let (newest, oldest) = (generator.revision, generator.compacted.max(1));
        let step = usize::try_from((newest - oldest) / WHOLE_READS + 1).expect("a positive step");
        let mut revisions = vec![0, newest, newest + 1, oldest - 1];
        revisions.extend((oldest..=newest).step_by(step));
        revisions
            .into_iter()
            .map(|revision| {
                Operation::Range(RangeRequest {
                    key: vec![0],
                    range_end: vec![0],
                    revision,
                    ..RangeRequest::default()
                })
            })
            .collect()
    }

    /// A run that never saw an error proves nothing about it.
    fn assert_reached_everything(&self, reached: &BTreeMap<String, u64>) {
        let demanded = [
            (OPERATIONS_THAT_REACH_EVERYTHING, &REACHED_BY_EVERY_RUN[..]),
            (OPERATIONS_THAT_REACH_WHAT_IS_RARE, &REACHED_WITH_LEASES),
            (OPERATIONS_THAT_REACH_WHAT_IS_RARE, &REACHED_WITH_WATCHES),
        ];
        let missing: Vec<_> = demanded
            .into_iter()
            .filter(|(operations, _)| self.operations >= *operations)
            .flat_map(|(_, outcomes)| outcomes)
            .filter(|outcome| !reached.contains_key(**outcome))
            .collect();
        assert!(
            missing.is_empty(),
            "the generator no longer reaches {missing:?}; it reached {reached:#?}"
        );
    }

    fn report(&self, playing: Playing, difference: &Difference, at_the_end: bool) -> ! {
        let Playing {
            seed,
            mut pair,
            history,
            ..
        } = playing;
        let index = history.len() - 1;
        println!(
            "DIFFERENCE  seed={seed} operation={index}\nafter: {:?}\nexpected: {}\nactual: {}",
            history[index], difference.expected, difference.actual
        );
        pair.print_last_words();
        drop(pair);
        let deadline = Instant::now() + SHRINK_LIMIT;
        let replay = |shorter: &[Step]| self.replay(shorter, at_the_end).map(|(index, _)| index);
        let shorter = shrink::without_needless_kinds(&history, deadline, Step::kind, replay);
        let shortest = shrink::shrink(&shorter, deadline, replay);
        println!(
            "the shortest sequence found has {} operations:",
            shortest.len()
        );
        for step in &shortest {
            println!("  {step:?}");
        }
        match self.replay(&shortest, at_the_end) {
            Some((_, difference)) => println!(
                "at its end, expected: {}\n            actual: {}",
                difference.expected, difference.actual
            ),
            None => println!("but played again it shows no difference: time has a part in this"),
        }
        panic!(
            "operation {index} has different responses; replay: METASTORE_TEST_SEED={seed} METASTORE_TEST_OPS={} \
             METASTORE_TEST_ETCD={} cargo test --test differential {} -- --include-ignored --nocapture",
            self.operations,
            self.etcd.display(),
            self.test
        );
    }

    /// The first difference on a new pair of servers, and the index of its step. `to_the_end` also compares the
    /// watchers after the last step.
    fn replay(&self, sequence: &[Step], to_the_end: bool) -> Option<(usize, Difference)> {
        let mut pair = Pair::start(self.subject, self.etcd);
        for (index, step) in sequence.iter().enumerate() {
            if let Err(difference) = difference_of(&mut pair, step) {
                return Some((index, difference));
            }
        }
        let difference = to_the_end.then(|| pair.finish().err())??;
        Some((sequence.len() - 1, difference))
    }
}

/// The responses to one step, if they are equal.
fn difference_of(pair: &mut Pair, step: &Step) -> Result<Option<(Response, Response)>, Difference> {
    let responses = pair.take(step)?;
    if let (Step::Send(operation), Some((actual, reference))) = (step, &responses) {
        let (seconds_apart, minor_release) = (pair.seconds_apart(), pair.minor_release);
        let compare = |actual: &Response, reference: &Response| {
            let [actual, reference] = forgive(minor_release, operation, actual, reference);
            difference(operation, &actual, &reference, seconds_apart)
        };
        if let Some(difference) = compare(actual, reference) {
            return Err(difference);
        }
        if let Operation::Range(request) = operation
            && !loses_keys_in_chunks(request)
        {
            let (in_chunks, reference) = pair.range_in_chunks(request);
            // Range streams are new in 3.7.
            if let Some(found) = compare(&in_chunks, &reference).filter(|_| minor_release >= 7) {
                return Err(found.about("a range in chunks"));
            }
            if comes_in_chunks(request) && in_chunks != *actual {
                return Err(Difference {
                    expected: format!("in chunks as whole: {actual:#?}"),
                    actual: format!("{in_chunks:#?}"),
                });
            }
        }
    }
    Ok(responses)
}

fn print_what_was_reached(reached: &BTreeMap<String, u64>) {
    for (outcome, times) in reached {
        println!("{times:>7} x {outcome}");
    }
}

pub(crate) fn operations_of_this_run() -> u64 {
    number_from_environment("METASTORE_TEST_OPS").unwrap_or(OPERATIONS)
}

const OPERATIONS: u64 = 3_000;
const OPERATIONS_THAT_REACH_EVERYTHING: u64 = 3_000;
/// Limits of what is printed: bursts of watch requests and leases.
const OPERATIONS_THAT_REACH_WHAT_IS_RARE: u64 = 10_000;
const WHOLE_READS: i64 = 100;
const SHRINK_LIMIT: Duration = Duration::from_secs(90);

/// Results that every long run reaches.
const REACHED_BY_EVERY_RUN: [&str; 20] = [
    "range ok",
    "range more",
    "range InvalidArgument etcdserver: key is not provided",
    "range OutOfRange etcdserver: mvcc: required revision has been compacted",
    "range OutOfRange etcdserver: mvcc: required revision is a future revision",
    "put ok",
    "put InvalidArgument etcdserver: key is not provided",
    "put InvalidArgument etcdserver: value is provided",
    "put NotFound etcdserver: requested lease not found",
    "delete ok",
    "delete nothing deleted",
    "txn succeeded",
    "txn failed",
    "txn InvalidArgument etcdserver: duplicate key given in txn request",
    "txn InvalidArgument etcdserver: key is not provided",
    "txn InvalidArgument etcdserver: key not found",
    "txn OutOfRange etcdserver: mvcc: required revision has been compacted",
    "compact ok",
    "compact OutOfRange etcdserver: mvcc: required revision has been compacted",
    "compact OutOfRange etcdserver: mvcc: required revision is a future revision",
];
const REACHED_WITH_LEASES: [&str; 11] = [
    "grant ok",
    "grant FailedPrecondition etcdserver: lease already exists",
    "grant OutOfRange etcdserver: too large lease TTL",
    "revoke ok",
    "revoke NotFound etcdserver: requested lease not found",
    "time to live ok",
    "time to live keys",
    "time to live no lease",
    "leases ok",
    "keep alive ok",
    "keep alive no lease",
];
const REACHED_WITH_WATCHES: [&str; 9] = [
    "watch created",
    "watch rejected mvcc: watcher range is empty",
    "watch rejected mvcc: duplicate watch ID provided on the WatchStream",
    "watch compacted",
    "watch cancelled",
    "watched put",
    "watched put with its earlier record",
    "watched delete",
    "watched delete with its earlier record",
];
