//! The server around the core: sockets, disk, threads and configuration. It decides nothing about data.
//!
//! | folder | what is in it | may use |
//! |---|---|---|
//! | `tooling` | what the commands in `shell/cli/` need besides the configuration | all but `server` |
//! | `server` | start and stop, the threads, the connections of clients | all |
//! | `grpc`, `http` | the services for clients | all below but `backup` |
//! | `backup` | backups by interval | `member`, `snapshot` |
//! | `cluster` | how a member finds or founds its cluster | `peers`, `member`, `disk` |
//! | `peers` | the connections from and to other members | `member`, `transport`, `tls` |
//! | `member` | the thread of the core, and the queues to and from it | `flight_recorder`, `disk`, `overload`, `auth` |
//! | `flight_recorder` | the inputs of the core in a ring of files | `disk` |
//! | `snapshot` | etcd's snapshot files, out and in | |
//! | `auth` | passwords and tokens | |
//! | `tls` | certificates and handshakes | `transport`, `disk` |
//! | `access_log` | who has read or changed which key | `overload`, `disk` |
//! | `clients` | the open connections of clients, and their drain | `overload` |
//! | `overload` | the shares of each connection and call | `transport` |
//! | `disk` | the threads of the log and of checkpoints; their files are in `shell/disk/` | |
//! | `transport` | sockets and their limits | |
//! | `metrics` | what all other parts count | |
//! | `memory` | how much memory the process may use | |
//! | `sync` | locks, channels and threads, which tests can schedule | |
//! | `config`, `logging` | flags and the configuration file; log lines | |

#![forbid(unsafe_code)]

pub mod config;
pub mod logging;
pub mod notify;
pub mod server;
pub mod signals;
pub mod tooling;
pub mod transport;

mod access_log;
mod auth;
mod background;
mod backup;
mod clients;
mod cluster;
mod disk;
mod flight_recorder;
mod grpc;
mod http;
mod member;
mod memory;
mod metrics;
mod overload;
mod peers;
mod snapshot;
mod sync;
mod tls;

pub use grpc::methods;
