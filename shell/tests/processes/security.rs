//! Auth and TLS.

mod anonymous;
mod denied;
mod matrix;
mod openssl;
mod permissions;
mod root_user;
pub(crate) mod tls;
mod tokens;

use metastore_test_support::json_client::{start, watch};

const NO_USER: &str = "InvalidArgument: etcdserver: user name is empty";
const BAD_TOKEN: &str = "Unauthenticated: etcdserver: invalid auth token";
const OLD_TOKEN: &str = "InvalidArgument: etcdserver: revision of auth store is old";
const DENIED: &str = "PermissionDenied: etcdserver: permission denied";
