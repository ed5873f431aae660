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

    let numbers = metastore_allocator::process_status(["VmRSS:", "VmSize:", "Threads:"]);
    let gauges = [
        (&RESIDENT_BYTES, 1024),
        (&VIRTUAL_BYTES, 1024),
        (&THREADS, 1),
    ];
    for ((gauge, unit), number) in gauges.into_iter().zip(numbers) {
        if let Some(number) = number {
            gauge.set(number.cast_signed() * unit);
        }
    }
}
