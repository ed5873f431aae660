//! Ends the process by a signal.

use std::{io, process};

/// The process id of the first process of a system or of a container.
const INIT: u32 = 1;

/// Ends the process by this signal as if it had no handler, so that its parent sees the signal. The first process of a
/// system or a container exits with 0 instead, because the system ignores a signal without a handler there.
///
/// # Errors
/// If the system refuses, or if the default action of the signal does not end a process.
pub fn end_by(signal: i32) -> io::Result<()> {
    if process::id() == INIT {
        process::exit(0);
    }
    signal_hook::low_level::emulate_default_handler(signal)
}
