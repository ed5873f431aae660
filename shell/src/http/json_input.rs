//! Transcodes JSON requests to gRPC messages, using the API's protobuf descriptors and without building a JSON tree.
//!
//! It accepts what etcd's gateway accepts, with one exception: an unknown enum name, even a quoted number, is an error. etcd treats it as the
//! first value of the enum, so a misspelt compare does the opposite of what was meant. Errors never quote a value,
//! because it may be a password.

use std::fmt;
use std::sync::Arc;

use base64::Engine;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Number;
use tonic::Status;

use crate::overload::Call;
use crate::rpc::request_body::{PREFIX_BYTES, reserve_request};

const LENIENT: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_padding_mode(DecodePaddingMode::Indifferent)
    .with_decode_allow_trailing_bits(true);
static ALPHABETS: [GeneralPurpose; 2] = [
    GeneralPurpose::new(&STANDARD, LENIENT),
    GeneralPurpose::new(&URL_SAFE, LENIENT),
];

pub(super) type ByteStream = BoxStream<'static, Result<Bytes, Status>>;

/// The requests of one call: JSON objects, one after the other, in pieces of any size.
pub(super) struct JsonRequests {
    body: ByteStream,
    descriptor: MessageDescriptor,
    call: Arc<Call>,
    /// The longest object, in bytes.
    text_max: usize,
    buffer: BytesMut,
}

impl JsonRequests {
    pub(super) fn new(
        body: ByteStream,
        descriptor: MessageDescriptor,
        call: Arc<Call>,
        message_max: usize,
    ) -> Self {
        Self {
            body,
            descriptor,
            call,
            text_max: message_max.saturating_mul(2),
            buffer: BytesMut::new(),
        }
    }

    /// The next request as a gRPC message.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let mut scanner = Scanner::default();
        loop {
            if let Some(end) = scanner.find_end(&self.buffer) {
                return transcode(&self.buffer.split_to(end), &self.descriptor).map(Some);
            }
            if self.buffer.len() > self.text_max {
                return Err(Status::resource_exhausted(format!(
                    "grpc: received message larger than max ({} bytes of JSON)",
                    self.text_max
                )));
            }
            let Some(piece) = self.body.try_next().await? else {
                return match self.buffer.trim_ascii() {
                    [] => Ok(None),
                    _ => Err(Status::invalid_argument("unexpected EOF")),
                };
            };
            reserve_request(&self.call, self.buffer.len() + piece.len())?;
            self.buffer.extend_from_slice(&piece);
        }
    }
}

/// Finds where an object ends. It looks at each byte once, however the text arrives.
#[derive(Default)]
struct Scanner {
    offset: usize,
    depth: usize,
    in_string: bool,
}

impl Scanner {
    fn find_end(&mut self, text: &[u8]) -> Option<usize> {
        while let Some(byte) = text.get(self.offset) {
            self.offset += 1;
            match (byte, self.in_string) {
                (b'"', _) => self.in_string = !self.in_string,
                (b'\\', true) => self.offset += 1,
                (_, true) | (b' ' | b'\t' | b'\r' | b'\n', _) => continue,
                (b'{', _) => self.depth += 1,
                (b'}', _) => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
            if self.depth == 0 {
                return Some(self.offset);
            }
        }
        None
    }
}

pub(super) fn transcode(text: &[u8], descriptor: &MessageDescriptor) -> Result<Bytes, Status> {
    let mut message = Vec::with_capacity(PREFIX_BYTES + text.len());
    message.resize(PREFIX_BYTES, 0);
    let read = serde_json::Deserializer::from_slice(text)
        .deserialize_map(Object(descriptor, &mut message));
    read.map_err(|error| Status::invalid_argument(format!("proto: {error}")))?;
    let length = u32::try_from(message.len() - PREFIX_BYTES).unwrap_or(u32::MAX);
    message[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    Ok(message.into())
}

/// Writes the fields of a message.
struct Object<'a>(&'a MessageDescriptor, &'a mut Vec<u8>);

impl<'de> Visitor<'de> for Object<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let Self(message, out) = self;
        // No message has two oneofs.
        let (mut seen, mut has_oneof) = (Vec::new(), false);
        while let Some(name) = map.next_key::<String>()? {
            let Some(field) = message
                .get_field_by_name(&name)
                .or_else(|| message.get_field_by_json_name(&name))
            else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            if seen.contains(&field.number()) {
                return Err(Error::custom(format!("duplicate field {name:?}")));
            }
            seen.push(field.number());
            let before = out.len();
            map.next_value_seed(Field {
                is_list: field.is_list(),
                field: &field,
                out,
            })?;
            // Clients of etcd 3.5 may send all the targets of a compare. One that is zero means the same as none.
            let is_scalar = field.kind().as_message().is_none();
            if field.containing_oneof().is_some() && is_scalar && matches!(out[before..], [_, 0]) {
                out.truncate(before);
            }
            if out.len() > before
                && field.containing_oneof().is_some()
                && std::mem::replace(&mut has_oneof, true)
            {
                return Err(Error::custom(format!(
                    "{name:?} is in a oneof that is already set"
                )));
            }
        }
        Ok(())
    }
}

/// Writes the value of a field, or one element of it.
struct Field<'a> {
    field: &'a FieldDescriptor,
    is_list: bool,
    out: &'a mut Vec<u8>,
}

impl Field<'_> {
    fn invalid<E: Error>(&self) -> Result<(), E> {
        Err(E::custom(format!(
            "invalid value for field {}",
            self.field.name()
        )))
    }

    fn write<E: Error>(self, wire_type: WireType, number: u64, bytes: &[u8]) -> Result<(), E> {
        if self.is_list {
            return self.invalid();
        }
        encode_key(self.field.number(), wire_type, self.out);
        encode_varint(number, self.out);
        self.out.extend_from_slice(bytes);
        Ok(())
    }

    fn bytes<E: Error>(self, bytes: &[u8]) -> Result<(), E> {
        self.write(WireType::LengthDelimited, bytes.len() as u64, bytes)
    }

    fn number<E: Error>(self, number: Option<Number>) -> Result<(), E> {
        let bits = number
            .as_ref()
            .and_then(whole)
            .and_then(|number| match self.field.kind() {
                Kind::Int64 => i64::try_from(number).ok().map(i64::cast_unsigned),
                Kind::Uint64 => u64::try_from(number).ok(),
                Kind::Uint32 => u32::try_from(number).ok().map(u64::from),
                Kind::Enum(_) => i32::try_from(number)
                    .ok()
                    .map(|it| i64::from(it).cast_unsigned()),
                _ => None,
            });
        match bits {
            Some(bits) => self.write(WireType::Varint, bits, &[]),
            None => self.invalid(),
        }
    }
}

/// `1.0` and `1e3` are whole numbers too, as long as they are exact.
#[expect(clippy::cast_possible_truncation, reason = "it is whole and small")]
fn whole(number: &Number) -> Option<i128> {
    let exact = || {
        number
            .as_f64()
            .filter(|it| it.fract() == 0.0 && it.abs() < 2_f64.powi(53))
    };
    number.as_i128().or_else(|| exact().map(|it| it as i128))
}

impl<'de> DeserializeSeed<'de> for Field<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Field<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    /// `null` leaves a field out. It is no element of a list.
    fn visit_unit<E: Error>(self) -> Result<(), E> {
        if self.is_list == self.field.is_list() {
            Ok(())
        } else {
            self.invalid()
        }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        match self.field.kind() {
            Kind::Bool => self.write(WireType::Varint, value.into(), &[]),
            _ => self.invalid(),
        }
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.number(Some(value.into()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.number(Some(value.into()))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        self.number(Number::from_f64(value))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        match self.field.kind() {
            Kind::String => self.bytes(text.as_bytes()),
            Kind::Bytes => match decode_base64(text) {
                Some(bytes) => self.bytes(&bytes),
                None => self.invalid(),
            },
            Kind::Enum(names) => match names.get_value_by_name(text) {
                Some(value) => self.number(Some(value.number().into())),
                None => {
                    let known: Vec<_> = names.values().map(|it| it.name().to_owned()).collect();
                    Err(E::custom(format!(
                        "{} must be one of {}",
                        self.field.name(),
                        known.join(", ")
                    )))
                }
            },
            _ => self.number(text.parse().ok()),
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if !self.is_list {
            return self.invalid();
        }
        while list
            .next_element_seed(Field {
                field: self.field,
                is_list: false,
                out: self.out,
            })?
            .is_some()
        {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        let Kind::Message(descriptor) = self.field.kind() else {
            return self.invalid();
        };
        let mut nested = Vec::new();
        Object(&descriptor, &mut nested).visit_map(map)?;
        self.bytes(&nested)
    }
}

/// It skips line breaks, which the `base64` command writes.
fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let decode = |text: &str| ALPHABETS.iter().find_map(|it| it.decode(text).ok());
    decode(text).or_else(|| decode(&text.replace(['\r', '\n'], "")))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::rpc::methods;

    proptest! {
        #[test]
        fn an_object_ends_at_the_same_place_however_it_arrives(text in r#"[\\"{}a ]{0,12}"#, cut in 0..40_usize) {
            let object = serde_json::json!({&text: {"a": [&text]}}).to_string();
            let (both, mut scanner) = (format!(" {object}{object}").into_bytes(), Scanner::default());
            let end = scanner.find_end(&both[..cut.min(both.len())]).or_else(|| scanner.find_end(&both));
            prop_assert_eq!(end, Some(1 + object.len()));
        }

        #[test]
        fn whatever_is_accepted_is_a_valid_message(
            text in r#"\{"(compare|success)":(\[\{"(key|result|version|request_txn)":(null|true|-?1|"1"|""|\{\}|\[\])\}\]|\{\}|1)\}"#,
        ) {
            let txn = methods::find_json("kv/txn").unwrap().details().descriptor.input();
            if let Ok(message) = transcode(text.as_bytes(), &txn) {
                prop_assert!(prost_reflect::DynamicMessage::decode(txn, &message[PREFIX_BYTES..]).is_ok());
            }
        }
    }
}
