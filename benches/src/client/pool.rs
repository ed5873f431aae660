//! The sockets of a run. The pool opens the connections, writes requests and reads responses.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::fd::OwnedFd;

use crate::client::http2::{Connection, Receiver};
use crate::client::security::Encryption;

/// Connections to one or more servers, identified by index.
pub(crate) struct ConnectionPool {
    epoll: OwnedFd,
    connections: Vec<PooledConnection>,
    closed: Vec<ClosedConnection>,
    buffer: Box<[u8]>,
}

/// A connection that was closed or failed.
#[derive(Debug)]
pub(crate) struct ClosedConnection {
    pub(crate) reason: String,
    /// Requests that failed with it. Each of them has had its completion.
    pub(crate) requests: usize,
}

struct PooledConnection {
    socket: TcpStream,
    encryption: Encryption,
    connection: Connection,
    /// Has new bytes to write.
    dirty: bool,
    /// The socket's buffer is full. Writing continues when the socket is writable again.
    blocked: bool,
    /// Reading is paused.
    paused: bool,
    open: bool,
}

impl ConnectionPool {
    /// Opens one connection per entry of `windows`, the HTTP/2 window in bytes that the server gets. Returns when the
    /// server has sent its settings on every connection.
    pub(crate) fn connect<R: Receiver>(
        endpoint: SocketAddr,
        windows: &[u32],
        timeout: Duration,
        receiver: &mut R,
    ) -> io::Result<Self> {
        let endpoints: Vec<_> = windows.iter().map(|window| (endpoint, *window)).collect();
        Self::connect_all(&endpoints, timeout, receiver)
    }

    /// Like [`connect`](Self::connect), but each connection has its own endpoint.
    pub(crate) fn connect_all<R: Receiver>(
        endpoints: &[(SocketAddr, u32)],
        timeout: Duration,
        receiver: &mut R,
    ) -> io::Result<Self> {
        let mut pool = Self {
            epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            connections: Vec::with_capacity(endpoints.len()),
            closed: Vec::new(),
            buffer: vec![0; READ_BYTES].into_boxed_slice(),
        };
        for (index, (endpoint, window)) in endpoints.iter().enumerate() {
            let mut socket = TcpStream::connect_timeout(endpoint, timeout)?;
            socket.set_nodelay(true)?;
            socket.set_read_timeout(Some(timeout))?;
            let encryption = Encryption::begin(&mut socket)?;
            socket.set_nonblocking(true)?;
            let data = EventData::new_u64(index as u64);
            epoll::add(&pool.epoll, &socket, data, EventFlags::IN)?;
            pool.connections.push(PooledConnection {
                socket,
                encryption,
                connection: Connection::new(*window),
                dirty: true,
                blocked: false,
                paused: false,
                open: true,
            });
        }
        let mut ready = Vec::new();
        while pool
            .connections
            .iter()
            .any(|entry| entry.open && !entry.connection.ready())
        {
            pool.flush(receiver)?;
            if !pool.wait(timeout, &mut ready)? {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the server does not speak HTTP/2",
                ));
            }
            for index in ready.drain(..) {
                pool.read(index, receiver)?;
            }
        }
        if pool.connections.iter().any(|entry| !entry.open) {
            return Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the server closed the connection",
            ));
        }
        Ok(pool)
    }

    /// The connection `index`, for sending.
    pub(crate) fn connection(&mut self, index: usize) -> &mut Connection {
        let entry = &mut self.connections[index];
        entry.dirty = true;
        &mut entry.connection
    }

    /// Whether the connection `index` accepts requests.
    pub(crate) fn accepts(&self, index: usize) -> bool {
        let entry = &self.connections[index];
        entry.open && entry.connection.accepts()
    }

    /// Whether every connection accepts requests.
    pub(crate) fn all_accept(&self) -> bool {
        (0..self.connections.len()).all(|index| self.accepts(index))
    }

    /// The connections that closed since the last call.
    pub(crate) fn closed(&mut self) -> Vec<ClosedConnection> {
        std::mem::take(&mut self.closed)
    }

    /// Stops reading from the connection `index` until [`resume`](Self::resume), so that its windows fill up.
    pub(crate) fn pause(&mut self, index: usize) -> io::Result<()> {
        self.connections[index].paused = true;
        self.interest(index)
    }

    pub(crate) fn resume(&mut self, index: usize) -> io::Result<()> {
        self.connections[index].paused = false;
        self.interest(index)
    }

    /// Writes all pending bytes to the sockets.
    pub(crate) fn flush<R: Receiver>(&mut self, receiver: &mut R) -> io::Result<()> {
        for index in 0..self.connections.len() {
            let entry = &mut self.connections[index];
            if !entry.dirty || entry.blocked || !entry.open {
                continue;
            }
            entry.dirty = false;
            match entry.write() {
                Ok(()) if !entry.has_unwritten() => {}
                Ok(()) => {
                    entry.blocked = true;
                    self.interest(index)?;
                }
                Err(error) => self.close(index, error.to_string(), receiver)?,
            }
        }
        Ok(())
    }

    /// Waits until a socket is ready or `timeout` has passed. Adds readable connections to `ready`. Returns whether any
    /// socket was ready.
    pub(crate) fn wait(&mut self, timeout: Duration, ready: &mut Vec<usize>) -> io::Result<bool> {
        let empty = epoll::Event {
            flags: EventFlags::empty(),
            data: EventData::new_u64(0),
        };
        let mut events = [empty; 64];
        let began = Instant::now();
        // Callers would take an interruption for a timeout.
        let count = rustix::io::retry_on_intr(|| {
            let left = timeout.saturating_sub(began.elapsed());
            let left = left.try_into().expect("the timeout is not extreme");
            epoll::wait(&self.epoll, &mut events, Some(&left))
        })?;
        for event in &events[..count] {
            let (flags, data) = (event.flags, event.data);
            let index =
                usize::try_from(data.u64()).expect("the event data is the index of a connection");
            if flags.contains(EventFlags::OUT) {
                self.connections[index].blocked = false;
                self.connections[index].dirty = true;
                self.interest(index)?;
            }
            if flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR) {
                ready.push(index);
            }
        }
        Ok(count > 0)
    }

    pub(crate) fn read<R: Receiver>(&mut self, index: usize, receiver: &mut R) -> io::Result<()> {
        let entry = &mut self.connections[index];
        if !entry.open {
            return Ok(());
        }
        let lost = match entry.encryption.read(&mut entry.socket, &mut self.buffer) {
            Ok(0) => Some("closed by the server".to_owned()),
            Ok(length) => {
                receiver.received_at(Instant::now());
                match entry.connection.receive(&self.buffer[..length], receiver) {
                    Ok(()) => {
                        entry.dirty |= !entry.connection.outbound().is_empty();
                        None
                    }
                    Err(error) => Some(error.0.to_owned()),
                }
            }
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                ) =>
            {
                None
            }
            Err(error) => Some(error.to_string()),
        };
        match lost {
            Some(reason) => self.close(index, reason, receiver),
            None => Ok(()),
        }
    }

    fn close<R: Receiver>(
        &mut self,
        index: usize,
        reason: String,
        receiver: &mut R,
    ) -> io::Result<()> {
        let entry = &mut self.connections[index];
        entry.open = false;
        let requests = entry.connection.close(&reason, receiver);
        self.closed.push(ClosedConnection { reason, requests });
        // A closed socket stays readable: if it stayed registered, every wait would return at once.
        Ok(epoll::delete(&self.epoll, &entry.socket)?)
    }

    /// Tells epoll which events of the socket `index` are needed.
    fn interest(&self, index: usize) -> io::Result<()> {
        let entry = &self.connections[index];
        let mut flags = EventFlags::empty();
        flags.set(EventFlags::IN, !entry.paused);
        flags.set(EventFlags::OUT, entry.blocked);
        let data = EventData::new_u64(index as u64);
        Ok(epoll::modify(&self.epoll, &entry.socket, data, flags)?)
    }
}

impl PooledConnection {
    fn has_unwritten(&self) -> bool {
        !self.connection.outbound().is_empty() || self.encryption.has_unwritten()
    }

    /// Writes until nothing is left or the socket's buffer is full.
    fn write(&mut self) -> io::Result<()> {
        while self.has_unwritten() {
            match self
                .encryption
                .write(&mut self.socket, self.connection.outbound())
            {
                Ok(length) => self.connection.wrote(length),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

const READ_BYTES: usize = 256 << 10;
