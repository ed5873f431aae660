//! Reads the resource use of this process into the `process_` metrics.
//!
//! The collector of prometheus 0.14.0 rounds CPU time down to whole seconds. An idle member needs minutes to use one
//! second, so a chart of its CPU use would show only zeros and spikes. etcd reports fractions of a second.

use std::fs;

use rustix::process::{Resource, getrlimit};
use rustix::time::{ClockId, clock_gettime};

use super::{
    CPU_SECONDS, FDS_LIMIT, FDS_USED, MAX_FDS, OPEN_FDS, RESIDENT_BYTES, THREADS, VIRTUAL_BYTES,
};

/// Updates the metrics. Calls must not overlap. A metric that the system does not report keeps its value.
pub(crate) fn read_process() {
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let seconds = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
    CPU_SECONDS.inc_by((seconds - CPU_SECONDS.get()).max(0.0));

    let limit = getrlimit(Resource::Nofile).current;
    let limit = limit.map_or(i64::MAX, u64::cast_signed);
    FDS_LIMIT.set(limit);
    MAX_FDS.set(limit);
    if let Ok(open) = fs::read_dir("/proc/self/fd").or_else(|_| fs::read_dir("/dev/fd")) {
        let count = open.count() as i64;
        FDS_USED.set(count);
        OPEN_FDS.set(count);
    }

    // The file begins with the name of the process, which need not be valid UTF-8.
    let status = fs::read("/proc/self/status").unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    for (gauge, field, unit) in [
        (&RESIDENT_BYTES, "VmRSS:", 1024),
        (&VIRTUAL_BYTES, "VmSize:", 1024),
        (&THREADS, "Threads:", 1),
    ] {
        if let Some(number) = number_of(field, &status) {
            gauge.set(number * unit);
        }
    }
}

/// Parses a line such as `VmRSS:     26412 kB`.
fn number_of(field: &str, status: &str) -> Option<i64> {
    let rest = status.lines().find_map(|it| it.strip_prefix(field))?;
    rest.split_whitespace().next()?.parse().ok()
}
