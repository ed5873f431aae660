//! Compares the keys of both sides at one revision, by HashKV if possible and key by key otherwise.

use anyhow::{Result, ensure};
use metastore_client::{CallError, Client, ErrorKind};
use metastore_proto::etcdserverpb::{
    CompactionRequest, HashKvRequest, HashKvResponse, RangeRequest, RangeResponse, ResponseHeader,
};

use super::replay::{Replay, diverged};
use super::{BEGIN_AGAIN, Sides, requests};

const HASH_OF_NOTHING: u32 = 1_084_519_789;
const PAGE_KEYS: i64 = 1000;

/// Checks whether the target has the keys that the source had at this revision. It writes nothing, because the operator
/// may have named the wrong cluster as the target.
pub(super) async fn is_copy(sides: &Sides, revision: i64, snapshot_revision: i64) -> Result<bool> {
    let compared: Result<_, CallError> = async {
        let (source, target) =
            tokio::try_join!(hash(&sides.source, revision), hash(&sides.target, revision))?;
        Ok(source.hash == target.hash || have_equal_keys(sides, revision).await?)
    }
    .await;
    match compared {
        Err(error) if error.kind() == ErrorKind::Compacted => {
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
    // Asked for the revision of a compaction, a server returns the hash from before that compaction. Revision 0 avoids
    // this.
    let source = hash(&sides.source, 0).await?;
    let revision = source.header.unwrap_or_default().revision;
    replay.advance_to(revision).await?;
    let compaction = CompactionRequest {
        revision: source.compact_revision,
        physical: false,
    };
    match sides.target.call(&compaction).await {
        Err(error) if error.kind() == ErrorKind::Compacted => {}
        compacted => drop(compacted?),
    }
    let target = hash(&sides.target, 0).await?;
    ensure!(
        target.header.unwrap_or_default().revision == replay.revision.get(),
        diverged(revision)
    );
    if source.hash == target.hash {
        let hash = source.hash;
        say!("both sides have HashKV {hash} at revision {revision}");
        return Ok(true);
    }
    let reason = if revision < replay.revision.get() {
        "a member of the source is behind"
    } else if source.compact_revision != target.compact_revision {
        "the target has compacted further"
    } else if is_bumped {
        "etcd's hash includes the record of a restore with --bump-revision"
    } else {
        ensure!(
            page(&sides.source, &[0], revision).await?.kvs.is_empty(),
            diverged(revision)
        );
        "without keys, etcd's hash depends on the progress of its compaction"
    };
    say!("HashKV cannot be compared: {reason}; the cut-over compares all keys");
    Ok(false)
}

/// Compares all keys, including their values, versions, revisions and leases.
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
    let request = RangeRequest {
        key: from.into(),
        range_end: vec![0],
        limit: PAGE_KEYS,
        revision,
        ..RangeRequest::default()
    };
    client.call(&request).await
}

async fn hash(client: &Client, revision: i64) -> Result<HashKvResponse, CallError> {
    // A member hashes only what it has applied, so a linearizable read has to bring it up to date first.
    let newest = client.header().await?.revision;
    let ask = async |revision| client.call(&HashKvRequest { revision }).await;
    let response = ask(revision).await?;
    // After a compaction at revision 0, etcd 3.6 and 3.7 answer a request for revision 0 with the hash of that
    // compaction.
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
