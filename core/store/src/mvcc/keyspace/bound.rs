//! LeafBound: the key of a leaf in the map of leaves.

use std::borrow::Borrow;
use std::cmp::Ordering;

use crate::api::key::Key;

/// A lower bound on the keys of a leaf. Bounds are ordered by their bytes.
///
/// A lookup compares about twenty bounds, and a put copies about fifty. If bounds were behind pointers, many of these
/// accesses would be cache misses in a large store. Bounds are therefore kept short, and short ones are stored inline.
#[derive(Clone, Debug)]
pub(super) enum LeafBound {
    /// The bytes after `len` are zero.
    Inline {
        len: u8,
        bytes: [u8; INLINE_BYTES],
    },
    Shared(Key),
}

impl LeafBound {
    /// The bound of the first leaf.
    pub(super) fn empty() -> Self {
        Self::new(&[])
    }

    /// The shortest prefix of `right` that sorts after `left`.
    pub(super) fn between(left: &[u8], right: &[u8]) -> Self {
        assert!(left < right, "keys are strictly ascending");
        let common = left.iter().zip(right).take_while(|(a, b)| a == b).count();
        Self::new(&right[..=common])
    }

    /// Converts `key` to a bound if it is short enough to be stored inline.
    #[inline]
    pub(super) fn inline(key: &[u8]) -> Option<Self> {
        let mut bytes = [0; INLINE_BYTES];
        bytes.get_mut(..key.len())?.copy_from_slice(key);
        let len = u8::try_from(key.len()).ok()?;
        Some(Self::Inline { len, bytes })
    }

    fn new(key: &[u8]) -> Self {
        Self::inline(key).unwrap_or_else(|| Self::Shared(Key::from(key)))
    }

    /// The first bytes of an inline bound as a number. If two heads differ, they are in the order of their bounds.
    #[inline]
    fn head(&self) -> Option<u128> {
        match self {
            Self::Inline { bytes, .. } => bytes.first_chunk().copied().map(u128::from_be_bytes),
            Self::Shared(_) => None,
        }
    }

    #[inline]
    pub(super) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Self::Shared(key) => key.as_bytes(),
        }
    }
}

impl Borrow<[u8]> for LeafBound {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl Ord for LeafBound {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self.head(), other.head()) {
            (Some(ours), Some(theirs)) if ours != theirs => ours.cmp(&theirs),
            _ => self.as_bytes().cmp(other.as_bytes()),
        }
    }
}

impl PartialOrd for LeafBound {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for LeafBound {
    fn eq(&self, other: &Self) -> bool {
        self.as_bytes() == other.as_bytes()
    }
}

impl Eq for LeafBound {}

/// What fits in the three words that a shared bound needs anyway.
const INLINE_BYTES: usize = 22;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_bound_is_three_words() {
        assert_eq!(size_of::<LeafBound>(), 24);
    }

    /// Zeros look like the padding of an inline bound.
    fn bytes(len_max: usize) -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, 1, 255]), 0..=len_max)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        #[test]
        fn bounds_are_ordered_like_their_bytes(prefix in bytes(INLINE_BYTES + 2), a in bytes(3), b in bytes(3)) {
            let [a, b] = [a, b].map(|end| [&prefix[..], &end].concat());
            prop_assert_eq!(LeafBound::new(&a).cmp(&LeafBound::new(&b)), a.cmp(&b));
            if a < b {
                let bound = LeafBound::between(&a, &b);
                let bound = bound.as_bytes();
                prop_assert!(&a[..] < bound && b.starts_with(bound));
                prop_assert!(bound[..bound.len() - 1] <= a[..], "no shorter one would do");
            }
        }
    }
}
