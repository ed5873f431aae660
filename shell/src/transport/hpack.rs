//! Follows the header compression (HPACK, RFC 7541) of a client, in order to replace an `:authority` that h2 rejects.
//!
//! etcd ignores the `:authority` of a gRPC call, and clients rely on that. gRPC's C core, for example, sends the list of
//! all its endpoints. h2 resets a request unless the value is a valid authority of a URI.
//!
//! Header blocks reach h2 unchanged until the first such value. Replacing it puts h2's dynamic table out of step with the
//! client's, so from then on h2 gets every field as a literal that does not use its table. This module keeps a copy of
//! the client's table for that purpose. It stores strings as they were encoded, and never has to decode them.

use std::collections::VecDeque;

use http::uri::Authority;

/// The size of the dynamic table in bytes, and what each entry adds to its strings (RFC 7541, section 4.1).
const TABLE_BYTES: usize = 4096;
const ENTRY_BYTES: usize = 32;
const STATIC_ENTRIES: usize = 61;

/// The index of `:authority` in the static table, and the two encodings of its name.
const AUTHORITY_INDEX: usize = 1;
const AUTHORITY_NAMES: [&[u8]; 2] = [b"\x0a:authority", b"\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f"];

/// Replaces a rejected value. No real host has this name (RFC 6761), so `--host-whitelist` refuses it for HTTP.
const PLACEHOLDER: &[u8] = b"\x07invalid";

/// How much a block may grow when it is expanded, in bytes. The whole table fits many times.
const GROWTH_BYTES_MAX: usize = 32 * TABLE_BYTES;

/// The header compression of one connection.
#[derive(Default)]
pub(super) struct Compression {
    /// The dynamic table, newest entry first. Sizes are underestimated, so it may still have entries that the client has
    /// evicted. That does no harm, because indexes count from the newest entry.
    entries: VecDeque<Entry>,
    table_bytes: usize,
    /// Whether h2's table is out of step.
    is_expanding: bool,
    /// The buffer of the last evicted entry. Go's clients add an entry with every call.
    spare: Vec<u8>,
}

struct Entry {
    /// The field as a literal without indexing (RFC 7541, section 6.2.2).
    literal: Vec<u8>,
    /// Where the value begins in it.
    value_at: usize,
    is_authority: bool,
    size: usize,
}

/// What a header block contains.
pub(super) struct Block {
    pub(super) fields: usize,
    /// The block that h2 gets instead, if it differs.
    pub(super) replacement: Option<Vec<u8>>,
}

/// One representation of RFC 7541, section 6. Strings are still encoded, and include their lengths.
enum Representation<'a> {
    Indexed(usize),
    Literal {
        /// The index of the name, or 0 if `name` has it.
        index: usize,
        name: &'a [u8],
        value: &'a [u8],
        is_added: bool,
    },
    SizeUpdate,
}

impl Compression {
    /// Whether h2 can no longer decode the client's blocks by itself.
    pub(super) fn is_expanding(&self) -> bool {
        self.is_expanding
    }

    /// Reads the next complete header block. Returns `None` if it is malformed, or too large when expanded.
    pub(super) fn read(&mut self, block: &[u8]) -> Option<Block> {
        let (mut rest, mut fields) = (block, 0);
        let mut out = self.is_expanding.then(Vec::new);
        while !rest.is_empty() {
            let before = &block[..block.len() - rest.len()];
            let representation = representation(&mut rest)?;
            let raw = &block[before.len()..block.len() - rest.len()];
            match representation {
                Representation::SizeUpdate => continue,
                Representation::Indexed(AUTHORITY_INDEX) => {
                    let out = out.get_or_insert_with(|| before.to_vec());
                    self.write_name(AUTHORITY_INDEX, &[], out)?;
                    out.extend(PLACEHOLDER);
                }
                Representation::Indexed(index) => match &mut out {
                    Some(out) if index > STATIC_ENTRIES => out.extend(&self.entry(index)?.literal),
                    Some(out) => out.extend(raw),
                    None => {}
                },
                Representation::Literal {
                    index,
                    name,
                    value,
                    is_added,
                } => {
                    let is_authority = self.is_authority(index, name)?;
                    let is_rejected = is_authority && !is_valid_authority(value);
                    let kept = if is_rejected { PLACEHOLDER } else { value };
                    if is_rejected || out.is_some() {
                        let out = out.get_or_insert_with(|| before.to_vec());
                        self.write_name(index, name, out)?;
                        out.extend(kept);
                    }
                    if is_added {
                        self.add(index, name, kept, is_authority)?;
                    }
                }
            }
            fields += 1;
            if let Some(out) = &out {
                self.is_expanding = true;
                (out.len() <= block.len() + GROWTH_BYTES_MAX).then_some(())?;
            }
        }
        Some(Block {
            fields,
            replacement: out,
        })
    }

    fn entry(&self, index: usize) -> Option<&Entry> {
        self.entries.get(index.checked_sub(STATIC_ENTRIES + 1)?)
    }

    fn is_authority(&self, index: usize, name: &[u8]) -> Option<bool> {
        Some(match index {
            0 => AUTHORITY_NAMES.contains(&name),
            1..=STATIC_ENTRIES => index == AUTHORITY_INDEX,
            _ => self.entry(index)?.is_authority,
        })
    }

    /// Writes the beginning of a literal without indexing.
    fn write_name(&self, index: usize, name: &[u8], out: &mut Vec<u8>) -> Option<()> {
        match index {
            0 => {
                out.push(0);
                out.extend_from_slice(name);
            }
            1..15 => out.push(index.try_into().ok()?),
            15..=STATIC_ENTRIES => out.extend_from_slice(&[15, (index - 15).try_into().ok()?]),
            _ => {
                let entry = self.entry(index)?;
                out.extend_from_slice(&entry.literal[..entry.value_at]);
            }
        }
        Some(())
    }

    fn add(&mut self, index: usize, name: &[u8], value: &[u8], is_authority: bool) -> Option<()> {
        let mut literal = std::mem::take(&mut self.spare);
        literal.clear();
        self.write_name(index, name, &mut literal)?;
        let value_at = literal.len();
        literal.extend_from_slice(value);
        // The longest Huffman code has 30 bits, and the rest of a literal has fewer than 16 bytes.
        let size = ENTRY_BYTES + literal.len().saturating_sub(16) * 8 / 30;
        self.table_bytes += size;
        self.entries.push_front(Entry {
            literal,
            value_at,
            is_authority,
            size,
        });
        while self.table_bytes > TABLE_BYTES {
            let evicted = self.entries.pop_back()?;
            self.table_bytes -= evicted.size;
            // A large buffer would end up in a small entry, where it is not counted.
            if evicted.literal.capacity() <= 2 * ENTRY_BYTES {
                self.spare = evicted.literal;
            }
        }
        Some(())
    }
}

fn representation<'a>(block: &mut &'a [u8]) -> Option<Representation<'a>> {
    let (index_bits, is_added) = match block.first()?.leading_zeros() {
        0 => return integer(block, 7).map(Representation::Indexed),
        1 => (6, true),
        2 => return integer(block, 5).map(|_| Representation::SizeUpdate),
        _ => (4, false),
    };
    let index = integer(block, index_bits)?;
    Some(Representation::Literal {
        index,
        name: if index == 0 { string(block)? } else { &[] },
        value: string(block)?,
        is_added,
    })
}

/// Splits off a string with its length (RFC 7541, section 5.2).
fn string<'a>(block: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut rest = *block;
    let length = integer(&mut rest, 7)?;
    block.split_off(..length.checked_add(block.len() - rest.len())?)
}

/// Reads an integer with a prefix of so many bits (RFC 7541, section 5.1). Like h2, it allows five bytes.
fn integer(block: &mut &[u8], prefix_bits: u8) -> Option<usize> {
    let mask = (1 << prefix_bits) - 1;
    let prefix = block.split_off_first()? & mask;
    let mut value = usize::from(prefix);
    if prefix < mask {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

/// Whether h2 accepts this encoded string as an authority.
fn is_valid_authority(mut string: &[u8]) -> bool {
    let is_huffman = string[0] & 0x80 != 0;
    integer(&mut string, 7);
    match is_huffman {
        true => decode_host(string).is_some_and(|it| Authority::try_from(&it[..]).is_ok()),
        false => Authority::try_from(string).is_ok(),
    }
}

/// The symbols of the Huffman code (RFC 7541, appendix B) by the length of their codes, from 1 to 13 bits. The code is
/// canonical, so the order of the symbols determines it. No host name or address needs a longer code.
#[rustfmt::skip]
const HUFFMAN_SYMBOLS: [&[u8]; 13] = [
    b"", b"", b"", b"", b"012aceiost", b" %-./3456789=A_bdfghlmnpru", b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz", b"&*,;XZ", b"",
    b"!\"()?", b"'+|", b"#>", b"\0$@[]~",
];

/// Decodes a Huffman string. Returns `None` if it has a symbol that is not in [`HUFFMAN_SYMBOLS`].
fn decode_host(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    // The bits of the current symbol, and how far they are beyond the first code of that length.
    let (mut length, mut offset) = (0, 0);
    for byte in bytes {
        for shift in (0..8).rev() {
            let symbols = HUFFMAN_SYMBOLS.get(length)?;
            offset = 2 * offset + usize::from(byte >> shift & 1);
            (length, offset) = match symbols.get(offset) {
                Some(symbol) => {
                    text.push(*symbol);
                    (0, 0)
                }
                None => (length + 1, offset - symbols.len()),
            };
        }
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The example of RFC 7541, appendix C.4.1.
    const EXAMPLE: &[u8] = b"\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";

    #[test]
    fn huffman_strings_are_decoded() {
        assert_eq!(decode_host(&EXAMPLE[1..]).unwrap(), b"www.example.com");
        assert_eq!(
            decode_host(&AUTHORITY_NAMES[1][1..]).unwrap(),
            b":authority"
        );
        assert_eq!(decode_host(b"\xff\xdd\xcb\x81\xff\xe7").unwrap(), b"[::1]");
        assert!(is_valid_authority(EXAMPLE) && !is_valid_authority(b"\x80"));
    }

    #[test]
    fn blocks_are_unchanged_until_an_authority_is_rejected_and_use_no_table_afterwards() {
        let mut compression = Compression::default();
        let mut read = |block: &[u8]| compression.read(block).map(|it| it.replacement);
        assert_eq!(read(b"\x83\x41\x03a:1\x40\x01k\x01v"), Some(None));
        let replaced = read(b"\x83\x7f\x00\x07a:1,b:2\xbf").flatten().unwrap();
        assert_eq!(replaced, b"\x83\x01\x07invalid\x00\x01k\x01v");
        let replaced = read(b"\x20\xbe\xc0\x5f\x01x").flatten().unwrap();
        assert_eq!(replaced, b"\x01\x07invalid\x01\x03a:1\x0f\x10\x01x");
        assert_eq!(read(b"\xc2"), None);
    }

    #[test]
    fn the_table_and_an_expanded_block_are_bounded() {
        let mut compression = Compression::default();
        let entry = [&b"\x81\x5f\x7f\x69"[..], &[b'x'; 232]].concat();
        for _ in 0..1000 {
            assert!(compression.read(&entry).is_some());
        }
        let kept: usize = compression.entries.iter().map(|it| it.literal.len()).sum();
        assert!((TABLE_BYTES..4 * TABLE_BYTES).contains(&kept), "{kept}");
        assert!(compression.read(&[0xbe; 500]).is_some());
        assert!(compression.read(&[0xbe; 600]).is_none());
    }
}
