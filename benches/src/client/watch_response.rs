//! Decodes watch responses without copying their keys and values.
//!
//! The types of `metastore-proto` copy them, which takes 0.37 µs per event with a value of 256 bytes. That is more than
//! the server needs to deliver an event (0.2 to 0.3 µs). This decoder takes 0.1 µs.

/// The fields of `WatchResponse` that the checks need.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WatchResponse<'a> {
    pub(crate) watch_id: u64,
    pub(crate) created: bool,
    pub(crate) canceled: bool,
    pub(crate) cancel_reason: &'a [u8],
    message: &'a [u8],
}

/// The fields of `Event` and its `KeyValue` that the checks need.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Event<'a> {
    pub(crate) deleted: bool,
    pub(crate) key: &'a [u8],
    pub(crate) mod_revision: u64,
    pub(crate) version: u64,
    pub(crate) value: &'a [u8],
}

/// The message is not valid protobuf.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DecodeError;

impl<'a> WatchResponse<'a> {
    /// Decodes all fields but the events.
    pub(crate) fn decode(message: &'a [u8]) -> Result<Self, DecodeError> {
        let mut response = Self {
            message,
            ..Self::default()
        };
        for field in fields(message) {
            match field? {
                (2, Value::Number(id)) => response.watch_id = id,
                (3, Value::Number(created)) => response.created = created != 0,
                (4, Value::Number(canceled)) => response.canceled = canceled != 0,
                (6, Value::Bytes(reason)) => response.cancel_reason = reason,
                _ => {}
            }
        }
        Ok(response)
    }

    /// Decodes the events, in order.
    pub(crate) fn events(&self) -> impl Iterator<Item = Result<Event<'a>, DecodeError>> + use<'a> {
        fields(self.message).filter_map(|field| match field {
            Ok((11, Value::Bytes(event))) => Some(Event::decode(event)),
            Ok(_) => None,
            Err(error) => Some(Err(error)),
        })
    }
}

impl<'a> Event<'a> {
    fn decode(message: &'a [u8]) -> Result<Self, DecodeError> {
        let mut event = Self::default();
        for field in fields(message) {
            match field? {
                (1, Value::Number(kind)) => event.deleted = kind != 0,
                (2, Value::Bytes(record)) => event.decode_record(record)?,
                _ => {}
            }
        }
        Ok(event)
    }

    fn decode_record(&mut self, message: &'a [u8]) -> Result<(), DecodeError> {
        for field in fields(message) {
            match field? {
                (1, Value::Bytes(key)) => self.key = key,
                (3, Value::Number(revision)) => self.mod_revision = revision,
                (4, Value::Number(version)) => self.version = version,
                (5, Value::Bytes(value)) => self.value = value,
                _ => {}
            }
        }
        Ok(())
    }
}

/// The value of a protobuf field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// The fields of a protobuf message: number and value. Ends after the first error.
struct Fields<'a> {
    rest: &'a [u8],
}

fn fields(message: &[u8]) -> Fields<'_> {
    Fields { rest: message }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u64, Value<'a>), DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest.is_empty() {
            return None;
        }
        let field = self.field().ok_or(DecodeError);
        if field.is_err() {
            self.rest = &[];
        }
        Some(field)
    }
}

impl<'a> Fields<'a> {
    fn field(&mut self) -> Option<(u64, Value<'a>)> {
        let tag = self.varint()?;
        let value = match tag & 7 {
            0 => Value::Number(self.varint()?),
            1 => Value::Bytes(self.take(8)?),
            2 => {
                let length = usize::try_from(self.varint()?).ok()?;
                Value::Bytes(self.take(length)?)
            }
            5 => Value::Bytes(self.take(4)?),
            _ => return None,
        };
        Some((tag >> 3, value))
    }

    #[inline]
    fn varint(&mut self) -> Option<u64> {
        // Most numbers are small.
        match self.rest {
            [byte, rest @ ..] if *byte < 0x80 => {
                self.rest = rest;
                Some(u64::from(*byte))
            }
            _ => self.long_varint(),
        }
    }

    fn long_varint(&mut self) -> Option<u64> {
        let mut value = 0;
        for (index, byte) in self.rest.iter().enumerate().take(VARINT_BYTES_MAX) {
            value |= u64::from(byte & 0x7f) << (7 * index);
            if byte & 0x80 == 0 {
                self.rest = &self.rest[index + 1..];
                return Some(value);
            }
        }
        None
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        Some(taken)
    }
}

const VARINT_BYTES_MAX: usize = 10;

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::{self, ResponseHeader};
    use metastore_proto::mvccpb::{self, KeyValue};
    use prost::Message as _;

    use super::{DecodeError, Event, Value, WatchResponse, fields};

    fn header() -> Option<ResponseHeader> {
        Some(ResponseHeader {
            cluster_id: u64::MAX,
            member_id: 7,
            revision: 300,
            raft_term: 2,
        })
    }

    fn key_value(version: i64) -> KeyValue {
        KeyValue {
            key: b"key".to_vec(),
            create_revision: 3,
            mod_revision: 500 + version,
            version,
            value: vec![9; 300],
            lease: 77,
        }
    }

    #[test]
    fn a_watch_response_is_decoded_with_its_events_in_order() {
        let events_sent = (0..3).map(|number| mvccpb::Event {
            r#type: i32::from(number == 2),
            kv: Some(key_value(number)),
            prev_kv: Some(key_value(100)),
        });
        let response = etcdserverpb::WatchResponse {
            header: header(),
            watch_id: 1000,
            fragment: true,
            events: events_sent.collect(),
            ..etcdserverpb::WatchResponse::default()
        };
        let bytes = response.encode_to_vec();
        let decoded = WatchResponse::decode(&bytes).expect("it is a watch response");
        assert_eq!(decoded.watch_id, 1000);
        assert!(!decoded.created && !decoded.canceled && decoded.cancel_reason.is_empty());
        let value = [9; 300];
        let event = |number| Event {
            deleted: number == 2,
            key: b"key",
            mod_revision: 500 + number,
            version: number,
            value: &value,
        };
        let events: Vec<_> = decoded.events().collect();
        assert_eq!(events, [0, 1, 2].map(|number| Ok(event(number))));
    }

    #[test]
    fn created_and_cancelled_watchers_are_distinguished() {
        let created = etcdserverpb::WatchResponse {
            header: header(),
            created: true,
            ..etcdserverpb::WatchResponse::default()
        };
        let bytes = created.encode_to_vec();
        let decoded = WatchResponse::decode(&bytes).expect("it is a watch response");
        assert!(decoded.created && !decoded.canceled && decoded.events().next().is_none());
        let canceled = etcdserverpb::WatchResponse {
            watch_id: -1,
            canceled: true,
            cancel_reason: "permission denied".to_owned(),
            compact_revision: 9,
            ..created
        };
        let bytes = canceled.encode_to_vec();
        let decoded = WatchResponse::decode(&bytes).expect("it is a watch response");
        assert!(decoded.created && decoded.canceled);
        assert_eq!(decoded.watch_id, u64::MAX);
        assert_eq!(decoded.cancel_reason, b"permission denied");
    }

    #[test]
    fn fields_of_fixed_length_are_skipped() {
        let message = b"\x09abcdefgh\x15abcd\x18\x05";
        let last = fields(message).last().expect("three fields");
        assert_eq!(last, Ok((3, Value::Number(5))));
    }

    #[test]
    fn invalid_messages_are_errors() {
        for message in [&b"\x0a\x05abc"[..], b"\x08", b"\x0b", &[0xff; 11]] {
            let decoded: Vec<_> = fields(message).collect();
            assert_eq!(decoded, [Err(DecodeError)], "{message:?}");
        }
        let truncated = b"\x5a\x7f";
        assert_eq!(WatchResponse::decode(truncated).err(), Some(DecodeError));
    }
}
