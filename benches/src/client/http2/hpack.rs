//! HPACK header compression (RFC 7541): a decoder and an encoder, each with a dynamic table.

use std::collections::VecDeque;

use crate::client::http2::huffman;

/// Decodes the header blocks of one connection.
///
/// It must decode every block, in the order of arrival and for all streams: a block may add entries to the dynamic
/// table that later blocks refer to.
#[derive(Debug)]
pub(crate) struct Decoder {
    /// Newest first, in the order of their indices.
    entries: VecDeque<Entry>,
    size_bytes: usize,
    size_limit_bytes: usize,
    name: Vec<u8>,
    value: Vec<u8>,
}

#[derive(Debug)]
struct Entry {
    name: Box<[u8]>,
    value: Box<[u8]>,
}

/// Whether a block changed the dynamic table. While none does, equal bytes mean equal headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Table {
    Unchanged,
    Changed,
}

/// Why a block cannot be decoded. The connection must be closed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HeaderError {
    /// The block ends inside a field.
    Truncated,
    /// An integer is too large.
    IntegerTooLarge,
    /// An index refers to no entry.
    NoSuchIndex,
    /// A string is not valid Huffman code.
    InvalidHuffman,
    /// The new table size is above the limit, or does not come first in the block.
    InvalidSizeUpdate,
}

impl Decoder {
    /// Creates a decoder with the default table size of 4096 bytes.
    pub(crate) fn new() -> Self {
        Self {
            entries: VecDeque::new(),
            size_bytes: 0,
            size_limit_bytes: TABLE_BYTES_MAX,
            name: Vec::new(),
            value: Vec::new(),
        }
    }

    /// Decodes a complete header block. Calls `field(name, value)` for every field, in order.
    pub(crate) fn decode(
        &mut self,
        mut block: &[u8],
        mut field: impl FnMut(&[u8], &[u8]),
    ) -> Result<Table, HeaderError> {
        let mut table = Table::Unchanged;
        let mut fields = 0_usize;
        while let Some(&first) = block.first() {
            if first & 0b1110_0000 == 0b0010_0000 {
                let limit = integer(&mut block, 5)?;
                if fields > 0 || limit > TABLE_BYTES_MAX {
                    return Err(HeaderError::InvalidSizeUpdate);
                }
                self.size_limit_bytes = limit;
                self.evict(0);
                table = Table::Changed;
                continue;
            }
            fields += 1;
            let insert = first & 0b1100_0000 == 0b0100_0000;
            if first & 0b1000_0000 != 0 {
                let index = integer(&mut block, 7)?;
                let (name, value) = self.entry(index)?;
                field(name, value);
                continue;
            }
            let index = integer(&mut block, if insert { 6 } else { 4 })?;
            let (mut name, mut value) = (
                std::mem::take(&mut self.name),
                std::mem::take(&mut self.value),
            );
            name.clear();
            value.clear();
            if index == 0 {
                string(&mut block, &mut name)?;
            } else {
                name.extend_from_slice(self.entry(index)?.0);
            }
            string(&mut block, &mut value)?;
            field(&name, &value);
            if insert {
                self.insert(&name, &value);
                table = Table::Changed;
            }
            (self.name, self.value) = (name, value);
        }
        Ok(table)
    }

    fn entry(&self, index: usize) -> Result<(&[u8], &[u8]), HeaderError> {
        let position = index.checked_sub(1).ok_or(HeaderError::NoSuchIndex)?;
        if let Some((name, value)) = STATIC_TABLE.get(position) {
            return Ok((name.as_bytes(), value.as_bytes()));
        }
        let entry = self.entries.get(position - STATIC_TABLE.len());
        entry
            .map(|entry| (&*entry.name, &*entry.value))
            .ok_or(HeaderError::NoSuchIndex)
    }

    fn insert(&mut self, name: &[u8], value: &[u8]) {
        let size = name.len() + value.len() + ENTRY_OVERHEAD_BYTES;
        self.evict(size);
        // An entry that is larger than the table empties it and is not stored.
        if size <= self.size_limit_bytes {
            self.entries.push_front(Entry {
                name: name.into(),
                value: value.into(),
            });
            self.size_bytes += size;
        }
    }

    fn evict(&mut self, room_bytes: usize) {
        while self.size_bytes + room_bytes > self.size_limit_bytes {
            let Some(Entry { name, value }) = self.entries.pop_back() else {
                break;
            };
            self.size_bytes -= name.len() + value.len() + ENTRY_OVERHEAD_BYTES;
        }
        assert!(
            !self.entries.is_empty() || self.size_bytes == 0,
            "an empty table has no size"
        );
    }
}

/// Puts the literals of header blocks into the dynamic table, and sends their indices from then on, as gRPC clients do.
///
/// It never evicts. A field that does not fit into the table stays a literal.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    /// Each as [`literal`] has written it, oldest first.
    entries: Vec<Vec<u8>>,
    size_bytes: usize,
    /// The last block that changed nothing in the table, and what it became.
    last: (Vec<u8>, Vec<u8>),
}

impl Encoder {
    /// Encodes a block of static indices and of fields from [`literal`]. Send the results in this order.
    pub(crate) fn encode(&mut self, block: &[u8]) -> &[u8] {
        if self.last.0 != block {
            let (entries, mut rest, mut encoded) = (self.entries.len(), block, Vec::new());
            while let Some(field) = split_field(&mut rest) {
                self.encode_field(field, &mut encoded);
            }
            let is_repeatable = entries == self.entries.len();
            self.last = (if is_repeatable { block } else { &[] }.to_vec(), encoded);
        }
        &self.last.1
    }

    fn encode_field(&mut self, field: &[u8], encoded: &mut Vec<u8>) {
        let [0, strings @ ..] = field else {
            return encoded.extend_from_slice(field);
        };
        // Without the lengths of name and value.
        let size = strings.len() - 2 + ENTRY_OVERHEAD_BYTES;
        if let Some(age) = self.entries.iter().rev().position(|it| it == field) {
            let index = u8::try_from(STATIC_TABLE.len() + 1 + age).expect("there are few entries");
            encoded.push(0b1000_0000 | index);
        } else if self.entries.len() < ENTRIES_MAX && self.size_bytes + size <= TABLE_BYTES_MAX {
            self.entries.push(field.to_vec());
            self.size_bytes += size;
            encoded.push(0b0100_0000);
            encoded.extend_from_slice(strings);
        } else {
            encoded.extend_from_slice(field);
        }
    }
}

/// Removes the first field of a block for [`Encoder::encode`].
fn split_field<'a>(block: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = match block {
        [0, name, rest @ ..] => 3 + usize::from(*name) + usize::from(rest[usize::from(*name)]),
        _ => 1,
    };
    block.split_off(..length)
}

/// Appends `name: value` as a literal that does not use the dynamic table.
pub(crate) fn literal(block: &mut Vec<u8>, name: &str, value: &str) {
    block.push(0);
    for text in [name, value] {
        let length = u8::try_from(text.len()).ok().filter(|length| *length < 127);
        block.push(length.expect("request headers are constants shorter than 127 bytes"));
        block.extend_from_slice(text.as_bytes());
    }
}

/// Reads an integer with a prefix of `prefix_bits` and removes it from `block`.
fn integer(block: &mut &[u8], prefix_bits: u32) -> Result<usize, HeaderError> {
    let mask = (1_usize << prefix_bits) - 1;
    let (&first, rest) = block.split_first().ok_or(HeaderError::Truncated)?;
    *block = rest;
    let mut value = usize::from(first) & mask;
    if value < mask {
        return Ok(value);
    }
    for shift in (0..28).step_by(7) {
        let (&byte, rest) = block.split_first().ok_or(HeaderError::Truncated)?;
        *block = rest;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Ok(value);
        }
    }
    Err(HeaderError::IntegerTooLarge)
}

/// Reads a string literal, removes it from `block` and appends it to `text`.
fn string(block: &mut &[u8], text: &mut Vec<u8>) -> Result<(), HeaderError> {
    let huffman = *block.first().ok_or(HeaderError::Truncated)? & 0x80 != 0;
    let length = integer(block, 7)?;
    let (encoded, rest) = block
        .split_at_checked(length)
        .ok_or(HeaderError::Truncated)?;
    *block = rest;
    if huffman {
        huffman::decode(encoded, text).map_err(|huffman::InvalidCode| HeaderError::InvalidHuffman)
    } else {
        text.extend_from_slice(encoded);
        Ok(())
    }
}

/// The default size of a dynamic table.
pub(super) const TABLE_BYTES_MAX: usize = 4096;
/// With no more entries, each index takes one byte.
const ENTRIES_MAX: usize = 64;
const ENTRY_OVERHEAD_BYTES: usize = 32;

const STATIC_TABLE: [(&str, &str); 61] = [
    (":authority", ""),
    (":method", "GET"),
    (":method", "POST"),
    (":path", "/"),
    (":path", "/index.html"),
    (":scheme", "http"),
    (":scheme", "https"),
    (":status", "200"),
    (":status", "204"),
    (":status", "206"),
    (":status", "304"),
    (":status", "400"),
    (":status", "404"),
    (":status", "500"),
    ("accept-charset", ""),
    ("accept-encoding", "gzip, deflate"),
    ("accept-language", ""),
    ("accept-ranges", ""),
    ("accept", ""),
    ("access-control-allow-origin", ""),
    ("age", ""),
    ("allow", ""),
    ("authorization", ""),
    ("cache-control", ""),
    ("content-disposition", ""),
    ("content-encoding", ""),
    ("content-language", ""),
    ("content-length", ""),
    ("content-location", ""),
    ("content-range", ""),
    ("content-type", ""),
    ("cookie", ""),
    ("date", ""),
    ("etag", ""),
    ("expect", ""),
    ("expires", ""),
    ("from", ""),
    ("host", ""),
    ("if-match", ""),
    ("if-modified-since", ""),
    ("if-none-match", ""),
    ("if-range", ""),
    ("if-unmodified-since", ""),
    ("last-modified", ""),
    ("link", ""),
    ("location", ""),
    ("max-forwards", ""),
    ("proxy-authenticate", ""),
    ("proxy-authorization", ""),
    ("range", ""),
    ("referer", ""),
    ("refresh", ""),
    ("retry-after", ""),
    ("server", ""),
    ("set-cookie", ""),
    ("strict-transport-security", ""),
    ("transfer-encoding", ""),
    ("user-agent", ""),
    ("vary", ""),
    ("via", ""),
    ("www-authenticate", ""),
];

#[cfg(test)]
mod tests;
