//! The gRPC wire format: the table of methods, statuses, metadata, and the bodies of requests and responses.
//!
//! Nothing here decides whether a call may run. That is the job of `admission`.

pub(crate) mod deadline;
mod decoded_size;
pub(crate) mod direct;
pub(crate) mod large_message;
pub(crate) mod metadata;
pub mod methods;
pub(crate) mod reply;
pub(crate) mod request_body;
pub(crate) mod response_body;
pub(crate) mod status;
pub(crate) mod status_encoding;
pub(crate) mod yielding_stream;
