//! Pages of long lists: ranges with a limit in keys or in bytes. See `docs/operating/long-lists.md`.

use std::time::Duration;

use http::HeaderMap;
use metastore_core::api::error::KvError;
use metastore_core::mvcc::work::Work;
use metastore_core::mvcc::{RangeSelection, View, is_in_key_order};
use metastore_proto::etcdserverpb::RangeRequest;
use tonic::Status;

use crate::member::compacted_views::CompactedViews;
use crate::member::handle::MemberHandle;
use crate::rpc::metadata;

/// The metadata with which a client limits a range in bytes.
const MAX_BYTES: &str = "metastore-max-bytes";

const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// The options in which a page differs from an ordinary range.
pub(crate) struct Page {
    bytes_max: Option<usize>,
    compacted_views: Option<CompactedViews>,
}

impl Page {
    /// Returns the options of a page, or `None` if the range is read as etcd reads it.
    ///
    /// # Errors
    /// If the `metastore-max-bytes` metadata is not a positive number.
    #[inline]
    pub(super) fn of(
        request: &RangeRequest,
        headers: &HeaderMap,
        configured_bytes_max: Option<u64>,
        compacted_views: Option<&CompactedViews>,
    ) -> Result<Option<Box<Page>>, Status> {
        if request.range_end.is_empty() {
            return Ok(None);
        }
        let asked = metadata::get(headers, MAX_BYTES).map(|value| {
            let bytes = value.to_str().ok().and_then(|it| it.parse::<u64>().ok());
            let invalid = || Status::invalid_argument(format!("{MAX_BYTES} is no positive number"));
            bytes.filter(|it| *it > 0).ok_or_else(invalid)
        });
        let asked = asked.transpose()?;
        // Only a client that gives a limit looks at `more`, and only in key order it can go on after the last key.
        let own = configured_bytes_max.filter(|_| request.limit > 0 && is_in_key_order(request));
        let is_pinned = request.revision > 0 && (request.limit > 0 || asked.is_some());
        let bytes_max = asked.into_iter().chain(own).min();
        let page = Page {
            bytes_max: bytes_max.map(|it| usize::try_from(it).unwrap_or(usize::MAX)),
            compacted_views: compacted_views.filter(|_| is_pinned).cloned(),
        };
        Ok((page.bytes_max.is_some() || page.compacted_views.is_some()).then(|| Box::new(page)))
    }

    /// Like [`View::select_range`].
    pub(super) fn select(
        &self,
        view: &View,
        request: &RangeRequest,
        work: &mut Work,
    ) -> Result<RangeSelection, KvError> {
        let views = self.compacted_views.as_ref();
        let views = views.filter(|_| request.revision < view.compact_revision());
        let older = views.and_then(|it| it.get(request.revision));
        let source = older.as_ref().unwrap_or(view);
        let mut selection = match self.bytes_max {
            Some(bytes_max) => source.select_page(request, bytes_max, work)?,
            None => source.select_range(request, work)?,
        };
        // The header has the present revision, whichever was read.
        selection.header.get_or_insert_default().revision = view.revision();
        Ok(selection)
    }
}

/// Frees the compacted views whose time is over or that take more than half of the quota. Runs until the server stops.
pub(crate) async fn expire_compacted_views(member: MemberHandle, views: CompactedViews) {
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        let published = member.published();
        let limits = [published.limits.backend, published.limits.memory];
        let quota = limits.into_iter().flatten().map(|it| it.bytes).min();
        if let Some(expired) = views.expire(&published, quota.unwrap_or(u64::MAX) / 2) {
            drop(tokio::task::spawn_blocking(move || drop(expired)));
        }
    }
}
