//! A client for single calls to one member, one at a time.

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use prost::Message;

use crate::client::http2::{Completion, Receiver, WINDOW_BYTES_MAX};
use crate::client::pool::ConnectionPool;
use crate::client::request::{encode, headers};
use crate::client::status::Failure;

/// One connection. It cannot be used after a failure.
pub(crate) struct UnaryClient {
    pool: ConnectionPool,
    authority: String,
    received: Received,
    timeout: Duration,
}

#[derive(Default)]
struct Received {
    message: Vec<u8>,
    outcome: Option<Result<(), Failure>>,
}

impl Receiver for Received {
    fn completed(&mut self, completion: Completion) {
        self.outcome = Some(completion.outcome);
    }

    fn message(&mut self, _: u64, message: &[u8]) {
        self.message = message.to_vec();
    }
}

impl UnaryClient {
    /// Connects to `endpoint`. Connecting and each call fail after `timeout`.
    pub(crate) fn open(endpoint: SocketAddr, timeout: Duration) -> Result<Self, Failure> {
        let mut received = Received::default();
        let pool = ConnectionPool::connect(endpoint, &[WINDOW_BYTES_MAX], timeout, &mut received);
        Ok(Self {
            pool: pool.map_err(|error| connection_lost(&error))?,
            authority: endpoint.to_string(),
            received,
            timeout,
        })
    }

    /// Calls the method `path`.
    pub(crate) fn call<R: Message + Default>(
        &mut self,
        path: &str,
        request: &impl Message,
    ) -> Result<R, Failure> {
        let deadline = Instant::now() + self.timeout;
        if !self.pool.accepts(0) {
            return Err(Failure::ConnectionLost("it takes no calls".to_owned()));
        }
        self.received = Received::default();
        let headers = headers(&self.authority, path);
        self.pool.connection(0).fetch(&headers, &encode(request), 0);
        let outcome = self
            .receive(deadline)
            .map_err(|error| connection_lost(&error))?;
        outcome?;
        R::decode(&self.received.message[..]).map_err(|error| Failure::Wrong(error.to_string()))
    }

    fn receive(&mut self, deadline: Instant) -> io::Result<Result<(), Failure>> {
        let mut ready = Vec::new();
        loop {
            self.pool.flush(&mut self.received)?;
            if let Some(outcome) = self.received.outcome.take() {
                return Ok(outcome);
            }
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Ok(Err(Failure::NoResponse));
            }
            self.pool.wait(left, &mut ready)?;
            for index in ready.drain(..) {
                self.pool.read(index, &mut self.received)?;
            }
        }
    }
}

/// Makes one call on a new connection.
pub(crate) fn call_once<R: Message + Default>(
    endpoint: SocketAddr,
    timeout: Duration,
    path: &str,
    request: &impl Message,
) -> Result<R, Failure> {
    UnaryClient::open(endpoint, timeout)?.call(path, request)
}

fn connection_lost(error: &io::Error) -> Failure {
    Failure::ConnectionLost(error.to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use metastore_proto::mvccpb::KeyValue;

    use super::{UnaryClient, call_once};
    use crate::client::fake_server::{Response, serve};
    use crate::client::status::Failure;

    const TIMEOUT: Duration = Duration::from_millis(200);

    #[test]
    fn calls_follow_each_other_on_one_connection() {
        let echo = serve(|call| {
            vec![Response {
                stream: call.stream,
                message: call.message.to_vec(),
                last: true,
            }]
        });
        let mut client = UnaryClient::open(echo, TIMEOUT).expect("the server is there");
        for version in [1, 2] {
            let message = KeyValue {
                version,
                ..KeyValue::default()
            };
            assert_eq!(client.call("/echo", &message), Ok(message));
        }
    }

    #[test]
    fn a_silent_and_an_absent_server_are_failures() {
        let silent = serve(|_| Vec::new());
        let result = call_once::<()>(silent, TIMEOUT, "/echo", &());
        assert_eq!(result, Err(Failure::NoResponse));
        let nobody = metastore_launcher::free_addresses(1).expect("a free port")[0];
        let result = call_once::<()>(nobody, TIMEOUT, "/echo", &());
        assert!(
            matches!(result, Err(Failure::ConnectionLost(_))),
            "{result:?}"
        );
    }
}
