//! Carries the Join call, with which a process asks who is at a peer URL, or asks to join that cluster.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::Request;
use hyper::body::Incoming;
use hyper::service::service_fn;
use metastore_core::api::join::{Answer, Intent, Question};
use metastore_core::api::response::MemberInfo;
use metastore_core::peers::frame;
use metastore_core::raft::PEER_PROTOCOL;
use metastore_core::storage::codec;
use metastore_proto::peer::JoinMessage;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::etcd_peer::{self, IS_ETCD};
use super::handshake::check_protocol;
use super::{Dialer, server, unary};
use crate::config::{Config, Endpoint, Url};
use crate::member::handle::MemberCall;
use crate::member::queue::CallQueue;
use crate::tls::Names;
use crate::transport::listeners::{Encryption, Listener};

pub(super) const PATH: &str = "/metastore.peer.v1.Peer/Join";

pub(super) const REQUEST_BYTES_MAX: usize = 32 << 10;
/// The connections that a process without a cluster serves at a time.
const INBOUND_MAX: usize = 64;
/// It covers a DNS server that must time out first, and a TLS handshake on a slow link.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The longest time that a round of calls takes without any result.
pub(crate) const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

/// The results of one request to several peers.
#[derive(Default)]
pub(crate) struct Round {
    /// The answers by URL.
    pub(crate) answers: Vec<(String, Answer)>,
    /// Each names its URL.
    pub(crate) errors: Vec<String>,
}

/// Dials a URL, and asks the process there.
pub(super) async fn ask(url: &str, question: &Question, dialer: &Dialer) -> anyhow::Result<Answer> {
    let message = JoinMessage {
        protocol: PEER_PROTOCOL,
        encoded: codec::encode(question),
    };
    let url = url.parse()?;
    let called = timeout(CALL_TIMEOUT, unary::call(&url, dialer, PATH, &message)).await?;
    let message: JoinMessage = called.map_err(|status| match status.code() {
        Code::InvalidArgument => anyhow::anyhow!(
            "it cannot read the question ({}); check that it runs release 0.4 or later",
            status.message()
        ),
        _ => anyhow::anyhow!("{}", status.message()),
    })?;
    Ok(codec::decode(&message.encoded)?)
}

/// Like [`ask`], but a member of etcd at that URL gives an answer instead of an error.
pub(crate) async fn ask_anybody(url: &str, question: &Question, dialer: &Dialer) -> Option<Answer> {
    match ask(url, question, dialer).await {
        Err(error) if error.to_string() == IS_ETCD => {
            etcd_peer::ask(&url.parse().ok()?, dialer).await
        }
        answer => answer.ok(),
    }
}

/// Asks all URLs concurrently. Those that stay silent for `limit` are given up, or for `patience` once somebody has given an
/// answer for which `is_enough`.
pub(crate) async fn ask_all(
    (question, urls): (Question, BTreeSet<String>),
    dialer: &Dialer,
    (mut limit, patience): (Duration, Duration),
    is_enough: impl Fn(&Answer) -> bool,
) -> Round {
    let calls = urls
        .iter()
        .map(async |url| (url, ask(url, &question, dialer).await));
    let (mut calls, mut round) = (FuturesUnordered::from_iter(calls), Round::default());
    let mut silent = BTreeSet::from_iter(&urls);
    while let Ok(Some((url, result))) = timeout(limit, calls.next()).await {
        silent.remove(url);
        if result.as_ref().is_ok_and(&is_enough) {
            limit = patience;
        }
        match result {
            Ok(answer) => round.answers.push((url.clone(), answer)),
            Err(error) => round.errors.push(format!("{url}: {error}")),
        }
    }
    let silent = silent
        .iter()
        .map(|url| format!("{url}: no answer within {limit:?}"));
    round.errors.extend(silent);
    round
}

/// Whether a Join call needs a certificate, even on a listener without TLS.
pub(crate) fn requires_certificate(config: &Config) -> bool {
    let tls = &config.security.peer_tls;
    (tls.client_cert_auth || tls.trusted_ca_file.is_some())
        && config.listen_peer_urls.iter().any(|it| it.scheme.is_tls())
}

/// Answers a call, if the caller's verified `certificate` is that of the member which it claims to be. A member that only asks
/// needs no more than for its other connections, which is any verified certificate.
pub(super) async fn serve(
    body: Incoming,
    (certificate, is_required): (Option<&Names>, bool),
    answer: impl AsyncFnOnce(Question) -> Result<Answer, Status>,
) -> Result<Bytes, Status> {
    let message: JoinMessage = unary::read_request(body, REQUEST_BYTES_MAX).await?;
    check_protocol(message.protocol)?;
    let request: Question =
        codec::decode(&message.encoded).map_err(|it| Status::invalid_argument(it.to_string()))?;
    let only_asks =
        request.intent == Intent::Ask && request.obstacle.is_none() && request.standing.is_some();
    // As in etcd, a process that is no member yet may ask who the members are on any listener.
    let is_allowed = request == Question::default()
        || certificate.map_or(!is_required, |it| only_asks || is_valid_for(it, &request));
    if !is_allowed {
        return Err(Status::permission_denied(format!(
            "the peer certificate is not valid for the member {:?}; it must name the host of its peer URL, or have its name as the common name",
            request.name
        )));
    }
    Ok(frame::encode(&JoinMessage {
        protocol: PEER_PROTOCOL,
        encoded: codec::encode(&answer(request).await?),
    }))
}

/// The leader checks that the name and the URLs belong together.
fn is_valid_for(names: &Names, request: &Question) -> bool {
    let mut urls = request.peer_urls.iter().flat_map(|it| it.parse::<Url>());
    names.common_name == request.name
        || urls
            .any(|url| matches!(&url.endpoint, Endpoint::Tcp { host, .. } if names.include(host)))
}

/// Passes a request to the member thread.
pub(super) async fn ask_member(calls: &CallQueue, question: Question) -> Result<Answer, Status> {
    let (sender, response) = oneshot::channel();
    // A call that is not queued drops its sender.
    let _ = calls.try_send(MemberCall::Question(question.into(), sender));
    response
        .await
        .map_err(|_| Status::unavailable("this member is busy or stopping"))
}

/// Serves a peer listener for a process whose member has not started.
pub(crate) async fn serve_answers(
    listener: (Listener, Encryption),
    config: Config,
    dialer: Dialer,
    answer: impl Fn(&Question) -> Answer + 'static,
) {
    let is_required = requires_certificate(&config);
    let urls = config
        .initial_cluster
        .values()
        .flatten()
        .map(Url::to_string);
    let respond = async move |request: Request<Incoming>, names: Option<Rc<Names>>| {
        let answer = async |question| Ok(answer(&question));
        match request.uri().path() {
            PATH => serve(request.into_body(), (names.as_deref(), is_required), answer).await,
            _ => Err(Status::unavailable(
                "it is waiting to join the cluster, and its log says why",
            )),
        }
    };
    serve_before_start(listener, urls.collect(), dialer, respond).await;
}

/// Serves unary calls on a peer listener before the member runs. `peer_urls` are those of the expected callers.
pub(super) async fn serve_before_start(
    (listener, encryption): (Listener, Encryption),
    peer_urls: Vec<String>,
    dialer: Dialer,
    respond: impl AsyncFn(Request<Incoming>, Option<Rc<Names>>) -> Result<Bytes, Status> + 'static,
) {
    let shared = Rc::new(([MemberInfo::unstarted(0, peer_urls)], dialer, respond));
    let serve_one = move |socket, permit| {
        let shared = Rc::clone(&shared);
        async move {
            let _permit = permit;
            let Some((socket, names)) =
                server::secure(socket, encryption, shared.1.tls.as_ref(), &shared.0).await
            else {
                return;
            };
            let service = service_fn(move |request| {
                let (shared, names) = (Rc::clone(&shared), names.clone());
                async move {
                    Ok::<_, Infallible>(server::unary_response(shared.2(request, names).await))
                }
            });
            server::serve_http2(socket, service).await;
        }
    };
    server::accept_each(listener, INBOUND_MAX, serve_one).await;
}
