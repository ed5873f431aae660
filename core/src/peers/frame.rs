//! The frames of peer connections. Each frame is one gRPC message (a compression flag, a length and the payload) that
//! holds a batch of peer messages.

use std::fmt;

use bytes::{Buf, Bytes, BytesMut};
use metastore_proto::peer::MessageBatch;
use prost::Message;

use crate::raft::PeerMessage;

/// Flag and length.
const PREFIX_BYTES: usize = 5;

/// The longest frame that is accepted, in bytes: more than the longest message and the messages before it in a frame.
const FRAME_BYTES_MAX: usize = 256 << 20;

/// The longest peer message, in bytes, far above the limit of requests.
const MESSAGE_BYTES_MAX: usize = 240 << 20;

/// A frame under construction. It encodes each message directly as a field of [`MessageBatch`], to avoid a copy.
pub(super) struct FrameBuilder(Vec<u8>);

/// The key of the only field of [`MessageBatch`].
const MESSAGES_KEY: u8 = 1 << 3 | 2;

/// Bytes for the length of a message. It is known only after the message is written, so it is padded to this.
const LENGTH_BYTES: usize = 4;

impl FrameBuilder {
    /// Creates an empty frame with capacity for `bytes` bytes of payload.
    pub(super) fn with_capacity(bytes: usize) -> Self {
        let mut frame = Vec::with_capacity(PREFIX_BYTES + bytes);
        frame.extend_from_slice(&[0; PREFIX_BYTES]);
        Self(frame)
    }

    /// Adds a message. Returns false, and leaves the message out, if it is longer than [`MESSAGE_BYTES_MAX`].
    pub(super) fn add(&mut self, message: &PeerMessage) -> bool {
        let begin = self.0.len();
        self.0.push(MESSAGES_KEY);
        let length_at = self.0.len();
        self.0.extend_from_slice(&[0; LENGTH_BYTES]);
        message.encode(&mut self.0);
        let length = self.0.len() - length_at - LENGTH_BYTES;
        if length > MESSAGE_BYTES_MAX {
            self.0.truncate(begin);
            return false;
        }
        for place in 0..LENGTH_BYTES {
            let more = if place + 1 < LENGTH_BYTES { 0x80 } else { 0 };
            let [low, ..] = (length >> (7 * place)).to_le_bytes();
            self.0[length_at + place] = low & 0x7f | more;
        }
        true
    }

    /// The finished frame.
    pub(super) fn finish(self) -> Bytes {
        write_length(self.0)
    }
}

/// Encodes any protobuf message as a frame.
pub fn encode(message: &impl Message) -> Bytes {
    let mut bytes = vec![0; PREFIX_BYTES];
    message
        .encode(&mut bytes)
        .expect("a vector grows as far as it has to");
    write_length(bytes)
}

fn write_length(mut bytes: Vec<u8>) -> Bytes {
    let length = u32::try_from(bytes.len() - PREFIX_BYTES).expect("a frame is far below 4 GiB");
    bytes[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
    bytes.into()
}

/// Splits the bytes of a stream into frames.
#[derive(Default)]
pub struct FrameDecoder {
    bytes: BytesMut,
    /// Bytes still to come of a frame that is skipped.
    skipped: usize,
}

/// The next frame of a stream.
#[derive(Debug, PartialEq, Eq)]
pub enum NextFrame {
    /// The contents of a whole frame.
    Contents(Bytes),
    /// The frame exceeds the size limit for non-members, and is skipped.
    TooLong,
}

/// Why a stream cannot be read any further.
#[derive(Debug)]
pub enum FrameError {
    /// A frame is compressed.
    Compressed,
    /// A frame announces this length in bytes, which exceeds the limit.
    TooLong(usize),
    /// The contents of a frame are not a valid batch of messages.
    Malformed(prost::DecodeError),
}

impl fmt::Display for FrameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Compressed => f.write_str("compressed messages are not supported"),
            Self::TooLong(bytes) => write!(f, "a frame of {bytes} bytes exceeds the size limit"),
            Self::Malformed(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for FrameError {}

/// The longest frame that is accepted from a sender that is no member, in bytes. No message that such a sender may send
/// is longer.
const NON_MEMBER_FRAME_BYTES_MAX: usize = 64 << 10;

impl FrameDecoder {
    /// Takes the next bytes of the stream.
    pub fn push(&mut self, data: &[u8]) {
        let skipped = self.skipped.min(data.len());
        self.skipped -= skipped;
        self.bytes.extend_from_slice(&data[skipped..]);
    }

    /// The contents of the next frame, if all of it has arrived.
    pub fn next_frame(&mut self) -> Result<Option<Bytes>, FrameError> {
        Ok(match self.next_from(true)? {
            Some(NextFrame::Contents(contents)) => Some(contents),
            Some(NextFrame::TooLong) | None => None,
        })
    }

    /// The next frame, if enough of it has arrived. Unless `is_member` is set, frames above 64 KiB are skipped.
    pub fn next_from(&mut self, is_member: bool) -> Result<Option<NextFrame>, FrameError> {
        let Some(prefix) = self.bytes.first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        let [flag, length @ ..] = *prefix;
        if flag != 0 {
            return Err(FrameError::Compressed);
        }
        let length = u32::from_be_bytes(length) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(FrameError::TooLong(length));
        }
        if !is_member && length > NON_MEMBER_FRAME_BYTES_MAX {
            let here = self.bytes.len().min(PREFIX_BYTES + length);
            self.skipped = PREFIX_BYTES + length - here;
            self.bytes = self.bytes.split_off(here);
            return Ok(Some(NextFrame::TooLong));
        }
        if self.bytes.len() < PREFIX_BYTES + length {
            return Ok(None);
        }
        self.bytes.advance(PREFIX_BYTES);
        let contents = self.bytes.split_to(length).freeze();
        Ok(Some(NextFrame::Contents(contents)))
    }
}

/// Decodes the peer messages in a frame. Also returns the number of messages that could not be decoded, which count as
/// lost. They must not close the connection: they would be resent first on the next one, and nothing would ever get
/// through.
pub fn decode_messages(contents: Bytes) -> Result<(Vec<PeerMessage>, usize), FrameError> {
    let encoded = MessageBatch::decode(contents).map_err(FrameError::Malformed)?;
    let encoded = encoded.messages;
    let decoded = encoded.iter().filter_map(|it| PeerMessage::decode(it).ok());
    let decoded: Vec<PeerMessage> = decoded.collect();
    let undecodable = encoded.len() - decoded.len();
    Ok((decoded, undecodable))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_buffered_of_a_long_frame_whose_sender_is_no_member() {
        let frame = |bytes: usize| {
            let mut frame = vec![7; PREFIX_BYTES + bytes];
            frame[0] = 0;
            write_length(frame)
        };
        let long = frame(1 << 20);
        let (mut decoder, mut decoded, mut skipped) = (FrameDecoder::default(), 0, 0);
        for _ in 0..3 {
            for data in [&long[..], &frame(9)[..]].concat().chunks(1 << 14) {
                decoder.push(data);
                while let Some(next) = decoder.next_from(false).expect("good frames") {
                    match next {
                        NextFrame::Contents(contents) => {
                            assert_eq!(*contents, [7; 9]);
                            decoded += 1;
                        }
                        NextFrame::TooLong => skipped += 1,
                    }
                }
                assert!(decoder.bytes.len() <= 1 << 14);
            }
        }
        assert_eq!((decoded, skipped), (3, 3));
        decoder.push(&long);
        let next = decoder.next_frame().expect("a good frame");
        assert_eq!(next.map(|contents| contents.len()), Some(1 << 20));
    }

    #[test]
    fn an_undecodable_message_is_left_out_and_the_others_of_its_frame_arrive() {
        // The good ones are replies that say only that something was taken.
        let decode = |messages: [&[u8]; 3]| {
            let messages = messages.map(|message| message.to_vec().into()).into();
            let contents: Bytes = MessageBatch { messages }.encode_to_vec().into();
            let (decoded, undecodable) = decode_messages(contents).expect("a good frame");
            let decoded: Vec<String> = decoded.iter().map(|it| format!("{it:?}")).collect();
            (decoded, undecodable)
        };
        let both = ["#7 taken".to_owned(), "#8 taken".to_owned()];
        assert_eq!(
            decode([&[7, 1, 4], &[0xff; 30], &[8, 1, 4]]),
            (both.to_vec(), 1)
        );
        assert_eq!(decode([&[], &[7, 1, 4, 0], &[1]]), (Vec::new(), 3));
        assert!(decode_messages(Bytes::from_static(&[0xff; 9])).is_err());
    }
}
