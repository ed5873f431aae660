//! The `grpc-timeout` header, with which a client sets the deadline of its call.

use std::time::Duration;

use http::HeaderMap;
use tokio::time::Instant;
use tonic::Status;

use super::{metadata, status};

/// The timeout of a call, or `None` if it has none or it is malformed.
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

/// Runs a call until its deadline, if it has one.
///
/// # Errors
/// `DeadlineExceeded`, if the deadline passes first.
pub(crate) async fn with_deadline<T>(
    deadline: Option<Instant>,
    call: impl Future<Output = T>,
) -> Result<T, Status> {
    match deadline {
        None => Ok(call.await),
        Some(deadline) => tokio::select! {
            // The timeout is checked first. After a pause of the process both may be ready, and a client that has given
            // up must not get a lock.
            biased;
            () = tokio::time::sleep_until(deadline) => Err(status::deadline_exceeded()),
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
        let late = with_deadline(Some(Instant::now() + Duration::from_millis(1)), paused).await;
        assert_eq!(
            late.expect_err("too late").code(),
            tonic::Code::DeadlineExceeded
        );
        assert_eq!(
            with_deadline(None, std::future::ready(7)).await.ok(),
            Some(7)
        );
    }
}
