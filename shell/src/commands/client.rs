//! A client of a cluster of etcd or MetaStore. It logs in when needed, and takes the next endpoint when one fails.

use std::cell::Cell;
use std::future::poll_fn;
use std::path::PathBuf;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use anyhow::{Context as _, anyhow};
use futures_util::future::BoxFuture;
use futures_util::{Stream, stream};
use http_body_util::BodyExt;
use hyper_util::rt::TokioIo;
use metastore_proto::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, RangeRequest, RangeResponse, ResponseHeader,
};
use prost::Message;
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::either::Either;
use tonic::body::Body;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status, Streaming};
use tower_service::Service;

use crate::config::{self, Side, TlsConfig, Url};
use crate::peers::dial;
use crate::tls::Tls;
use crate::transport::socket::{self, MaybeTlsStream};

/// How long a cluster may be unavailable.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// etcd closes a connection with pings less than five seconds apart.
const PING_INTERVAL: Duration = Duration::from_secs(6);
const WINDOW_BYTES: u32 = 4 << 20;
/// The beginning of the methods that only MetaStore has.
const ADMIN: &str = "Admin/";
const LOGIN: &str = "Auth/Authenticate";

// The flags of etcdctl.
#[derive(Clone, clap::Args)]
pub(super) struct Credentials {
    /// The CA of the members' certificates
    #[arg(long, env = "ETCDCTL_CACERT", value_name = "FILE")]
    pub(super) cacert: Option<PathBuf>,
    /// The certificate of this client
    #[arg(long, env = "ETCDCTL_CERT", value_name = "FILE", requires = "key")]
    pub(super) cert: Option<PathBuf>,
    /// Its key
    #[arg(long, env = "ETCDCTL_KEY", value_name = "FILE", requires = "cert")]
    pub(super) key: Option<PathBuf>,
    /// Accept any certificate of a member
    #[arg(long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY")]
    insecure_skip_tls_verify: bool,
    /// A user with the role root
    #[arg(
        long,
        env = "ETCDCTL_USER",
        hide_env_values = true,
        value_name = "NAME[:PASSWORD]"
    )]
    user: Option<String>,
    /// The password, if --user has none. There is no prompt
    #[arg(
        long,
        env = "ETCDCTL_PASSWORD",
        hide_env_values = true,
        requires = "user"
    )]
    password: Option<String>,
}

// The flags of a command that asks a running cluster.
#[derive(clap::Args)]
pub(super) struct ClusterFlags {
    /// Client URLs. The first that answers is used
    #[arg(long, env = "ETCDCTL_ENDPOINTS", default_value = "127.0.0.1:2379")]
    pub(super) endpoints: String,
    #[command(flatten)]
    pub(super) credentials: Credentials,
}

impl ClusterFlags {
    /// A client at the first endpoint that answers.
    pub(super) async fn connect(&self) -> anyhow::Result<Rc<Client>> {
        let client = Client::new(&self.endpoints, &self.credentials)?;
        client.reach().await?;
        Ok(client)
    }
}

pub(super) struct Client {
    endpoints: Vec<(Url, Channel)>,
    tls: Tls,
    current: Cell<usize>,
    login: Option<AuthenticateRequest>,
    /// `None` before a login. Empty while auth is disabled.
    token: Mutex<Option<AsciiMetadataValue>>,
}

/// A call that failed.
#[derive(Debug, thiserror::Error)]
pub(super) struct CallError {
    method: String,
    endpoint: String,
    pub(super) status: Status,
}

/// The responses of one call.
pub(super) struct Responses<'a, T> {
    call: Call<'a>,
    messages: Streaming<T>,
}

#[derive(Clone, Copy)]
struct Call<'a> {
    client: &'a Client,
    endpoint: usize,
    method: &'a str,
}

impl Client {
    /// Connects at the first call. `endpoints` are separated by commas.
    pub(super) fn new(endpoints: &str, credentials: &Credentials) -> anyhow::Result<Rc<Self>> {
        let Credentials {
            cacert,
            cert,
            key,
            insecure_skip_tls_verify,
            user,
            password,
        } = credentials.clone();
        let settings = TlsConfig {
            trusted_ca_file: cacert.filter(|_| !insecure_skip_tls_verify),
            client_cert_file: cert,
            client_key_file: key,
            auto_tls: insecure_skip_tls_verify,
            ..TlsConfig::default()
        };
        let scheme = if settings == TlsConfig::default() {
            "http://"
        } else {
            "https://"
        };
        let tls = Tls::with_settings(&super::member_config(&[], [])?, Side::Client, settings)
            .map_err(|it| anyhow!(with_own_flags(&it.to_string())))?;
        let endpoints = endpoints.split(',').map(|text| {
            let scheme = if text.contains("://") { "" } else { scheme };
            let url: Url = format!("{scheme}{}", text.trim_end_matches('/'))
                .parse()
                .with_context(|| format!("endpoint {text:?}"))?;
            let channel = Endpoint::from_static("http://localhost")
                .origin(dial::request_uri(&url, "/").parse()?)
                .connect_timeout(CONNECT_TIMEOUT)
                .timeout(RETRY_TIMEOUT)
                .http2_keep_alive_interval(PING_INTERVAL)
                .keep_alive_timeout(PING_INTERVAL)
                .initial_stream_window_size(WINDOW_BYTES)
                // A watch that is not read must leave room for other calls.
                .initial_connection_window_size(4 * WINDOW_BYTES)
                .connect_with_connector_lazy(Connector(url.clone(), tls.clone()));
            Ok((url, channel))
        });
        let login = user.map(|user| {
            let parts = password
                .as_deref()
                .map(|it| (&user[..], it))
                .or(user.split_once(':'));
            let login = parts.map(|(name, password)| AuthenticateRequest {
                name: name.into(),
                password: password.into(),
            });
            login.context("--user needs NAME:PASSWORD, or the password in ETCDCTL_PASSWORD")
        });
        let endpoints = endpoints.collect::<anyhow::Result<_>>()?;
        Ok(Rc::new(Self {
            endpoints,
            tls,
            current: Cell::new(0),
            login: login.transpose()?,
            token: Mutex::default(),
        }))
    }

    /// Tries each endpoint once, and stays with the first that answers. That needs no quorum.
    pub(super) async fn reach(&self) -> Result<(), CallError> {
        self.reach_with("Maintenance/Status").await
    }

    /// The same with the empty request of another method, whose response it returns.
    pub(super) async fn reach_with<T: Message + Default + 'static>(
        &self,
        method: &str,
    ) -> Result<T, CallError> {
        let mut errors = Vec::new();
        for _ in &self.endpoints {
            match self.call_once(method, &()).await {
                Err(error) if error.is_transient() => errors.push(error),
                result => return result,
            }
        }
        // A member that runs has more to say than one that is down.
        Err(errors
            .into_iter()
            .min_by_key(CallError::is_refused)
            .expect("there is an endpoint"))
    }

    /// The endpoint of the next call.
    pub(super) fn endpoint(&self) -> &Url {
        &self.endpoints[self.current.get()].0
    }

    /// Gets a text from that endpoint by plain HTTP.
    pub(super) async fn get(&self, path: &str) -> anyhow::Result<String> {
        let (url, mut channel) = self.endpoints[self.current.get()].clone();
        let uri: http::Uri = dial::request_uri(&url, path).parse()?;
        let request =
            http::Request::get(path).header(http::header::HOST, uri.host().unwrap_or_default());
        let request = request.body(Body::empty())?;
        // Without TLS, etcd takes all HTTP/2 for gRPC.
        let response = if url.scheme.is_tls() {
            poll_fn(|cx| channel.poll_ready(cx)).await?;
            channel.call(request).await?
        } else {
            let stream = Connector(url, self.tls.clone())
                .call(http::Uri::default())
                .await?;
            let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
            tokio::spawn(connection);
            sender.send_request(request).await?.map(Body::new)
        };
        anyhow::ensure!(response.status().is_success(), "{}", response.status());
        let body = response.into_body().collect().await?.to_bytes();
        Ok(String::from_utf8_lossy(&body).into())
    }

    /// The header of a linearizable read. The endpoint has then applied its revision.
    pub(super) async fn header(&self) -> Result<ResponseHeader, CallError> {
        let request = RangeRequest {
            key: vec![0],
            count_only: true,
            ..RangeRequest::default()
        };
        Ok(self
            .call::<RangeResponse>("KV/Range", &request)
            .await?
            .header
            .unwrap_or_default())
    }

    /// Makes a call that may be repeated, until the cluster answers or [`RETRY_TIMEOUT`] has passed.
    pub(super) async fn call<T: Message + Default + 'static>(
        &self,
        method: &str,
        request: &(impl Message + Clone + 'static),
    ) -> Result<T, CallError> {
        let began = Instant::now();
        loop {
            match self.call_once(method, request).await {
                Err(error) if error.is_transient() && began.elapsed() < RETRY_TIMEOUT => {
                    sleep(RETRY_PAUSE).await
                }
                result => return result,
            }
        }
    }

    /// Makes a call that takes effect at most once.
    pub(super) async fn call_once<T: Message + Default + 'static>(
        &self,
        method: &str,
        request: &(impl Message + Clone + 'static),
    ) -> Result<T, CallError> {
        let token = self.token().await?;
        match self.begin(method).unary(request, token.clone()).await {
            Err(error) if error.needs_login() && self.login.is_some() => {
                self.token
                    .lock()
                    .await
                    .take_if(|it| Some(&*it) == token.as_ref());
                let token = self.token().await?;
                self.begin(method).unary(request, token).await
            }
            result => result,
        }
    }

    /// Opens a stream. `flag` names metadata that is set to `true`. Only a unary call renews the token.
    pub(super) async fn stream<'a, R: Message + 'static, T: Message + Default + 'static>(
        &'a self,
        method: &'a str,
        requests: impl Stream<Item = R> + Send + 'static,
        flag: Option<&'static str>,
    ) -> Result<Responses<'a, T>, CallError> {
        let (mut request, token) = (tonic::Request::new(requests), self.token().await?);
        if let Some(flag) = flag {
            request
                .metadata_mut()
                .insert(flag, AsciiMetadataValue::from_static("true"));
        }
        self.begin(method).send(request, token).await
    }

    /// Leaves an endpoint that is too slow.
    pub(super) fn next_endpoint(&self) {
        self.current
            .set((self.current.get() + 1) % self.endpoints.len());
    }

    fn begin<'a>(&'a self, method: &'a str) -> Call<'a> {
        Call {
            client: self,
            endpoint: self.current.get(),
            method,
        }
    }

    async fn token(&self) -> Result<Option<AsciiMetadataValue>, CallError> {
        let mut token = self.token.lock().await;
        if let (None, Some(login)) = (&*token, &self.login) {
            let response = match self.begin(LOGIN).unary(login, None).await {
                Err(error) if error.says("authentication is not enabled") => {
                    AuthenticateResponse::default()
                }
                response => response?,
            };
            *token = response.token.parse().ok();
        }
        Ok(token.clone())
    }
}

impl<'a> Call<'a> {
    async fn unary<T: Message + Default + 'static>(
        self,
        request: &(impl Message + Clone + 'static),
        token: Option<AsciiMetadataValue>,
    ) -> Result<T, CallError> {
        let mut responses = self
            .send(tonic::Request::new(stream::iter([request.clone()])), token)
            .await?;
        let response = responses.next().await?;
        // A stream that is dropped before its trailers is reset.
        responses.next().await?;
        response.ok_or_else(|| self.failed(Status::unavailable("no response")))
    }

    async fn send<R: Message + 'static, T: Message + Default + 'static>(
        self,
        mut request: tonic::Request<impl Stream<Item = R> + Send + 'static>,
        token: Option<AsciiMetadataValue>,
    ) -> Result<Responses<'a, T>, CallError> {
        if let Some(token) = token.filter(|it| !it.is_empty()) {
            request.metadata_mut().insert("token", token);
        }
        let mut grpc = tonic::client::Grpc::new(self.client.endpoints[self.endpoint].1.clone())
            .max_decoding_message_size(usize::MAX);
        grpc.ready()
            .await
            .map_err(|it| self.failed(Status::from_error(it.into())))?;
        let package = if self.method.starts_with(ADMIN) {
            "metastorepb"
        } else {
            "etcdserverpb"
        };
        let path = format!("/{package}.{}", self.method)
            .parse()
            .expect("the name of a method");
        let response = grpc
            .streaming(request, path, tonic_prost::ProstCodec::default())
            .await;
        Ok(Responses {
            call: self,
            messages: response.map_err(|it| self.failed(it))?.into_inner(),
        })
    }

    fn failed(self, status: Status) -> CallError {
        let error = CallError {
            method: self.method.into(),
            endpoint: self.client.endpoints[self.endpoint].0.to_string(),
            status,
        };
        if error.is_transient() && self.client.current.get() == self.endpoint {
            self.client.next_endpoint();
        }
        error
    }
}

impl<T> Responses<'_, T> {
    pub(super) async fn next(&mut self) -> Result<Option<T>, CallError> {
        self.messages
            .message()
            .await
            .map_err(|it| self.call.failed(it))
    }
}

impl CallError {
    /// Whether a later call may succeed. This one may have taken effect, or may still do so.
    pub(super) fn is_transient(&self) -> bool {
        use Code::{Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
        // Each change of users or roles ends all JWTs, also that of a login just before.
        if self.says(" is old") || self.says("invalid auth token") {
            return true;
        }
        let has_such_code = matches!(
            self.status.code(),
            Unavailable | DeadlineExceeded | Cancelled | Unknown | Internal
        );
        (has_such_code || self.says("too many requests") || self.says("for learner"))
            && !self.needs_login()
    }

    /// Whether nothing listens at the endpoint.
    pub(super) fn is_refused(&self) -> bool {
        anyhow::Chain::new(&self.status)
            .filter_map(|it| it.downcast_ref::<io::Error>())
            .any(|it| it.kind() == io::ErrorKind::ConnectionRefused)
    }

    pub(super) fn says(&self, text: &str) -> bool {
        self.status.message().contains(text)
    }

    /// By the text, because etcd 3.5 gives some of these the code UNKNOWN.
    fn needs_login(&self) -> bool {
        [
            "invalid auth token",
            "user name is empty",
            "permission denied",
            " is old",
        ]
        .iter()
        .any(|it| self.says(it))
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (text, is_admin) = (self.status.message(), self.method.starts_with(ADMIN));
        // Each command has one method of Admin, whose name would only confuse.
        let call = match is_admin {
            true => self.endpoint.clone(),
            false => format!("{} at {}", self.method, self.endpoint),
        };
        match anyhow::Chain::new(&self.status).skip(1).last() {
            Some(cause) => write!(
                f,
                "{call}: {cause}; check the address, and for TLS https://, --cacert, --cert and --key"
            ),
            None if self.needs_login() => {
                write!(f, "{call}: {text}; give a --user with the role root")
            }
            None if self.status.code() == Code::Unimplemented && is_admin => {
                write!(
                    f,
                    "{call}: this is etcd, or a MetaStore that is too old for this command"
                )
            }
            None if self.method == LOGIN && self.is_transient() => {
                write!(
                    f,
                    "{call}: {text}; a login needs a quorum, and /health says whether there is one"
                )
            }
            None if self.says("not capable") => {
                write!(f, "{call}: {text}; upgrade all members first")
            }
            None => write!(f, "{call}: {text}"),
        }
    }
}

/// Connects as members connect to each other, so that the same certificates work.
#[derive(Clone)]
struct Connector(Url, Tls);

impl Service<http::Uri> for Connector {
    type Response = TokioIo<MaybeTlsStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        let Self(url, tls) = self.clone();
        Box::pin(async move {
            let stream = match &url.endpoint {
                config::Endpoint::Tcp { host, port } => {
                    Either::Left(TcpStream::connect((&host[..], *port)).await?)
                }
                config::Endpoint::Unix(path) => Either::Right(UnixStream::connect(path).await?),
            };
            socket::set_options(&stream)?;
            let stream = dial::secure(stream, &url, Some(&tls)).await;
            stream
                .map(TokioIo::new)
                .map_err(|it| io::Error::other(with_own_flags(&it.to_string())))
        })
    }
}

/// The errors of TLS name the flags of a member.
fn with_own_flags(error: &str) -> String {
    error
        .replace("--trusted-ca-file", "--cacert")
        .replace("--client-cert-file", "--cert")
        .replace("--client-key-file", "--key")
}
