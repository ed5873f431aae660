//! One record of the access log. `docs/operating/access-log.md` has its layout; numbers are little-endian.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::ops::Range;

use metastore_core::api::key::{KeyRange, prefix_end};
use metastore_proto::metastorepb::access::Action;
use metastore_proto::metastorepb::{Access, Client};
use tonic::Code;

use crate::metrics::code_name;

pub(super) const RECORD_BYTES: usize = 256;

const TIME: Range<usize> = 0..8;
const REVISION: Range<usize> = 8..16;
const LEASE: Range<usize> = 16..24;
const DURATION: Range<usize> = 24..28;
const KEYS: Range<usize> = 28..32;
const RESPONSE_BYTES: Range<usize> = 32..36;
/// The CRC-32C of a single key that does not fit.
const KEY_CHECKSUM: Range<usize> = 36..40;
const IP: Range<usize> = 40..56;
const PORT: Range<usize> = 56..58;
const ACTION: usize = 58;
const CODE: usize = 59;
const SHAPE: usize = 60;
const IS_TRUNCATED: usize = 61;
const KEY_LENGTH: usize = 62;
const END_LENGTH: usize = 63;
/// These two are filled with zeros.
const METHOD: Range<usize> = 64..84;
const USER: Range<usize> = 84..128;
/// The key, and after it the end of its range.
const KEY: Range<usize> = 128..256;
const KEY_BYTES: usize = KEY.end - KEY.start;

/// The values of [`SHAPE`].
const ONE: u8 = 0;
const PREFIX: u8 = 1;
const FROM: u8 = 2;
const BETWEEN: u8 = 3;

#[derive(Clone)]
pub(super) struct Record([u8; RECORD_BYTES]);

/// The action and the keys of a call, or of one operation in a transaction.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) action: Action,
    pub(super) range: KeyRange<'a>,
    pub(super) lease: i64,
}

/// How a call has ended.
#[derive(Clone, Copy)]
pub(super) struct Outcome {
    pub(super) code: Code,
    pub(super) revision: i64,
    pub(super) response_bytes: usize,
}

/// Selects the records that a search returns. The default selects all.
#[derive(Default)]
pub(crate) struct Filter {
    /// The key or prefix to search for. An empty one matches all keys.
    pub(crate) key: Vec<u8>,
    pub(crate) is_prefix: bool,
    /// The revisions that deleted the key, each with the lease that the key had. The record of a lease revocation does
    /// not name the keys, so it is found by these.
    pub(crate) deletes: BTreeSet<(i64, i64)>,
}

impl Record {
    pub(super) const EMPTY: Self = Self([0; RECORD_BYTES]);

    /// Sets the address, user and method. Call it only once for a record.
    pub(super) fn set_client(&mut self, address: Option<SocketAddr>, user: &str, method: &str) {
        if let Some(address) = address {
            let ip = match address.ip() {
                IpAddr::V4(ip) => ip.to_ipv6_mapped(),
                IpAddr::V6(ip) => ip,
            };
            self.0[IP].copy_from_slice(&ip.octets());
            self.0[PORT].copy_from_slice(&address.port().to_le_bytes());
        }
        self.set(METHOD, method.as_bytes());
        if !user.is_empty() {
            self.set(USER, user.as_bytes());
        }
    }

    /// Decodes a record. Returns `None` for the zeros that a crash may leave in a file.
    pub(super) fn from_bytes(bytes: &[u8; RECORD_BYTES]) -> Option<Self> {
        Some(Self(*bytes)).filter(|it| it.signed(TIME) != 0)
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Sets the action and the keys. Call it only once for a record.
    pub(super) fn set_target(&mut self, target: Target<'_>) {
        let (shape, key, end): (_, _, &[u8]) = match target.range {
            KeyRange::One(key) => (ONE, key, &[]),
            KeyRange::From(key) => (FROM, key, &[]),
            KeyRange::Between(key, end) if is_prefix_end(key, end) => (PREFIX, key, &[]),
            KeyRange::Between(key, end) => (BETWEEN, key, end),
        };
        if end.is_empty() {
            self.0[KEY_LENGTH] = self.set(KEY, key);
        } else {
            let key_length = self.set(KEY.start..KEY.end - end.len().min(KEY_BYTES / 2), key);
            self.0[END_LENGTH] = self.set(KEY.start + usize::from(key_length)..KEY.end, end);
            self.0[KEY_LENGTH] = key_length;
        }
        if key.len() + end.len() > KEY_BYTES {
            self.0[IS_TRUNCATED] = 1;
            self.0[KEY_CHECKSUM].copy_from_slice(&crc32c::crc32c(key).to_le_bytes());
        }
        (self.0[SHAPE], self.0[ACTION]) = (shape, target.action as u8);
        if target.lease != 0 {
            self.0[LEASE].copy_from_slice(&target.lease.to_le_bytes());
        }
    }

    pub(super) fn set_outcome(&mut self, outcome: Outcome, unix_micros: u64, duration_micros: u32) {
        self.0[CODE] = outcome.code as u8;
        self.0[TIME].copy_from_slice(&unix_micros.to_le_bytes());
        self.0[REVISION].copy_from_slice(&outcome.revision.to_le_bytes());
        self.0[DURATION].copy_from_slice(&duration_micros.to_le_bytes());
        let bytes = u32::try_from(outcome.response_bytes).unwrap_or(u32::MAX);
        self.0[RESPONSE_BYTES].copy_from_slice(&bytes.to_le_bytes());
    }

    pub(super) fn set_keys(&mut self, keys: i64) {
        self.0[KEYS].copy_from_slice(&u32::try_from(keys).unwrap_or(u32::MAX).to_le_bytes());
    }

    pub(super) fn to_access(&self) -> Access {
        let (key, end) = self.key_and_end();
        let ip = Ipv6Addr::from(self.array::<16>(IP)).to_canonical();
        let address = SocketAddr::new(ip, u16::from_le_bytes(self.array(PORT)));
        Access {
            unix_micros: self.signed(TIME),
            client: Some(Client {
                address: match address.port() {
                    0 => String::new(),
                    _ => address.to_string(),
                },
                user: self.text(USER),
                member: String::new(),
            }),
            method: self.text(METHOD),
            action: self.0[ACTION].into(),
            key: key.to_vec(),
            range_end: match self.0[SHAPE] {
                PREFIX => prefix_end(key),
                FROM => vec![0],
                _ => end.to_vec(),
            },
            is_truncated: self.0[IS_TRUNCATED] != 0,
            revision: self.signed(REVISION),
            lease: self.signed(LEASE),
            code: code_name(Code::from_i32(self.0[CODE].into())).into(),
            duration_micros: u32::from_le_bytes(self.array(DURATION)),
            keys: u32::from_le_bytes(self.array(KEYS)),
            response_bytes: u32::from_le_bytes(self.array(RESPONSE_BYTES)),
        }
    }

    /// Whether its range has the key, or a key with this prefix. Yes if what is left of a long range cannot tell.
    fn touches(&self, wanted: &[u8], is_prefix: bool) -> bool {
        let ((key, end), is_truncated) = (self.key_and_end(), self.0[IS_TRUNCATED] != 0);
        let starts_inside =
            is_prefix && (key.starts_with(wanted) || is_truncated && wanted.starts_with(key));
        starts_inside
            || match self.0[SHAPE] {
                ONE if !is_truncated => key == wanted,
                ONE if !is_prefix => {
                    wanted.starts_with(key)
                        && crc32c::crc32c(wanted).to_le_bytes() == self.array::<4>(KEY_CHECKSUM)
                }
                ONE | PREFIX => wanted.starts_with(key),
                FROM => key <= wanted,
                _ => key <= wanted && (wanted < end || is_truncated && wanted.starts_with(end)),
            }
    }

    /// The lengths of a damaged record are cut to what there is.
    fn key_and_end(&self) -> (&[u8], &[u8]) {
        let (key, rest) = self.0[KEY].split_at(KEY_BYTES.min(self.0[KEY_LENGTH].into()));
        (key, &rest[..rest.len().min(self.0[END_LENGTH].into())])
    }

    /// Copies as much as fits, and returns how much that is.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "no field has 256 bytes")]
    fn set(&mut self, field: Range<usize>, bytes: &[u8]) -> u8 {
        let length = bytes.len().min(field.end - field.start);
        self.0[field.start..field.start + length].copy_from_slice(&bytes[..length]);
        length as u8
    }

    fn array<const N: usize>(&self, field: Range<usize>) -> [u8; N] {
        self.0[field].try_into().expect("the field has this size")
    }

    fn signed(&self, field: Range<usize>) -> i64 {
        i64::from_le_bytes(self.array(field))
    }

    fn text(&self, field: Range<usize>) -> String {
        String::from_utf8_lossy(&self.0[field])
            .trim_end_matches('\0')
            .into()
    }
}

impl Filter {
    pub(super) fn passes(&self, record: &Record) -> bool {
        match Action::try_from(i32::from(record.0[ACTION])) {
            _ if self.key.is_empty() => true,
            Ok(Action::Revoke) => self
                .deletes
                .contains(&(record.signed(REVISION), record.signed(LEASE))),
            Ok(Action::Other) | Err(_) => false,
            Ok(_) => record.touches(&self.key, self.is_prefix),
        }
    }
}

/// The common case of [`prefix_end`], without an allocation.
fn is_prefix_end(key: &[u8], end: &[u8]) -> bool {
    let last_bytes = key.split_last().zip(end.split_last());
    last_bytes
        .is_some_and(|((low, key), (high, end))| key == end && low.checked_add(1) == Some(*high))
}
