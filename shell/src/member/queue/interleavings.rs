//! Models of the threads that call the member thread.

use std::time::Duration;

use metastore_core::api::command::{MemberAttributes, Request};
use metastore_core::api::request::ClientRequest;

use super::*;
use crate::member::pending_calls::Token;
use crate::sync::model::{check, draw};
use crate::sync::mpsc::channel;
use crate::sync::{Instant, thread};

fn proposal(number: u64) -> MemberCall {
    let command = Request::Publish(MemberAttributes::default()).into();
    MemberCall::Request(Token::from_raw(number), ClientRequest::Propose(command))
}

fn read(number: u64) -> MemberCall {
    MemberCall::Request(Token::from_raw(number), ClientRequest::ReadIndex)
}

fn number(call: &MemberCall) -> u64 {
    match call {
        MemberCall::Request(token, _) => token.raw(),
        _ => unreachable!("only requests are sent"),
    }
}

fn send_all(queue: &CallQueue, calls: [MemberCall; 2]) {
    let queue = queue.clone();
    thread::spawn(move || calls.map(|call| queue.try_send(call).expect("there is room")));
}

#[test]
fn every_call_wakes_the_receiver_that_sleeps_for_it_and_arrives_once_and_in_order() {
    use ProposalMode::{Defer, Piggyback, Wake};
    check(2000, || {
        let (queue, receiver) = new();
        send_all(&queue, [proposal(10), proposal(11)]);
        send_all(&queue, [proposal(20), read(21)]);
        send_all(&queue, [read(30), read(31)]);
        let timeout = [None, Some(Duration::from_secs(1))][draw(2)];
        let (mut received, mut reads) = (Vec::new(), 0);
        while received.len() < 6 {
            // The member thread sleeps for urgent calls only while it expects one.
            let mode = [Wake, Piggyback, Defer][if reads < 3 { draw(3) } else { 0 }];
            let began = Instant::now();
            let calls = receiver.receive(timeout, mode);
            let urgent = calls.iter().filter(|call| call.is_urgent()).count();
            let is_as_asked = match mode {
                Wake => !calls.is_empty(),
                Piggyback => urgent > 0,
                Defer => urgent > 0 && urgent == calls.len(),
            };
            assert!(is_as_asked || Some(began.elapsed()) == timeout, "{mode:?}");
            reads += urgent;
            received.extend(calls.iter().map(number));
        }
        // A read may overtake a deferred proposal, so the calls of the second sender have no order.
        let place = |number| received.iter().position(|it| *it == number);
        assert!(
            place(10) < place(11) && place(30) < place(31),
            "{received:?}"
        );
        received.sort_unstable();
        assert_eq!(received, [10, 11, 20, 21, 30, 31]);
    });
}

#[test]
fn senders_that_race_for_the_last_place_do_not_exceed_the_bound() {
    check(500, || {
        let (queue, receiver) = new();
        let senders = [1, 2, 3].map(|number| {
            let queue = queue.clone();
            thread::spawn(move || queue.push(proposal(number), 2))
        });
        let results = senders.map(|sender| sender.join().expect("no panic"));
        let errors = Vec::from_iter(results.into_iter().filter_map(Result::err));
        assert_eq!(errors, [QueueError::Full]);
        assert_eq!(receiver.receive(None, ProposalMode::Wake).len(), 2);
    });
}

#[test]
fn reading_from_members_goes_on_when_their_messages_are_taken() {
    check(500, || {
        let (queue, receiver) = new();
        let sending = queue.clone();
        let sender = thread::spawn(move || {
            [2, 3].map(|from| sending.send_messages((from, 0), Vec::new(), MESSAGE_BYTES_MAX))
        });
        let mut taken = 0;
        while taken < 2 {
            taken += receiver.receive(None, ProposalMode::Defer).len();
        }
        assert_eq!(sender.join().expect("no panic"), [Ok(()), Ok(())]);
        assert!(!queue.has_too_many_messages());
    });
}

#[test]
fn a_call_that_races_with_the_end_of_the_receiver_is_rejected_or_dropped() {
    check(500, || {
        let (queue, receiver) = new();
        thread::spawn(move || drop(receiver));
        let (done, stepped_down) = channel();
        let _ = queue.send(MemberCall::StepDown(done));
        // It would wait forever for a call that stays in the queue.
        assert!(stepped_down.recv().is_err());
    });
}
