//! A gRPC client for table-driven tests. It calls any method by name, with messages written as JSON.

use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine;
use futures_util::stream;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, SerializeOptions};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tonic::client::Grpc;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::{Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Status};

use crate::cluster::status_text;
use crate::server_process::ServerProcess;

static API: LazyLock<DescriptorPool> = LazyLock::new(|| {
    DescriptorPool::decode(metastore_proto::FILE_DESCRIPTOR_SET).expect("valid descriptors")
});

/// A response, or an error in the form `Code: message`.
pub type Reply = Result<Value, String>;

/// A client for one server. Clones share the connection.
#[derive(Clone)]
pub struct JsonClient {
    channel: Channel,
    pub token: Option<String>,
}

/// A call in progress. Dropping it cancels the call.
pub struct JsonStream {
    requests: Option<mpsc::UnboundedSender<Value>>,
    responses: mpsc::UnboundedReceiver<Reply>,
    task: JoinHandle<()>,
}

/// The paths of all methods of the API.
pub fn all_methods() -> impl Iterator<Item = (String, MethodDescriptor)> {
    let methods = API
        .services()
        .flat_map(|it| it.methods().collect::<Vec<_>>());
    methods.map(|it| {
        (
            format!("/{}/{}", it.parent_service().full_name(), it.name()),
            it,
        )
    })
}

/// The request of a method as a protobuf message.
pub fn encode(path: &str, request: &Value) -> DynamicMessage {
    let (_, method) = all_methods().find(|it| it.0 == path).expect("a method");
    DynamicMessage::deserialize(method.input(), request).expect("a request of that method")
}

/// Encodes text as a protobuf `bytes` field, which is base64 in JSON.
pub fn bytes(text: &str) -> Value {
    base64::engine::general_purpose::STANDARD
        .encode(text)
        .into()
}

/// A request with only a key.
pub fn key(key: &str) -> Value {
    json!({"key": bytes(key)})
}

/// Starts a server with a low bcrypt cost, and returns it with an unauthenticated client.
pub fn start(flags: &[&str]) -> (ServerProcess, JsonClient) {
    let mut server = ServerProcess::metastore(&[&["--bcrypt-cost=4"], flags].concat());
    server.start();
    let client = JsonClient::new(&server.client_url());
    (server, client)
}

/// A request for a watcher of one key.
pub fn watch(name: &str) -> Value {
    json!({"create_request": key(name)})
}

impl JsonClient {
    /// Creates a client that connects on its first call.
    pub fn new(url: &str) -> Self {
        Self {
            channel: endpoint(url).connect_lazy(),
            token: None,
        }
    }

    pub fn with_tls(url: &str, tls: ClientTlsConfig) -> Self {
        Self {
            channel: endpoint(url)
                .tls_config(tls)
                .expect("valid files")
                .connect_lazy(),
            token: None,
        }
    }

    pub fn with_token(&self, token: Option<&str>) -> Self {
        Self {
            channel: self.channel.clone(),
            token: token.map(str::to_owned),
        }
    }

    /// Starts a call with its first request. `method` is either the full path or only the method name.
    pub fn open(&self, method: &str, first: Value) -> JsonStream {
        let (path, method) = find_method(method);
        let (requests, mut queued) = mpsc::unbounded_channel();
        requests.send(first).expect("an open queue");
        let requests = method.is_client_streaming().then_some(requests);
        let request = self.request(stream::poll_fn(move |cx| queued.poll_recv(cx)));
        let (mut grpc, (sender, responses)) =
            (Grpc::new(self.channel.clone()), mpsc::unbounded_channel());
        let task = tokio::spawn(async move {
            let call = async {
                grpc.ready()
                    .await
                    .map_err(|error| Status::from_error(error.into()))?;
                let mut stream = grpc
                    .streaming(request, path.parse().expect("a path"), JsonCodec(method))
                    .await?;
                while let Some(response) = stream.get_mut().message().await? {
                    let _ = sender.send(Ok(response));
                }
                Ok(())
            };
            let _ = sender.send(Err(call
                .await
                .map_or_else(status_text, |()| "the stream has ended".into())));
        });
        JsonStream {
            requests,
            responses,
            task,
        }
    }

    /// Makes a unary call, compressed with gzip if `is_compressed`, and returns its whole status if it fails.
    pub async fn unary(
        &self,
        method: &str,
        message: Value,
        is_compressed: bool,
    ) -> Result<Value, Status> {
        let ((path, method), mut grpc) = (find_method(method), Grpc::new(self.channel.clone()));
        if is_compressed {
            grpc = grpc.send_compressed(Gzip).accept_compressed(Gzip);
        }
        grpc.ready()
            .await
            .map_err(|error| Status::from_error(error.into()))?;
        let path = path.parse().expect("a path");
        Ok(grpc
            .unary(self.request(message), path, JsonCodec(method))
            .await?
            .into_inner())
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            let token = token.parse().expect("plain text");
            request.metadata_mut().insert("token", token);
        }
        request
    }

    /// Calls a method and returns its first response.
    pub async fn call(&self, method: &str, request: Value) -> Reply {
        self.open(method, request).next().await
    }

    /// Like [`Self::call`], but panics if the call fails.
    pub async fn ok(&self, method: &str, request: Value) -> Value {
        self.call(method, request.clone())
            .await
            .unwrap_or_else(|error| panic!("{method} {request}: {error}"))
    }

    /// Adds a user with the password `secret-NAME`, and with a role of the same name.
    pub async fn add_user(&self, name: &str) {
        self.ok("UserAdd", credentials(name)).await;
        self.ok("RoleAdd", json!({"name": name})).await;
        self.ok("UserGrantRole", json!({"user": name, "role": name}))
            .await;
    }

    pub async fn grant(&self, role: &str, kind: &str, key: &str, end: &str) {
        let perm = json!({"permType": kind, "key": bytes(key), "range_end": bytes(end)});
        self.ok("RoleGrantPermission", json!({"name": role, "perm": perm}))
            .await;
    }

    pub async fn revoke(&self, role: &str, key: &str, end: &str) {
        self.ok(
            "RoleRevokePermission",
            json!({"role": role, "key": bytes(key), "range_end": bytes(end)}),
        )
        .await;
    }

    pub async fn log_in(&self, name: &str) -> Self {
        self.with_token(self.ok("Authenticate", credentials(name)).await["token"].as_str())
    }

    /// Adds root, enables auth, and returns root's client.
    pub async fn enable_auth(&self) -> Self {
        self.add_user("root").await;
        self.ok("AuthEnable", json!({})).await;
        self.log_in("root").await
    }
}

/// The name and password of a user that [`JsonClient::add_user`] created.
pub fn credentials(name: &str) -> Value {
    json!({"name": name, "password": format!("secret-{name}")})
}

fn find_method(method: &str) -> (String, MethodDescriptor) {
    let found = all_methods().find(|(path, it)| path == method || it.name() == method);
    found.unwrap_or_else(|| panic!("there is no method {method}"))
}

fn endpoint(url: &str) -> Endpoint {
    Endpoint::from_shared(url.to_owned())
        .expect("a URL")
        .tcp_nodelay(true)
}

impl JsonStream {
    pub async fn next(&mut self) -> Reply {
        let next = tokio::time::timeout(Duration::from_secs(20), self.responses.recv()).await;
        next.expect("a response in time")
            .expect("the call has not ended")
    }

    /// Sends a request, and returns the next response.
    pub async fn ask(&mut self, request: Value) -> Reply {
        // If the call has ended, the response says why.
        let _ = self
            .requests
            .as_ref()
            .expect("a stream of requests")
            .send(request);
        self.next().await
    }
}

impl Drop for JsonStream {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[derive(Clone)]
struct JsonCodec(MethodDescriptor);

impl Codec for JsonCodec {
    type Encode = Value;
    type Decode = Value;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for JsonCodec {
    type Item = Value;
    type Error = Status;

    fn encode(&mut self, item: Value, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let message =
            DynamicMessage::deserialize(self.0.input(), item).expect("a request of this method");
        message
            .encode(buffer)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for JsonCodec {
    type Item = Value;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Value>, Status> {
        let message =
            DynamicMessage::decode(self.0.output(), buffer).expect("a response of this method");
        let options = SerializeOptions::new().use_proto_field_name(true);
        Ok(message
            .serialize_with_options(serde_json::value::Serializer, &options)
            .ok())
    }
}
