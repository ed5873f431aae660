//! The error of a call: its kind, whether a retry can help, and the advice that the operator sees.

use std::{fmt, io};

use metastore_proto::etcdserverpb::AuthenticateRequest;
use tonic::{Code, Status};

use crate::url::Url;
use crate::{Method, Unary};

/// A call that failed. It is displayed as one line with the endpoint, the reason and, if there is any, advice.
#[derive(Debug, thiserror::Error)]
pub struct CallError {
    pub(crate) method: Method,
    pub(crate) endpoint: Url,
    pub(crate) flag_prefix: &'static str,
    pub(crate) status: Status,
}

/// The errors of the server that callers handle specially.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// The token is invalid, or older than the last change of users or roles.
    StaleToken,
    /// Auth is enabled, and the call had no user.
    NoUser,
    /// The user lacks a permission.
    PermissionDenied,
    /// A login was attempted while auth is disabled.
    AuthNotEnabled,
    /// The member is overloaded, or the user is over a rate limit.
    TooManyRequests,
    /// The member is a learner, which does not serve this method.
    Learner,
    /// The revision has been compacted.
    Compacted,
    /// The store has reached its quota.
    NoSpace,
    /// The transaction exceeds `--max-txn-ops`.
    TooManyOperations,
    /// The request exceeds `--max-request-bytes` or the gRPC message size limit.
    RequestTooLarge,
    /// The lease ID is in use.
    LeaseExists,
    /// The lease does not exist.
    LeaseNotFound,
    /// The cluster version is too old for the request.
    NotCapable,
    /// A drain was refused, because the other members have no quorum without this one.
    EndsQuorum,
    /// Any other error, including those of the connection.
    Other,
}

/// Errors are recognised by their text, because many share a code and etcd 3.5 gives some of them the code `Unknown`.
const KINDS: &[(&str, ErrorKind)] = &[
    ("invalid auth token", ErrorKind::StaleToken),
    (" is old", ErrorKind::StaleToken),
    ("user name is empty", ErrorKind::NoUser),
    ("permission denied", ErrorKind::PermissionDenied),
    ("authentication is not enabled", ErrorKind::AuthNotEnabled),
    ("too many requests", ErrorKind::TooManyRequests),
    ("for learner", ErrorKind::Learner),
    ("has been compacted", ErrorKind::Compacted),
    ("space exceeded", ErrorKind::NoSpace),
    ("too many operations", ErrorKind::TooManyOperations),
    ("request is too large", ErrorKind::RequestTooLarge),
    ("larger than max", ErrorKind::RequestTooLarge),
    ("already exists", ErrorKind::LeaseExists),
    ("lease not found", ErrorKind::LeaseNotFound),
    ("not capable", ErrorKind::NotCapable),
    ("would end the quorum", ErrorKind::EndsQuorum),
];

impl CallError {
    /// What the server reported.
    pub fn kind(&self) -> ErrorKind {
        let found = KINDS.iter().find(|it| self.message().contains(it.0));
        found.map_or(ErrorKind::Other, |it| it.1)
    }

    /// The message of the gRPC status, without the endpoint and the advice.
    pub fn message(&self) -> &str {
        self.status.message()
    }

    /// Whether a retry may succeed. If so, the failed call may have taken effect, or may still take effect.
    pub fn is_transient(&self) -> bool {
        use Code::{Cancelled, DeadlineExceeded, Internal, Unavailable, Unknown};
        match self.kind() {
            // Every change of users or roles invalidates all JWTs, even one that was issued a moment ago.
            ErrorKind::StaleToken | ErrorKind::TooManyRequests | ErrorKind::Learner => true,
            ErrorKind::NoUser | ErrorKind::PermissionDenied => false,
            _ => matches!(
                self.status.code(),
                Unavailable | DeadlineExceeded | Cancelled | Unknown | Internal
            ),
        }
    }

    /// Whether the server lacks the method, as etcd lacks those of the Admin service.
    pub fn is_unimplemented(&self) -> bool {
        self.status.code() == Code::Unimplemented
    }

    /// Whether the connection was refused, which means that nothing listens at the endpoint.
    pub fn is_refused(&self) -> bool {
        anyhow::Chain::new(&self.status)
            .filter_map(|it| it.downcast_ref::<io::Error>())
            .any(|it| it.kind() == io::ErrorKind::ConnectionRefused)
    }

    pub(crate) fn needs_login(&self) -> bool {
        use ErrorKind::{NoUser, PermissionDenied, StaleToken};
        matches!(self.kind(), StaleToken | NoUser | PermissionDenied)
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (text, flag) = (self.message(), self.flag_prefix);
        // Operators know the Admin service only through the commands, so its method names would not help them.
        if let Method::Etcd(name) = self.method {
            write!(f, "{name} call to ")?;
        }
        write!(f, "{}: ", self.endpoint)?;
        match (anyhow::Chain::new(&self.status).skip(1).last(), self.method) {
            (Some(cause), _) => write!(
                f,
                "{cause}; check the address, and for TLS also https://, {flag}cacert, {flag}cert and {flag}key"
            ),
            _ if self.needs_login() => write!(f, "{text}; use a {flag}user with the role root"),
            (_, Method::Admin(_)) if self.status.code() == Code::Unimplemented => {
                f.write_str("the server is etcd, or a MetaStore that is too old for this command")
            }
            (_, method) if method == AuthenticateRequest::METHOD && self.is_transient() => write!(
                f,
                "{text}; logging in needs a quorum, and /health shows whether the cluster has one"
            ),
            _ if self.kind() == ErrorKind::NotCapable => {
                write!(f, "{text}; upgrade all members first")
            }
            _ => f.write_str(text),
        }
    }
}
