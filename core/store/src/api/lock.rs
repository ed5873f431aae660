//! What a member is told about Lock and Campaign calls, and what it answers.

use crate::api::command::Command;
use crate::api::response::CommandResponse;

/// Begins a Lock or Campaign call by putting the key of a lease into the queue of a name.
///
/// The response may come after the request timeout, because the member waits until it knows whether the key was written.
/// An error ends the call. In every other case the caller must end it with
/// `Input::LockCallEnded`, which it may do before the response.
#[derive(Debug, Clone)]
pub struct LockRequest {
    /// The id of the call. The caller chooses it, and does not use it again while this process runs.
    pub call: u64,
    /// The name of the lock or election.
    pub name: Vec<u8>,
    /// The lease of the key.
    pub lease: i64,
    /// The value that the key gets if it exists already. With `None` it keeps its value.
    pub value: Option<Vec<u8>>,
    /// The transaction of [`create_key`](crate::state::concurrency::create_key), with the client as its caller.
    pub create: Command,
}

/// The response to a [`LockRequest`].
#[derive(Debug)]
pub struct LockResponse {
    /// The response to [`LockRequest::create`], which has either created the key or read it.
    pub created: CommandResponse,
    /// If the key existed already, the transaction that wrote it again and its response.
    pub rewrite: Option<(Command, CommandResponse)>,
}

/// How a Lock or Campaign call ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockCallEnd {
    /// The client is told that it owns the lock or leads the election.
    Acquired,
    /// The client left or got an error before the call had seen the position of its key.
    Abandoned,
    /// The client left or got an error after the call had seen an older key in the queue.
    AbandonedWhileWaiting,
}
