//! A model of responses on their way from the member thread to the handlers.

use futures_util::FutureExt;

use super::*;
use crate::sync::model::{check, run_tasks};
use crate::sync::mpsc::{Sender, channel};
use crate::sync::thread;

/// A response that names its call.
fn response(number: u64) -> RequestError {
    RequestError::NotLeader {
        leader: Some(number),
    }
}

/// Abandons a call, as for a client that has left, and then waits for two in turn.
async fn handler(first: u64, calls: &Sender<(Token, u64)>) {
    let call = |number| {
        let pending = PendingCall::new(None);
        calls.send((pending.token(), number)).expect("it receives");
        pending
    };
    drop(call(first));
    for number in [first + 1, first + 2] {
        assert_eq!(call(number).await.err(), Some(response(number)));
    }
}

#[test]
fn every_handler_is_woken_and_gets_its_own_response() {
    check(1000, || {
        let queues = [ResponseQueue::default(), ResponseQueue::default()];
        let (calls, received) = channel();
        for (index, firsts) in [[10, 20], [30, 40]].into_iter().enumerate() {
            let (queue, calls) = (queues[index].clone(), calls.clone());
            thread::spawn(move || {
                let dispatching = dispatch_responses(index, queue).boxed_local();
                run_tasks([dispatching], firsts.map(|first| handler(first, &calls)));
                assert_eq!(PENDING.with_borrow(|pending| pending.slots.len()), 0);
            });
        }
        drop(calls);
        for (token, number) in received {
            queues[token.thread()].push(&mut vec![(token, Err(response(number)))]);
        }
    });
}
