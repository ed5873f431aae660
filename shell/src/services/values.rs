//! Loads the evicted values of a response.
//!
//! A connection thread reads them itself if the page cache has them. Otherwise one of a bounded number of other threads waits
//! for the disk. A read that finds damage waits a while for the repair, and then fails with `DATA_LOSS`.

use std::sync::Arc;

use bytes::Buf;
use futures_util::{StreamExt, stream};
use metastore_core::mvcc::{LazyMessage, Load, Piece, ValueError, Wait};
use metastore_core::state::published::Published;
use metastore_disk::store::Scrub;
use tonic::Status;

use super::slow_readers;
use crate::admission::blocking_read::{on_reader, repaired};
use crate::admission::{AdmittedRequest, Context};
use crate::metrics;
use crate::rpc::large_message::Pieces;
use crate::rpc::reply::{self, Reply};
use crate::rpc::request_body::PREFIX_BYTES;

/// The bytes of a response that are loaded at a time. Reading them from the page cache takes about 50 microseconds.
pub(crate) const PIECE_BYTES: usize = 128 << 10;

/// Loads the values that `item` lacks.
pub(crate) async fn load<T: Load + Send + 'static>(
    context: &Context,
    mut item: T,
) -> Result<T, Status> {
    if item.load(Wait::Never).is_ok() {
        return Ok(item);
    }
    metrics::COLD_READS.inc();
    loop {
        let result;
        (result, item) = on_reader(move || (item.load(Wait::ForDisk), item)).await?;
        match result {
            Ok(()) => return Ok(item),
            Err(ValueError::Damaged(damage)) => item.supply(&repaired(context, &damage).await?),
            Err(ValueError::WouldBlock) => unreachable!("the read may wait"),
        }
    }
}

/// Loads each piece when it is asked for.
pub(crate) fn load_pieces(
    context: &Arc<Context>,
    pieces: impl Iterator<Item = Piece> + Send + 'static,
) -> Pieces {
    let context = Arc::clone(context);
    let next = move |piece: Piece| {
        let context = Arc::clone(&context);
        async move { Ok(load(&context, piece).await?.into_bytes()) }
    };
    stream::iter(pieces).then(next).boxed()
}

/// Loads the pieces of a message and drops them, so that damage fails the call before the message has begun. Most
/// clients take an error in the middle of a message for a broken stream, and do not report its status.
pub(crate) async fn verify_pieces(
    context: &Context,
    pieces: impl Iterator<Item = Piece>,
) -> Result<(), Status> {
    for piece in pieces {
        load(context, piece).await?;
        tokio::task::yield_now().await;
    }
    Ok(())
}

/// The reply with a large message, which may lack values, from a view with this compact revision. Its memory is reserved.
pub(crate) async fn reply<T>(
    request: &AdmittedRequest,
    mut message: LazyMessage,
    compact_revision: i64,
) -> Result<Reply<T>, Status> {
    let bytes = message.remaining();
    // Only a response in pieces can be ended when the member needs the memory of its records.
    let is_crowded = |it: &Published| {
        it.limits
            .memory
            .is_some_and(|limit| it.usage.memory_bytes > limit.bytes / 16)
    };
    if message.files().is_none()
        && (bytes <= 8 * PIECE_BYTES || !is_crowded(&request.context.published()))
    {
        return reply::of_read(&request.call, message);
    }
    let has_known_damage = message.files().is_some_and(|it| it.has_known_damage());
    message.prepend(reply::prefix(bytes)?.into());
    request
        .call
        .reserve_response(message.memory_bytes() + bytes.min(2 * PIECE_BYTES))?;
    if has_known_damage && bytes > PIECE_BYTES {
        verify_pieces(&request.context, message.clone().into_pieces(PIECE_BYTES)).await?;
    }
    let outline = reply::outline(&request.call, || {
        let pieces = message.clone().into_pieces(PIECE_BYTES);
        pieces.map(Piece::into_outline)
    });
    let mut pieces = message.into_pieces(PIECE_BYTES);
    let first = load(&request.context, pieces.next().expect("there is a prefix"))
        .await?
        .into_bytes();
    if first.len() == bytes + PREFIX_BYTES {
        return Ok(Reply::Large(Box::new(first.into())));
    }
    let rest = load_pieces(&request.context, pieces);
    let rest = slow_readers::watch(&request.context, compact_revision, rest, Vec::len);
    Ok(Reply::Streamed(
        bytes,
        stream::iter([Ok(first)]).chain(rest).boxed(),
        outline,
    ))
}

/// Reads all values that are in files. A hash needs only their checksums, but operators ask for one to check a member's data.
pub(crate) async fn verify_all(request: &AdmittedRequest) -> Result<(), Status> {
    let (context, mut scrub) = (&request.context, Scrub::default());
    loop {
        let (view, errors);
        view = context.published().view.clone();
        (errors, scrub) =
            on_reader(move || (scrub.step(&view, 32 * PIECE_BYTES, usize::MAX), scrub)).await?;
        let Some(errors) = errors else { return Ok(()) };
        for error in errors {
            if let ValueError::Damaged(damage) = error {
                repaired(context, &damage).await?;
            }
        }
    }
}
