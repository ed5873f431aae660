//! Reads and writes DER as strictly as Go does. x509-parser also takes BER, and does not check every tag.

pub(super) const BOOLEAN: u8 = 0x01;
pub(super) const INTEGER: u8 = 0x02;
pub(super) const BIT_STRING: u8 = 0x03;
pub(super) const OCTET_STRING: u8 = 0x04;
pub(super) const OID: u8 = 0x06;
pub(super) const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
const CONSTRUCTED: u8 = 0x20;

/// No field of a certificate is nested nearly as deeply.
const DEPTH_MAX: usize = 16;

/// A tag, and the contents that follow its length.
pub(super) type Element<'a> = (u8, &'a [u8]);

/// Splits bytes into elements. Returns `None` if they are not valid DER at this level.
pub(super) fn elements(mut bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut all = Vec::new();
    while let Some(&tag) = bytes.split_off_first() {
        let length = match *bytes.split_off_first()? {
            short @ ..=0x7f => usize::from(short),
            long @ 0x81..=0x84 => {
                let digits = bytes.split_off(..usize::from(long & 0x7f))?;
                let length = digits.iter().fold(0, |sum, it| sum << 8 | usize::from(*it));
                (digits[0] > 0 && length >= 0x80).then_some(length)?
            }
            _ => return None,
        };
        let contents = bytes.split_off(..length)?;
        let is_valid = match (tag, contents) {
            (BOOLEAN, _) => matches!(contents, [0 | 0xff]),
            (INTEGER, [] | [0, ..0x80, ..] | [0xff, 0x80..=0xff, ..]) => false,
            (BIT_STRING, [unused @ ..8, .., last]) => last.trailing_zeros() >= u32::from(*unused),
            (BIT_STRING, _) => contents == [0],
            (OID, _) => {
                contents.last().is_some_and(|it| *it < 0x80)
                    && arcs(contents).all(|it| it[0] != 0x80)
            }
            _ => tag & 0x1f != 0x1f,
        };
        is_valid.then(|| all.push((tag, contents)))?;
    }
    Some(all)
}

/// The contents of the only element in `bytes`, if it has this tag.
pub(super) fn only(tag: u8, bytes: &[u8]) -> Option<&[u8]> {
    match elements(bytes)?[..] {
        [(found, contents)] if found == tag => Some(contents),
        _ => None,
    }
}

/// The elements of the sequence that `bytes` consist of.
pub(super) fn sequence(bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    elements(only(SEQUENCE, bytes)?)
}

/// Whether all nested elements are valid, and each number of an object identifier fits into 31 bits, as Go requires
/// outside policies.
pub(super) fn is_strict(bytes: &[u8]) -> bool {
    fn check(bytes: &[u8], depth: usize) -> bool {
        let is_valid = |(tag, contents): &Element<'_>| match *tag {
            OID => arcs(contents).all(|it| it.len() < 5 || it.len() == 5 && it[0] < 0x88),
            _ if tag & CONSTRUCTED == 0 => ![SEQUENCE, SET].contains(&(tag | CONSTRUCTED)),
            SEQUENCE | SET | 0xa0.. => check(contents, depth + 1),
            _ => false,
        };
        depth < DEPTH_MAX && elements(bytes).is_some_and(|all| all.iter().all(is_valid))
    }
    check(bytes, 0)
}

fn arcs(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|it| *it < 0x80)
}

/// Encodes an element.
pub(super) fn write(tag: u8, contents: &[u8]) -> Vec<u8> {
    let length = contents.len().to_be_bytes();
    let long = &length[contents.len().leading_zeros() as usize / 8..];
    match u8::try_from(contents.len()) {
        Ok(short @ ..0x80) => [&[tag, short], contents].concat(),
        _ => {
            let count = u8::try_from(long.len()).expect("a length has few bytes");
            [&[tag, 0x80 | count], long, contents].concat()
        }
    }
}

/// Encodes these elements inside one with this tag. Returns `None` if there are none.
pub(super) fn write_list(tag: u8, items: impl IntoIterator<Item = Vec<u8>>) -> Option<Vec<u8>> {
    let contents: Vec<u8> = items.into_iter().flatten().collect();
    (!contents.is_empty()).then(|| write(tag, &contents))
}
