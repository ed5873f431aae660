//! Range stream: a range response split into chunks, all read from the same view.

use metastore_proto::etcdserverpb::RangeRequest;

use super::selection::RangeSelection;
use crate::api::error::KvError;
use crate::api::key::KeyRange;
use crate::mvcc::View;
use crate::mvcc::encoding::Fields;
use crate::mvcc::range::{self, limit};
use crate::mvcc::record::Record;
use crate::mvcc::work::Work;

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
    /// The only chunk of a stream that is not in key order or only counts.
    whole: Option<RangeSelection>,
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

impl View {
    /// Reads a range in chunks of about `chunk_bytes`. All chunks read this view.
    ///
    /// The request must have passed [`crate::api::validate::range_stream`].
    pub fn range_stream(
        &self,
        request: &RangeRequest,
        chunk_bytes: usize,
    ) -> Result<RangeStream, KvError> {
        let at = self.readable(request.revision)?;
        RangeStream::new(self.clone(), at, request.clone(), chunk_bytes)
    }
}

impl RangeStream {
    fn new(
        view: View,
        at: i64,
        request: RangeRequest,
        chunk_bytes: usize,
    ) -> Result<Self, KvError> {
        let has_one_chunk = request.count_only || !range::is_in_key_order(&request);
        let whole = has_one_chunk
            .then(|| view.select_range(&request, &mut Work::unbounded()))
            .transpose()?;
        let left = limit(&request).unwrap_or(usize::MAX);
        Ok(RangeStream {
            view,
            at,
            chunk_bytes,
            next_key: request.key.clone(),
            left,
            request,
            count: None,
            done: false,
            whole,
        })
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
    fn fill(&self) -> (Vec<&Record>, Option<Stop>) {
        let mut chunk = Vec::new();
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
            if chunk.len() == self.left || (bytes >= self.chunk_bytes && !chunk.is_empty()) {
                return (chunk, Some(Stop::Live(record.key().to_vec())));
            }
            bytes += Fields::of(&self.request).len(record);
            chunk.push(record);
        }
        (chunk, None)
    }
}

impl Iterator for RangeStream {
    type Item = RangeSelection;

    fn next(&mut self) -> Option<RangeSelection> {
        if self.done {
            return None;
        }
        if self.whole.is_some() {
            self.done = true;
            return self.whole.take();
        }
        let (records, next_key) = self.fill();
        let left = self.left - records.len();
        let mut found = range::RangeResult {
            records,
            more: false,
            count: 0,
        };
        let next_key = match next_key {
            Some(Stop::Skipping(next_key)) => Some(next_key),
            Some(Stop::Live(next_key)) if left > 0 => Some(next_key),
            next_key => {
                let all = KeyRange::new(&self.request.key, &self.request.range_end);
                found.more = next_key.is_some();
                found.count = self
                    .count
                    .unwrap_or_else(|| self.view.keyspace.count(all, self.at));
                None
            }
        };
        let mut chunk = self.view.selection(found, Fields::of(&self.request));
        (self.left, self.done) = (left, next_key.is_none());
        chunk.header.take_if(|_| !self.done);
        self.next_key = next_key.unwrap_or_default();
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
            let chunks = Vec::from_iter(
                stream
                    .expect("the newest revision")
                    .map(RangeSelection::into_response),
            );
            assert_eq!((chunks.len(), chunks[0].kvs.len()), (10, 1));
            assert_eq!(chunks[9].more, more);
        }
    }
}
