//! The simulator. It runs whole clusters of MetaStore's core in one process, on virtual time, while checkers observe
//! them from outside.

#![forbid(unsafe_code)]

#[cfg(not(madsim))]
compile_error!(
    "the simulator needs RUSTFLAGS=\"--cfg madsim\", without which its libraries would use real time and real \
     randomness: start it with `cargo x sim`"
);

#[cfg(madsim)]
mod careless;
#[cfg(madsim)]
mod clients;
#[cfg(madsim)]
mod cluster;
#[cfg(madsim)]
mod command_line;
#[cfg(madsim)]
mod contract;
#[cfg(madsim)]
mod drills;
#[cfg(madsim)]
mod faults;
#[cfg(madsim)]
mod perf;
#[cfg(madsim)]
mod reference;
#[cfg(madsim)]
mod runner;
#[cfg(madsim)]
mod scenarios;
#[cfg(madsim)]
mod story;

/// Runs spend much of their time on memory allocation.
#[cfg(madsim)]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[cfg(madsim)]
fn main() -> std::process::ExitCode {
    command_line::main()
}

#[cfg(not(madsim))]
fn main() {}
