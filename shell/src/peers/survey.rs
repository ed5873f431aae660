//! Makes the calls of a running member's survey, and passes their results to the core.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use metastore_core::member::Input;
use tokio::task::spawn_local;

use super::{Dialer, join};
use crate::member::outbound_queue::SurveyRound;
use crate::member::queue::CallQueue;

/// The calls to one URL at a time. They overlap, so that a repaired network is used before TCP's backoff has ended.
const CALLS_MAX: usize = 4;

/// The calls in progress. Each holds a clone of the counter of its URL.
#[derive(Default)]
pub(super) struct Calls(BTreeMap<String, Rc<()>>);

impl Calls {
    pub(super) fn start(
        &mut self,
        (round, urls, question): SurveyRound,
        dialer: &Dialer,
        member: &CallQueue,
    ) {
        self.0.retain(|_, counter| Rc::strong_count(counter) > 1);
        // An answer can stop this member, so it must come from a process that could be a member.
        let dialer = Dialer {
            checks_names: true,
            ..dialer.clone()
        };
        for url in urls {
            let counter = self.0.entry(url.clone()).or_default();
            if Rc::strong_count(counter) > CALLS_MAX {
                continue;
            }
            let (counted, question) = (Rc::clone(counter), Arc::clone(&question));
            let (dialer, member) = (dialer.clone(), member.clone());
            spawn_local(async move {
                let answer = join::ask_anybody(&url, &question, &dialer).await;
                drop(counted);
                let answer = answer.map(Box::new);
                member.report(Input::Answer { round, url, answer });
            });
        }
    }
}
