//! The server around the core: sockets, disk, threads and configuration. It decides nothing about data.
//!
//! | folder | what is in it | may use |
//! |---|---|---|
//! | `tooling` | what the commands in `shell/cli/` need besides the configuration | all but `server` |
//! | `server` | start and stop, the threads, the connections of clients | all |
//! | `http` | the JSON gateway, the console page, probes and `/metrics` | all below but `backup` |
//! | `dispatch` | gives an admitted call to its service | all below but `backup` |
//! | `admin` | the Admin service, behind the console and the operator commands | all below but `backup` |
//! | `services` | etcd's gRPC services, one module for each | all below but `backup` |
//! | `admission` | whether a call may run, and when | `rpc`, `member`, `auth`, `access_log`, `overload` |
//! | `rpc` | the gRPC wire format, and the table of methods | `overload`, `transport` |
//! | `cluster` | how a member finds, joins or bootstraps its cluster | `backup`, `peers`, `member`, `tls`, `transport` |
//! | `backup` | periodic backups | `member`, `snapshot`, `tls` |
//! | `peers` | the connections from and to other members | `member`, `overload`, `transport`, `tls` |
//! | `member` | the member thread, which runs the core, and the queues to and from it | `disk`, `overload`, `auth` |
//! | `snapshot` | writes and checks etcd's snapshot files | |
//! | `auth` | passwords and tokens | `overload` |
//! | `tls` | certificates and handshakes | `transport` |
//! | `access_log` | who has read or changed which key | `overload` |
//! | `clients` | the open connections of clients, and their drain | `overload` |
//! | `overload` | the budgets and permits of each connection and call | `transport` |
//! | `disk` | the WAL and checkpoint threads, and the words for their trouble; their files are in `shell/disk/` | |
//! | `transport` | sockets and their limits | |
//! | `metrics` | the Prometheus metrics of all other parts, and the log of slow calls | `traces` |
//! | `traces` | exports spans in OTLP | |
//! | `memory` | how much memory the process may use | |
//! | `sync` | locks, channels and threads, which tests can schedule | |
//! | `config`, `logging` | flags and the configuration file; log lines | |
//! | `background`, `notify`, `signals` | threads of low priority; systemd's readiness; ending by a signal | |
//!
//! Any folder may use those from `metrics` down, and the crate in `shell/disk/`.

#![forbid(unsafe_code)]

pub mod config;
pub mod logging;
pub mod notify;
pub mod server;
pub mod signals;
pub mod tooling;
pub mod transport;

mod access_log;
mod admin;
mod admission;
mod auth;
mod background;
mod backup;
mod clients;
mod cluster;
mod disk;
mod dispatch;
mod http;
mod member;
mod memory;
mod metrics;
mod overload;
mod peers;
mod rpc;
mod services;
mod snapshot;
mod sync;
mod tls;
mod traces;

pub use rpc::methods;
