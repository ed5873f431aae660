//! The deadline that a client gives to a call which waits for other clients. Such a call has no other end, and a client
//! that is gone without a sign must not wait for a lock forever.

use std::future::Future;
use std::time::Duration;

use http::HeaderMap;
use tonic::Status;

use super::{metadata, status};

/// Calls whose response depends on what other clients do.
const BLOCKING_CALLS: [&str; 3] = [
    "/v3lockpb.Lock/Lock",
    "/v3electionpb.Election/Campaign",
    "/v3electionpb.Election/Observe",
];

/// The timeout that the client gives to this call; `None` if there is none or it cannot be parsed, and for calls that
/// end soon by themselves.
pub(super) fn requested_timeout(path: &str, headers: &HeaderMap) -> Option<Duration> {
    if !BLOCKING_CALLS.contains(&path) {
        return None;
    }
    client_timeout(headers)
}

/// The `grpc-timeout` of any call.
pub(crate) fn client_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = metadata::get(headers, "grpc-timeout")?.to_str().ok()?;
    parse(text)
}

/// A timeout as gRPC writes it: up to eight digits and the unit.
fn parse(text: &str) -> Option<Duration> {
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|it| it.is_ascii_digit()) {
        return None;
    }
    let number: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(number * 3600),
        "M" => Duration::from_secs(number * 60),
        "S" => Duration::from_secs(number),
        "m" => Duration::from_millis(number),
        "u" => Duration::from_micros(number),
        "n" => Duration::from_nanos(number),
        _ => return None,
    })
}

/// Runs a call until its timeout.
pub(crate) async fn with_timeout<T>(
    timeout: Option<Duration>,
    call: impl Future<Output = T>,
) -> Result<T, Status> {
    match timeout {
        None => Ok(call.await),
        Some(timeout) => tokio::select! {
            // The timeout is checked first. After a pause of the process both may be ready, and a client that has given
            // up must not get a lock.
            biased;
            () = tokio::time::sleep(timeout) => Err(status::deadline_exceeded()),
            result = call => Ok(result),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_up_to_eight_digits_and_a_unit() {
        let time = Duration::from_nanos;
        for (text, expected) in [
            ("1H", Some(time(3_600_000_000_000))),
            ("2M", Some(time(120_000_000_000))),
            ("3S", Some(time(3_000_000_000))),
            ("4m", Some(time(4_000_000))),
            ("5u", Some(time(5_000))),
            ("6n", Some(time(6))),
            ("99999999H", Some(Duration::from_secs(99_999_999 * 3600))),
            ("0S", Some(Duration::ZERO)),
            ("123456789S", None),
            ("", None),
            ("S", None),
            ("1", None),
            ("1s", None),
            ("+1S", None),
            ("-1S", None),
            ("1\u{b5}", None),
        ] {
            assert_eq!(parse(text), expected, "{text}");
        }
    }

    #[tokio::test(flavor = "current_thread")]
    async fn a_call_that_ends_together_with_its_timeout_has_failed() {
        let paused = async {
            std::thread::sleep(Duration::from_millis(20));
            tokio::task::yield_now().await;
            7
        };
        let late = with_timeout(Some(Duration::from_millis(1)), paused).await;
        assert_eq!(
            late.expect_err("too late").code(),
            tonic::Code::DeadlineExceeded
        );
        assert_eq!(
            with_timeout(None, std::future::ready(7)).await.ok(),
            Some(7)
        );
    }

    #[test]
    fn only_calls_that_wait_for_other_clients_have_a_timeout() {
        let mut headers = HeaderMap::new();
        headers.insert("grpc-timeout", "5S".parse().expect("a value"));
        for path in BLOCKING_CALLS {
            assert_eq!(
                requested_timeout(path, &headers),
                Some(Duration::from_secs(5))
            );
            assert_eq!(requested_timeout(path, &HeaderMap::new()), None);
        }
        assert_eq!(requested_timeout("/etcdserverpb.KV/Put", &headers), None);
    }
}
