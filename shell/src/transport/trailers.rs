//! Limits the trailers of an HTTP/2 request before h2 decodes them.
//!
//! The server ignores trailers, but h2 keeps them for the lifetime of their stream, and neither flow control nor any
//! budget accounts for them. One byte of HPACK can encode a whole field, so the limit is on the number of fields.

use super::incoming::HEADER_FIELDS_MAX;

/// Flags of a HEADERS frame (RFC 9113, section 6.2).
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Whether a HEADERS frame with these flags and this payload contains the complete trailers, and not too many fields.
pub(super) fn are_within_limit(flags: u8, payload: &[u8]) -> bool {
    // h2 rejects a malformed block with the proper error, so only the fields before the damage are counted.
    let mut block = field_block(flags, payload).unwrap_or_default();
    let mut fields = std::iter::from_fn(|| skip_field(&mut block));
    flags & END_HEADERS != 0 && fields.nth(HEADER_FIELDS_MAX).is_none()
}

fn field_block(flags: u8, mut payload: &[u8]) -> Option<&[u8]> {
    if flags & PADDED != 0 {
        let padding = usize::from(*payload.split_off_first()?);
        payload = &payload[..payload.len().checked_sub(padding)?];
    }
    payload.get(if flags & PRIORITY != 0 { 5 } else { 0 }..)
}

/// Skips one representation of RFC 7541, section 6.
fn skip_field(block: &mut &[u8]) -> Option<()> {
    let index_bits = match block.first()?.leading_zeros() {
        // An indexed field, and an update of the table size.
        0 => return integer(block, 7).map(drop),
        2 => return integer(block, 5).map(drop),
        1 => 6,
        _ => 4,
    };
    let has_literal_name = integer(block, index_bits)? == 0;
    for _ in 0..=u8::from(has_literal_name) {
        let length = integer(block, 7)?;
        block.split_off(..length)?;
    }
    Some(())
}

/// Reads an integer with a prefix of so many bits (RFC 7541, section 5.1).
fn integer(block: &mut &[u8], prefix_bits: u8) -> Option<usize> {
    let mask = (1 << prefix_bits) - 1;
    let prefix = block.split_off_first()? & mask;
    let mut value = usize::from(prefix);
    if prefix < mask {
        return Some(value);
    }
    for shift in (0..usize::BITS).step_by(7) {
        let byte = block.split_off_first()?;
        value = value.saturating_add(usize::from(byte & 0x7f) << shift);
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_of_every_representation_are_counted() {
        let long_value = [&[0x0f, 0x10, 0x7f, 0x01][..], &[0x82; 128]].concat();
        let fields: [&[u8]; 5] = [
            &[0x90],
            &[0xff, 0x80, 0x01],
            &[0x40, 1, b'a', 2, b'b', b'c'],
            &[0x10, 1, b'a', 0],
            &long_value,
        ];
        for field in fields {
            for (count, expected) in [(HEADER_FIELDS_MAX, true), (HEADER_FIELDS_MAX + 1, false)] {
                let block = field.repeat(count);
                assert_eq!(are_within_limit(END_HEADERS, &block), expected, "{field:?}");
                let padded = [&[2, 0, 0, 0, 0, 9][..], &block, &[0x90; 2]].concat();
                let flags = END_HEADERS | PADDED | PRIORITY;
                assert_eq!(are_within_limit(flags, &padded), expected, "{field:?}");
            }
        }
        assert!(!are_within_limit(0, &[0x90]), "more frames would follow");
    }
}
