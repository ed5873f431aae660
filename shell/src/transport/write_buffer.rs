//! A socket that writes once per poll of its connection, however many responses that poll produced.
//!
//! h2 flushes after every response, even one of a few hundred bytes, and each flush costs a system call, a TCP segment
//! and a wake-up of the client. This socket collects those writes in a buffer and sends it when the connection has
//! nothing more to do.
//!
//! It also makes a connection yield once it has read or written enough, so that other connections on the thread get to
//! run.

use std::future::{Future, poll_fn};
use std::io;
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::oneshot;

use super::frames::{FrameHeader, FrameScanner, HEADERS, ResetFinder, Violation};
use super::preface::{FRAME_HEADER_BYTES, HTTP2_PREFACE, PrefaceDetector};
use super::rejection::log_reset;
use super::request_head::RequestHead;
use super::socket::MaybeTlsStream;

/// Bytes that are buffered at most; with more, writing waits for the socket.
const BUFFER_BYTES_MAX: usize = 256 << 10;

/// A buffer that outgrows so many bytes gets its full size at once. Doubling would copy each burst a second time.
const SMALL_BUFFER_BYTES: usize = 32 << 10;

/// How long a client may take to read its last responses.
const LINGER_MAX: Duration = Duration::from_millis(500);

/// A socket with a write buffer. Clones refer to the same socket.
#[derive(Clone)]
pub(crate) struct BufferedSocket(Arc<Mutex<SocketState>>);

struct SocketState {
    io: MaybeTlsStream,
    remote: Option<SocketAddr>,
    /// Sees what is read, until the preface is complete.
    preface: PrefaceDetector,
    /// Scanned bytes that come before the next ones of the socket: replaced frames, or what was read to tell the protocol.
    scanned: Bytes,
    /// Bytes that have been read but not scanned yet. They follow `scanned`.
    held: BytesMut,
    head: RequestHead,
    last_read: Instant,
    frames: FrameScanner,
    resets: ResetFinder,
    turn: Turn,
    /// Calls that were read since the socket last took bytes.
    calls_while_blocked: usize,
    buffer: Vec<u8>,
    /// How much of the buffer is written to the socket.
    written: usize,
    /// Dropped at the next flush.
    flush_waiter: Option<oneshot::Sender<()>>,
}

/// What a connection has done in one poll.
#[derive(Default)]
struct Turn {
    read_bytes: usize,
    calls: usize,
    /// The socket has no more, and will wake the task. h2 tries to read before each call that it hands out.
    is_drained: bool,
    /// It has read for the first time in [`PAUSE`].
    follows_pause: bool,
    /// It could have done more.
    is_cut_short: bool,
    /// It has stopped reading until the client does.
    waits_for_client: bool,
}

impl Turn {
    fn is_used_up(&self) -> bool {
        let turns = if self.follows_pause {
            TURNS_AFTER_PAUSE
        } else {
            1
        };
        self.calls >= turns * TURN_CALLS || self.read_bytes >= turns * TURN_READ_BYTES
    }
}

/// Bytes that are read at once beyond the present frame. A call can be as short as some twenty bytes.
const READ_BYTES: usize = 4 << 10;

/// A connection reads no more in a turn after so many calls or bytes.
const TURN_CALLS: usize = 32;
const TURN_READ_BYTES: usize = 64 << 10;

/// After a pause, a turn is so many times longer. If it was this process that paused, calls have piled up, and their
/// cancellations behind them. A write must not begin before its cancellation has been read.
const TURNS_AFTER_PAUSE: usize = 16;
const PAUSE: Duration = Duration::from_millis(500);

/// Calls that are read from a client that reads nothing.
const BLOCKED_CALLS_MAX: usize = 256;

impl BufferedSocket {
    pub(crate) fn new(stream: MaybeTlsStream, remote: Option<SocketAddr>) -> Self {
        Self(Arc::new(Mutex::new(SocketState {
            io: stream,
            remote,
            frames: FrameScanner::new(Instant::now()),
            resets: ResetFinder::default(),
            scanned: Bytes::new(),
            held: BytesMut::new(),
            head: RequestHead::default(),
            last_read: Instant::now(),
            turn: Turn::default(),
            calls_while_blocked: 0,
            preface: PrefaceDetector::new(),
            buffer: Vec::new(),
            written: 0,
            flush_waiter: None,
        })))
    }

    /// Runs a connection that uses this socket, and flushes the buffer after each poll. `take_written` returns the
    /// number of response pieces that the poll wrote.
    pub(crate) async fn drive<T>(
        self,
        connection: impl Future<Output = T>,
        take_written: impl Fn() -> u32,
    ) -> T {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            let result = connection.as_mut().poll(cx);
            let mut socket = self.0.lock();
            // An error returns at the next read or write of the connection, which ends it.
            let _ = socket.write_out(cx);
            socket.frames.allow_pings(take_written());
            let turn = std::mem::take(&mut socket.turn);
            if turn.is_cut_short || turn.waits_for_client && !socket.is_blocked() {
                // Unlike a plain wake-up, this lets the runtime look at the other sockets first.
                let _ = pin!(tokio::task::yield_now()).poll(cx);
            }
            result
        })
        .await
    }

    /// Waits until another user of this socket flushes it.
    pub(crate) async fn next_flush(&self) {
        let (waiter, flushed) = oneshot::channel();
        self.0.lock().flush_waiter = Some(waiter);
        let _ = flushed.await;
    }

    /// Waits until the first bytes tell whether the client speaks HTTP/2.
    pub(crate) async fn begins_with_http2(&mut self) -> io::Result<bool> {
        let mut first = Vec::with_capacity(HTTP2_PREFACE.len());
        while first.len() < HTTP2_PREFACE.len() && HTTP2_PREFACE.starts_with(&first) {
            if self.read_buf(&mut first).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        let mut socket = self.0.lock();
        socket.scanned = [&first[..], &socket.scanned].concat().into();
        Ok(socket.preface.is_http2())
    }

    /// Waits until the client starts a request or `until` resolves, without sending the client anything. Call it after
    /// [`Self::begins_with_http2`]. The socket is unusable if this fails or is cancelled.
    pub(crate) async fn wait_for_first_request(
        &mut self,
        until: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let (mut read, mut frame) = (Vec::new(), HTTP2_PREFACE.len());
        let mut until = std::pin::pin!(until);
        loop {
            match read.get(frame..).and_then(FrameHeader::read) {
                _ if frame >= READ_BYTES => return Err(io::ErrorKind::UnexpectedEof.into()),
                Some(FrameHeader { kind: HEADERS, .. }) => break,
                Some(header) => frame += FRAME_HEADER_BYTES + header.length,
                None => tokio::select! {
                    count = self.read_buf(&mut read) => if count? == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    },
                    () = &mut until => break,
                },
            }
        }
        let mut socket = self.0.lock();
        socket.scanned = [&read[..], &socket.scanned].concat().into();
        Ok(())
    }

    /// Ends the output, and discards the input until the client closes the connection, or for [`LINGER_MAX`].
    ///
    /// Clients of HTTP/2 send window updates and pings while they read. A closed socket answers those with a reset, which
    /// destroys the responses that are still on their way.
    pub(crate) async fn linger(mut self) {
        if !self.0.lock().preface.is_http2() {
            return;
        }
        let closed = async {
            self.shutdown().await?;
            let mut bytes = [0; READ_BYTES];
            loop {
                let mut read = ReadBuf::new(&mut bytes);
                poll_fn(|cx| Pin::new(&mut self.0.lock().io).poll_read(cx, &mut read)).await?;
                if read.filled().is_empty() {
                    return io::Result::Ok(());
                }
            }
        };
        let _ = tokio::time::timeout(LINGER_MAX, closed).await;
    }

    /// Says whether the next bytes of HTTP/1 are the head of a request.
    pub(crate) fn expect_head(&self, is_expected: bool) {
        let head = &mut self.0.lock().head;
        head.http1_bytes = is_expected.then_some(0);
        head.hold(0).expect("nothing is taken");
    }

    /// Resolves when the client has left large headers unfinished for too long.
    pub(crate) fn head_timed_out(&self) -> impl Future<Output = ()> + use<> {
        self.0.lock().head.timed_out()
    }

    /// When the client last sent anything.
    pub(crate) fn last_read(&self) -> Instant {
        self.0.lock().last_read
    }

    /// Whether the client has sent a whole preface.
    pub(crate) fn has_received_preface(&self) -> bool {
        self.0.lock().preface.is_complete()
    }
}

impl SocketState {
    fn unwritten(&self) -> usize {
        self.buffer.len() - self.written
    }

    /// Whether the client sends calls and reads nothing. Even rejections take memory until they are written.
    fn is_blocked(&self) -> bool {
        self.unwritten() >= BUFFER_BYTES_MAX && self.calls_while_blocked >= BLOCKED_CALLS_MAX
    }

    /// Scans `bytes`. Returns how many of them are passed on unchanged, and how many are used up. Replacements for the
    /// others are put in `scanned`.
    fn scan(&mut self, bytes: &[u8]) -> io::Result<(usize, usize)> {
        let scanned = self.frames.scan(bytes, self.last_read);
        let scanned = scanned.map_err(|it| io::Error::new(Violation::KIND, it))?;
        self.turn.calls += scanned.calls;
        self.calls_while_blocked += scanned.calls;
        let Some((replaced, frames)) = scanned.replaced else {
            return Ok((scanned.unchanged, scanned.unchanged));
        };
        self.turn.read_bytes += frames.len();
        self.scanned = frames.into();
        Ok((scanned.unchanged, scanned.unchanged + replaced))
    }

    /// Moves held bytes to `scanned`, and returns whether there are any now.
    fn scan_held(&mut self) -> io::Result<bool> {
        let mut held = std::mem::take(&mut self.held);
        let (unchanged, used) = self.scan(&held)?;
        if unchanged > 0 {
            self.scanned = [&held[..unchanged], &self.scanned].concat().into();
        }
        held.advance(used);
        if !held.is_empty() {
            // A short rest must not keep the memory of a long block.
            self.held = if used > READ_BYTES {
                held[..].into()
            } else {
                held
            };
        }
        self.head.hold(self.held.len())?;
        Ok(used > 0)
    }

    /// Reads from the socket. Returns whether `buf` has got bytes or the socket has ended; otherwise they are held.
    fn poll_socket(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<bool>> {
        let room = buf.remaining().min(self.frames.payload_left() + READ_BYTES);
        // A part of `buf` must be zeroed before it is read into. Most reads are short or find nothing, so a copy costs less.
        let mut short = [MaybeUninit::uninit(); READ_BYTES];
        let (unchanged, has_ended) = if let Some(short) = short.get_mut(..room) {
            let mut read = ReadBuf::uninit(short);
            let unchanged = ready!(self.poll_and_scan(cx, &mut read))?;
            buf.put_slice(&read.filled()[..unchanged]);
            (unchanged, read.filled().is_empty())
        } else {
            let mut read = ReadBuf::new(buf.initialize_unfilled_to(room));
            let unchanged = ready!(self.poll_and_scan(cx, &mut read))?;
            let has_ended = read.filled().is_empty();
            buf.advance(unchanged);
            (unchanged, has_ended)
        };
        Poll::Ready(Ok(unchanged > 0 || has_ended))
    }

    /// Reads into the empty buffer `read`, and returns how many of its bytes are passed on unchanged.
    fn poll_and_scan(
        &mut self,
        cx: &mut Context<'_>,
        read: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_read(cx, read);
        self.turn.is_drained = polled.is_pending();
        ready!(polled)?;
        let before = std::mem::replace(&mut self.last_read, Instant::now());
        self.turn.follows_pause |= self.last_read - before >= PAUSE;
        let bytes = read.filled();
        self.turn.read_bytes += bytes.len();
        if !self.preface.is_complete() {
            self.preface.push(bytes);
        }
        let (unchanged, used) = match self.held.is_empty() {
            true => self.scan(bytes)?,
            false => (0, 0),
        };
        if used < bytes.len() {
            self.held.extend_from_slice(&bytes[used..]);
        }
        if let Some(head_bytes) = &mut self.head.http1_bytes {
            *head_bytes += bytes.len();
            let head_bytes = *head_bytes;
            self.head.hold(head_bytes)?;
        }
        Poll::Ready(Ok(unchanged))
    }

    /// Writes as much of the buffer as the socket takes.
    fn write_out(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = self.write_buffer(cx);
        if let Poll::Ready(Err(_)) = result {
            // The next read finds the error, too.
            self.calls_while_blocked = 0;
        }
        self.drop_written();
        result
    }

    fn write_buffer(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.unwritten() > 0 {
            let written =
                ready!(Pin::new(&mut self.io).poll_write(cx, &self.buffer[self.written..]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.written += written;
            self.calls_while_blocked = 0;
        }
        // TLS has a buffer of its own.
        Pin::new(&mut self.io).poll_flush(cx)
    }

    /// Drops the written part once it is the larger one. So the buffer does not grow for a client that never takes all,
    /// and no more bytes are moved than were written.
    fn drop_written(&mut self) {
        if self.unwritten() > self.written {
            return;
        }
        self.buffer.drain(..self.written);
        self.written = 0;
        // A burst of large responses must not keep its memory for as long as the connection lives.
        if self.buffer.is_empty() && self.buffer.capacity() >= BUFFER_BYTES_MAX {
            self.buffer = Vec::new();
        }
    }

    fn push(&mut self, bytes: &[u8]) {
        if self.preface.is_http2()
            && let Some(reason) = self.resets.push(bytes)
        {
            log_reset(self.remote, reason);
        }
        let needed = self.buffer.len() + bytes.len();
        if needed > self.buffer.capacity().max(SMALL_BUFFER_BYTES) {
            // The write that fills the buffer is taken whole.
            let full = needed.max(BUFFER_BYTES_MAX + SMALL_BUFFER_BYTES);
            self.buffer.reserve(full - self.buffer.len());
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// Waits for the next turn or for the socket if the buffer is full.
    fn poll_space(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unwritten() < BUFFER_BYTES_MAX {
            return Poll::Ready(Ok(()));
        }
        ready!(self.write_out(cx))?;
        self.turn.is_cut_short = true;
        Poll::Pending
    }
}

impl AsyncRead for BufferedSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut socket = self.0.lock();
        while socket.scanned.is_empty() {
            if socket.turn.is_drained {
                return Poll::Pending;
            }
            if socket.is_blocked() {
                socket.turn.waits_for_client = true;
                return Poll::Pending;
            }
            if socket.turn.is_used_up() {
                socket.turn.is_cut_short = true;
                return Poll::Pending;
            }
            let has_scanned = !socket.held.is_empty() && socket.scan_held()?;
            if !has_scanned && ready!(socket.poll_socket(cx, buf))? {
                return Poll::Ready(Ok(()));
            }
        }
        let count = socket.scanned.len().min(buf.remaining());
        buf.put_slice(&socket.scanned.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BufferedSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut socket = self.0.lock();
        ready!(socket.poll_space(cx))?;
        let mut taken = 0;
        for part in parts {
            // A chunk of HTTP/1 may have any length.
            let part = &part[..part.len().min(BUFFER_BYTES_MAX - taken)];
            socket.push(part);
            taken += part.len();
        }
        Poll::Ready(Ok(taken))
    }

    /// Without it, h2 gathers more frames for one write. HTTP/1 would copy whole bodies, which no call counts then.
    fn is_write_vectored(&self) -> bool {
        !self.0.lock().preface.is_http2()
    }

    /// Writes nothing: [`BufferedSocket::drive`] writes the buffer at the end of the poll.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().flush_waiter = None;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = self.0.lock();
        ready!(socket.write_out(cx))?;
        Pin::new(&mut socket.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpSocket, TcpStream};
    use tokio_util::either::Either;

    use super::*;

    async fn write(socket: &mut BufferedSocket, bytes: &[u8]) {
        let mut written = 0;
        while written < bytes.len() {
            let part = &bytes[written..bytes.len().min(written + 1000)];
            written += poll_fn(|cx| Pin::new(&mut *socket).poll_write(cx, part))
                .await
                .expect("a live socket");
        }
    }

    async fn pair() -> (BufferedSocket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let client = TcpStream::connect(listener.local_addr().expect("bound"))
            .await
            .expect("a connection");
        (accept(&listener).await, client)
    }

    async fn accept(listener: &TcpListener) -> BufferedSocket {
        let (server, _) = listener.accept().await.expect("a connection");
        BufferedSocket::new(Either::Left(Either::Left(server)), None)
    }

    #[tokio::test]
    async fn the_buffer_is_written_at_the_end_of_a_poll_and_not_before() {
        let (mut socket, mut client) = pair().await;
        write(&mut socket, b"buffered").await;
        let mut bytes = [0; 8];
        let early = tokio::time::timeout(
            std::time::Duration::from_millis(20),
            client.read_exact(&mut bytes),
        )
        .await;
        assert!(early.is_err());
        socket.clone().drive(async {}, || 0).await;
        client.read_exact(&mut bytes).await.expect("the bytes");
        assert_eq!(&bytes, b"buffered");
    }

    #[tokio::test]
    async fn more_than_the_buffer_holds_arrives_whole_and_in_order() {
        let (mut socket, mut client) = pair().await;
        let sent: Vec<u8> = (0..3_000_000_u32).map(|i| i.to_le_bytes()[1]).collect();
        let expected = sent.clone();
        let reader = tokio::spawn(async move {
            let mut received = Vec::new();
            client.read_to_end(&mut received).await.expect("the bytes");
            received
        });
        socket
            .clone()
            .drive(async { write(&mut socket, &sent).await }, || 0)
            .await;
        poll_fn(|cx| Pin::new(&mut socket).poll_shutdown(cx))
            .await
            .expect("a clean end");
        assert!(reader.await.expect("no panic") == expected);
    }

    /// A socket that takes only a little at a time, as that of a distant client does.
    async fn slow_pair() -> (BufferedSocket, TcpStream) {
        let listener = TcpSocket::new_v4().expect("a socket");
        listener.set_send_buffer_size(16 << 10).expect("an option");
        listener
            .bind("127.0.0.1:0".parse().expect("an address"))
            .expect("a port");
        let listener = listener.listen(1).expect("a listener");
        let client = TcpSocket::new_v4().expect("a socket");
        client.set_recv_buffer_size(16 << 10).expect("an option");
        let client = client
            .connect(listener.local_addr().expect("bound"))
            .await
            .expect("a connection");
        (accept(&listener).await, client)
    }

    #[tokio::test]
    async fn the_buffer_does_not_grow_for_a_client_that_always_takes_a_part_and_never_all() {
        const POLL_BYTES: usize = 4 << 10;
        let (mut socket, client) = slow_pair().await;
        write(&mut socket, &vec![0; 200 << 10]).await;
        let (mut received, mut most) = (0, 0);
        let mut bytes = vec![0; POLL_BYTES];
        while received < 8 * BUFFER_BYTES_MAX {
            poll_fn(|cx| {
                // One poll: the socket takes a part, and the connection writes as much.
                let _ = socket.0.lock().write_out(cx);
                let _ = Pin::new(&mut socket).poll_write(cx, &[1; POLL_BYTES]);
                Poll::Ready(())
            })
            .await;
            assert!(socket.0.lock().unwritten() > 0, "the client is behind");
            most = most.max(socket.0.lock().buffer.len());
            match client.try_read(&mut bytes) {
                Ok(taken) => received += taken,
                Err(_) => tokio::time::sleep(std::time::Duration::from_millis(1)).await,
            }
            tokio::task::yield_now().await;
        }
        assert!(
            most < 3 * BUFFER_BYTES_MAX,
            "{most} bytes are buffered after the client took {received}"
        );
    }
}
