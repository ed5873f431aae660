//! Requests without a reply.

use std::cell::{Cell, RefCell};

use super::*;
use crate::outbox::Outbox;
use crate::runtime::Executor;

#[test]
fn a_request_without_a_reply_times_out_and_is_removed() {
    let mut executor = Executor::new(0, Duration::ZERO);
    let outbox: SharedOutbox = Rc::new(RefCell::new(Outbox::new(0)));
    let link = PeerClient {
        heartbeats: Heartbeats::new(Duration::ZERO, Duration::ZERO),
        target: 2,
        outbox: Rc::clone(&outbox),
        timeout: Duration::from_secs(1),
        retention: SharedLogRetention::default(),
        limits: MemberLimits::default(),
    };
    let ended = Rc::new(Cell::new(false));
    let tell = Rc::clone(&ended);
    drop(executor.spawn(async move {
        let vote = VoteRequest::new(Vote::new(1, 1), None);
        tell.set(link.call(Request::Vote(vote.into())).await.is_err());
    }));
    executor.run_until_idle(Duration::ZERO);
    executor.run_until_idle(Duration::from_millis(999));
    assert!(!ended.get());
    assert_eq!(outbox.borrow().pending_calls(), 1);
    executor.run_until_idle(Duration::from_secs(1));
    assert!(ended.get());
    assert_eq!(outbox.borrow().pending_calls(), 0);
}
