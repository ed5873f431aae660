//! The reference model: what the store must respond, written as simply as possible. It shares no code with the core.
//!
//! - [`Model`] is a whole store. The core's tests and the fuzz targets send each request to both, and compare.
//! - [`Transaction`] and [`RangeResult`] run one request on given [`Keys`]. The model is built from them. The checkers
//!   use them with the revisions that a cluster has shown.
//! - [`validate`] says which requests are invalid.
//! - [`watch`] says what watchers must receive.

#![forbid(unsafe_code)]

mod compare;
mod error;
mod keys;
mod range;
mod store;
mod transaction;
pub mod validate;
pub mod watch;

pub use error::Error;
pub use keys::{Key, KeyChange, Keys, at_or_after, record_after_put};
pub use range::RangeResult;
pub use store::Model;
pub use transaction::Transaction;

use metastore_proto::etcdserverpb::ResponseHeader;

fn header(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}
