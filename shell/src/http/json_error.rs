//! The errors of the JSON gateway. They have the fields of etcd 3.7, and after them those that only etcd 3.5 has, so that the
//! clients of either find what they look for.

use http::{Response, StatusCode, header};
use serde_json::Value;
use tonic::body::Body;
use tonic::{Code, Status};

use super::gateway::JSON;
use super::respond;
use crate::rpc::status;

/// The last line of a stream that fails, without its newline.
pub(super) fn error_line(status: &Status) -> String {
    let (code, message) = (status.code() as i32, Value::from(status.message()));
    let http = http_status(status);
    let (http_code, reason) = (http.as_u16(), http.canonical_reason().unwrap_or_default());
    format!(
        r#"{{"error":{{"code":{code},"message":{message},"grpc_code":{code},"http_code":{http_code},"http_status":"{reason}"}}}}"#
    )
}

pub(crate) fn error_response(status: &Status, is_stream: bool) -> Response<Body> {
    let body = if is_stream {
        error_line(status) + "\n"
    } else {
        let (code, message) = (status.code() as i32, Value::from(status.message()));
        format!(r#"{{"code":{code},"message":{message},"error":{message}}}"#)
    };
    let code = http_status(status);
    let mut response = respond(code, JSON, body);
    if let (StatusCode::UNAUTHORIZED, false, Ok(text)) = (code, is_stream, status.message().parse())
    {
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, text);
    }
    if let Some(report) = status.metadata().as_ref().get("metastore-space") {
        response
            .headers_mut()
            .insert("grpc-metadata-metastore-space", report.clone());
    }
    response
}

fn http_status(status: &Status) -> StatusCode {
    let code = match status.code() {
        _ if status.message() == status::TOO_MANY_REQUESTS => 429,
        Code::Ok => 200,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::ResourceExhausted => 429,
        Code::Cancelled => 499,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    };
    StatusCode::from_u16(code).expect("three digits")
}
