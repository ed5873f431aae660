//! A member has a timeout for everything that it does without an input. A tick before its timeout therefore finds
//! nothing to do. Without this check, the steady heartbeats would hide a missing timer.

use std::time::Duration;

use metastore_core::api::error::RequestError;
use metastore_core::member::{Member, Output};
use metastore_core::raft::MessageKind;

use super::{Monitor, Step, Verdict};

/// A member may round a timeout up by this much, as it does to expire many leases together.
const SLACK: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Timers {
    timeout: Option<Duration>,
}

impl Monitor for Timers {
    fn output(&mut self, step: &Step<'_>, output: &Output) -> Verdict {
        if !step.is_tick || self.timeout.is_some_and(|at| at <= step.now + SLACK) {
            return Ok(());
        }
        if waits_for_heartbeat(step, output) {
            self.timeout = Some(step.now);
            return Ok(());
        }
        let what = match output {
            Output::Send { to, message } => format!("send m{to} {message:?}"),
            Output::Response { result, .. } => {
                format!("answer a request (error: {:?})", result.as_ref().err())
            }
            Output::Publish(_) => "publish a view".into(),
            Output::Disk(_) => "write to its disk".into(),
            _ => "make a report".into(),
        };
        Err(format!("it had to {what}, but no timeout was due"))
    }

    fn end_step(&mut self, _: &Step<'_>, member: &Member) -> Verdict {
        self.timeout = member.poll_timeout();
        Ok(())
    }
}

/// Three decisions have no timer of their own, because they arise only while heartbeats wake the member: to hand over, to
/// give up a lock request that was lost, and to ask who is at a silent address. Another monitor checks the timers for the deadlines of requests.
fn waits_for_heartbeat(step: &Step<'_>, output: &Output) -> bool {
    match output {
        Output::Send { message, .. } => message.kind() == MessageKind::Transfer,
        Output::Response { result, .. } => matches!(result, Err(RequestError::TimedOut)),
        Output::Ask { .. } => step.published.leader.is_some(),
        _ => false,
    }
}
