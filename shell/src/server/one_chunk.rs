//! Sends a body of HTTP/1.1 as a single chunk, although it is produced in pieces.
//!
//! Some clients take the first chunk of a response for all of it, because that is how etcd sends one. Perl's Net::Etcd is
//! among them, and with a `Content-Length` it takes the first read. hyper makes a chunk of each piece, so here it writes only
//! the head and the empty last chunk, and the chunk between them goes directly to the socket.

use std::io;

use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body, Frame};
use tokio::io::AsyncWriteExt;

use crate::rpc::response_body::{Chunk, ResponseBody};
use crate::transport::write_buffer::BufferedSocket;

/// Returns the body to give to hyper. `body` must have exactly `bytes` bytes, or fail.
pub(super) fn send(
    socket: BufferedSocket,
    bytes: usize,
    body: ResponseBody,
) -> impl Body<Data = Chunk, Error = io::Error> {
    let written = stream::once(Box::pin(write(socket, bytes, body)));
    StreamBody::new(written.filter_map(|it| std::future::ready(it.err().map(Err::<Frame<_>, _>))))
}

async fn write(mut socket: BufferedSocket, bytes: usize, mut body: ResponseBody) -> io::Result<()> {
    // hyper has buffered the head when it first polls the body, and flushes once it has written all that it has.
    socket.next_flush().await;
    socket
        .write_all(format!("{bytes:x}\r\n").as_bytes())
        .await?;
    let mut left = bytes;
    while let Some(frame) = body.frame().await {
        if let Ok(mut piece) = frame.map_err(io::Error::other)?.into_data() {
            left = left
                .checked_sub(bytes::Buf::remaining(&piece))
                .ok_or(io::ErrorKind::InvalidData)?;
            socket.write_all_buf(&mut piece).await?;
        }
    }
    match left {
        0 => socket.write_all(b"\r\n").await,
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
