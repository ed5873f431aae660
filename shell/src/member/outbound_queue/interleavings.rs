//! A model of the member thread, the thread of the peer connections, and the thread that stops it.

use super::*;
use crate::sync::model::{block_on, check};
use crate::sync::mpsc::channel;
use crate::sync::thread;

fn messages(to: &[u64]) -> Vec<OutboundMessage> {
    let message = |&to| OutboundMessage {
        to,
        message: PeerMessage::decode(&[1, 1, 4]).expect("a reply"),
    };
    to.iter().map(message).collect()
}

#[test]
fn messages_members_and_the_end_each_wake_the_thread_and_messages_keep_their_order() {
    check(1000, || {
        let queue = OutboundQueue::default();
        let (taking, (taken, sent)) = (queue.clone(), channel());
        let peers = thread::spawn(move || {
            while let Some(batch) = block_on(taking.take()) {
                let members = batch.members.map(|_| None);
                let messages = batch.messages.iter().map(|it| Some(it.to));
                for item in members.into_iter().chain(messages) {
                    taken.send(item).expect("it receives");
                }
            }
        });
        queue.push(&mut messages(&[1, 2]));
        queue.push(&mut messages(&[3]));
        for to in 1..=3 {
            assert_eq!(sent.recv(), Ok(Some(to)));
        }
        queue.set_members(Arc::new([]));
        assert_eq!(sent.recv(), Ok(None));
        queue.close();
        peers.join().expect("no panic");
        assert!(sent.recv().is_err(), "nothing comes twice");
    });
}
