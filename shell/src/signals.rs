//! Terminates the process with a signal.

use std::{io, process};

/// The process id of the first process of a system or of a container.
const INIT: u32 = 1;

/// Terminates the process as if it had no handler for this signal, so that the parent sees the signal. PID 1 of a
/// system or container exits with 0 instead, because the kernel ignores unhandled signals for it.
///
/// # Errors
/// Fails if the signal cannot be raised, or if its default action does not terminate a process.
pub fn end_by(signal: i32) -> io::Result<()> {
    if process::id() == INIT {
        process::exit(0);
    }
    signal_hook::low_level::emulate_default_handler(signal)
}
