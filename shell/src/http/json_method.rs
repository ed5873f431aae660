//! Offers the gateway's translation between JSON and protobuf to `metastore console`.

use bytes::Bytes;
use tonic::Status;

use super::json_input::transcode;
use super::json_output::JsonWriter;
use crate::rpc::methods::{self, Method};
use crate::rpc::request_body::PREFIX_BYTES;

/// A method of the JSON gateway.
pub struct JsonMethod(&'static Method);

impl JsonMethod {
    /// Finds a method by its path after `/v3/`.
    pub fn find(path: &str) -> Option<Self> {
        methods::find_json(path).map(Self)
    }

    /// Encodes a request as protobuf.
    ///
    /// # Errors
    /// `InvalidArgument` if the JSON is not a request of this method.
    pub fn encode(&self, json: &[u8]) -> Result<Bytes, Status> {
        Ok(transcode(json, &self.0.details().descriptor.input())?.split_off(PREFIX_BYTES))
    }

    /// Writes a response of this release as JSON.
    pub fn decode(&self, response: Bytes) -> String {
        JsonWriter::new(Box::new(response), self.0.details().descriptor.output()).piece(usize::MAX)
    }
}
