//! The memory allocator, and the calls that make it use less memory.
//!
//! mimalloc asks for huge pages. They make a large store faster, but add 27 MiB to an empty one. So a server begins without
//! them, and allows them once it has grown, for as long as it is busy.

use std::alloc::{GlobalAlloc, Layout};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use libmimalloc_sys as mi;

/// mimalloc as a global allocator.
///
/// The `mimalloc` crate 0.1 always calls the aligned functions. Those may add the alignment to the size, which moves a
/// block of 190 bytes from the size class of 192 to that of 224.
pub struct Allocator;

/// Every block of mimalloc has this alignment.
const NATURAL_ALIGNMENT: usize = 8;

// SAFETY: mimalloc's functions have the contracts of C's, and the plain ones are used only if their alignment is enough.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: an alignment is a power of two.
        unsafe {
            match layout.align() {
                ..=NATURAL_ALIGNMENT => mi::mi_malloc(layout.size()).cast(),
                alignment => mi::mi_malloc_aligned(layout.size(), alignment).cast(),
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: an alignment is a power of two.
        unsafe {
            match layout.align() {
                ..=NATURAL_ALIGNMENT => mi::mi_zalloc(layout.size()).cast(),
                alignment => mi::mi_zalloc_aligned(layout.size(), alignment).cast(),
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller has the block from this allocator.
        unsafe {
            match layout.align() {
                ..=NATURAL_ALIGNMENT => mi::mi_realloc(block.cast(), size).cast(),
                alignment => mi::mi_realloc_aligned(block.cast(), size, alignment).cast(),
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, _: Layout) {
        // SAFETY: the caller has the block from this allocator.
        unsafe { mi::mi_free(block.cast()) }
    }
}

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
    unsafe { mi::mi_collect(true) }
}
