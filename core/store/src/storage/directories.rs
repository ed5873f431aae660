//! The data directory ids that a member has recorded for its peers, and their format on disk.
//!
//! They are stored in a file of their own, outside the WAL.
//!
//! The format is a sequence of little-endian numbers: the id of the member's own directory (8 bytes), a member id and a
//! directory id for each peer (16 bytes), and a CRC32C of everything before it (4 bytes).

use std::collections::BTreeMap;

/// The id of each member's data directory, by member id. No id is 0.
pub type Directories = BTreeMap<u64, u64>;

/// Encodes the peers' directory ids. `owner` is the id of the directory in which they are stored.
pub fn encode(owner: u64, directories: &Directories) -> Vec<u8> {
    let pairs = directories.iter().flat_map(|(member, id)| [*member, *id]);
    let numbers = [owner].into_iter().chain(pairs);
    let mut bytes: Vec<u8> = numbers.flat_map(u64::to_le_bytes).collect();
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

/// Returns the owner and the directories, or `None` if the bytes are damaged.
pub fn decode(bytes: &[u8]) -> Option<(u64, Directories)> {
    let (body, checksum) = bytes.split_last_chunk()?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*checksum) {
        return None;
    }
    let ([owner, numbers @ ..], []) = body.as_chunks() else {
        return None;
    };
    let (pairs, []) = numbers.as_chunks::<2>() else {
        return None;
    };
    let pairs = pairs.iter().map(|pair| pair.map(u64::from_le_bytes).into());
    Some((u64::from_le_bytes(*owner), pairs.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let directories = Directories::from([(2, 20), (3, u64::MAX)]);
        let bytes = encode(10, &directories);
        assert_eq!(decode(&bytes), Some((10, directories)));
        for at in 0..bytes.len() {
            assert_eq!(decode(&bytes[..at]), None, "cut at {at}");
            for bit in 0..8 {
                let mut damaged = bytes.clone();
                damaged[at] ^= 1 << bit;
                assert_eq!(decode(&damaged), None, "bit {bit} of byte {at}");
            }
        }
    }
}
