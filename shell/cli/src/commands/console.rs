//! `metastore console`: serves the console on loopback, and makes its calls over gRPC with the command's credentials.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;

use anyhow::{Context, Result, anyhow, bail, ensure};
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use metastore_client::{Client, Unary};
use metastore_proto::etcdserverpb::*;
use metastore_proto::metastorepb::*;
use metastore_server::tooling::{JsonMethod, console_page};
use prost::Message;
use tokio::net::TcpListener;
use tonic::body::Body;

use super::connection::ClusterFlags;

const REQUEST_BYTES_MAX: usize = 4 << 20;

/// Serve the web console on this machine, for a cluster that demands client certificates
#[derive(clap::Args)]
pub(super) struct Console {
    /// The port on 127.0.0.1. With 0, the system chooses one
    #[arg(long, default_value_t = 2378)]
    port: u16,
    #[command(flatten)]
    cluster: ClusterFlags,
}

impl Console {
    pub(super) async fn run(self) -> Result<()> {
        let client = self.cluster.connect().await?;
        client.call_once(&OverviewRequest {}).await?;
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, self.port)).await;
        let listener = listener.with_context(|| {
            format!("cannot listen on port {}; choose another --port", self.port)
        })?;
        let local = listener.local_addr()?;
        say!(
            "The console of {} is at http://{local}/ until Ctrl-C.",
            client.endpoint()
        );
        loop {
            let ((socket, remote), client) = (listener.accept().await?, Rc::clone(&client));
            let is_own = is_own_user(remote, local);
            tokio::task::spawn_local(async move {
                let service = service_fn(|it| async {
                    Ok::<_, Infallible>(respond(&client, is_own, it).await)
                });
                http1::Builder::new()
                    .serve_connection(TokioIo::new(socket), service)
                    .await
            });
        }
    }
}

/// Whether a connection comes from this user, the one who has called sudo, or root. Only Linux tells.
fn is_own_user(remote: SocketAddr, local: SocketAddr) -> bool {
    let host = u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets());
    let ends = [remote, local].map(|it| format!("{host:08X}:{:04X}", it.port()));
    let users = [
        rustix::process::getuid().as_raw().to_string(),
        std::env::var("SUDO_UID").unwrap_or_default(),
        "0".into(),
    ];
    // A socket that is closing may be listed as root's, so it has to be in state 1, which is "established".
    let is_own = |line: &str| match Vec::from_iter(line.split_whitespace())[..] {
        [_, from, to, "01", _, _, _, user, ..] => {
            [from, to] == ends && users.iter().any(|it| it == user)
        }
        _ => false,
    };
    !cfg!(target_os = "linux")
        || remote.ip() == local.ip()
            && std::fs::read_to_string("/proc/net/tcp").is_ok_and(|it| it.lines().any(is_own))
}

/// Whether a request comes from the console's own page. Any other page could otherwise use the credentials.
fn is_own_page(request: &Request<Incoming>) -> bool {
    let text = |name| {
        request
            .headers()
            .get(name)
            .map(|it| it.to_str().unwrap_or_default())
    };
    let host = text(header::HOST).unwrap_or_default();
    matches!(host.split(':').next(), Some("127.0.0.1" | "localhost"))
        && text(header::ORIGIN).is_none_or(|it| it.strip_prefix("http://") == Some(host))
}

async fn respond(client: &Client, is_own_user: bool, request: Request<Incoming>) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let (status, body) = match (request.method().as_str(), path.strip_prefix("/v3/")) {
        _ if !is_own_user || !is_own_page(&request) => (
            StatusCode::FORBIDDEN,
            "only the user who has started this console can use it, and only from its own page\n"
                .into(),
        ),
        ("GET", _) if ["/", "/console"].contains(&&*path) => return console_page(),
        ("POST", Some(method)) => match forward(client, method, request.into_body()).await {
            Ok(json) => (StatusCode::OK, json),
            Err(error) => (StatusCode::BAD_GATEWAY, error.to_string()),
        },
        _ => (StatusCode::NOT_FOUND, "404 page not found\n".into()),
    };
    let response = Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "text/plain; charset=utf-8");
    response
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .body(Body::new(body))
        .expect("the headers are valid")
}

/// Makes only the calls that the page needs.
async fn forward(client: &Client, path: &str, body: Incoming) -> Result<String> {
    let method = JsonMethod::find(path).context("there is no such method")?;
    let json = Limited::new(body, REQUEST_BYTES_MAX)
        .collect()
        .await
        .map_err(|it| anyhow!(it))?;
    let request = &method.encode(&json.to_bytes())?;
    if !path.starts_with("admin/") && !path.starts_with("auth/") {
        ensure!(
            client.call_any(&OverviewRequest {}).await?.is_writable,
            "changes need a member with --console=read-write"
        );
    }
    let response = match path {
        "admin/overview" => call::<OverviewRequest>(client, request).await,
        "admin/keys" => call::<ListKeysRequest>(client, request).await,
        "admin/history" => call::<KeyHistoryRequest>(client, request).await,
        "admin/space" => call::<SpaceHistoryRequest>(client, request).await,
        "admin/load" => call::<LoadRequest>(client, request).await,
        "admin/watchers" => call::<ListWatchersRequest>(client, request).await,
        "admin/leases" => call::<ListLeasesRequest>(client, request).await,
        "admin/accesses" => call::<ListAccessesRequest>(client, request).await,
        "auth/status" => call::<AuthStatusRequest>(client, request).await,
        "auth/user/list" => call::<AuthUserListRequest>(client, request).await,
        "auth/user/get" => call::<AuthUserGetRequest>(client, request).await,
        "auth/role/list" => call::<AuthRoleListRequest>(client, request).await,
        "auth/role/get" => call::<AuthRoleGetRequest>(client, request).await,
        "kv/deleterange" => call::<DeleteRangeRequest>(client, request).await,
        "kv/compaction" => call::<CompactionRequest>(client, request).await,
        "lease/revoke" => call::<LeaseRevokeRequest>(client, request).await,
        "maintenance/alarm" => call::<AlarmRequest>(client, request).await,
        "maintenance/transfer-leadership" => call::<MoveLeaderRequest>(client, request).await,
        _ => {
            bail!("`metastore console` does not make this call; give it credentials with its flags")
        }
    };
    Ok(method.decode(response?.into()))
}

/// Encoding the response again drops the fields of newer releases.
async fn call<R: Unary<Response: Message> + Message + Default>(
    client: &Client,
    request: &[u8],
) -> Result<Vec<u8>> {
    Ok(client
        .call_once(&R::decode(request)?)
        .await?
        .encode_to_vec())
}
