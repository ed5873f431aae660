//! The memory allocator, and the calls that make it use less memory.
//!
//! mimalloc asks for huge pages. They make a large store faster, but add 27 MiB to an empty one. So a server begins without
//! them, and allows them once it has grown, for as long as it is busy.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

pub use mimalloc::MiMalloc as Allocator;

/// The memory of a process, in bytes, from which huge pages are worth their waste.
pub const HUGE_PAGES_FROM_BYTES: u64 = 48 << 20;

/// Whether this crate has turned huge pages off. If the parent process has done that, they stay off.
static IS_AVOIDING: AtomicBool = AtomicBool::new(false);

/// Turns transparent huge pages off for this process and its children. Those that exist already are kept.
pub fn avoid_huge_pages() {
    #[cfg(target_os = "linux")]
    if rustix::thread::transparent_huge_pages_are_disabled() == Ok(false) {
        IS_AVOIDING.store(
            rustix::thread::disable_transparent_huge_pages(true).is_ok(),
            Relaxed,
        );
    }
}

/// Undoes [`avoid_huge_pages`].
pub fn allow_huge_pages() {
    if IS_AVOIDING.swap(false, Relaxed) {
        #[cfg(target_os = "linux")]
        let _ = rustix::thread::disable_transparent_huge_pages(false);
    }
}

/// Allows huge pages if the process has grown enough.
pub fn follow_growth() {
    let has_grown = || {
        let [kib] = process_status(["RssAnon:"]);
        kib.is_none_or(|it| it << 10 >= HUGE_PAGES_FROM_BYTES)
    };
    if IS_AVOIDING.load(Relaxed) && has_grown() {
        allow_huge_pages();
    }
}

/// The numbers in lines of `/proc/self/status` such as `VmRSS:     26412 kB`, or `None` where the system has no such line.
pub fn process_status<const N: usize>(fields: [&str; N]) -> [Option<u64>; N] {
    // The file begins with the name of the process, which need not be valid UTF-8.
    let status = std::fs::read("/proc/self/status").unwrap_or_default();
    let status = String::from_utf8_lossy(&status);
    fields.map(|field| {
        let rest = status.lines().find_map(|it| it.strip_prefix(field))?;
        rest.split_whitespace().next()?.parse().ok()
    })
}

/// Returns free pages to the system. mimalloc does that by itself only while some thread allocates.
///
/// Huge pages stay off until the next [`follow_growth`]. Otherwise Linux would take the memory again within a minute,
/// because khugepaged by default fills up every 2 MiB in which a single page is still in use.
pub fn release_free_memory() {
    avoid_huge_pages();
    // SAFETY: any thread may call this at any time, and it touches no block that is in use.
    unsafe { libmimalloc_sys::mi_collect(true) }
}
