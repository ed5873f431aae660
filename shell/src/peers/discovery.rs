//! Cluster discovery: asks the processes at given peer URLs who the members are. A process does so before it joins a
//! cluster, or founds one.

use std::convert::Infallible;
use std::fmt::Display;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderValue, Request};
use hyper::body::{Body, Frame, Incoming};
use hyper::client::conn::http2::Builder;
use hyper_util::rt::TokioIo;
use metastore_core::api::response::MemberInfo;
use metastore_proto::peer::{ListMembersRequest, ListMembersResponse};
use prost::Message;
use tokio::sync::mpsc;
use tokio::task::LocalSet;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Code, Status};

use super::dial::{connect, request_uri, secure};
use super::frame::{self, FrameDecoder};
use super::local_task::{LocalExecutor, LocalTask};
use crate::config::Url;
use crate::tls::Tls;

/// The path of the method that lists the members.
pub(super) const LIST_MEMBERS: &str = "/metastore.peer.v1.Peer/ListMembers";

/// The error of a member that has just started and has not read its log yet. Other versions compare the text.
pub(super) const MEMBERS_UNKNOWN: &str = "this member does not know yet who the members are";

/// How long discovery waits for responses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiscoveryTimeout {
    /// In all; longer if a member responds that does not know the members yet.
    pub(crate) total: Duration,
    /// From the first response on. The others may know something newer.
    pub(crate) after_first: Duration,
}

/// The cluster as one of its members describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DiscoveredCluster {
    pub(crate) cluster_id: u64,
    /// By id.
    pub(crate) members: Vec<MemberInfo>,
}

/// Why a URL has not responded with its members.
#[derive(Debug)]
enum DiscoveryError {
    /// A member is there that does not know the members yet.
    Starting(String),
    /// Anything else.
    Failed(String),
}

/// The pause before a request is repeated: members that start together do not listen at the same moment.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// How long a member may take from its first response until it knows the members. It replays its log in between.
const STARTING_TIMEOUT: Duration = Duration::from_secs(30);

/// Asks all URLs at once, and repeatedly until the timeout. Returns the response or the last error of each.
///
/// # Errors
/// The outer error means that the system refused a runtime.
pub(crate) fn discover(
    urls: &[Url],
    tls: Option<&Tls>,
    timeout: DiscoveryTimeout,
) -> io::Result<Vec<Result<DiscoveredCluster, String>>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let results = LocalSet::new().block_on(&runtime, ask_all(urls, tls, timeout));
    // A DNS lookup may hang; nothing waits for its end.
    runtime.shutdown_background();
    Ok(results)
}

async fn ask_all(
    urls: &[Url],
    tls: Option<&Tls>,
    timeout: DiscoveryTimeout,
) -> Vec<Result<DiscoveredCluster, String>> {
    let no_response = |url| Err(format!("{url}: no answer within {:?}", timeout.total));
    let mut results: Vec<_> = urls.iter().map(no_response).collect();
    let (sender, mut responses) = mpsc::unbounded_channel();
    let requests = urls.iter().cloned().enumerate();
    let _requests: Vec<LocalTask> = requests
        .map(|(index, url)| {
            LocalTask::spawn(ask_repeatedly(index, url, tls.cloned(), sender.clone()))
        })
        .collect();
    let began = Instant::now();
    let mut deadline = began + timeout.total;
    let mut missing = urls.len();
    while missing > 0
        && let Ok(Some((index, response))) = timeout_at(deadline, responses.recv()).await
    {
        let has_response = missing < urls.len();
        results[index] = match response {
            Ok(cluster) => {
                missing -= 1;
                deadline = deadline.min(Instant::now() + timeout.after_first);
                Ok(cluster)
            }
            Err(DiscoveryError::Starting(reason)) => {
                if !has_response {
                    deadline = deadline.max(began + STARTING_TIMEOUT);
                }
                Err(format!("{}: {reason}", urls[index]))
            }
            Err(DiscoveryError::Failed(reason)) => Err(format!("{}: {reason}", urls[index])),
        };
    }
    results
}

/// Asks until there is a response, and reports each attempt.
async fn ask_repeatedly(
    index: usize,
    url: Url,
    tls: Option<Tls>,
    results: mpsc::UnboundedSender<(usize, Result<DiscoveredCluster, DiscoveryError>)>,
) {
    loop {
        let result = list_members(&url, tls.as_ref()).await;
        let done = result.is_ok();
        if results.send((index, result)).is_err() || done {
            return;
        }
        sleep(RETRY_PAUSE).await;
    }
}

async fn list_members(url: &Url, tls: Option<&Tls>) -> Result<DiscoveredCluster, DiscoveryError> {
    let stream = connect(url).await.map_err(failed)?;
    let stream = secure(stream, url, tls).await.map_err(failed)?;
    let (mut sender, connection) = Builder::new(LocalExecutor)
        .handshake::<_, SingleFrame>(TokioIo::new(stream))
        .await
        .map_err(failed)?;
    let _connection = LocalTask::spawn(async move {
        // An error also ends the response, whose reader reports it.
        let _ = connection.await;
    });
    let body = SingleFrame(Some(frame::encode(&ListMembersRequest {})));
    let mut request = Request::post(request_uri(url, LIST_MEMBERS))
        .body(body)
        .map_err(failed)?;
    let headers = request.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(TE, HeaderValue::from_static("trailers"));
    let response = sender.send_request(request).await;
    let response = response.map_err(failed)?;
    if let Some(status) = Status::from_header_map(response.headers())
        && status.code() != Code::Ok
    {
        let reason = status.message().to_owned();
        // A proxy in front of a dead member has the same code, but not this text.
        return Err(match reason == MEMBERS_UNKNOWN {
            true => DiscoveryError::Starting(reason),
            false => DiscoveryError::Failed(reason),
        });
    }
    let contents = single_frame(response.into_body()).await;
    let contents = contents.map_err(DiscoveryError::Failed)?;
    let response = ListMembersResponse::decode(contents).map_err(failed)?;
    let members = response.members.into_iter().map(|member| MemberInfo {
        id: member.id,
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        is_learner: member.is_learner,
    });
    Ok(DiscoveredCluster {
        cluster_id: response.cluster_id,
        members: members.collect(),
    })
}

fn failed(error: impl Display) -> DiscoveryError {
    DiscoveryError::Failed(error.to_string())
}

/// The contents of the only frame of a response.
async fn single_frame(mut body: Incoming) -> Result<Bytes, String> {
    let mut frames = FrameDecoder::default();
    loop {
        if let Some(contents) = frames
            .next()
            .map_err(|status| status.message().to_owned())?
        {
            return Ok(contents);
        }
        match poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            Some(Ok(piece)) => match piece.into_data() {
                Ok(data) => frames.push(&data),
                Err(_) => return Err("no answer".into()),
            },
            Some(Err(error)) => return Err(error.to_string()),
            None => return Err("no answer".into()),
        }
    }
}

/// A request body of one frame.
struct SingleFrame(Option<Bytes>);

impl Body for SingleFrame {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.take().map(|bytes| Ok(Frame::data(bytes))))
    }
}
