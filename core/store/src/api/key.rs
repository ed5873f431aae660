//! Keys in byte order, and the key ranges in requests.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use im::OrdSet;

/// A key. Clones share its bytes.
///
/// The bytes are always copied from the request, so that a small key never keeps a receive buffer alive. Lookups take
/// `&[u8]` through [`Borrow`] and need no `Key`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(Arc<[u8]>);

impl Key {
    /// The bytes of the key.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl From<&[u8]> for Key {
    fn from(bytes: &[u8]) -> Self {
        Key(Arc::from(bytes))
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}

/// The keys selected by the `key` and `range_end` of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyRange<'a> {
    /// Exactly this key.
    One(&'a [u8]),
    /// Every key `k` with `start <= k < end`. Empty if `end <= start`.
    Between(&'a [u8], &'a [u8]),
    /// Every key at or after this one.
    From(&'a [u8]),
}

impl<'a> KeyRange<'a> {
    /// Converts the fields of a request. An empty end means one key. A single zero byte means all keys from `key` on.
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => KeyRange::One(key),
            [0] => KeyRange::From(key),
            end => KeyRange::Between(key, end),
        }
    }

    /// All keys.
    pub const ALL: KeyRange<'static> = KeyRange::From(&[]);

    /// The lower bound of the range.
    pub fn start(&self) -> &'a [u8] {
        match self {
            KeyRange::One(start) | KeyRange::Between(start, _) | KeyRange::From(start) => start,
        }
    }

    /// The `range_end` field of a request for this range.
    pub fn end(&self) -> &'a [u8] {
        match self {
            KeyRange::One(_) => &[],
            KeyRange::Between(_, end) => end,
            KeyRange::From(_) => &[0],
        }
    }

    /// Whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            KeyRange::One(one) => key == *one,
            KeyRange::Between(start, end) => *start <= key && key < *end,
            KeyRange::From(start) => *start <= key,
        }
    }
}

/// The `range_end` that selects all keys with `prefix`. It is a single zero byte if the range has no upper bound.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else {
        return vec![0];
    };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end
}

/// The keys of a lease, in byte order. Cloning is O(1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys(pub(crate) OrdSet<Key>);

impl Keys {
    /// The keys in byte order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(Key::as_bytes)
    }

    /// Copies of the keys in byte order, each made when it is asked for.
    pub fn into_copies(self) -> impl Iterator<Item = Vec<u8>> + Send {
        self.0.into_iter().map(|it| it.as_bytes().to_vec())
    }

    /// The first key at or after `from`.
    pub(crate) fn next(&self, from: &Key) -> Option<&Key> {
        self.0.get_next(from)
    }

    /// Number of keys.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `key` is attached to the lease.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.contains(key)
    }
}

impl<'a> FromIterator<&'a [u8]> for Keys {
    fn from_iter<I: IntoIterator<Item = &'a [u8]>>(keys: I) -> Self {
        Self(keys.into_iter().map(Key::from).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_ordered_by_unsigned_bytes() {
        let key = |bytes: &[u8]| Key::from(bytes);
        assert!(key(b"a") < key(b"a\0"));
        assert!(key(b"a\xff") < key(b"b"));
        assert!(key(b"\x7f") < key(b"\x80"));
    }

    #[test]
    fn range_end_selects_one_key_an_interval_or_all_keys_from_one_on() {
        assert_eq!(KeyRange::new(b"k", b""), KeyRange::One(b"k"));
        assert_eq!(KeyRange::new(b"k", b"\0"), KeyRange::From(b"k"));
        assert!(KeyRange::new(b"\0", b"\0").contains(b"anything"));
        assert!(KeyRange::new(b"k", b"l").contains(b"k\xff"));
        assert!(!KeyRange::new(b"k", b"l").contains(b"l"));
        assert!(
            !KeyRange::new(b"k", b"a").contains(b"k"),
            "an inverted range is empty"
        );
    }
}
