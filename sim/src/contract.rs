//! Checks what a member promises its caller beyond the replicated state: deadlines, limits, timers and reports.
//!
//! The log does not determine these, so the reference cannot judge them, and clients see them only through the noise of
//! the network. The monitors here see every input and output of one process at the time of its own clock, which makes
//! exact checks possible under any fault.

use std::time::Duration;

use metastore_core::config::MemberConfig;
use metastore_core::member::{Input, Member, Output, Recovered, Stop};
use metastore_core::state::published::Published;

/// Returns an error with this message unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        match $condition {
            true => {}
            false => return Err(format!($($message)+)),
        }
    };
}

mod checkpoints;
mod condition;
mod contact;
mod directories;
mod leadership;
mod pacing;
mod reports;
mod requests;
mod timers;
mod wal_stall;

/// The error says which promise the member has broken.
type Verdict = Result<(), String>;

/// What all monitors know about the current step.
struct Step<'a> {
    config: &'a MemberConfig,
    /// The time on the member's clock.
    now: Duration,
    /// The last view that the member has given out.
    published: &'a Published,
    /// Whether the input is a tick.
    is_tick: bool,
}

/// Checks one group of promises.
trait Monitor {
    /// Called before the member handles an input.
    fn input(&mut self, _step: &Step<'_>, _input: &Input) {}

    /// Called before an output is performed.
    fn output(&mut self, step: &Step<'_>, output: &Output) -> Verdict;

    /// Called after the last output of a step, unless the member has stopped.
    fn end_step(&mut self, _step: &Step<'_>, _member: &Member) -> Verdict {
        Ok(())
    }

    /// The time by which the member must wake up, and what it has to do then.
    fn deadline(&self, _step: &Step<'_>) -> Option<(Duration, &'static str)> {
        None
    }
}

/// The monitors of one process.
pub(crate) struct Contract {
    config: MemberConfig,
    now: Duration,
    is_tick: bool,
    is_stopped: bool,
    monitors: [Box<dyn Monitor>; 10],
}

impl Contract {
    /// The configuration with which the process has started.
    pub(crate) fn config(&self) -> &MemberConfig {
        &self.config
    }

    /// Takes the arguments of [`Member::new`].
    pub(crate) fn new(config: &MemberConfig, recovered: &Recovered, now: Duration) -> Self {
        Self {
            config: config.clone(),
            now,
            is_tick: false,
            is_stopped: false,
            monitors: [
                Box::new(checkpoints::Checkpoints::new(recovered)),
                Box::<condition::Condition>::default(),
                Box::<contact::Contact>::default(),
                Box::new(directories::PeerDirectories::new(recovered)),
                Box::<leadership::Leadership>::default(),
                Box::<pacing::Pacing>::default(),
                Box::<reports::Reports>::default(),
                Box::<requests::Requests>::default(),
                Box::<wal_stall::WalStall>::default(),
                Box::<timers::Timers>::default(),
            ],
        }
    }

    /// Records an input that the member is about to handle at `now` on its clock.
    pub(crate) fn input(&mut self, now: Duration, published: &Published, input: &Input) {
        self.now = now;
        self.is_tick = matches!(input, Input::Tick);
        let (step, monitors) = self.split(published);
        monitors.iter_mut().for_each(|it| it.input(&step, input));
    }

    /// Checks an output. `published` is the last view before it.
    pub(crate) fn output(&mut self, published: &Published, output: &Output) -> Verdict {
        let (step, monitors) = self.split(published);
        monitors
            .iter_mut()
            .try_for_each(|it| it.output(&step, output))?;
        self.is_stopped |= is_last(output);
        Ok(())
    }

    /// Checks that the member has done what was due, and that it asks to be woken in time for the rest.
    pub(crate) fn end_step(&mut self, member: &Member) -> Verdict {
        let (step, monitors) = self.split(member.published());
        let timeout = member.poll_timeout();
        for monitor in monitors {
            monitor.end_step(&step, member)?;
            if let Some((due, what)) = monitor.deadline(&step) {
                ensure!(
                    due >= step.now || !step.is_tick,
                    "it had to {what} {:?} ago",
                    step.now - due
                );
                ensure!(
                    timeout.is_some_and(|at| at <= due.max(step.now)),
                    "it must {what} in {:?}, but its next timeout is in {:?}",
                    due.saturating_sub(step.now),
                    timeout.map(|at| at - step.now)
                );
            }
        }
        Ok(())
    }

    /// A member that has stopped promises nothing more, so it has no monitors.
    fn split<'a>(&'a mut self, published: &'a Published) -> (Step<'a>, &'a mut [Box<dyn Monitor>]) {
        let step = Step {
            config: &self.config,
            now: self.now,
            published,
            is_tick: self.is_tick,
        };
        (
            step,
            if self.is_stopped {
                &mut []
            } else {
                &mut self.monitors
            },
        )
    }
}

/// Whether a member stops with this output.
fn is_last(output: &Output) -> bool {
    matches!(output, Output::Stop(reason) if !matches!(reason, Stop::Fenced(_)))
}
