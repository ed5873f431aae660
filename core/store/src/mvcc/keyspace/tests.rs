//! Compares the keyspace with a `BTreeMap`.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::super::record::{PutNumbers, RecordPacker};
use super::*;

fn record(key: &[u8], revision: i64, dead: bool) -> Record {
    let position = (revision, 0);
    let mut packer = RecordPacker::default();
    match dead {
        true => packer.tombstone(key, position),
        false => packer.put(
            key,
            b"",
            PutNumbers {
                position,
                create_revision: 2,
                version: 1,
                lease: 0,
            },
        ),
    }
}

fn key_of(number: u16) -> Vec<u8> {
    // Keys of different lengths. Some are a prefix of others.
    let text = format!("{number:05}");
    text.as_bytes()[..3 + usize::from(number % 3)].to_vec()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Pushes, removals and ranges agree with a `BTreeMap`. So does a clone taken earlier.
    #[test]
    fn a_keyspace_agrees_with_a_plain_map(
        steps in prop::collection::vec((0u16..600, 0u8..4), 1..1500),
        ranges in prop::collection::vec((0u16..700, 0u16..700, 0u8..3), 8),
        // Bounds are inline, shared, or some of each.
        prefix in prop::sample::select(vec![0, 12, 18, 40]),
    ) {
        let key_of = |number| [vec![b'/'; prefix], key_of(number)].concat();
        let mut keyspace = Keyspace::new();
        let mut model: BTreeMap<Vec<u8>, bool> = BTreeMap::new();
        let mut past = (keyspace.clone(), model.clone());
        for (step, &(number, action)) in steps.iter().enumerate() {
            let key = key_of(number);
            let revision = step as i64 + 2;
            let exists = model.get(&key).copied();
            match (action, exists) {
                (3, Some(false)) => {
                    keyspace.edit(&key, |_| (false, ()));
                    model.remove(&key);
                }
                (2 | 3, Some(true)) => {
                    keyspace.push(record(&key, revision, true));
                    model.insert(key, false);
                }
                (2 | 3, _) => {}
                _ => {
                    keyspace.push(record(&key, revision, false));
                    model.insert(key, true);
                }
            }
            if step == steps.len() / 2 {
                past = (keyspace.clone(), model.clone());
            }
        }
        for (keyspace, model) in [&past, &(keyspace, model)] {
            keyspace.validate();
            prop_assert_eq!(keyspace.len(), model.len());
            for &(from, to, kind) in &ranges {
                let (from, to) = (key_of(from), key_of(to));
                let range = match kind {
                    0 => KeyRange::One(&from),
                    1 => KeyRange::From(&from),
                    _ => KeyRange::Between(&from, &to),
                };
                let found: Vec<_> = keyspace.histories(range).map(|history| history.key().to_vec()).collect();
                let expected: Vec<_> = model.keys().filter(|key| range.contains(key)).cloned().collect();
                prop_assert_eq!(found, expected);
                let live = model.iter().filter(|(key, live)| range.contains(key) && **live).count();
                prop_assert_eq!(keyspace.count(range, i64::MAX - 1), live);
            }
            let mut builder = KeyspaceBuilder::default();
            keyspace.histories(KeyRange::ALL).for_each(|history| builder.push(history.clone()));
            let rebuilt = builder.finish();
            rebuilt.validate();
            prop_assert_eq!(rebuilt.len(), model.len());
            for key in (0..700).map(key_of) {
                for keyspace in [keyspace, &rebuilt] {
                    let live = keyspace.get(&key).map(|history| !history.newest().is_tombstone());
                    prop_assert_eq!(live, model.get(&key).copied());
                }
            }
        }
    }
}

#[test]
fn keys_pushed_in_order_fill_their_leaves() {
    let mut keyspace = Keyspace::new();
    for number in 0..100 * LEAF_KEYS {
        keyspace.push(record(&number.to_be_bytes(), 2 + number as i64, false));
    }
    assert!(
        keyspace.leaves.len() <= 101,
        "{} leaves",
        keyspace.leaves.len()
    );
    keyspace.validate();
}

#[test]
fn leaves_take_at_most_48_bytes_a_key_in_common_orders() {
    const KEYS: usize = 20_000;
    let descending = |it| if it < LEAF_KEYS { it } else { 2 * KEYS - it };
    let scattered = |it: usize| crc32c::crc32c(&it.to_le_bytes()) as usize;
    for order in [descending as fn(usize) -> usize, scattered] {
        let mut keyspace = Keyspace::new();
        for number in (0..KEYS).map(order) {
            keyspace.push(record(format!("{number:016x}").as_bytes(), 2, false));
        }
        let bytes = keyspace.leaves.len() * size_of::<Leaf>() / KEYS;
        assert!(bytes <= 48, "{bytes} bytes a key");
    }
}

#[test]
fn empty_leaves_are_removed() {
    let mut keyspace = Keyspace::new();
    for number in 0..3200u32 {
        keyspace.push(record(&number.to_be_bytes(), 2, true));
    }
    for number in (0..3200u32).filter(|number| number % 100 != 0) {
        keyspace.edit(&number.to_be_bytes(), |_| (false, ()));
    }
    keyspace.validate();
    assert_eq!(keyspace.len(), 32);
    assert!(
        keyspace.leaves.len() < 16,
        "{} leaves",
        keyspace.leaves.len()
    );
}

#[test]
fn keys_with_the_same_tag_in_one_leaf_are_distinguished() {
    let alike: Vec<_> = (0..10_000u32)
        .map(u32::to_be_bytes)
        .filter(|key| tag_of(key) == 7)
        .take(LEAF_KEYS)
        .collect();
    let mut keyspace = Keyspace::new();
    for (revision, key) in alike.iter().enumerate() {
        keyspace.push(record(key, 2 + revision as i64, false));
    }
    keyspace.validate();
    assert_eq!(keyspace.leaves.len(), 1);
    for (revision, key) in alike.iter().enumerate() {
        let newest = keyspace
            .get(key)
            .map(|history| history.newest().mod_revision());
        assert_eq!(newest, Some(2 + revision as i64));
    }
}

#[test]
fn keys_that_differ_in_one_digit_mostly_have_different_tags() {
    for (len, at) in (1..40).flat_map(|len| (0..len).map(move |at| (len, at))) {
        let mut key = vec![b'0'; len];
        let tags = BTreeSet::from(b"0123456789abcdef".map(|digit| {
            key[at] = digit;
            tag_of(&key)
        }));
        assert!(tags.len() >= 8, "byte {at} of {len}: {tags:?}");
    }
}

#[test]
fn no_bound_keeps_a_copy_of_a_long_key_that_was_removed() {
    let mut keyspace = Keyspace::new();
    let short = |group: u8| (0..14).map(move |number| vec![group, 0, number]);
    let long = |group: u8| [0, 1].map(|last| [&[group, 1][..], &[7; 1000], &[last]].concat());
    keyspace.push(record(&[0], 2, false));
    // Each leaf ends between two long keys.
    for group in 1..10 {
        short(group).for_each(|key| keyspace.push(record(&key, 2, false)));
        long(group)
            .iter()
            .for_each(|key| keyspace.push(record(key, 2, true)));
    }
    let longest = |it: &Keyspace| it.leaves.keys().map(|it| it.as_bytes().len()).max();
    assert!(longest(&keyspace) > Some(1000));
    for key in (1..10).flat_map(long) {
        keyspace.edit(&key, |_| (false, ()));
        keyspace.validate();
    }
    assert!(longest(&keyspace) <= Some(3));
    assert!(
        (1..10)
            .flat_map(short)
            .all(|key| keyspace.get(&key).is_some())
    );
}
