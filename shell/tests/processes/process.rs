//! One server process: its start and stop, its limits, and its connections.

mod bounds;
mod cost;
mod determinism;
mod footprint;
mod idle_connections;
mod memory_limit;
mod open_files;
mod start_and_stop;
mod start_errors;
mod unix_sockets;
