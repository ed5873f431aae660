//! Applies the member's condition to the connections of clients, and notices a member thread that has stopped stepping.

use std::time::Duration;

use metastore_core::api::condition::{ClientPolicy, Condition};
use tokio::time::{Instant, timeout_at};

use crate::admission::Context;
use crate::clients::Clients;
use crate::metrics;
use crate::transport::shutdown::PassedStreams;

/// How often streams are passed on, and the member thread is checked. A client that has no other endpoint comes back each time.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs for as long as the server does.
pub(super) async fn run(context: Context, clients: Clients) {
    let (member, timeout) = (&context.member, context.limits.request_timeout);
    let (mut before, mut next_check) = (Condition::default(), Instant::now());
    // These times are sums of intervals, because the clock also runs while the whole process is paused.
    let (mut receive_count, mut silent_for, mut passing_for) = (0, Duration::ZERO, Duration::ZERO);
    loop {
        let condition = member.condition();
        clients.set_closed(condition);
        report(before, condition);
        let begins =
            before.clients == ClientPolicy::Serve && condition.clients == ClientPolicy::PassOn;
        before = condition;
        // A condition that comes and goes must not end the streams more often.
        if next_check <= Instant::now() || begins && passing_for.is_zero() {
            next_check = Instant::now() + INTERVAL;
            let count = member.receive_count();
            let is_silent = std::mem::replace(&mut receive_count, count) == count;
            silent_for = (silent_for + INTERVAL) * u32::from(is_silent);
            member.set_stuck_for(silent_for * u32::from(silent_for >= timeout));
            passing_for = (passing_for + INTERVAL) * u32::from(member.passes_calls_on());
            member.set_passing_for(passing_for);
            if !passing_for.is_zero() {
                clients.pass_streams_on(PassedStreams {
                    renewals: member.passes_renewals_on(),
                    // Their clients log in first, and give the watch up if that fails, as it does without a quorum.
                    watches_with_tokens: passing_for >= timeout && !condition.is_cut_off,
                });
            }
        }
        // Both results mean that there is something to do.
        let _ = timeout_at(next_check, member.wait_for_condition(|it| it != condition)).await;
    }
}

fn report(before: Condition, now: Condition) {
    metrics::IS_CLOSED.set(now.is_closed().into());
    let reason = now.reason().map(|it| format!("this member {it}"));
    match now.clients {
        same if same == before.clients => {}
        ClientPolicy::Serve => tracing::info!("this member takes all clients again"),
        ClientPolicy::PassOn => {
            tracing::warn!(
                reason,
                "sending etcd's Go clients on to their other endpoints"
            )
        }
        ClientPolicy::Close => {
            tracing::warn!(
                reason,
                "closing the connections of clients, so that they use other members"
            )
        }
    }
}
