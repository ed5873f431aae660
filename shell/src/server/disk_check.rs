//! Gathers the evidence that a member's files exist and that its disks work, and reports faults to the member.
//!
//! The thread `disk-probe` touches the disks, and may hang. The thread `disk-check` keeps the time.

mod probe;

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use metastore_core::api::trouble::{Disk, Trouble};
use metastore_core::member::Input;

pub(super) use self::probe::Probe;
use crate::background;
use crate::member::handle::MemberHandle;

/// The pause between two checks.
const PAUSE: Duration = Duration::from_secs(2);

/// A disk hangs if its check takes so many ticks. A process that was suspended has missed only one.
const TICK: Duration = Duration::from_secs(1);
const HUNG_TICKS: usize = 5;

/// What the probe is doing.
enum Event {
    Checks(Disk),
    Found(Option<Trouble>),
}

/// Starts both threads, which exit when the result is dropped.
pub(super) fn spawn(member: MemberHandle, mut probe: Probe) -> io::Result<Sender<()>> {
    let ((running, stopped), (events, received)) = (channel(), channel());
    let prober = member.clone();
    background::spawn("disk-probe", move || {
        // The first check comes at once, because a leader promotes a learner that has reported no trouble for a second.
        let mut pause = Duration::ZERO;
        while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
            pause = PAUSE;
            let faults = [Disk::Data, Disk::Wal].map(|disk| {
                let _ = events.send(Event::Checks(disk));
                probe.check(disk, &prober)
            });
            let faults = faults.into_iter().flatten();
            let _ = events.send(Event::Found(faults.min_by_key(|it| urgency(*it))));
        }
    })?;
    background::spawn("disk-check", move || watch(&member, &received))?;
    Ok(running)
}

/// The lowest comes first.
fn urgency(trouble: Trouble) -> u8 {
    match trouble {
        Trouble::Missing(_) => 0,
        Trouble::Full(_) => 1,
        _ => 2,
    }
}

/// Reports each change of the fault.
fn watch(member: &MemberHandle, events: &Receiver<Event>) {
    let (mut checked, mut ticks, mut reported) = (None, 0, None);
    loop {
        let event = match checked {
            Some(_) => events.recv_timeout(TICK),
            None => events.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        let mut fault = reported;
        match event {
            Ok(Event::Checks(disk)) => (checked, ticks) = (Some(disk), 0),
            Ok(Event::Found(found)) => (checked, fault) = (None, found),
            Err(RecvTimeoutError::Timeout) => ticks += 1,
            Err(RecvTimeoutError::Disconnected) => return,
        }
        // A hang is no evidence that files are back.
        if ticks >= HUNG_TICKS && !matches!(fault, Some(Trouble::Missing(_))) {
            fault = checked.map(Trouble::Hangs).or(fault);
        }
        if std::mem::replace(&mut reported, fault) != fault {
            member.report(Input::DiskFault(fault));
        }
    }
}
