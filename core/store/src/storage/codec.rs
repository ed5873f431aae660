//! Encodes and decodes consensus values (votes, log ids, membership, entries).
//!
//! The encoder is bincode 2. It is compact and stable but unmaintained, so only this module may use it. Decoders always
//! have a memory limit that depends on the length of the input. Otherwise a few malicious bytes could claim a huge
//! collection, and the allocator would abort the process.

use std::fmt;

use bincode::enc::write::Writer;
use serde::{Serialize, de::DeserializeOwned};

/// The largest value that may be decoded, in bytes. All log entries and peer messages are smaller.
const VALUE_BYTES_MAX: usize = 256 << 20;

/// The bytes are not a value of the expected type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodeError(String);

impl DecodeError {
    /// An error with this reason.
    pub fn new(reason: &str) -> Self {
        Self(reason.into())
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "malformed consensus record: {}", self.0)
    }
}

impl std::error::Error for DecodeError {}

/// Encodes a value.
///
/// # Panics
/// If the value cannot be encoded. This cannot happen with consensus types.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    bincode::serde::encode_to_vec(value, bincode::config::standard())
        .expect("consensus types hold no maps of unknown length and no unsupported kinds")
}

/// Decodes a value. Fails if bytes are left over.
///
/// The memory that the decoder may allocate is limited to a small multiple of the input.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    match bytes.len() {
        0..KIB => decode_within::<T, { 64 * KIB }>(bytes),
        KIB..MIB => decode_within::<T, { 64 * MIB }>(bytes),
        MIB..=VALUE_BYTES_MAX => decode_within::<T, { 4 * VALUE_BYTES_MAX }>(bytes),
        length => Err(DecodeError(format!(
            "{length} bytes exceed the maximum record size"
        ))),
    }
}

/// Encodes a value and appends it to `bytes`.
///
/// # Panics
/// See [`encode`].
pub fn encode_into<T: Serialize>(value: &T, bytes: &mut Vec<u8>) {
    struct End<'a>(&'a mut Vec<u8>);
    impl Writer for End<'_> {
        fn write(&mut self, part: &[u8]) -> Result<(), bincode::error::EncodeError> {
            self.0.extend_from_slice(part);
            Ok(())
        }
    }
    let config = bincode::config::standard();
    bincode::serde::encode_into_writer(value, End(bytes), config)
        .expect("consensus types hold no maps of unknown length and no unsupported kinds");
}

/// Serializes a field with shared bytes.
pub mod shared_bytes {
    use std::fmt;
    use std::sync::Arc;

    use serde::{Deserializer, Serializer, de};

    /// Writes the bytes with their length.
    pub fn serialize<S: Serializer>(bytes: &Arc<[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    /// Reads what [`serialize`] has written.
    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<[u8]>, D::Error> {
        struct Bytes;
        impl de::Visitor<'_> for Bytes {
            type Value = Arc<[u8]>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }
            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Arc<[u8]>, E> {
                Ok(bytes.into())
            }
        }
        deserializer.deserialize_bytes(Bytes)
    }
}

fn decode_within<T: DeserializeOwned, const LIMIT: usize>(bytes: &[u8]) -> Result<T, DecodeError> {
    let config = bincode::config::standard().with_limit::<LIMIT>();
    let (value, used) = bincode::serde::borrow_decode_from_slice(bytes, config)
        .map_err(|e| DecodeError(e.to_string()))?;
    match bytes.len() - used {
        0 => Ok(value),
        rest => Err(DecodeError(format!("{rest} bytes left over"))),
    }
}

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_decoded_value_equals_the_original() {
        let value = (
            7_u64,
            vec![String::from("a"), String::from("b")],
            Some(-3_i64),
        );
        assert_eq!(
            decode::<(u64, Vec<String>, Option<i64>)>(&encode(&value)),
            Ok(value)
        );
    }

    #[test]
    fn a_malicious_length_is_rejected_without_allocating() {
        // 253 starts a 64-bit length. Here it claims 2^62 elements in nine bytes of input.
        let malicious = [253, 0, 0, 0, 0, 0, 0, 0, 0x40];
        assert!(decode::<Vec<u64>>(&malicious).is_err());
    }

    #[test]
    fn trailing_bytes_are_rejected() {
        let mut bytes = encode(&1_u64);
        bytes.push(0);
        assert_eq!(
            decode::<u64>(&bytes),
            Err(DecodeError("1 bytes left over".into()))
        );
    }
}
