//! Workloads of the KV service: the sequence of requests and their keys.

use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng as _, RngExt as _, SeedableRng as _};

use crate::client::request::{PreparedRequest, RangeOptions, keys_max};

/// An endless sequence of requests. Equal seeds give equal sequences.
pub(crate) struct Workload {
    first: PreparedRequest,
    /// The second request of a mixed workload, and its share.
    second: Option<(PreparedRequest, f64)>,
    keys: Keys,
    rng: Xoshiro256PlusPlus,
}

/// The requests of a workload. A plain value, so that suites can be constant tables.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum RequestKind {
    /// Each request puts one key.
    Put,
    /// Each request ranges over `keys` consecutive keys.
    Range { keys: u64, options: RangeOptions },
    /// Each request is a transaction that puts `operations` consecutive keys.
    TxnPut { operations: u64 },
    /// Like `TxnPut`, but each request is a `BatchPut`.
    BatchPut { operations: u64 },
    /// Puts and ranges of one key. `reads` is the share of ranges, 0 to 1.
    Mixed { reads: f64, options: RangeOptions },
}

/// The keys and values of a workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeySpace {
    pub(crate) key_bytes: usize,
    pub(crate) value_bytes: usize,
    /// Number of keys.
    pub(crate) keys: u64,
    /// Whether keys are used in order instead of at random.
    pub(crate) sequential: bool,
    pub(crate) seed: u64,
}

/// Why a workload is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WorkloadError {
    /// Keys of this length cannot represent that many numbers.
    KeysTooShort,
    /// No keys, no operations, or keys of length 0.
    Empty,
    /// The share of reads is not between 0 and 1.
    NoShare,
}

impl std::fmt::Display for WorkloadError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::KeysTooShort => "the key size is too small for that many keys",
            Self::Empty => "keys, key size and operations must be above zero",
            Self::NoShare => "the share of reads must be between 0 and 1",
        })
    }
}

impl RequestKind {
    /// Number of keys in one request.
    pub(crate) fn keys_per_request(self) -> u64 {
        match self {
            Self::Put | Self::Mixed { .. } => 1,
            Self::Range { keys, .. } => keys,
            Self::TxnPut { operations } | Self::BatchPut { operations } => operations,
        }
    }
}

impl Workload {
    /// Creates a workload. `authority` is the name of the server in the request headers.
    pub(crate) fn new(
        authority: &str,
        kind: RequestKind,
        space: KeySpace,
    ) -> Result<Self, WorkloadError> {
        let width = kind.keys_per_request();
        if width == 0 || space.keys == 0 || space.key_bytes == 0 {
            return Err(WorkloadError::Empty);
        }
        // The end of a range is exclusive, so it may be the number after the last key.
        if space
            .keys
            .checked_add(width)
            .is_none_or(|end| end > keys_max(space.key_bytes))
        {
            return Err(WorkloadError::KeysTooShort);
        }
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(space.seed);
        // Random bytes, which cannot be compressed.
        let mut value = vec![0; space.value_bytes];
        rng.fill_bytes(&mut value);
        let put = || PreparedRequest::put(authority, space.key_bytes, &value);
        let range =
            |keys, options| PreparedRequest::range(authority, space.key_bytes, keys, options);
        let (first, second) = match kind {
            RequestKind::Put => (put(), None),
            RequestKind::Range { keys, options } => (range(keys, options), None),
            RequestKind::BatchPut { operations } => (
                PreparedRequest::batch_put(authority, space.key_bytes, &value, operations),
                None,
            ),
            RequestKind::TxnPut { operations } => (
                PreparedRequest::txn_put(authority, space.key_bytes, &value, operations),
                None,
            ),
            RequestKind::Mixed { reads, options } => {
                if !(0.0..=1.0).contains(&reads) {
                    return Err(WorkloadError::NoShare);
                }
                (put(), Some((range(1, options), reads)))
            }
        };
        let keys = Keys {
            sequential: space.sequential,
            next: 0,
            width,
            count: space.keys,
        };
        Ok(Self {
            first,
            second,
            keys,
            rng,
        })
    }

    /// A workload that repeats one request.
    pub(crate) fn fixed(request: PreparedRequest) -> Self {
        let keys = Keys {
            sequential: true,
            next: 0,
            width: 1,
            count: 1,
        };
        Self {
            first: request,
            second: None,
            keys,
            rng: Xoshiro256PlusPlus::seed_from_u64(0),
        }
    }

    /// Returns the next request.
    pub(crate) fn next(&mut self) -> &PreparedRequest {
        let key = self.keys.next(&mut self.rng);
        let request = match &mut self.second {
            Some((second, share)) if self.rng.random_bool(*share) => second,
            _ => &mut self.first,
        };
        request.set_key(key);
        request
    }
}

/// Chooses the first key of each request.
struct Keys {
    sequential: bool,
    next: u64,
    width: u64,
    count: u64,
}

impl Keys {
    /// Returns a first key such that all keys of the request exist, if there are enough keys.
    fn next(&mut self, rng: &mut Xoshiro256PlusPlus) -> u64 {
        if !self.sequential {
            return rng.random_range(0..=self.count.saturating_sub(self.width));
        }
        let key = self.next;
        self.next += self.width;
        if self.next >= self.count {
            self.next = 0;
        }
        key
    }
}

#[cfg(test)]
mod tests {
    use super::{KeySpace, RequestKind, Workload, WorkloadError};
    use crate::client::request::RangeOptions;

    const SPACE: KeySpace = KeySpace {
        key_bytes: 8,
        value_bytes: 20,
        keys: 1000,
        sequential: false,
        seed: 1,
    };
    const KEY_AT: std::ops::Range<usize> = 7..15;

    fn keys(kind: RequestKind, space: KeySpace, count: usize) -> Vec<u64> {
        let mut workload = Workload::new("a", kind, space).expect("the workload is well formed");
        let key = |body: &[u8]| {
            let digits = std::str::from_utf8(&body[KEY_AT])
                .expect("keys are digits")
                .to_owned();
            u64::from_str_radix(&digits, 16).expect("keys are hexadecimal")
        };
        (0..count).map(|_| key(workload.next().body())).collect()
    }

    #[test]
    fn equal_seeds_choose_equal_keys() {
        assert_eq!(
            keys(RequestKind::Put, SPACE, 50),
            keys(RequestKind::Put, SPACE, 50)
        );
        assert_ne!(
            keys(RequestKind::Put, SPACE, 50),
            keys(RequestKind::Put, KeySpace { seed: 2, ..SPACE }, 50)
        );
        assert!(
            keys(RequestKind::Put, SPACE, 5000)
                .iter()
                .all(|key| *key < 1000)
        );
    }

    #[test]
    fn sequential_keys_begin_again_after_the_last() {
        let space = KeySpace {
            keys: 3,
            sequential: true,
            ..SPACE
        };
        assert_eq!(keys(RequestKind::Put, space, 5), [0, 1, 2, 0, 1]);
    }

    #[test]
    fn a_range_of_many_keys_stays_within_the_key_space() {
        let kind = RequestKind::Range {
            keys: 100,
            options: RangeOptions::default(),
        };
        let drawn = keys(kind, SPACE, 10_000);
        assert_eq!(drawn.iter().max(), Some(&900));
    }

    #[test]
    fn a_mixed_workload_has_the_given_share_of_reads() {
        let kind = RequestKind::Mixed {
            reads: 0.9,
            options: RangeOptions::default(),
        };
        let mut workload = Workload::new("a", kind, SPACE).expect("the workload is well formed");
        let puts = (0..10_000)
            .filter(|_| workload.next().body().len() > 15)
            .count();
        assert!((900..1100).contains(&puts), "{puts} of 10,000 are puts");
    }

    #[test]
    fn invalid_workloads_are_rejected() {
        let refused = |kind, space| Workload::new("a", kind, space).err();
        assert_eq!(
            refused(
                RequestKind::Put,
                KeySpace {
                    key_bytes: 2,
                    ..SPACE
                }
            ),
            Some(WorkloadError::KeysTooShort)
        );
        assert_eq!(
            refused(RequestKind::Put, KeySpace { keys: 0, ..SPACE }),
            Some(WorkloadError::Empty)
        );
        assert_eq!(
            refused(RequestKind::TxnPut { operations: 0 }, SPACE),
            Some(WorkloadError::Empty)
        );
        let kind = RequestKind::Mixed {
            reads: 1.5,
            options: RangeOptions::default(),
        };
        assert_eq!(refused(kind, SPACE), Some(WorkloadError::NoShare));
    }
}
