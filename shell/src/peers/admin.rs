//! Lets an Admin call collect data from every member: sends queries to peers, and passes incoming queries to the Admin
//! service.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use hyper::body::Incoming;
use metastore_core::peers::frame;
use metastore_proto::peer::{AdminRequest, AdminResponse};
use tokio::sync::{Mutex, Semaphore, mpsc, oneshot};
use tonic::Status;

use super::Dialer;
use super::local_task::block_on;
use super::{LocalMember, PeerConnectivity, unary};
use crate::config::Url;

pub(super) const PATH: &str = "/metastore.peer.v1.Peer/Admin";

/// A request has a key or the ids of leases.
const REQUEST_BYTES_MAX: usize = 256 << 10;

/// The round trips of a query through a tunnel, with TLS.
const ROUND_TRIPS_MAX: u32 = 8;

/// Questions of other members that may wait.
const QUEUED_MAX: usize = 16;

/// Rounds of questions to other members at a time. Each has a thread, and a connection to every member.
static ROUNDS: Semaphore = Semaphore::const_new(4);

pub(crate) type AdminResult = Result<AdminResponse, Status>;

/// Queries from other members, each with a channel for its answer. Clones share the same queue.
#[derive(Debug, Clone)]
pub(crate) struct AdminQueue {
    sender: mpsc::Sender<Question>,
    receiver: Arc<Mutex<mpsc::Receiver<Question>>>,
}

pub(crate) struct Question {
    pub(crate) request: AdminRequest,
    /// Whether the connection presented a certificate from the peer CA.
    pub(crate) is_authenticated: bool,
    pub(crate) answer: oneshot::Sender<AdminResult>,
}

impl Default for AdminQueue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        Self {
            sender,
            receiver: Arc::new(receiver.into()),
        }
    }
}

impl AdminQueue {
    pub(crate) async fn next(&self) -> Question {
        let next = self.receiver.lock().await.recv().await;
        next.expect("this has a sender")
    }
}

/// Answers a query from another member with a single frame.
pub(super) async fn serve(
    body: Incoming,
    is_authenticated: bool,
    local: &LocalMember,
) -> Result<Bytes, Status> {
    let request: AdminRequest = unary::read_request(body, REQUEST_BYTES_MAX).await?;
    if (request.cluster_id, request.member_id) != (local.cluster_id, local.member_id) {
        return Err(Status::failed_precondition(
            "another member listens at its peer URL",
        ));
    }
    let (answer, answered) = oneshot::channel();
    let queued = local.admin.sender.try_send(Question {
        request,
        is_authenticated,
        answer,
    });
    queued.map_err(|_| Status::unavailable("it is starting, or too busy"))?;
    let response = answered
        .await
        .map_err(|_| Status::unavailable("it stops"))??;
    Ok(frame::encode(&response))
}

/// Queries members concurrently at their peer URLs. The results are in the order of the members.
pub(crate) async fn ask_all(
    members: Vec<(Vec<String>, AdminRequest)>,
    dialer: Dialer,
    connectivity: PeerConnectivity,
    timeout: Duration,
) -> Result<Vec<AdminResult>, Status> {
    if members.is_empty() {
        return Ok(Vec::new());
    }
    let permit = ROUNDS.acquire().await.expect("it is never closed");
    // The client of other members has tasks that cannot leave their thread.
    let asking = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        let all = members
            .iter()
            .map(|(urls, request)| ask(urls, request, &dialer, &connectivity, timeout));
        Ok(block_on(join_all(all))?)
    });
    asking
        .await
        .map_err(|it| Status::internal(it.to_string()))?
}

/// Takes the next URL only if nobody is reached at one, so that a member gets the question once.
async fn ask(
    urls: &[String],
    request: &AdminRequest,
    dialer: &Dialer,
    connectivity: &PeerConnectivity,
    timeout: Duration,
) -> AdminResult {
    let mut result = Err(Status::unavailable("it has no peer URL"));
    let timeout = timeout + ROUND_TRIPS_MAX * connectivity.distance.get();
    let mut tunnels = connectivity.tunnels(request.member_id);
    for url in urls.iter().filter_map(|it| it.parse::<Url>().ok()) {
        let called = tokio::time::timeout(timeout, async {
            match tunnels.take() {
                Some(it) => unary::call_on(it.next().await, &url, dialer, PATH, request).await,
                None => unary::call(&url, dialer, PATH, request).await,
            }
        });
        let silent = |_| Err(Status::unavailable(format!("no answer within {timeout:?}")));
        result = called.await.unwrap_or_else(silent);
        if !result
            .as_ref()
            .is_err_and(|it| it.code() == tonic::Code::Unavailable)
        {
            break;
        }
    }
    result
}
