//! One Lock or Campaign call on one member, which is told how the call ends, as it is on a server.

use std::rc::Rc;
use std::time::Duration;

use madsim::runtime::Handle;
use madsim::task::spawn_local;
use madsim::time::sleep;
use metastore_checkers::history::{Ending, Record};
use metastore_checkers::model::Op;
use metastore_core::api::lock::LockCallEnd;
use metastore_core::api::response::CommandResponse;
use metastore_core::state::concurrency::{self, LockKey};

use crate::clients::client::Client;
use crate::cluster::driver::Call;
use crate::cluster::{Cluster, Process};
use crate::runner::sometimes::Situation;

/// A call in progress. Dropping it ends the call.
pub(super) struct LockCall {
    pub(super) process: Rc<Process>,
    /// What the member is told when the call is dropped.
    pub(super) end: LockCallEnd,
    /// How late the member notices that the client has left. The client may have begun its next call by then.
    notice_delay: Duration,
    cluster: Rc<Cluster>,
    client: u64,
    id: u64,
    key: Vec<u8>,
}

impl LockCall {
    /// Campaigns through the client's member. Returns the call and its key if the key is written within `patience`.
    pub(super) async fn begin(
        client: &mut Client,
        name: &[u8],
        lease: i64,
        patience: Duration,
        notice_delay: Duration,
    ) -> Option<(Self, LockKey)> {
        let cluster = Rc::clone(&client.cluster);
        // The request is the next event, so no other call gets this number.
        let id = cluster.trace.events();
        let call = cluster.process(client.member).map(|process| Self {
            process,
            end: LockCallEnd::Abandoned,
            notice_delay,
            cluster: Rc::clone(&cluster),
            client: client.number,
            id,
            key: concurrency::key(name, lease),
        });
        let campaign = Op::Campaign {
            call: id,
            name: name.to_vec(),
            lease,
            value: client.unique_word(),
        };
        let ending = client.perform_within(campaign, patience).await;
        let (call, sometimes) = (call?, &cluster.sometimes);
        let has_left = matches!(ending, Ending::Lost) && call.process.alive.get();
        sometimes.saw_if(has_left, Situation::LockCallAbandoned);
        let Ending::Wrote(CommandResponse::Txn(response)) = ending else {
            return None;
        };
        sometimes.saw_if(!response.succeeded, Situation::LockKeyRewritten);
        Some((call, LockKey::from_response(name, lease, &response)))
    }
}

impl Drop for LockCall {
    fn drop(&mut self) {
        // The runtime drops unfinished tasks after the run, when there is no clock any more.
        if Handle::try_current().is_err() || std::thread::panicking() {
            return;
        }
        let (client, member, end) = (self.client, self.process.id, self.end);
        let ordinal = self.cluster.trace.detail(format_args!(
            "client {client} ends its call for {} on m{member}: {end:?}",
            self.key.escape_ascii()
        ));
        let (inbox, ended) = (
            self.process.inbox.clone(),
            Call::LockCallEnded(self.id, end),
        );
        if end == LockCallEnd::Acquired {
            return inbox.push(ended);
        }
        let delay = self.notice_delay;
        spawn_local(async move {
            sleep(delay).await;
            inbox.push(ended);
        });
        // From now on the member may delete the key once. For the checkers that is a write with an unknown outcome.
        let moment = self.cluster.moment(ordinal);
        self.cluster.history.borrow_mut().push(Record {
            client,
            op: Op::Delete {
                key: self.key.clone(),
                end: Vec::new(),
            },
            begun: moment,
            ended: Some((moment, Ending::Lost)),
        });
    }
}
