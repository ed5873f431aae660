//! What a member keeps for the Admin service.

use std::sync::Arc;

use metastore_proto::metastorepb::{MemberSettings, SpaceSample};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::counters::RecentCounters;
use crate::admission::Context;
use crate::clients::Clients;
use crate::config::{Config, Console, Hints};
use crate::disk::troubles::Troubles;
use crate::member::conflicts::Conflicts;
use crate::member::membership_log::MembershipLog;
use crate::peers::admin::AdminQueue;
use crate::peers::{Dialer, PeerConnectivity};
use crate::services::renewals::Renewals;
use crate::tls::Tls;

/// The state of the Admin service, which all connection threads share.
pub(crate) struct AdminState {
    pub(super) context: Context,
    pub(crate) clients: Clients,
    pub(crate) console: Console,
    pub(super) hints: Hints,
    /// Without the certificate, which can change.
    pub(super) settings: MemberSettings,
    pub(super) client_tls: Option<Tls>,
    pub(crate) renewals: Arc<Renewals>,
    pub(crate) counters: Arc<RecentCounters>,
    pub(super) dialer: Dialer,
    pub(super) connectivity: PeerConnectivity,
    /// The queries that other members have sent.
    pub(super) queries: AdminQueue,
    pub(super) membership_log: MembershipLog,
    pub(super) conflicts: Conflicts,
    pub(super) troubles: Troubles,
    /// The runtimes of the connection threads, which own the watchers.
    pub(super) threads: Mutex<Vec<Handle>>,
    /// The sizes of the largest prefixes, oldest sample first.
    pub(super) space: Mutex<Vec<SpaceSample>>,
}

impl AdminState {
    pub(crate) fn new(
        context: Context,
        config: &Config,
        client_tls: Option<Tls>,
        dialer: Dialer,
        connectivity: PeerConnectivity,
        queries: AdminQueue,
        (membership_log, conflicts, troubles): (MembershipLog, Conflicts, Troubles),
    ) -> Self {
        let console = config.console;
        Self {
            context,
            clients: Clients::default(),
            console,
            hints: config.log.hints.clone(),
            client_tls,
            settings: MemberSettings {
                max_txn_ops: config.max_txn_ops,
                max_request_bytes: config.max_request_bytes,
                take_over_client_urls: config
                    .take_over_client_urls
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                certificate: Vec::new(),
            },
            renewals: Arc::new(Renewals::new(console != Console::Off)),
            counters: Arc::default(),
            dialer,
            connectivity,
            queries,
            membership_log,
            conflicts,
            troubles,
            threads: Mutex::default(),
            space: Mutex::default(),
        }
    }

    /// Registers the calling connection thread, so that its watchers can be listed.
    pub(crate) fn add_this_thread(&self) {
        self.threads.lock().push(Handle::current());
    }
}
