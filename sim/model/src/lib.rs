//! The reference model, which defines the responses that the store must give. It is written as simply as possible, and
//! shares no code with the core.
//!
//! - [`Model`] is a whole store. The core's tests and the fuzz targets send each request to both the model and the real
//!   store, and compare the results.
//! - [`Transaction`] and [`RangeResult`] run one request on given [`Keys`]. The model is built from them, and the
//!   checkers apply them to the revisions that a cluster has published.
//! - [`validate`] defines which requests are invalid.
//! - [`watch`] defines what watchers must receive.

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
pub use keys::{Key, KeyChange, Keys, at_or_after, in_range, record_after_put};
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
