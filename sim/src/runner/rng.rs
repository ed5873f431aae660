//! Seeded random numbers. The world, the faults, each disk and each client have their own stream.

/// A stream of random numbers that depends only on a seed and a name, and not on the version of any library.
///
/// The streams of a seed are independent, so drawing more numbers from one of them does not change the others.
pub(crate) struct Rng(u64);

impl Rng {
    /// The stream of this name for this seed.
    pub(crate) fn new(seed: u64, stream: &str) -> Self {
        let name = stream.bytes().fold(FNV_OFFSET, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME)
        });
        let mut rng = Self(seed.wrapping_mul(GOLDEN) ^ name);
        // The first numbers of neighbouring seeds are still similar.
        rng.next_u64();
        rng.next_u64();
        rng
    }

    /// Returns a uniformly distributed number.
    pub(crate) fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// A number from `low` to `high`, both included.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        assert!(low <= high, "an interval has a beginning and an end");
        low + self.next_u64() % (high - low + 1)
    }

    /// An index into a list of this length.
    pub(crate) fn index(&mut self, length: usize) -> usize {
        assert!(length > 0, "nothing can be chosen from an empty list");
        usize::try_from(self.next_u64() % length as u64).expect("a length fits into a usize")
    }

    /// Returns `true` with a probability of `cases` in 1,000.
    pub(crate) fn permille(&mut self, cases: u64) -> bool {
        self.next_u64() % 1000 < cases
    }
}

const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x100_0000_01b3;

#[cfg(test)]
mod tests {
    use super::Rng;

    #[test]
    fn equal_names_give_equal_streams_and_others_do_not() {
        let draw = |seed, name| {
            let mut rng = Rng::new(seed, name);
            [rng.next_u64(), rng.next_u64(), rng.next_u64()]
        };
        assert_eq!(draw(1, "disk"), draw(1, "disk"));
        assert_ne!(draw(1, "disk"), draw(1, "faults"));
        assert_ne!(draw(1, "disk"), draw(2, "disk"));
    }

    #[test]
    fn draws_stay_within_their_bounds_and_reach_them() {
        let mut rng = Rng::new(7, "bounds");
        let drawn: Vec<u64> = (0..1000).map(|_| rng.between(3, 5)).collect();
        assert_eq!(drawn.iter().min(), Some(&3));
        assert_eq!(drawn.iter().max(), Some(&5));
        let hits = (0..10_000).filter(|_| rng.permille(100)).count();
        assert!((800..1200).contains(&hits), "{hits}");
    }
}
