//! The responses of a watch stream. Encoded events can be shared by many responses.

use crate::api::error::AuthError;
use crate::mvcc::{Load, Piece, Wait};
use bytes::BufMut;
use metastore_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use prost::Message as _;

use super::event::EncodedEvent;
use super::large_revision::LargeEvents;

const PIECE_BYTES: usize = 64 << 10;

/// A response of a watch stream.
#[derive(Clone, Debug)]
pub struct Response {
    /// The id of the watcher. -1 if the response belongs to no watcher.
    pub watch_id: i64,
    /// The revision in its header.
    pub revision: i64,
    /// The content.
    pub content: Content,
}

/// The content of a response.
#[derive(Clone, Debug)]
pub enum Content {
    /// The watcher was created.
    Created,
    /// The watcher was not created. The string is the reason that the client sees.
    Refused(&'static str),
    /// The watcher was cancelled on request.
    Canceled,
    /// The watcher was cancelled because its caller lost permission to read its range.
    Denied(AuthError),
    /// The watcher was cancelled because its next revision was compacted.
    Compacted {
        /// The oldest revision that can be watched.
        compact_revision: i64,
    },
    /// All events up to the header's revision have been sent.
    Progress,
    /// Events of the watcher.
    Events(Events),
}

/// The events of one response. Revisions are complete, except in fragments.
#[derive(Clone, Debug)]
pub struct Events {
    pub(super) parts: Parts,
    /// Whether the response may be fragmented.
    may_cut: bool,
    /// Whether another fragment follows.
    more: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Parts {
    /// The usual case. Needs no allocation.
    One(EncodedEvent),
    Many(Vec<EncodedEvent>),
    /// Events encoded for a single watcher: the bytes and the end offset of each event.
    Packed {
        bytes: Vec<u8>,
        ends: Vec<usize>,
    },
    Large(Box<LargeEvents>),
}

/// The `cancel_reason` for a watcher that lacks permission. etcd sends a gRPC status in Go's text format.
pub(super) fn denial_reason(error: AuthError) -> &'static str {
    match error {
        AuthError::UserEmpty => {
            "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
        }
        AuthError::InvalidToken => {
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
        }
        _ => "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
    }
}

impl Response {
    pub(super) fn new(watch_id: i64, revision: i64, content: Content) -> Self {
        Self {
            watch_id,
            revision,
            content,
        }
    }

    /// Appends the encoded `WatchResponse`. `stamp` supplies all header fields except the revision.
    ///
    /// # Panics
    /// If the response has [`Response::pieces`] with a damaged value. This method also waits for the disk then, so a server
    /// loads the pieces itself.
    pub fn encode(&self, stamp: &ResponseHeader, bytes: &mut impl BufMut) {
        let envelope = self.envelope(stamp);
        envelope.encode(bytes).expect("the buffer grows");
        if let Content::Events(events) = &self.content {
            events.encode(bytes);
        }
    }

    /// The size of what [`Response::encode`] appends, in bytes.
    pub fn encoded_len(&self, stamp: &ResponseHeader) -> usize {
        let events = match &self.content {
            Content::Events(events) => events.bytes(),
            _ => 0,
        };
        self.envelope(stamp).encoded_len() + events
    }

    /// For a large revision and for events with evicted values, returns the bytes of [`Response::encode`]: the fields before
    /// the events, and the events in pieces of up to 64 KiB, or of one larger event. Returns `None` for other responses,
    /// which are quick to encode at once.
    pub fn pieces(
        &self,
        stamp: &ResponseHeader,
    ) -> Option<(Vec<u8>, impl Iterator<Item = Piece> + use<>)> {
        let Content::Events(Events {
            parts: Parts::Large(large),
            ..
        }) = &self.content
        else {
            return None;
        };
        Some((
            self.envelope(stamp).encode_to_vec(),
            large.clone().pieces(PIECE_BYTES),
        ))
    }

    /// If the response has [`Response::pieces`], the last compact revision at which the store still has all that it holds.
    pub fn compact_revision(&self) -> Option<i64> {
        match &self.content {
            Content::Events(Events {
                parts: Parts::Large(large),
                ..
            }) => Some(large.compact_revision()),
            _ => None,
        }
    }

    /// Continues computing the encoded size of a large revision. Returns whether the response is ready to be sent.
    pub(super) fn measure(&mut self) -> bool {
        match &mut self.content {
            Content::Events(Events {
                parts: Parts::Large(large),
                ..
            }) => large.measure(),
            _ => true,
        }
    }

    /// The message without its events. They are encoded last.
    fn envelope(&self, stamp: &ResponseHeader) -> WatchResponse {
        let header = ResponseHeader {
            revision: self.revision,
            ..*stamp
        };
        let envelope = WatchResponse {
            header: Some(header),
            watch_id: self.watch_id,
            ..WatchResponse::default()
        };
        match &self.content {
            Content::Created => WatchResponse {
                created: true,
                ..envelope
            },
            Content::Denied(error) => WatchResponse {
                canceled: true,
                cancel_reason: denial_reason(*error).to_owned(),
                ..envelope
            },
            Content::Refused(reason) => WatchResponse {
                created: true,
                canceled: true,
                cancel_reason: (*reason).to_owned(),
                ..envelope
            },
            Content::Canceled => WatchResponse {
                canceled: true,
                ..envelope
            },
            Content::Compacted { compact_revision } => WatchResponse {
                canceled: true,
                compact_revision: *compact_revision,
                ..envelope
            },
            Content::Progress => envelope,
            Content::Events(events) => WatchResponse {
                fragment: events.more,
                ..envelope
            },
        }
    }

    /// An upper bound on the memory of this response, in bytes. Shared events count in full.
    pub(super) fn memory_bytes(&self) -> usize {
        let events = match &self.content {
            Content::Events(Events {
                parts: Parts::Large(large),
                ..
            }) => large.queued_bytes,
            Content::Events(events) => events.bytes(),
            _ => 0,
        };
        size_of::<Self>() + events
    }
}

impl Events {
    pub(super) fn new(parts: Parts, may_cut: bool) -> Self {
        Self {
            parts,
            may_cut,
            more: false,
        }
    }

    /// The number of events.
    pub fn count(&self) -> usize {
        match &self.parts {
            Parts::One(_) => 1,
            Parts::Many(events) => events.len(),
            Parts::Packed { ends, .. } => ends.len(),
            Parts::Large(large) => large.selection.len(),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match &self.parts {
            Parts::One(event) => event.len(),
            Parts::Many(events) => events.iter().map(|event| event.len()).sum(),
            Parts::Packed { bytes, .. } => bytes.len(),
            Parts::Large(large) => large.bytes,
        }
    }

    /// Splits off the events beyond `bytes_max` bytes and returns them for the next fragment. At least one event stays.
    pub(super) fn cut(&mut self, bytes_max: usize) -> Option<Events> {
        if !self.may_cut || self.bytes() < bytes_max {
            return None;
        }
        let rest = match &mut self.parts {
            Parts::One(_) => return None,
            Parts::Large(large) => Parts::Large(large.cut(bytes_max)?.into()),
            Parts::Many(events) => {
                let mut bytes = 0;
                let fit = events
                    .iter()
                    .take_while(|event| {
                        bytes += event.len();
                        bytes < bytes_max
                    })
                    .count();
                let rest = events.split_off(fit.max(1).min(events.len()));
                (!rest.is_empty()).then_some(Parts::Many(rest))?
            }
            Parts::Packed { bytes, ends } => {
                let fit = ends.partition_point(|end| *end < bytes_max).max(1);
                if fit >= ends.len() {
                    return None;
                }
                let cut = ends[fit - 1];
                let rest = bytes.split_off(cut);
                let ends = ends.split_off(fit).into_iter().map(|end| end - cut);
                Parts::Packed {
                    bytes: rest,
                    ends: ends.collect(),
                }
            }
        };
        let rest = Events {
            parts: rest,
            may_cut: true,
            more: self.more,
        };
        self.more = true;
        Some(rest)
    }

    fn encode(&self, bytes: &mut impl BufMut) {
        match &self.parts {
            Parts::One(event) => bytes.put_slice(event),
            Parts::Many(events) => events.iter().for_each(|event| bytes.put_slice(event)),
            Parts::Packed { bytes: packed, .. } => bytes.put_slice(packed),
            Parts::Large(large) => {
                for mut piece in large.clone().pieces(PIECE_BYTES) {
                    piece.load(Wait::ForDisk).expect("no value is damaged");
                    bytes.put_slice(&piece.into_bytes());
                }
            }
        }
    }
}
