//! Transcodes an encoded response to the JSON of etcd's gateway, one piece at a time, so that a large range takes no
//! more memory here than over gRPC.
//!
//! It relies on how this server encodes responses: fields come in the order of their numbers, and defaults are left
//! out.

use std::fmt::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Buf;
use futures_util::StreamExt;
use prost::DecodeError;
use prost::encoding::{decode_key, decode_varint};
use prost_reflect::{Kind, MessageDescriptor};
use tonic::Status;

use crate::rpc::large_message::Pieces;

/// Other connections get their turn after so much JSON has been measured, not counting the base64.
const MEASURED_BYTES: usize = 32 << 10;

/// Writes one response as JSON.
pub(super) struct JsonWriter {
    message: Box<dyn Buf + Send>,
    /// What follows `message`, and its length. Each piece ends after a field.
    later: Option<Pieces>,
    later_bytes: usize,
    /// The objects that are begun, the outermost first.
    open: Vec<Object>,
    text: String,
    /// While the JSON is only measured, the length of the base64 that `text` lacks.
    skipped: Option<usize>,
}

struct Object {
    descriptor: MessageDescriptor,
    /// How many bytes of the response come after it.
    rest: usize,
    /// The number of the last field, and whether it is a list.
    last: Option<(u32, bool)>,
}

impl JsonWriter {
    pub(super) fn new(message: Box<dyn Buf + Send>, descriptor: MessageDescriptor) -> Self {
        let mut text = String::with_capacity(256);
        text.push('{');
        Self {
            message,
            later: None,
            later_bytes: 0,
            open: vec![Object {
                descriptor,
                rest: 0,
                last: None,
            }],
            text,
            skipped: None,
        }
    }

    /// Continues the message with `bytes` more bytes, which must be written with [`JsonWriter::next_piece`].
    pub(super) fn followed_by(self, pieces: Pieces, bytes: usize) -> Self {
        Self {
            later: Some(pieces),
            later_bytes: bytes,
            ..self
        }
    }

    /// Like [`JsonWriter::piece`], but first loads more of the message if that is needed.
    pub(super) async fn next_piece(&mut self, bytes: usize) -> Result<String, Status> {
        if self.needs_input()
            && let Some(later) = &mut self.later
        {
            let piece = later.next().await.expect("the length is true")?;
            self.later_bytes -= piece.len();
            self.message = Box::new(bytes::Bytes::from(piece));
        }
        Ok(self.piece(bytes))
    }

    /// Returns the length of the JSON in bytes, without producing the base64.
    pub(super) async fn measure(mut self) -> Result<usize, Status> {
        self.skipped = Some(0);
        let mut bytes = 0;
        while !self.is_done() {
            bytes += self.next_piece(MEASURED_BYTES).await?.len();
            tokio::task::yield_now().await;
        }
        Ok(bytes + self.skipped.unwrap_or(0))
    }

    fn needs_input(&self) -> bool {
        self.later_bytes > 0 && !self.message.has_remaining()
    }

    pub(super) fn is_done(&self) -> bool {
        self.open.is_empty()
    }

    /// Returns the next piece of JSON, which ends after the first field that reaches the given length in bytes.
    pub(super) fn piece(&mut self, bytes: usize) -> String {
        while self.text.len() < bytes && !self.is_done() && !self.needs_input() {
            self.step().expect("the server has encoded the response");
        }
        std::mem::take(&mut self.text)
    }

    /// Writes one field, or begins or ends one object.
    fn step(&mut self) -> Result<(), DecodeError> {
        let object = self.open.last_mut().expect("it is not done");
        if self.message.remaining() + self.later_bytes == object.rest {
            self.text += if matches!(object.last, Some((_, true))) {
                "]}"
            } else {
                "}"
            };
            self.open.pop();
            return Ok(());
        }
        let (number, _) = decode_key(&mut self.message)?;
        let field = object
            .descriptor
            .get_field(number)
            .expect("a field of this message");
        match object.last.replace((number, field.is_list())) {
            Some((last, true)) if last == number => self.text.push(','),
            last => {
                let before = last.map_or("\"", |(_, is_list)| if is_list { "],\"" } else { ",\"" });
                self.text.extend([
                    before,
                    field.name(),
                    if field.is_list() { "\":[" } else { "\":" },
                ]);
            }
        }
        let varint = decode_varint(&mut self.message)?;
        self.value(field.kind(), varint)
            .expect("a String takes every write");
        Ok(())
    }

    /// `varint` is the value of a number, and the length of anything else.
    fn value(&mut self, kind: Kind, varint: u64) -> std::fmt::Result {
        let (text, signed, length) = (
            &mut self.text,
            varint.cast_signed(),
            usize::try_from(varint).unwrap_or_default(),
        );
        match kind {
            Kind::Message(descriptor) => {
                self.open.push(Object {
                    descriptor,
                    rest: self.message.remaining() + self.later_bytes - length,
                    last: None,
                });
                text.write_char('{')
            }
            Kind::Bytes => {
                text.push('"');
                match &mut self.skipped {
                    None => BASE64.encode_string(self.message.copy_to_bytes(length), text),
                    Some(skipped) => {
                        self.message.advance(length);
                        *skipped += length.div_ceil(3) * 4;
                    }
                }
                text.write_char('"')
            }
            Kind::String => write!(
                text,
                "{}",
                serde_json::Value::from(String::from_utf8_lossy(
                    &self.message.copy_to_bytes(length)
                ))
            ),
            Kind::Bool => write!(text, "{}", varint != 0),
            Kind::Int64 => write!(text, "\"{signed}\""),
            Kind::Uint64 => write!(text, "\"{varint}\""),
            Kind::Enum(names) => match i32::try_from(signed)
                .ok()
                .and_then(|it| names.get_value(it))
            {
                Some(value) => write!(text, "\"{}\"", value.name()),
                None => write!(text, "{signed}"),
            },
            _ => write!(text, "{signed}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::methods::METHODS;

    #[test]
    fn the_api_has_only_fields_that_the_gateway_can_write() {
        let mut messages: Vec<_> = METHODS
            .iter()
            .filter(|it| !it.json_paths.is_empty())
            .map(|it| it.details().descriptor.output())
            .collect();
        let mut next = 0;
        while let Some(message) = messages.get(next).cloned() {
            next += 1;
            for field in message.fields() {
                assert!(
                    !field.is_map() && !field.is_packed(),
                    "{}",
                    field.full_name()
                );
                match field.kind() {
                    Kind::Message(nested) if !messages.contains(&nested) => messages.push(nested),
                    Kind::Message(_) | Kind::Bytes | Kind::String | Kind::Bool | Kind::Enum(_) => {}
                    kind => assert!(
                        [Kind::Int64, Kind::Uint64, Kind::Uint32].contains(&kind),
                        "{}",
                        field.full_name()
                    ),
                }
            }
        }
    }
}
