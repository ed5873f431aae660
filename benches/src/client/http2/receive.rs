//! Handles received frames.

use super::frame::{self, Frame, Kind};
use super::{Completion, Connection, Interest, ProtocolError, Receiver, Stream, WINDOW_BYTES_MAX};
use crate::client::status::Failure;

impl Connection {
    /// Handles bytes from the socket, which may end anywhere in a frame. Passes completions and messages to `receiver`.
    pub(crate) fn receive<R: Receiver>(
        &mut self,
        bytes: &[u8],
        receiver: &mut R,
    ) -> Result<(), ProtocolError> {
        if self.inbound.is_empty() {
            let used = self.frames(bytes, receiver)?;
            self.inbound.extend_from_slice(&bytes[used..]);
        } else {
            self.inbound.extend_from_slice(bytes);
            let mut inbound = std::mem::take(&mut self.inbound);
            let used = self.frames(&inbound, receiver)?;
            inbound.drain(..used);
            self.inbound = inbound;
        }
        self.send_queued();
        Ok(())
    }

    /// Handles all complete frames of `bytes`. Returns their length.
    fn frames<R: Receiver>(
        &mut self,
        bytes: &[u8],
        receiver: &mut R,
    ) -> Result<usize, ProtocolError> {
        let mut used = 0;
        while let Some((frame, length)) = frame::split(&bytes[used..])? {
            used += length;
            self.frame(&frame, receiver)?;
        }
        Ok(used)
    }

    fn frame<R: Receiver>(
        &mut self,
        frame: &Frame<'_>,
        receiver: &mut R,
    ) -> Result<(), ProtocolError> {
        if self.partial_headers.is_some() && frame.kind != Some(Kind::Continuation) {
            return Err(ProtocolError(
                "a header block was interrupted by another frame",
            ));
        }
        match frame.kind {
            Some(Kind::Data) => self.data(frame, receiver),
            Some(Kind::Headers) => {
                let block = frame.without_padding_and_priority()?;
                self.header_fragment(
                    frame,
                    frame.stream,
                    frame.has(frame::END_STREAM),
                    Vec::new(),
                    block,
                    receiver,
                )
            }
            Some(Kind::Continuation) => match self.partial_headers.take() {
                Some((stream, end, so_far)) if stream == frame.stream => {
                    self.header_fragment(frame, stream, end, so_far, frame.payload, receiver)
                }
                _ => Err(ProtocolError("a continuation continues nothing")),
            },
            Some(Kind::ResetStream) => {
                let code = frame.number(0)?;
                self.finish(frame.stream, Some(Failure::Reset { code }), receiver);
                Ok(())
            }
            Some(Kind::Settings) => self.settings(frame),
            Some(Kind::PushPromise) => Err(ProtocolError("the server pushed, though push is off")),
            Some(Kind::Ping) => {
                if frame.payload.len() != 8 {
                    return Err(ProtocolError("a ping is eight bytes"));
                }
                if !frame.has(frame::ACK) {
                    frame::push_header(&mut self.outbound, 8, Kind::Ping, frame::ACK, 0);
                    self.outbound.extend_from_slice(frame.payload);
                }
                Ok(())
            }
            Some(Kind::GoAway) => self.go_away(frame, receiver),
            Some(Kind::WindowUpdate) => {
                let increment = i64::from(frame.number(0)? & WINDOW_BYTES_MAX);
                if frame.stream == 0 {
                    self.send_window += increment;
                } else if let Some(stream) = self.streams.get_mut(&frame.stream) {
                    stream.send_window += increment;
                }
                self.send_unsent();
                Ok(())
            }
            // Unknown frame types must be ignored, and priorities concern servers only.
            Some(Kind::Priority) | None => Ok(()),
        }
    }

    fn data<R: Receiver>(
        &mut self,
        frame: &Frame<'_>,
        receiver: &mut R,
    ) -> Result<(), ProtocolError> {
        let length = u32::try_from(frame.payload.len()).expect("a frame is below 2^24 bytes");
        let content = frame.without_padding()?;
        self.unreleased += length;
        if self.unreleased >= self.window / 2 {
            frame::push_window_update(&mut self.outbound, 0, self.unreleased);
            self.unreleased = 0;
        }
        if let Some(stream) = self.streams.get_mut(&frame.stream) {
            stream.data_bytes += content.len() as u64;
            stream.unreleased += length;
            if stream.unreleased >= self.window / 2 {
                frame::push_window_update(&mut self.outbound, frame.stream, stream.unreleased);
                stream.unreleased = 0;
            }
            if stream.interest == Interest::Messages {
                stream.deliver(content, receiver)?;
            }
        }
        if frame.has(frame::END_STREAM) {
            self.finish(frame.stream, None, receiver);
        }
        Ok(())
    }

    fn header_fragment<R: Receiver>(
        &mut self,
        frame: &Frame<'_>,
        stream: u32,
        end: bool,
        mut so_far: Vec<u8>,
        fragment: &[u8],
        receiver: &mut R,
    ) -> Result<(), ProtocolError> {
        if !frame.has(frame::END_HEADERS) {
            so_far.extend_from_slice(fragment);
            if so_far.len() > HEADER_BLOCK_BYTES_MAX {
                return Err(ProtocolError("a header block is beyond all measure"));
            }
            self.partial_headers = Some((stream, end, so_far));
            return Ok(());
        }
        let summary = if so_far.is_empty() {
            self.status.read(fragment)
        } else {
            so_far.extend_from_slice(fragment);
            self.status.read(&so_far)
        };
        // All streams share the dynamic table, so the block is decoded even if its stream has ended.
        let summary = summary.map_err(|_| ProtocolError("a header block cannot be decoded"))?;
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.headers.add(summary);
        }
        if end {
            self.finish(stream, None, receiver);
        }
        Ok(())
    }

    fn settings(&mut self, frame: &Frame<'_>) -> Result<(), ProtocolError> {
        if frame.has(frame::ACK) {
            return Ok(());
        }
        self.peer.received = true;
        let (settings, rest) = frame.payload.as_chunks::<6>();
        if !rest.is_empty() {
            return Err(ProtocolError("settings are six bytes each"));
        }
        for [id_high, id_low, a, b, c, d] in settings {
            let value = u32::from_be_bytes([*a, *b, *c, *d]);
            match u16::from_be_bytes([*id_high, *id_low]) {
                frame::HEADER_TABLE_SIZE if (value as usize) < super::hpack::TABLE_BYTES_MAX => {
                    return Err(ProtocolError("the header table is below its default size"));
                }
                frame::MAX_CONCURRENT_STREAMS => self.peer.streams_max = value as usize,
                frame::INITIAL_WINDOW_SIZE => {
                    let change = i64::from(value) - self.peer.stream_window;
                    self.peer.stream_window = i64::from(value);
                    self.streams
                        .values_mut()
                        .for_each(|stream| stream.send_window += change);
                }
                frame::MAX_FRAME_SIZE => self.peer.frame_bytes_max = value as usize,
                _ => {}
            }
        }
        frame::push_header(&mut self.outbound, 0, Kind::Settings, frame::ACK, 0);
        self.send_unsent();
        Ok(())
    }

    fn go_away<R: Receiver>(
        &mut self,
        frame: &Frame<'_>,
        receiver: &mut R,
    ) -> Result<(), ProtocolError> {
        let (last, code) = (frame.number(0)?, frame.number(4)?);
        let reason = String::from_utf8_lossy(&frame.payload[8..]).into_owned();
        self.refuses_requests = true;
        let unseen: Vec<u32> = self
            .streams
            .keys()
            .copied()
            .filter(|id| *id > last)
            .collect();
        for id in unseen {
            self.finish(
                id,
                Some(Failure::GoAway {
                    code,
                    reason: reason.clone(),
                }),
                receiver,
            );
        }
        for queued in self.queued.drain(..) {
            let outcome = Err(Failure::GoAway {
                code,
                reason: reason.clone(),
            });
            receiver.completed(Completion {
                tag: queued.tag,
                data_bytes: 0,
                outcome,
            });
        }
        Ok(())
    }

    fn finish<R: Receiver>(&mut self, stream: u32, failure: Option<Failure>, receiver: &mut R) {
        // An unknown stream has completed before. The server may still reset it.
        let Some(stream) = self.streams.remove(&stream) else {
            return;
        };
        let outcome = match failure {
            Some(failure) => Err(failure),
            None => stream.headers.outcome(stream.data_bytes),
        };
        receiver.completed(Completion {
            tag: stream.tag,
            data_bytes: stream.data_bytes,
            outcome,
        });
    }
}

impl Stream {
    /// Passes all messages that `content` completes to `receiver`, and keeps the rest.
    fn deliver<R: Receiver>(
        &mut self,
        content: &[u8],
        receiver: &mut R,
    ) -> Result<(), ProtocolError> {
        if self.partial.is_empty() {
            let used = messages(content, self.tag, receiver)?;
            self.partial.extend_from_slice(&content[used..]);
        } else {
            self.partial.extend_from_slice(content);
            let used = messages(&self.partial, self.tag, receiver)?;
            self.partial.drain(..used);
        }
        Ok(())
    }
}

/// Passes all complete messages of `bytes` to `receiver`. Returns their length.
fn messages<R: Receiver>(bytes: &[u8], tag: u64, receiver: &mut R) -> Result<usize, ProtocolError> {
    let mut used = 0;
    while let Some((&[compressed, a, b, c, d], rest)) = bytes[used..].split_first_chunk::<5>() {
        if compressed != 0 {
            return Err(ProtocolError(
                "a message is compressed, though that was not offered",
            ));
        }
        let Some(message) = rest.get(..u32::from_be_bytes([a, b, c, d]) as usize) else {
            break;
        };
        receiver.message(tag, message);
        used += 5 + message.len();
    }
    Ok(used)
}

const HEADER_BLOCK_BYTES_MAX: usize = 1 << 20;
