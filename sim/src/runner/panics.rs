//! Turns a panic into a failure that says which member panicked, what it was doing, and which fields differed.

use std::sync::Mutex;
use std::time::Duration;

use metastore_checkers::Failure;
use metastore_core::member::Input;

use crate::cluster::Cluster;
use crate::reference::describe_request;
use crate::reference::difference::{brief, in_assertion};
use crate::runner::trace::now;

/// The time and the message of the first panic.
static FIRST: Mutex<Option<(Duration, String)>> = Mutex::new(None);

/// What a member is doing.
pub(crate) struct Activity {
    member: u64,
    what: &'static str,
    /// The input, if a story is being collected.
    input: Option<String>,
}

/// Ends an activity when it is dropped, unless a panic drops it.
pub(crate) struct ActivityGuard<'a>(&'a Cluster);

/// Notes what a member is doing. The guard must not be held across an `await`.
pub(crate) fn enter<'a>(
    cluster: &'a Cluster,
    member: u64,
    what: &'static str,
) -> ActivityGuard<'a> {
    cluster.activity.replace(Some(Activity {
        member,
        what,
        input: None,
    }));
    ActivityGuard(cluster)
}

impl ActivityGuard<'_> {
    /// Adds an input to the activity, if a story is being collected.
    pub(crate) fn describe(&self, input: &Input) {
        if self.0.trace.has_story()
            && let Some(activity) = self.0.activity.borrow_mut().as_mut()
        {
            activity.input = Some(match input {
                Input::Requests(requests) => {
                    let requests = requests.iter().map(|(_, it)| describe_request(it));
                    requests.collect::<Vec<_>>().join(", ")
                }
                other => brief(other),
            });
        }
    }
}

impl Drop for ActivityGuard<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.0.activity.take();
        }
    }
}

/// Keeps the first panic instead of printing it.
pub(super) fn keep_first() {
    std::panic::set_hook(Box::new(|panic| {
        if let Ok(mut first) = FIRST.lock() {
            first.get_or_insert_with(|| (now(), panic.to_string()));
        }
    }));
}

/// The time and the result of a run that has panicked. A check that failed just before is closer to the cause.
pub(super) fn verdict(cluster: &Cluster) -> (Duration, Result<(), Failure>) {
    let first = FIRST.lock().ok().and_then(|it| it.clone());
    let (time, message) = first.expect("the hook keeps the message of every panic");
    let earlier = cluster.failures.take_all().into_iter().next();
    let mut lines = match in_assertion(&message) {
        Some(fields) => vec![
            message
                .split("\n  left: ")
                .next()
                .unwrap_or_default()
                .into(),
            fields,
        ],
        None => vec![message],
    };
    if let Some(Activity {
        member,
        what,
        input,
    }) = cluster.activity.take()
    {
        lines.insert(
            0,
            format!(
                "m{member} {what}{}",
                input.map_or(String::new(), |it| format!(" ({it})"))
            ),
        );
        if let Some(process) = cluster.process(member) {
            let (reference, applied) = (
                cluster.reference.borrow(),
                process.published.borrow().applied,
            );
            lines.push(format!("its last view is at entry {applied}"));
            lines.extend(
                (applied + 1..reference.next_index())
                    .take(3)
                    .map(|it| reference.describe(it)),
            );
            lines.extend(process.observed.borrow().unfinished());
        }
    }
    (
        time,
        Err(earlier.unwrap_or_else(|| Failure::new("invariant", lines.join("\n")))),
    )
}
