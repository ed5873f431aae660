//! Range stream: a range response split into chunks, all read from the same view.

use metastore_proto::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message as _;

use super::range::{self, key_count, key_value, limit};
use super::work::Work;
use super::{View, header};
use crate::api::error::KvError;
use crate::api::key::KeyRange;

/// An iterator over the chunks of one range response. It yields at least one chunk. Only the last chunk has a header,
/// `more` and `count`.
///
/// The chunks are disjoint and ordered, and together they equal the response of [`View::range`]. The work per chunk is
/// bounded, so a chunk may be short or even empty where many keys are deleted.
#[derive(Clone, Debug)]
pub struct RangeStream {
    view: View,
    at: i64,
    request: RangeRequest,
    chunk_bytes: usize,
    /// The first key of the next chunk.
    next_key: Vec<u8>,
    /// Number of entries that the limit still allows.
    left: usize,
    /// Number of keys in the whole range, if they were counted in advance.
    count: Option<usize>,
    done: bool,
}

/// A key that does not exist at the revision of the stream takes about as long to skip as so many bytes take to copy.
const SKIPPED_KEY_BYTES: usize = 16;

/// Where a chunk has ended, before the end of the range.
enum Stop {
    /// At a key of the response, or one beyond its limit.
    Live(Vec<u8>),
    /// Among deleted keys. It is not known yet whether any key follows.
    Skipping(Vec<u8>),
}

impl RangeStream {
    pub(crate) fn new(view: View, at: i64, request: RangeRequest, chunk_bytes: usize) -> Self {
        let left = limit(&request).unwrap_or(usize::MAX);
        RangeStream {
            view,
            at,
            chunk_bytes,
            next_key: request.key.clone(),
            left,
            request,
            count: None,
            done: false,
        }
    }

    /// Counts the keys now, so that the last chunk costs no more than the others.
    ///
    /// # Errors
    /// [`KvError::TooManyOperations`] if that exceeds the limit of `work`.
    pub fn counted(mut self, work: &mut Work) -> Result<Self, KvError> {
        let request = RangeRequest {
            count_only: true,
            ..self.request.clone()
        };
        self.count = Some(range::count_keys(
            &self.view.keyspace,
            self.at,
            &request,
            work,
        )?);
        Ok(self)
    }

    /// The revision that the stream reads.
    pub fn at_revision(&self) -> i64 {
        self.at
    }

    /// Whether a compaction at `compact_revision` has passed the revision that this stream reads.
    ///
    /// The stream could continue, because its view still has the records, but clients expect the compacted error.
    pub fn overtaken_by(&self, compact_revision: i64) -> bool {
        self.at < compact_revision
    }

    /// The next chunk, and the first key of the one after it, if there are more keys.
    fn fill(&self) -> (RangeResponse, Option<Stop>) {
        let mut chunk = RangeResponse::default();
        let (mut bytes, mut skipped_bytes) = (0, 0);
        let end = &self.request.range_end;
        for history in self
            .view
            .keyspace
            .histories(KeyRange::new(&self.next_key, end))
        {
            let Some(record) = history.live_at(self.at) else {
                if skipped_bytes > self.chunk_bytes {
                    return (chunk, Some(Stop::Skipping(history.key().to_vec())));
                }
                skipped_bytes += SKIPPED_KEY_BYTES;
                continue;
            };
            if chunk.kvs.len() == self.left || (bytes >= self.chunk_bytes && !chunk.kvs.is_empty())
            {
                return (chunk, Some(Stop::Live(record.key().to_vec())));
            }
            let entry = key_value(record, &self.request);
            bytes += entry.encoded_len();
            chunk.kvs.push(entry);
        }
        (chunk, None)
    }
}

impl Iterator for RangeStream {
    type Item = RangeResponse;

    fn next(&mut self) -> Option<RangeResponse> {
        if self.done {
            return None;
        }
        if self.request.count_only || !range::is_in_key_order(&self.request) {
            self.done = true;
            let response = range::read(&self.view.keyspace, self.at, &self.request);
            return Some(RangeResponse {
                header: header(self.view.revision),
                ..response
            });
        }
        let (mut chunk, next_key) = self.fill();
        self.left -= chunk.kvs.len();
        match next_key {
            Some(Stop::Skipping(next_key)) => self.next_key = next_key,
            Some(Stop::Live(next_key)) if self.left > 0 => self.next_key = next_key,
            next_key => {
                self.done = true;
                let all = KeyRange::new(&self.request.key, &self.request.range_end);
                chunk.header = header(self.view.revision);
                chunk.more = next_key.is_some();
                let count = || self.view.keyspace.count(all, self.at);
                chunk.count = key_count(self.count.unwrap_or_else(count));
            }
        }
        Some(chunk)
    }
}

#[cfg(test)]
mod tests {
    use metastore_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};

    use super::*;
    use crate::mvcc::{Changes, Store};

    #[test]
    fn a_chunk_skips_a_bounded_number_of_deleted_keys() {
        let (mut store, changes) = (Store::new(), &mut Changes::new());
        for number in 0..=101 {
            let put = PutRequest {
                key: vec![number],
                ..PutRequest::default()
            };
            store.put(&put, changes).expect("a put");
        }
        let delete = DeleteRangeRequest {
            key: vec![1],
            range_end: vec![101],
            prev_kv: false,
        };
        store.delete_range(&delete, changes).expect("a delete");
        for (end, more) in [(101, false), (102, true)] {
            let request = RangeRequest {
                key: vec![0],
                range_end: vec![end],
                limit: 1,
                ..RangeRequest::default()
            };
            let stream = store.view().range_stream(&request, 9 * SKIPPED_KEY_BYTES);
            let chunks = Vec::from_iter(stream.expect("the newest revision"));
            assert_eq!((chunks.len(), chunks[0].kvs.len()), (10, 1));
            assert_eq!(chunks[9].more, more);
        }
    }
}
