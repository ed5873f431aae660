//! Serves the probes `/health`, `/livez` and `/readyz`. They need no token.

use std::fmt::Write;
use std::time::Duration;

use http::{Request, Response, StatusCode};
use metastore_core::api::condition::Reason;
use metastore_core::member::admission::{Admission, Operation, admit};
use metastore_proto::etcdserverpb::{AlarmType, RangeRequest};
use tonic::body::Body;

use super::{method_error, no_sniff, not_found, text};
use crate::admission::Context;
use crate::metrics;
use crate::rpc::status;

const LIVE: &[&str] = &["serializable_read"];
const READY: &[&str] = &[
    "data_corruption",
    "serializable_read",
    "linearizable_read",
    "non_learner",
];
const NOT_DRAINING: &str = "not_draining";

/// A member whose thread has not stepped for this long is not alive. No entry takes nearly as long, so a restart would help.
const STUCK_MAX: Duration = Duration::from_secs(60);

pub(super) async fn serve(
    context: &Context,
    is_draining: bool,
    request: &Request<()>,
) -> Response<Body> {
    let path = request.uri().path().strip_prefix('/').unwrap_or_default();
    let query: Vec<&str> = request
        .uri()
        .query()
        .unwrap_or_default()
        .split('&')
        .collect();
    let (probe, only) = path
        .split_once('/')
        .map_or((path, None), |(probe, check)| (probe, Some(check)));
    let all = match probe {
        "health" => &[],
        "livez" => LIVE,
        "readyz" => READY,
        _ => return not_found(),
    };
    // Only then, so that the answer is otherwise etcd's.
    let draining = (probe == "readyz" && is_draining).then_some(NOT_DRAINING);
    let checks: Vec<&str> = match only {
        Some(check) if !all.contains(&check) => return not_found(),
        Some(check) => vec![check],
        None => all
            .iter()
            .copied()
            .chain(draining)
            .filter(|it| !is_excluded(&query, it))
            .collect(),
    };
    match method_error(request) {
        Some(error) => error,
        None if probe == "health" => health(context, is_draining, &query).await,
        None => run_checks(context, probe, &checks, &query).await,
    }
}

fn is_excluded(query: &[&str], name: &str) -> bool {
    query
        .iter()
        .any(|it| it.strip_prefix("exclude=") == Some(name))
}

/// A member is healthy if there is no alarm, there is a leader (unless `serializable=true`), and a key can be read.
async fn health(context: &Context, is_draining: bool, query: &[&str]) -> Response<Body> {
    let serializable = query.contains(&"serializable=true");
    let mut alarms = context
        .alarms()
        .into_iter()
        .map(|it| it.alarm().as_str_name());
    let reason = if let Some(alarm) = alarms.find(|it| !is_excluded(query, it)) {
        format!("ALARM {alarm}")
    } else if !serializable && is_draining {
        "DRAINING".to_owned()
    } else if !serializable && context.published().leader.is_none() {
        "RAFT NO LEADER".to_owned()
    } else if let Err(error) = read_a_key(context, serializable).await {
        format!("RANGE ERROR:{error}")
    } else {
        metrics::HEALTH_SUCCESSES.inc();
        return text(StatusCode::OK, r#"{"health":"true","reason":""}"#);
    };
    metrics::HEALTH_FAILURES.inc();
    let body = format!(
        "{{\"health\":\"false\",\"reason\":{}}}\n",
        serde_json::Value::from(reason)
    );
    text(StatusCode::SERVICE_UNAVAILABLE, body)
}

async fn run_checks(
    context: &Context,
    probe: &str,
    checks: &[&str],
    query: &[&str],
) -> Response<Body> {
    let (mut lines, mut has_failed) = (String::new(), false);
    for &name in checks {
        let result = check(context, name).await;
        has_failed |= result.is_err();
        metrics::LAST_CHECK
            .with_label_values(&[probe, name])
            .set(result.is_ok().into());
        metrics::CHECKS
            .with_label_values(&[
                probe,
                name,
                if result.is_ok() { "success" } else { "error" },
            ])
            .inc();
        let _ = match result {
            Ok(()) => writeln!(lines, "[+]{name} ok"),
            Err(error) => writeln!(lines, "[-]{name} failed: {error}"),
        };
    }
    let is_verbose = query
        .iter()
        .any(|it| it.split('=').next() == Some("verbose"));
    no_sniff(match (has_failed, is_verbose) {
        (true, _) => text(StatusCode::SERVICE_UNAVAILABLE, lines + "\n"),
        (false, true) => text(StatusCode::OK, lines + "ok\n"),
        (false, false) => text(StatusCode::OK, "ok\n"),
    })
}

async fn check(context: &Context, name: &str) -> Result<(), String> {
    match name {
        // Also on a member that serves no data: a restart would not help it.
        "serializable_read" => read_view(context),
        "linearizable_read" => read_a_key(context, false).await,
        NOT_DRAINING => Err("the member is draining".into()),
        "non_learner" if context.is_learner(&context.published()) => {
            Err("not supported for learner".into())
        }
        "data_corruption"
            if context
                .alarms()
                .iter()
                .any(|it| it.alarm() == AlarmType::Corrupt) =>
        {
            Err("alarm activated: CORRUPT".into())
        }
        _ => Ok(()),
    }
}

async fn read_a_key(context: &Context, serializable: bool) -> Result<(), String> {
    if let Some(error) = &context.published().condition.rejection() {
        return Err(status::from_request_error(error).message().into());
    }
    // A single member that has lost its files still reads.
    let condition = context.published().condition;
    if !serializable && (condition.has_dropped_out || condition.is_closed()) {
        let reason = condition.reason().unwrap_or(Reason::CatchingUp);
        return Err(format!("this member {reason}; its log says why"));
    }
    let (read, limits) = (Operation::Read { serializable }, &context.limits.admission);
    let admission = admit(read, &context.published(), limits);
    if matches!(admission, Ok(Admission::ReadIndex)) {
        let read_index = context.member.read_index(None).await;
        read_index.map_err(|error| status::from_request_error(&error).message().to_owned())?;
    }
    // Until then its clients get this error.
    if !serializable && !context.has_joined(&context.published()) {
        return Err(status::no_leader().message().into());
    }
    read_view(context)
}

/// The key of [`probe_read`].
pub const PROBE_KEY: &[u8] = b"health";

/// The read with which the probes and the commands test whether a member serves. It returns no data.
pub fn probe_read() -> RangeRequest {
    RangeRequest {
        key: PROBE_KEY.into(),
        count_only: true,
        ..RangeRequest::default()
    }
}

fn read_view(context: &Context) -> Result<(), String> {
    if let Some(time) = context.member.stuck_for().filter(|it| *it >= STUCK_MAX) {
        return Err(format!("the member has done no work for {time:?}"));
    }
    context
        .published()
        .view
        .range(&probe_read())
        .map(drop)
        .map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use std::future::{Future, poll_fn};
    use std::pin::Pin;
    use std::sync::Arc;
    use std::task::{Poll, ready};

    use arc_swap::ArcSwap;
    use futures_util::FutureExt;
    use hyper::body::Body as _;
    use metastore_core::api::alarm::Alarm;
    use metastore_core::mvcc::Store;
    use metastore_core::state::published::Published;

    use http::{Method, header};
    use metastore_core::api::response::MemberInfo;

    use super::*;
    use crate::member::queue::CallReceiver;

    /// A member that has published this, and the receiver of its calls, which does not respond.
    fn member_with(published: Published) -> (Context, CallReceiver) {
        let own = MemberInfo {
            id: 2,
            name: "m".into(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            is_learner: false,
        };
        let published = Published {
            committed_members: [own].into(),
            ..published
        };
        Context::with_published(&Arc::new(ArcSwap::from_pointee(published)))
    }

    /// A member without a leader.
    fn leaderless_member() -> (Context, CallReceiver) {
        member_with(Published::at_start(Store::new().view(), 0))
    }

    /// A member that has a leader.
    fn member() -> (Context, CallReceiver) {
        member_with(Published {
            leader: Some(1),
            ..Published::at_start(Store::new().view(), 0)
        })
    }

    fn request(method: Method, uri: &str) -> Request<()> {
        let builder = Request::builder().method(method).uri(uri);
        builder.body(()).expect("a fair request")
    }

    /// Code, content type and body of a response that is there at once.
    fn read(response: impl Future<Output = Response<Body>>) -> (u16, String, String) {
        let (head, mut body) = response
            .now_or_never()
            .expect("a response at once")
            .into_parts();
        let mut text = Vec::new();
        let frames = poll_fn(|cx| {
            while let Some(frame) = ready!(Pin::new(&mut body).poll_frame(cx)) {
                let data = frame.expect("a body from memory").into_data();
                text.extend_from_slice(&data.expect("a body without trailers"));
            }
            Poll::Ready(())
        });
        frames.now_or_never().expect("all of it is there");
        let kind = head.headers[header::CONTENT_TYPE].to_str().expect("text");
        let text = String::from_utf8(text).expect("text");
        (head.status.as_u16(), kind.to_owned(), text)
    }

    fn plain(code: u16, text: &str) -> (u16, String, String) {
        (
            code,
            "text/plain; charset=utf-8".to_owned(),
            text.to_owned(),
        )
    }

    #[test]
    fn another_method_than_get_is_an_error_whatever_the_health() {
        let (context, _receiver) = member();
        for method in [Method::POST, Method::HEAD] {
            let request = request(method, "/health");
            let response = serve(&context, false, &request).now_or_never();
            let response = response.expect("a response at once");
            assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED);
            assert_eq!(response.headers()[header::ALLOW], "GET");
        }
        let request = request(Method::GET, "/health");
        assert!(serve(&context, false, &request).now_or_never().is_none());
    }

    #[test]
    fn a_full_store_is_unhealthy_unless_that_is_excluded() {
        let mut published = Published::at_start(Store::new().view(), 0);
        published.leader = Some(1);
        published.cluster.alarms.push(Alarm {
            member_id: 1,
            kind: AlarmType::Nospace.into(),
            ..Alarm::default()
        });
        let (context, _receiver) = member_with(published);
        let response = read(serve(&context, false, &request(Method::GET, "/health")));
        let reason = "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n";
        assert_eq!(response, plain(503, reason));
        let request = request(Method::GET, "/health?exclude=NOSPACE");
        assert!(serve(&context, false, &request).now_or_never().is_none());
    }

    #[test]
    fn the_reason_of_a_failed_read_is_the_error_that_clients_get() {
        let (context, receiver) = member();
        drop(receiver);
        let result = read_a_key(&context, false).now_or_never();
        let result = result.expect("a result at once");
        assert_eq!(result, Err("etcdserver: server stopped".to_owned()));
    }

    #[test]
    fn other_paths_are_not_found() {
        let (context, _receiver) = member();
        for path in ["/", "/healthy", "/health/", "/versions", "/v3/kv"] {
            for method in [Method::GET, Method::POST] {
                let request = request(method, path);
                let not_found = plain(404, "404 page not found\n");
                assert_eq!(read(serve(&context, false, &request)), not_found, "{path}");
            }
        }
        let version = request(Method::GET, "/version");
        let not_found = plain(404, "404 page not found\n");
        assert_eq!(read(serve(&context, false, &version)), not_found);
    }

    #[test]
    fn a_member_without_a_leader_is_healthy_only_for_serializable_reads() {
        let (context, _receiver) = leaderless_member();
        let unhealthy = plain(
            503,
            "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n",
        );
        let healthy = plain(200, r#"{"health":"true","reason":""}"#);
        for (path, expected) in [
            ("/health", &unhealthy),
            ("/health?serializable=false", &unhealthy),
            ("/health?exclude=NOSPACE", &unhealthy),
            ("/health?serializable=true", &healthy),
            ("/health?exclude=NOSPACE&serializable=true", &healthy),
        ] {
            let request = request(Method::GET, path);
            assert_eq!(read(serve(&context, false, &request)), *expected, "{path}");
        }
    }

    #[test]
    fn a_member_that_leads_and_can_read_is_healthy() {
        let (context, _receiver) = member_with(Published {
            leader: Some(2),
            reads_need_no_quorum: true,
            ..Published::at_start(Store::new().view(), 0)
        });
        assert_eq!(
            read(serve(&context, false, &request(Method::GET, "/health"))),
            plain(200, r#"{"health":"true","reason":""}"#)
        );
    }
}
