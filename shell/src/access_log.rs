//! The access log, which records who has read or changed which key. It never contains values.
//!
//! A handler only copies a fixed-size record into a buffer. The thread `access-log` writes the buffer to a ring of
//! files, without fsync. Changes have a ring of their own, so that reads never push them out. If the disk is too slow,
//! records are lost and no call is delayed.
//!
//! Slow and expensive calls are also kept in memory for the console. While there are no files, only calls on a key
//! range are considered for that, so a get and a put cost nothing.

mod entry;
mod record;
mod ring;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use metastore_core::api::auth::Caller;
use metastore_proto::metastorepb::list_accesses_request::Kind;
use metastore_proto::metastorepb::{Access, Client};
use parking_lot::Mutex;

pub(crate) use self::entry::Entry;
pub(crate) use self::record::Filter;
use self::record::{RECORD_BYTES, Record};
use self::ring::Ring;
use crate::config::{AccessLogConfig, Config, Console};
use crate::logging::rate_limit::LogRateLimit;
use crate::{background, metrics};

/// How long records wait for their write. A crash loses them.
const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// Bytes of one ring that may wait.
const PENDING_BYTES_MAX: usize = 16 << 20;

/// The memory of an empty buffer, in bytes. It has that from the start, so that no call waits while it is copied to grow.
const KEPT_BYTES_MIN: usize = 256 << 10;

/// The slow calls that are kept.
const SLOW_MAX: usize = 256;

/// A handle to the access log. Clones share the log, and the default records nothing.
#[derive(Clone, Default)]
pub(crate) struct AccessLog {
    files: Option<Arc<Files>>,
    slow: Option<Arc<SlowCalls>>,
}

/// All arrays have the changes first, and then all other records.
struct Files {
    pending: Mutex<[Vec<u8>; 2]>,
    writer: Mutex<Writer>,
}

struct Writer {
    rings: [Ring; 2],
    /// Empty between two writes.
    batches: [Vec<u8>; 2],
    log_limit: LogRateLimit,
}

struct SlowCalls {
    /// A call is slow after this time.
    after: Duration,
    records: Mutex<VecDeque<Record>>,
}

impl AccessLog {
    /// Opens the files if there are to be any, and starts their thread.
    pub(crate) fn start(config: &Config, member_id: u64) -> io::Result<Self> {
        let slow = SlowCalls {
            after: config.warning_unary_request_duration,
            records: Mutex::default(),
        };
        let start = |files| {
            let started = background::within(background::START_TIMEOUT, move || {
                Files::start(&files, member_id)
            });
            started.or_else(|| {
                tracing::error!("the directory of --access-log does not respond; recording nothing until the next start");
                None
            })
        };
        Ok(Self {
            files: config.access_log.clone().and_then(start).transpose()?,
            slow: (config.console != Console::Off).then(|| Arc::new(slow)),
        })
    }

    /// Writes the buffered records.
    pub(crate) fn flush(&self) {
        if let Some(files) = &self.files {
            files.flush();
        }
    }

    /// The newest records of a kind that pass a filter, the newest first. It may read all files.
    ///
    /// # Errors
    /// What to do if they are not recorded, or why they cannot be read.
    pub(crate) fn find(&self, kind: Kind, filter: &Filter, limit: usize) -> Result<Vec<Access>> {
        if kind == Kind::Slow {
            let slow = self
                .slow
                .as_ref()
                .context("the member was started with --console=disabled")?;
            let records = slow.records.lock().clone();
            let found = records.iter().rev().filter(|it| filter.passes(it));
            return Ok(found.take(limit).map(Record::to_access).collect());
        }
        let files = self
            .files
            .as_ref()
            .context("the member was started without --access-log")?;
        files.flush();
        let opened = files.writer.lock().rings[usize::from(kind == Kind::Reads)].open_all();
        let mut found = Vec::new();
        let read = opened.and_then(|files| {
            ring::read_backwards(&files, |record| {
                found.extend(filter.passes(record).then(|| record.to_access()));
                found.len() < limit
            })
        });
        read.map_err(|error| anyhow!("cannot read its access log: {error}"))?;
        Ok(found)
    }

    fn push(&self, record: &Record, is_change: bool) {
        if let Some(files) = &self.files {
            let pending = &mut files.pending.lock()[usize::from(!is_change)];
            match pending.len() < PENDING_BYTES_MAX {
                true => pending.extend_from_slice(record.as_bytes()),
                false => metrics::LOST_ACCESS_RECORDS.inc(),
            }
        }
    }
}

impl Files {
    fn start(config: &AccessLogConfig, member_id: u64) -> io::Result<Arc<Self>> {
        let ring = |name| {
            Ring::open(
                &config.dir,
                format!("{name}-{member_id:x}"),
                config.bytes / 2,
            )
        };
        let buffers = || [(); 2].map(|()| Vec::with_capacity(KEPT_BYTES_MIN));
        let files = Arc::new(Self {
            pending: Mutex::new(buffers()),
            writer: Mutex::new(Writer {
                rings: [ring("changes")?, ring("reads")?],
                batches: buffers(),
                log_limit: LogRateLimit::default(),
            }),
        });
        let weak = Arc::downgrade(&files);
        background::spawn("access-log", move || {
            while weak.upgrade().inspect(|it| it.flush()).is_some() {
                std::thread::sleep(FLUSH_INTERVAL);
            }
        })?;
        Ok(files)
    }

    fn flush(&self) {
        // This lock first, so that batches are written in their order.
        let Writer {
            rings,
            batches,
            log_limit,
        } = &mut *self.writer.lock();
        std::mem::swap(batches, &mut *self.pending.lock());
        for (ring, batch) in rings.iter_mut().zip(batches) {
            if let Err(error) = ring.append(batch) {
                metrics::LOST_ACCESS_RECORDS.inc_by((batch.len() / RECORD_BYTES) as u64);
                if log_limit.allows("write", tokio::time::Instant::now()) {
                    tracing::warn!(%error, "cannot write the access log; its records are lost until this is fixed");
                }
            }
            // The buffer is used again, but does not keep the size of a burst.
            batch.shrink_to(KEPT_BYTES_MIN.max(2 * batch.len()));
            batch.clear();
        }
    }
}

impl SlowCalls {
    fn push(&self, record: &Record) {
        let mut records = self.records.lock();
        if records.len() == SLOW_MAX {
            records.pop_front();
        }
        records.push_back(record.clone());
    }
}

/// A client as operators see it, without the name of its member.
pub(crate) fn describe_client(address: Option<SocketAddr>, caller: &Caller) -> Client {
    Client {
        address: address.map(|it| it.to_string()).unwrap_or_default(),
        user: user_of(caller).into(),
        member: String::new(),
    }
}

fn user_of(caller: &Caller) -> &str {
    match caller {
        Caller::User(name, _) => name,
        Caller::Anonymous | Caller::InvalidToken | Caller::Server => "",
    }
}

#[cfg(test)]
mod tests;
