//! The errors of requests.

use std::borrow::Cow;
use std::fmt::{self, Display};

/// The error of a request. Errors are identified by etcd's message text, as they are in clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Error(Cow<'static, str>);

impl Error {
    /// Converts an error of the real store, so that it can be compared with an error of the model.
    pub fn of(error: impl Display) -> Self {
        Self(error.to_string().into())
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

const fn error(text: &'static str) -> Error {
    Error(Cow::Borrowed(text))
}

pub(crate) const EMPTY_KEY: Error = error("etcdserver: key is not provided");
pub(crate) const KEY_NOT_FOUND: Error = error("etcdserver: key not found");
pub(crate) const VALUE_PROVIDED: Error = error("etcdserver: value is provided");
pub(crate) const LEASE_PROVIDED: Error = error("etcdserver: lease is provided");
pub(crate) const TOO_MANY_OPERATIONS: Error =
    error("etcdserver: too many operations in txn request");
pub(crate) const DUPLICATE_KEY: Error = error("etcdserver: duplicate key given in txn request");
pub(crate) const INVALID_SORT_OPTION: Error = error("etcdserver: invalid sort option");
pub(crate) const COMPACTED: Error = error("etcdserver: mvcc: required revision has been compacted");
pub(crate) const FUTURE_REVISION: Error =
    error("etcdserver: mvcc: required revision is a future revision");
pub(crate) const LEASE_NOT_FOUND: Error = error("etcdserver: requested lease not found");
pub(crate) const STREAM_SORT_UNSUPPORTED: Error =
    error("RangeStream does not support custom sort orders");
pub(crate) const STREAM_FILTER_UNSUPPORTED: Error =
    error("RangeStream does not support revision filters");
pub(crate) const LEASE_EXISTS: Error = error("etcdserver: lease already exists");
