//! Makes a unary gRPC call on a new connection. It is used before the member runs, and for rare requests.

use std::fmt::Display;

use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http2::Builder;
use hyper_util::rt::TokioIo;
use metastore_core::peers::frame::{self, FrameDecoder, FrameError};
use prost::Message;
use tonic::{Code, Status};

use super::dial::request_uri;
use super::dialer::{Dialer, SPEAKS_HTTP1};
use super::etcd_peer::{IS_ETCD, is_etcd};
use super::local_task::{LocalExecutor, LocalTask};
use crate::config::Url;
use crate::transport::socket::Stream;

/// Makes the call, without a timeout. Must be called within a `LocalSet`.
pub(super) async fn call<T: Message + Default>(
    url: &Url,
    dialer: &Dialer,
    path: &str,
    message: &impl Message,
) -> Result<T, Status> {
    let stream = dialer.connect(url).await.map_err(failed)?;
    match call_on(stream, url, dialer, path, message).await {
        Err(status) if may_be_from_etcd(&status) && is_etcd(url, dialer).await => {
            Err(Status::failed_precondition(IS_ETCD))
        }
        result => result,
    }
}

/// Older releases of etcd serve gRPC on their peer URLs, and newer ones only HTTP/1, and may reset the connection.
fn may_be_from_etcd(status: &Status) -> bool {
    [SPEAKS_HTTP1, "connection error"].contains(&status.message())
        || status.message().starts_with("unknown service")
}

/// Like [`call`], on a connection that is open already.
pub(super) async fn call_on<T: Message + Default>(
    stream: Stream,
    url: &Url,
    dialer: &Dialer,
    path: &str,
    message: &impl Message,
) -> Result<T, Status> {
    let stream = dialer.secure(stream, url).await.map_err(failed)?;
    let alert = stream.alert.clone();
    let broken = |error| failed(alert.or(error));
    let (mut sender, connection) = Builder::new(LocalExecutor)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(broken)?;
    // An error also ends the response, whose reader reports it.
    let _connection = LocalTask::spawn(async move { drop(connection.await) });
    let request = Request::post(request_uri(url, path))
        .header(CONTENT_TYPE, "application/grpc")
        .header(TE, "trailers")
        .body(Full::new(frame::encode(message)))
        .map_err(failed)?;
    let mut response = sender.send_request(request).await.map_err(broken)?;
    check_status(response.headers())?;
    let mut frames = FrameDecoder::default();
    while let Some(piece) = response.frame().await {
        let piece = piece.map_err(failed)?;
        piece.trailers_ref().map_or(Ok(()), check_status)?;
        frames.push(&piece.into_data().unwrap_or_default());
        if let Some(contents) = frames.next_frame().map_err(frame_status)? {
            return T::decode(contents).map_err(failed);
        }
    }
    Err(failed("no answer"))
}

/// Reads the message of an incoming call.
pub(super) async fn read_request<T: Message + Default>(
    body: Incoming,
    bytes_max: usize,
) -> Result<T, Status> {
    let body = Limited::new(body, bytes_max).collect().await;
    let body = body.map_err(|it| Status::invalid_argument(it.to_string()))?;
    let mut frames = FrameDecoder::default();
    frames.push(&body.to_bytes());
    let contents = frames.next_frame().map_err(frame_status)?;
    T::decode(contents.unwrap_or_default()).map_err(|it| Status::invalid_argument(it.to_string()))
}

/// The error in these headers or trailers, if there is one.
pub(crate) fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    read_status(headers)
        .filter(|it| it.code() != Code::Ok)
        .map_or(Ok(()), Err)
}

/// Reads the status in these headers or trailers, without its details. The details are not needed, and tonic requires
/// them to be well formed, which an untrusted peer URL does not guarantee.
pub(super) fn read_status(headers: &HeaderMap) -> Option<Status> {
    if !headers.contains_key(Status::GRPC_STATUS_DETAILS) {
        return Status::from_header_map(headers);
    }
    let mut headers = headers.clone();
    headers.remove(Status::GRPC_STATUS_DETAILS);
    Status::from_header_map(&headers)
}

/// The status for a call whose frames cannot be read.
pub(super) fn frame_status(error: FrameError) -> Status {
    let code = match error {
        FrameError::Compressed => Code::Unimplemented,
        FrameError::TooLong(_) => Code::ResourceExhausted,
        FrameError::Malformed(_) => Code::InvalidArgument,
    };
    Status::new(code, error.to_string())
}

fn failed(error: impl Display) -> Status {
    Status::unavailable(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_details_of_a_status_are_never_decoded() {
        let mut headers = HeaderMap::new();
        let sent = Status::with_details(Code::Aborted, "why", "details".into());
        sent.add_header(&mut headers).expect("plain text");
        let read = check_status(&headers).expect_err("an error");
        assert_eq!((read.code(), read.message()), (Code::Aborted, "why"));
        assert!(read.details().is_empty());
    }
}
