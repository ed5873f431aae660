//! A client of an etcd or MetaStore cluster, for the `metastore` commands and for discovery.
//!
//! The type of a request selects its method (see [`Unary`]). The client logs in when it needs a token, and moves to the
//! next endpoint after a transient error. It is meant for one thread of a tokio runtime.

#![forbid(unsafe_code)]

mod channel;
mod connector;
mod error;
mod methods;
pub mod url;

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use metastore_proto::etcdserverpb::lease_client::LeaseClient;
use metastore_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use metastore_proto::etcdserverpb::watch_client::WatchClient;
use metastore_proto::etcdserverpb::watch_request::RequestUnion;
use metastore_proto::etcdserverpb::{
    AuthenticateRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest,
    ResponseHeader, SnapshotRequest, SnapshotResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Endpoint;
use tonic::{Request, Response, Status, Streaming};
use tower_service::Service;

use self::channel::Channel;
use self::connector::Connector;
pub use self::error::{CallError, ErrorKind};
pub use self::methods::{Method, Unary};
use self::url::Url;

/// How long [`Client::call`] retries while the cluster is unavailable.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two attempts.
pub const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The metadata key that asks for a snapshot in which leases have their full TTL. etcd ignores it.
pub const FULL_TTL: &str = "metastore-full-ttl";

/// etcd closes a connection whose pings are less than five seconds apart.
const PING_INTERVAL: Duration = Duration::from_secs(6);
const WINDOW_BYTES: u32 = 4 << 20;

/// How a client connects and logs in.
#[derive(Clone)]
pub struct Options {
    /// Used for `https://` and `unixs://` endpoints. It must offer `h2` by ALPN.
    pub tls: Arc<rustls::ClientConfig>,
    /// The user and the password. They are ignored while the cluster has auth disabled.
    pub login: Option<AuthenticateRequest>,
    /// The time limit for opening a connection, including the TLS handshake.
    pub connect_timeout: Duration,
    /// What precedes `cacert`, `cert`, `key` and `user` in the caller's flags, such as `--`. Errors name these flags.
    pub flag_prefix: &'static str,
}

/// A client with one HTTP/2 connection for each endpoint. A connection is opened by the first call that needs it.
pub struct Client {
    endpoints: Vec<(Url, Channel)>,
    options: Options,
    current: Cell<usize>,
    /// `None` before the first login, and empty while auth is disabled.
    token: Mutex<Option<AsciiMetadataValue>>,
}

/// The responses of a streaming call.
pub struct Responses<'a, T> {
    call: Call<'a>,
    messages: Streaming<T>,
}

#[derive(Clone, Copy)]
struct Call<'a> {
    client: &'a Client,
    endpoint: usize,
    method: Method,
}

impl Client {
    /// Creates a client that starts with the first of `endpoints`.
    ///
    /// # Panics
    /// If `endpoints` is empty, or if it is called outside a tokio runtime.
    pub fn new(endpoints: Vec<Url>, options: Options) -> Self {
        assert!(!endpoints.is_empty(), "a client needs an endpoint");
        let endpoints = endpoints.into_iter().map(|url| {
            let channel = Endpoint::from_static("http://localhost")
                .origin(connector::origin(&url))
                .connect_timeout(options.connect_timeout)
                .timeout(RETRY_TIMEOUT)
                .http2_keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_INTERVAL)
                .initial_stream_window_size(WINDOW_BYTES)
                // A watch that nobody reads must not use up the window of the whole connection.
                .initial_connection_window_size(4 * WINDOW_BYTES)
                .connect_with_connector_lazy(Connector(url.clone(), Arc::clone(&options.tls)));
            (url, Channel(channel))
        });
        Self {
            endpoints: endpoints.collect(),
            options,
            current: Cell::new(0),
            token: Mutex::default(),
        }
    }

    /// The endpoint that the next call will use.
    pub fn endpoint(&self) -> &Url {
        &self.endpoints[self.current.get()].0
    }

    /// Moves on to the next endpoint, for example because the current one is too slow.
    pub fn next_endpoint(&self) {
        self.current
            .set((self.current.get() + 1) % self.endpoints.len());
    }

    /// Makes a call that is safe to repeat, and retries it after transient errors for up to [`RETRY_TIMEOUT`].
    pub async fn call<R: Unary>(&self, request: &R) -> Result<R::Response, CallError> {
        let began = Instant::now();
        loop {
            match self.call_once(request).await {
                Err(error) if error.is_transient() && began.elapsed() < RETRY_TIMEOUT => {
                    sleep(RETRY_PAUSE).await
                }
                result => return result,
            }
        }
    }

    /// Makes a call that takes effect at most once. It is sent again only if the server rejected its token.
    pub async fn call_once<R: Unary>(&self, request: &R) -> Result<R::Response, CallError> {
        let token = self.token().await?;
        match self.unary(request, token.clone()).await {
            Err(error) if error.needs_login() && self.options.login.is_some() => {
                // A concurrent call may already have replaced the token.
                let is_rejected = |it: &mut _| Some(&*it) == token.as_ref();
                self.token.lock().await.take_if(is_rejected);
                self.unary(request, self.token().await?).await
            }
            result => result,
        }
    }

    /// Like [`Self::call_once`], but fails with a transient error if there is no response within `limit`.
    pub async fn call_within<R: Unary>(
        &self,
        limit: Duration,
        request: &R,
    ) -> Result<R::Response, CallError> {
        let call = self.begin(R::METHOD);
        let late = || Status::deadline_exceeded(format!("no response within {limit:.1?}"));
        let result = timeout(limit, self.call_once(request)).await;
        result.unwrap_or_else(|_| Err(call.failed(late())))
    }

    /// Tries the call once at each endpoint, and stays with the first endpoint that responds.
    pub async fn call_any<R: Unary>(&self, request: &R) -> Result<R::Response, CallError> {
        let mut errors = Vec::new();
        for _ in &self.endpoints {
            match self.call_once(request).await {
                Err(error) if error.is_transient() => errors.push(error),
                result => return result,
            }
        }
        // The error of a running member says more than that of a member that is down.
        let error = errors.into_iter().min_by_key(CallError::is_refused);
        Err(error.expect("there is an endpoint"))
    }

    /// Returns the header of a linearizable read. Afterwards the current endpoint has applied the revision in it.
    pub async fn header(&self) -> Result<ResponseHeader, CallError> {
        let request = RangeRequest {
            key: vec![0],
            count_only: true,
            ..RangeRequest::default()
        };
        Ok(self.call(&request).await?.header.unwrap_or_default())
    }

    /// Watches all keys from `start_revision` on, or from now on if it is 0. With `require_leader`, the server ends the
    /// stream when it has no leader.
    pub async fn watch_all(
        &self,
        start_revision: i64,
        require_leader: bool,
    ) -> Result<Responses<'_, WatchResponse>, CallError> {
        let create = RequestUnion::CreateRequest(WatchCreateRequest {
            key: vec![0],
            range_end: vec![0],
            start_revision,
            ..WatchCreateRequest::default()
        });
        let requests = stream::iter([Some(create)])
            .map(|request_union| WatchRequest { request_union })
            .chain(stream::pending());
        let flag = require_leader.then_some("hasleader");
        self.stream("watch", requests, flag, async |channel, request| {
            let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
            client.watch(request).await
        })
        .await
    }

    /// Renews each of these leases once. The stream ends after the last response.
    pub async fn keep_alive(
        &self,
        ids: Vec<i64>,
    ) -> Result<Responses<'_, LeaseKeepAliveResponse>, CallError> {
        let requests = stream::iter(ids).map(|id| LeaseKeepAliveRequest { id });
        self.stream("lease_keep_alive", requests, None, async |channel, it| {
            LeaseClient::new(channel).lease_keep_alive(it).await
        })
        .await
    }

    /// Streams a snapshot of the current endpoint. See [`FULL_TTL`] for `full_ttl`.
    pub async fn snapshot(
        &self,
        full_ttl: bool,
    ) -> Result<Responses<'_, SnapshotResponse>, CallError> {
        let flag = full_ttl.then_some(FULL_TTL);
        self.stream("snapshot", SnapshotRequest {}, flag, async |channel, it| {
            let mut client = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX);
            client.snapshot(it).await
        })
        .await
    }

    /// Fetches `/metrics` from the current endpoint, in Prometheus's text format. It has no time limit without TLS.
    pub async fn metrics(&self) -> anyhow::Result<String> {
        let (url, mut channel) = self.endpoints[self.current.get()].clone();
        let origin = connector::origin(&url);
        let request = http::Request::get("/metrics")
            .header(http::header::HOST, origin.host().unwrap_or_default())
            .body(Body::empty())?;
        // Without TLS, etcd treats every HTTP/2 request as gRPC.
        let response = if url.scheme.is_tls() {
            poll_fn(|cx| channel.poll_ready(cx)).await?;
            channel.call(request).await?
        } else {
            let stream = Connector(url, Arc::clone(&self.options.tls)).call(origin);
            let (mut sender, connection) =
                hyper::client::conn::http1::handshake(stream.await?).await?;
            tokio::spawn(connection);
            sender.send_request(request).await?.map(Body::new)
        };
        anyhow::ensure!(response.status().is_success(), "{}", response.status());
        let body = response.into_body().collect().await?.to_bytes();
        Ok(String::from_utf8_lossy(&body).into())
    }

    async fn unary<R: Unary>(
        &self,
        request: &R,
        token: Option<AsciiMetadataValue>,
    ) -> Result<R::Response, CallError> {
        let call = self.begin(R::METHOD);
        call.send(Request::new(request.clone()), token, R::send)
            .await
    }

    /// Opens a stream, with the metadata key `flag` set to `true`. A rejected token is renewed only by unary calls.
    async fn stream<R, T>(
        &self,
        name: &'static str,
        requests: R,
        flag: Option<&'static str>,
        open: impl AsyncFnOnce(Channel, Request<R>) -> Result<Response<Streaming<T>>, Status>,
    ) -> Result<Responses<'_, T>, CallError> {
        let (mut request, token) = (Request::new(requests), self.token().await?);
        if let Some(flag) = flag {
            let value = AsciiMetadataValue::from_static("true");
            request.metadata_mut().insert(flag, value);
        }
        let call = self.begin(Method::Etcd(name));
        let messages = call.send(request, token, open).await?;
        Ok(Responses { call, messages })
    }

    fn begin(&self, method: Method) -> Call<'_> {
        Call {
            client: self,
            endpoint: self.current.get(),
            method,
        }
    }

    async fn token(&self) -> Result<Option<AsciiMetadataValue>, CallError> {
        let mut token = self.token.lock().await;
        if let (None, Some(login)) = (&*token, &self.options.login) {
            let text = match self.unary(login, None).await {
                Err(error) if error.kind() == ErrorKind::AuthNotEnabled => String::new(),
                response => response?.token,
            };
            *token = text.parse().ok();
        }
        Ok(token.clone())
    }
}

impl Call<'_> {
    async fn send<R, T>(
        self,
        mut request: Request<R>,
        token: Option<AsciiMetadataValue>,
        method: impl AsyncFnOnce(Channel, Request<R>) -> Result<Response<T>, Status>,
    ) -> Result<T, CallError> {
        if let Some(token) = token.filter(|it| !it.is_empty()) {
            request.metadata_mut().insert("token", token);
        }
        let response = method(self.client.endpoints[self.endpoint].1.clone(), request).await;
        Ok(response.map_err(|it| self.failed(it))?.into_inner())
    }

    /// Moves the client to the next endpoint if the error is transient, unless a concurrent call has done so.
    fn failed(self, status: Status) -> CallError {
        let error = CallError {
            method: self.method,
            endpoint: self.client.endpoints[self.endpoint].0.clone(),
            flag_prefix: self.client.options.flag_prefix,
            status,
        };
        if error.is_transient() && self.client.current.get() == self.endpoint {
            self.client.next_endpoint();
        }
        error
    }
}

impl<T> Responses<'_, T> {
    /// Returns the next response, or `None` if the server has ended the stream without an error.
    pub async fn next(&mut self) -> Result<Option<T>, CallError> {
        let message = self.messages.message().await;
        message.map_err(|it| self.call.failed(it))
    }
}
