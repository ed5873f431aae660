//! Compares the keys of both sides at one revision: by HashKV where that is possible, else one by one.

use anyhow::{Result, ensure};
use metastore_proto::etcdserverpb::{
    CompactionRequest, HashKvRequest, HashKvResponse, RangeRequest, RangeResponse, ResponseHeader,
};

use super::replay::{Replay, diverged};
use super::{BEGIN_AGAIN, Sides, requests};
use crate::commands::client::{CallError, Client};

const HASH_OF_NOTHING: u32 = 1_084_519_789;
const PAGE_KEYS: i64 = 1000;

/// Whether the target has the keys that the source had at this revision. It writes nothing: the target may be any cluster.
pub(super) async fn is_copy(sides: &Sides, revision: i64, snapshot_revision: i64) -> Result<bool> {
    let compared: Result<_, CallError> = async {
        let (source, target) =
            tokio::try_join!(hash(&sides.source, revision), hash(&sides.target, revision))?;
        Ok(source.hash == target.hash || have_equal_keys(sides, revision).await?)
    }
    .await;
    match compared {
        Err(error) if error.says("has been compacted") => {
            ensure!(
                revision == snapshot_revision,
                "the source has compacted revision {revision}; {BEGIN_AGAIN}"
            );
            Ok(true)
        }
        compared => Ok(compared?),
    }
}

/// Brings the target to the revision and the compact revision of the source, and compares the hashes. Returns false if
/// they differ for a harmless reason.
pub(super) async fn compare_hashes(replay: &mut Replay, is_bumped: bool) -> Result<bool> {
    let sides = replay.sides.clone();
    // For the revision of a compaction a server returns the hash from before it. 0 avoids that.
    let source = hash(&sides.source, 0).await?;
    let revision = source.header.unwrap_or_default().revision;
    replay.advance_to(revision).await?;
    let compaction = CompactionRequest {
        revision: source.compact_revision,
        physical: false,
    };
    match sides.target.call::<()>("KV/Compact", &compaction).await {
        Err(error) if error.says("has been compacted") => {}
        compacted => compacted?,
    }
    let target = hash(&sides.target, 0).await?;
    ensure!(
        target.header.unwrap_or_default().revision == replay.revision.get(),
        diverged(revision)
    );
    if source.hash == target.hash {
        say!(
            "both sides have HashKV {} at revision {revision}",
            source.hash
        );
        return Ok(true);
    }
    let reason = if revision < replay.revision.get() {
        "a member of the source is behind"
    } else if source.compact_revision != target.compact_revision {
        "the target has compacted further"
    } else if is_bumped {
        "etcd's has the record of a restore with --bump-revision"
    } else {
        ensure!(
            page(&sides.source, &[0], revision).await?.kvs.is_empty(),
            diverged(revision)
        );
        "without keys, etcd's depends on the progress of its compaction"
    };
    say!("HashKV cannot be compared: {reason}; the cut-over compares all keys");
    Ok(false)
}

/// With their values, versions, revisions and leases.
pub(super) async fn have_equal_keys(sides: &Sides, revision: i64) -> Result<bool, CallError> {
    let mut from = vec![0];
    loop {
        let (source, target) = tokio::try_join!(
            page(&sides.source, &from, revision),
            page(&sides.target, &from, revision)
        )?;
        match source.kvs.last() {
            Some(last) if source.kvs == target.kvs => from = requests::after(&last.key),
            _ => return Ok(source.kvs == target.kvs),
        }
    }
}

async fn page(client: &Client, from: &[u8], revision: i64) -> Result<RangeResponse, CallError> {
    client
        .call(
            "KV/Range",
            &RangeRequest {
                key: from.into(),
                range_end: vec![0],
                limit: PAGE_KEYS,
                revision,
                ..RangeRequest::default()
            },
        )
        .await
}

async fn hash(client: &Client, revision: i64) -> Result<HashKvResponse, CallError> {
    // A member hashes what it has applied.
    let newest = client.header().await?.revision;
    let ask = async |revision| {
        client
            .call::<HashKvResponse>("Maintenance/HashKV", &HashKvRequest { revision })
            .await
    };
    let response = ask(revision).await?;
    // After a compaction at 0, the answer for 0 is that of the compaction (etcd 3.6 and 3.7).
    if revision == 0 && (response.hash, response.compact_revision) == (HASH_OF_NOTHING, -1) {
        let header = Some(ResponseHeader {
            revision: newest,
            ..ResponseHeader::default()
        });
        return Ok(HashKvResponse {
            header,
            ..ask(newest).await?
        });
    }
    Ok(response)
}
