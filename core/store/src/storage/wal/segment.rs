//! The segment header: 64 bytes that identify the log and the position in its chain.

use super::recover::CorruptionKind;

/// Identifies a log. Segments of other logs are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WalIdentity {
    /// The cluster id.
    pub cluster_id: u64,
    /// The member id.
    pub member_id: u64,
    /// A random number, chosen when the log is created. It differs if the data of a member is created again with the
    /// same ids.
    pub wal_id: u32,
}

impl WalIdentity {
    /// The id of the data directory that has this log. It is never 0.
    pub fn directory_id(&self) -> u64 {
        1 << 32 | u64::from(self.wal_id)
    }
}

/// The header of a segment. Its layout and checksum must never change, so that every version can tell a newer format
/// from damage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The log of this segment.
    pub identity: WalIdentity,
    /// The number of the segment in the chain, from 1.
    pub segment: u64,
    /// The sequence number of the first batch in this segment.
    pub first_batch: u64,
    /// A secret random number. The checksums of the batches in this segment depend on it.
    pub nonce: u64,
}

impl SegmentHeader {
    /// Encodes the header.
    pub fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let mut bytes = [0; SEGMENT_HEADER_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.identity.wal_id.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.identity.cluster_id.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.identity.member_id.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.segment.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.first_batch.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.nonce.to_le_bytes());
        let checksum = crc32c::crc32c(&bytes[..CHECKSUM_AT]);
        bytes[CHECKSUM_AT..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Decodes the header of a segment, whatever log it belongs to.
    ///
    /// # Errors
    /// If the header is damaged or has another format version.
    pub fn decode(segment: &[u8]) -> Result<SegmentHeader, CorruptionKind> {
        let Some(bytes) = segment.first_chunk::<SEGMENT_HEADER_BYTES>() else {
            return Err(CorruptionKind::HeaderDamaged);
        };
        if bytes[..8] != MAGIC
            || u32_at(bytes, CHECKSUM_AT) != crc32c::crc32c(&bytes[..CHECKSUM_AT])
        {
            return Err(CorruptionKind::HeaderDamaged);
        }
        let version = u32_at(bytes, 8);
        if version != FORMAT_VERSION {
            return Err(CorruptionKind::OtherVersion { version });
        }
        Ok(SegmentHeader {
            identity: WalIdentity {
                cluster_id: u64_at(bytes, 16),
                member_id: u64_at(bytes, 24),
                wal_id: u32_at(bytes, 12),
            },
            segment: u64_at(bytes, 32),
            first_batch: u64_at(bytes, 40),
            nonce: u64_at(bytes, 48),
        })
    }

    /// The initial value for the checksums of batch headers in this segment.
    pub(super) fn seed(&self) -> u32 {
        u32_at(&self.encode(), CHECKSUM_AT)
    }
}

/// Reads a number. The caller must check that the bytes exist.
pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(
        bytes[at..at + 4]
            .try_into()
            .expect("four bytes were sliced"),
    )
}

/// Reads a number. The caller must check that the bytes exist.
pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(
        bytes[at..at + 8]
            .try_into()
            .expect("eight bytes were sliced"),
    )
}

/// The length of a segment header, in bytes.
pub const SEGMENT_HEADER_BYTES: usize = 64;

/// The format version that is written. Other versions are not read.
pub const FORMAT_VERSION: u32 = 2;

const MAGIC: [u8; 8] = *b"MSTOREWL";
const CHECKSUM_AT: usize = 60;
