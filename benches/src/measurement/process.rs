//! Reads the CPU time and memory use of processes, and sends signals to them.

use std::io;
use std::iter::Sum;
use std::time::Duration;

use rustix::process::{Pid, Signal};
use rustix::time::ClockId;

/// Resources that a process uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// User and system time of all threads so far.
    pub(crate) cpu: Duration,
    /// Resident memory, bytes.
    pub(crate) rss_bytes: u64,
    /// Resident memory that is not backed by files, bytes.
    pub(crate) anonymous_bytes: u64,
    /// Peak resident memory, bytes.
    pub(crate) rss_peak_bytes: u64,
}

impl Sum for Usage {
    /// The sum over several processes. Their peaks are added even if they were at different times.
    fn sum<I: Iterator<Item = Self>>(usages: I) -> Self {
        usages.fold(Self::default(), |sum, usage| Self {
            cpu: sum.cpu + usage.cpu,
            rss_bytes: sum.rss_bytes + usage.rss_bytes,
            anonymous_bytes: sum.anonymous_bytes + usage.anonymous_bytes,
            rss_peak_bytes: sum.rss_peak_bytes + usage.rss_peak_bytes,
        })
    }
}

/// Reads the resources that the process `pid` uses.
pub(crate) fn usage(pid: u32) -> io::Result<Usage> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let malformed = || {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("/proc/{pid}: not as expected"),
        )
    };
    Ok(Usage {
        cpu: cpu_time(pid)?,
        rss_bytes: memory_bytes(&status, "VmRSS:").ok_or_else(malformed)?,
        anonymous_bytes: memory_bytes(&status, "RssAnon:").ok_or_else(malformed)?,
        rss_peak_bytes: memory_bytes(&status, "VmHWM:").ok_or_else(malformed)?,
    })
}

/// Processor time of the calling thread, in nanoseconds.
pub(crate) fn own_cpu() -> Duration {
    let time = rustix::time::clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(time).expect("processor time is not negative")
}

/// Runs the current thread with `SCHED_BATCH` until this is dropped: it does not preempt other threads when it wakes
/// up.
///
/// Server and load generator share the processors. With this policy the load generator does not interrupt the server,
/// and reads responses in batches. Do not start a server meanwhile: it would inherit the policy.
pub(crate) struct BatchScheduling(());

impl BatchScheduling {
    pub(crate) fn begin() -> io::Result<Self> {
        schedule_as(libc::SCHED_BATCH)?;
        Ok(Self(()))
    }
}

impl Drop for BatchScheduling {
    fn drop(&mut self) {
        schedule_as(libc::SCHED_OTHER).expect("a thread may always return to the default policy");
    }
}

fn schedule_as(policy: i32) -> io::Result<()> {
    let priority = libc::sched_param { sched_priority: 0 };
    // SAFETY: the parameter is a whole structure that outlives the call, which only reads it.
    match unsafe { libc::sched_setscheduler(0, policy, &raw const priority) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Sends SIGTERM to the process, or SIGKILL with `force`.
pub(crate) fn end(pid: u32, force: bool) -> io::Result<()> {
    let signal = if force { Signal::KILL } else { Signal::TERM };
    let pid = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .expect("a process has a positive number");
    Ok(rustix::process::kill_process(pid, signal)?)
}

/// `/proc` counts only whole clock ticks, which is too coarse for an idle server.
fn cpu_time(pid: u32) -> io::Result<Duration> {
    let (mut clock, mut time) = (
        0,
        libc::timespec {
            tv_sec: 0,
            tv_nsec: 0,
        },
    );
    // SAFETY: each call writes only to the variable that it is given.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid.cast_signed(), &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    let time = Duration::from_secs(time.tv_sec.unsigned_abs())
        + Duration::from_nanos(time.tv_nsec.unsigned_abs());
    is_read
        .then_some(time)
        .ok_or_else(|| io::Error::other(format!("process {pid} has ended")))
}

fn memory_bytes(status: &str, field: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    let kibibytes = line.trim().strip_suffix("kB")?.trim();
    Some(kibibytes.parse::<u64>().ok()? * 1024)
}

#[cfg(test)]
mod tests {
    use super::{BatchScheduling, memory_bytes, own_cpu, usage};

    #[test]
    fn memory_is_read_in_bytes() {
        let status = "Name:\ta\nVmHWM:\t    2048 kB\nVmRSS:\t    1024 kB\n";
        assert_eq!(memory_bytes(status, "VmRSS:"), Some(1 << 20));
        assert_eq!(memory_bytes(status, "RssAnon:"), None);
    }

    #[test]
    fn this_process_uses_memory_and_its_peak_is_no_less() {
        let usage = usage(std::process::id()).expect("this process is there");
        assert!(usage.rss_bytes > 0 && usage.rss_peak_bytes >= usage.rss_bytes);
        assert!(!usage.cpu.is_zero());
        assert!(usage.anonymous_bytes < usage.rss_bytes);
    }

    #[test]
    fn batch_scheduling_ends_with_its_guard() {
        let policy = || {
            let stat =
                std::fs::read_to_string("/proc/thread-self/stat").expect("this thread is there");
            let after_name = stat.rsplit_once(')').expect("a stat has a name").1;
            after_name
                .split_whitespace()
                .nth(38)
                .expect("a stat has a policy")
                .parse::<i32>()
        };
        let batch = BatchScheduling::begin().expect("the policy needs no privilege");
        assert_eq!(policy(), Ok(libc::SCHED_BATCH));
        drop(batch);
        assert_eq!(policy(), Ok(libc::SCHED_OTHER));
    }

    #[test]
    fn own_processor_time_grows_with_work() {
        let before = own_cpu();
        let sum = (0..1_000_000_u64).fold(0, |sum, it| std::hint::black_box(sum ^ it));
        assert!(own_cpu() > before, "the work was not for nothing: {sum}");
    }
}
