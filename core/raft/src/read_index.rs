//! The read index of a leader (§6.4 of the raft dissertation).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;

use super::Raft;
use super::runtime::Executor;
use metastore_store::api::error::RequestError;

/// A read index or an error, after the number of its request.
pub type NumberedResult = (u64, Result<u64, RequestError>);

/// Appends to `results` the index that a state must reach to contain every write acknowledged before this call, in any term. The
/// index covers everything that the leader knows to be committed, and the first entry of its term. The caller must
/// confirm its leadership *afterwards* (§6.4 of the raft dissertation).
pub fn request_read_index(
    executor: &Executor,
    raft: Raft,
    number: u64,
    results: Rc<RefCell<VecDeque<NumberedResult>>>,
) {
    drop(executor.spawn(async move {
        let result = read_index(&raft).await;
        results.borrow_mut().push_back((number, result));
    }));
}

async fn read_index(raft: &Raft) -> Result<u64, RequestError> {
    // The lease proves nothing. It only avoids a round of heartbeats here: a leader without a lease waits for a regular
    // heartbeat.
    let within_lease = LinearizerOption::new(None, false);
    match raft.0.get_read_linearizer(within_lease).await {
        Ok(linearizer) => Ok(linearizer.read_log_id().index()),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
            Err(RequestError::NotLeader {
                leader: forward.leader_id,
            })
        }
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
            Err(RequestError::LeaderChanged)
        }
        Err(RaftError::Fatal(_)) => Err(RequestError::Stopped),
    }
}
