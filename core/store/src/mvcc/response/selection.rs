//! Selection: finds the records that answer a read, without copying them.
//!
//! The cost of a read is counted before its records are collected. A caller can therefore try a read with a low work
//! limit, and repeat it on another thread if it turns out to be expensive.

use std::sync::Arc;

use metastore_proto::etcdserverpb::response_op::Response;
use metastore_proto::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use prost::Message;

use super::lazy_message::TAG_KVS;
use crate::api::error::KvError;
use crate::api::key::KeyRange;
use crate::mvcc::encoding::{Fields, field_len};
use crate::mvcc::values::file_set::{FileSet, ValueError, Wait};
use crate::mvcc::values::needs_files;
use crate::mvcc::values::piece::Load;
use crate::mvcc::work::Work;
use crate::mvcc::{LazyMessage, Record, View, header, range};

/// The field numbers of `responses` in `TxnResponse`, and of `response_range` in `ResponseOp`.
const TAG_RESPONSES: u32 = 3;
const TAG_RESPONSE_RANGE: u32 = 1;

/// The result of a range request. It keeps its records alive, but not the view.
///
/// If it [lacks values](RangeSelection::lacks_values), it must be [loaded](Load) before it is copied or encoded at once.
#[derive(Clone, Debug)]
pub struct RangeSelection {
    /// The header of the response. Only the revision is set.
    pub header: Option<ResponseHeader>,
    records: Vec<Record>,
    fields: Fields,
    kvs_bytes: usize,
    /// The files with the values that are missing, if any are.
    files: Option<Arc<FileSet>>,
    more: bool,
    count: i64,
}

/// The result of a read-only transaction.
#[derive(Debug)]
pub struct TxnSelection {
    /// The header of the response. Only the revision is set.
    pub header: Option<ResponseHeader>,
    succeeded: bool,
    ranges: Vec<RangeSelection>,
}

impl View {
    /// Reads a range at the revision of the request. It may wait for the disk.
    ///
    /// The header has the revision of the view, not the requested one. The request must have passed
    /// [`crate::api::validate::range`].
    pub fn range(&self, request: &RangeRequest) -> Result<RangeResponse, KvError> {
        self.select_range(request, &mut Work::unbounded())?.read()
    }

    /// Runs a transaction for which [`is_read_only`](crate::mvcc::txn::is_read_only) is true. It may wait for the disk.
    pub fn txn_read_only(&self, request: &TxnRequest) -> Result<TxnResponse, KvError> {
        let selection = self.select_txn(request, &mut Work::unbounded(), usize::MAX)?;
        let mut selection = selection.expect("there is no limit");
        selection
            .load(Wait::ForDisk)
            .map_err(|_| KvError::Unreadable)?;
        Ok(selection.into_response())
    }

    /// Selects the records that [`View::range`] returns.
    ///
    /// # Errors
    /// The errors of [`View::range`], and [`KvError::TooManyOperations`] if the read exceeds the limit of `work`.
    pub fn select_range(
        &self,
        request: &RangeRequest,
        work: &mut Work,
    ) -> Result<RangeSelection, KvError> {
        let count = match request.range_end.is_empty() && !request.count_only {
            true => None,
            false => Some(self.count_keys(request, work)?),
        };
        self.select(request, count, work)
    }

    /// Like [`View::select_range`], but limits the encoded size of the records to `bytes_max`. The first record is
    /// always included, so that the client makes progress. `more` is set if any were left out.
    ///
    /// # Errors
    /// See [`View::select_range`].
    pub fn select_page(
        &self,
        request: &RangeRequest,
        bytes_max: usize,
        work: &mut Work,
    ) -> Result<RangeSelection, KvError> {
        if request.count_only || !range::is_in_key_order(request) {
            let mut selection = self.select_range(request, work)?;
            let records = selection.records.iter().map(Some);
            let (count, bytes) = fit(records, selection.fields, usize::MAX, bytes_max, work)?;
            selection.more |= count < selection.records.len();
            selection.records.truncate(count);
            selection.kvs_bytes = bytes;
            return Ok(selection);
        }
        // A limit in keys spares collecting the rest of the range for each page.
        let at = self.readable(request.revision)?;
        let histories = self.histories(KeyRange::new(&request.key, &request.range_end));
        let records = histories.map(|it| it.live_at(at));
        let limit = range::limit(request).unwrap_or(usize::MAX);
        let (count, _) = fit(records, Fields::of(request), limit, bytes_max, work)?;
        let limited = RangeRequest {
            limit: range::key_count(count.max(1)),
            ..request.clone()
        };
        self.select_range(&limited, work)
    }

    /// Selects the records that [`View::txn_read_only`] returns. Returns `None` if the selections of all ranges but the
    /// largest may need more than `memory_max` bytes. The largest is exempt, because a single range needs only a
    /// fraction of the memory that its keys take in the store.
    ///
    /// # Errors
    /// The errors of the transaction, and [`KvError::TooManyOperations`] if it exceeds the limit of `work`.
    pub fn select_txn(
        &self,
        request: &TxnRequest,
        work: &mut Work,
        memory_max: usize,
    ) -> Result<Option<TxnSelection>, KvError> {
        let (succeeded, requests) = self.chosen_ranges(request, work)?;
        let mut counts = Vec::with_capacity(requests.len());
        let (mut records, mut largest) = (0, 0);
        for request in &requests {
            let count = self.count_keys(request, work)?;
            counts.push(count);
            if !request.count_only {
                let listed = count.min(range::limit(request).unwrap_or(count));
                records += listed;
                largest = listed.max(largest);
            }
            if (records - largest) * size_of::<Record>() > memory_max {
                return Ok(None);
            }
        }
        let ranges = requests.into_iter().zip(counts).map(|(request, count)| {
            // The read may have been cancelled.
            work.add(0)?;
            self.select(request, Some(count), work)
        });
        Ok(Some(TxnSelection {
            header: header(self.revision),
            succeeded,
            ranges: ranges.collect::<Result<_, _>>()?,
        }))
    }

    fn count_keys(&self, request: &RangeRequest, work: &mut Work) -> Result<usize, KvError> {
        let at = self.readable(request.revision)?;
        range::count_keys(&self.keyspace, at, request, work)
    }

    fn select(
        &self,
        request: &RangeRequest,
        count: Option<usize>,
        work: &mut Work,
    ) -> Result<RangeSelection, KvError> {
        let at = self.readable(request.revision)?;
        let found = match count {
            Some(count) if request.count_only => range::RangeResult {
                records: Vec::new(),
                more: false,
                count,
            },
            _ => range::find(self, at, request, count, work)?,
        };
        Ok(self.selection(found, Fields::of(request)))
    }

    pub(crate) fn selection(
        &self,
        found: range::RangeResult<'_>,
        fields: Fields,
    ) -> RangeSelection {
        let (mut kvs_bytes, mut lacks_values) = (0, false);
        let records = found.records.into_iter().map(|record| {
            kvs_bytes += field_len(fields.len(record));
            lacks_values |= fields.has_values() && needs_files([record]);
            record.clone()
        });
        RangeSelection {
            header: header(self.revision),
            records: records.collect(),
            fields,
            kvs_bytes,
            files: lacks_values.then(|| Arc::clone(&self.files)),
            more: found.more,
            count: range::key_count(found.count),
        }
    }
}

/// How many of the first records fit into both limits, and their size. The first always does. `None` stands for a key that
/// is not live: it costs work, too.
fn fit<'a>(
    records: impl Iterator<Item = Option<&'a Record>>,
    fields: Fields,
    count_max: usize,
    bytes_max: usize,
    work: &mut Work,
) -> Result<(usize, usize), KvError> {
    let (mut count, mut bytes) = (0, 0);
    for record in records {
        work.add(Work::SCAN)?;
        let Some(record) = record else { continue };
        let after = bytes + field_len(fields.len(record));
        if count == count_max || after > bytes_max && count > 0 {
            break;
        }
        (count, bytes) = (count + 1, after);
    }
    Ok((count, bytes))
}

impl Load for RangeSelection {
    fn load(&mut self, wait: Wait) -> Result<(), ValueError> {
        if let Some(files) = &self.files {
            files.load(&mut self.records, wait)?;
            self.files = None;
        }
        Ok(())
    }

    fn supply(&mut self, record: &Record) {
        let same = self
            .records
            .iter_mut()
            .filter(|it| it.position() == record.position());
        same.for_each(|it| *it = record.clone());
    }
}

impl Load for TxnSelection {
    fn load(&mut self, wait: Wait) -> Result<(), ValueError> {
        self.ranges.iter_mut().try_for_each(|it| it.load(wait))
    }

    fn supply(&mut self, record: &Record) {
        self.ranges.iter_mut().for_each(|it| it.supply(record));
    }
}

impl RangeSelection {
    /// Whether any value of the response is not in memory.
    pub fn lacks_values(&self) -> bool {
        self.files.is_some()
    }

    /// Waits for the missing values, and returns the response.
    ///
    /// # Errors
    /// [`KvError::Unreadable`] if a value is damaged.
    pub fn read(mut self) -> Result<RangeResponse, KvError> {
        self.load(Wait::ForDisk).map_err(|_| KvError::Unreadable)?;
        Ok(self.into_response())
    }

    /// The number of keys in the range, regardless of the limit and the filters.
    pub fn count(&self) -> i64 {
        self.count
    }

    /// The size of the encoded records, in bytes.
    pub fn kvs_bytes(&self) -> usize {
        self.kvs_bytes
    }

    /// The response, with copies of all records.
    pub fn into_response(self) -> RangeResponse {
        let kvs = self.records.iter().map(|it| self.fields.key_value(it));
        RangeResponse {
            header: self.header,
            kvs: kvs.collect(),
            more: self.more,
            count: self.count,
        }
    }

    /// The encoded size of the response, in bytes.
    pub fn encoded_len(&self) -> usize {
        let (before, after) = self.around_records();
        before.encoded_len() + self.kvs_bytes + after.encoded_len()
    }

    /// Appends the encoded response to `bytes`.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        let (before, after) = self.around_records();
        before.encode_raw(bytes);
        for record in &self.records {
            self.fields.encode(TAG_KVS, record, bytes);
        }
        after.encode_raw(bytes);
    }

    /// The response as a message that is encoded lazily.
    pub fn into_message(self) -> LazyMessage {
        let (before, after) = self.around_records();
        let mut message = LazyMessage::from(before.encode_to_vec());
        message.set_files(self.files);
        message.append_records(self.records, self.fields, self.kvs_bytes);
        message.append(after.encode_to_vec().into());
        message
    }

    /// The fields of the response before its records, and those after them.
    fn around_records(&self) -> (RangeResponse, RangeResponse) {
        let before = RangeResponse {
            header: self.header,
            ..RangeResponse::default()
        };
        let after = RangeResponse {
            more: self.more,
            count: self.count,
            ..RangeResponse::default()
        };
        (before, after)
    }
}

impl TxnSelection {
    /// Whether the compares were true.
    pub fn succeeded(&self) -> bool {
        self.succeeded
    }

    /// The results of the ranges in the branch that was taken.
    pub fn ranges(&self) -> &[RangeSelection] {
        &self.ranges
    }

    /// The size of the encoded records of all ranges, in bytes.
    pub fn kvs_bytes(&self) -> usize {
        self.ranges.iter().map(RangeSelection::kvs_bytes).sum()
    }

    /// The response, with copies of all records.
    pub fn into_response(self) -> TxnResponse {
        let responses = self.ranges.into_iter().map(|range| ResponseOp {
            response: Some(Response::ResponseRange(range.into_response())),
        });
        TxnResponse {
            header: self.header,
            succeeded: self.succeeded,
            responses: responses.collect(),
        }
    }

    /// The response as a message that is encoded lazily.
    pub fn into_message(mut self) -> LazyMessage {
        let ranges = std::mem::take(&mut self.ranges);
        let mut message = LazyMessage::from(self.into_response().encode_to_vec());
        for range in ranges {
            let operation = range.into_message().nested(TAG_RESPONSE_RANGE);
            message.append(operation.nested(TAG_RESPONSES));
        }
        message
    }
}

#[cfg(test)]
mod tests;
