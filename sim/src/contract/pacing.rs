//! A member pauses before it repeats a request to a peer, and splits what it forwards into messages of the configured
//! size.

use std::collections::BTreeMap;
use std::time::Duration;

use metastore_core::member::Output;
use metastore_core::raft::MessageKind::{
    self, LeadershipCheck, LeaseRequests, Proposals, ReadIndexRequest,
};

use super::{Monitor, Step, Verdict};

/// The shortest pause before a request is repeated for the same leader.
const PAUSES_MIN: [(MessageKind, Duration); 4] = [
    (Proposals, Duration::from_millis(5)),
    (LeaseRequests, Duration::from_millis(20)),
    (LeadershipCheck, Duration::from_millis(20)),
    (ReadIndexRequest, Duration::from_millis(50)),
];
/// Older messages are forgotten.
const REMEMBERED: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Pacing {
    /// When a request was last sent under the current leader, by row of [`PAUSES_MIN`], receiver and number.
    sent: BTreeMap<(usize, u64, u64), Duration>,
}

impl Monitor for Pacing {
    fn output(&mut self, step: &Step<'_>, output: &Output) -> Verdict {
        let Step {
            config,
            now,
            published,
            ..
        } = *step;
        match output {
            Output::Publish(new)
                if (new.term, new.leader) != (published.term, published.leader) =>
            {
                *self = Self::default()
            }
            Output::Send { to, message } => {
                let (parts, row) = (
                    message.parts(),
                    PAUSES_MIN.iter().position(|it| it.0 == message.kind()),
                );
                let bytes: usize = parts.iter().rev().skip(1).map(|it| it.1).sum();
                ensure!(
                    bytes < config.limits.message_bytes,
                    "it adds to a message that already has {bytes} bytes: {message:?}"
                );
                let Some(row) = row else { return Ok(()) };
                let leader = if message.kind() == LeadershipCheck {
                    config.id
                } else {
                    *to
                };
                ensure!(
                    published.leader == Some(leader),
                    "it sends m{to} {message:?}, but its leader is {:?}",
                    published.leader
                );
                self.sent.retain(|_, at| *at + REMEMBERED > now);
                for (number, _) in parts {
                    let pause = self.sent.insert((row, *to, number), now).map(|at| now - at);
                    ensure!(
                        pause.is_none_or(|it| it >= PAUSES_MIN[row].1.min(config.heartbeat)),
                        "it repeats a request to m{to} after {pause:?}: {message:?}"
                    );
                }
            }
            _ => {}
        }
        Ok(())
    }
}
