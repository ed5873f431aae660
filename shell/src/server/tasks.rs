//! Starts the tasks that run on the connection threads for as long as the server does. None of them decides about data.

use std::sync::Arc;
use std::time::Duration;

use metastore_core::member::Input;

use super::condition_monitor;
use super::connections::ConnectionOptions;
use crate::admin::{certificates, peer_queries, space};
use crate::admission::Context;
use crate::config::Console;
use crate::dispatch::Dispatcher;
use crate::member::pending_calls::{self, ResponseQueue};
use crate::member::view_feed::ViewFeed;
use crate::memory::pressure;
use crate::metrics;
use crate::services::kv::pages;
use crate::services::slow_readers::PATIENCE_TIMEOUTS;
use crate::services::watch_streams;

/// Starts the tasks with which connection thread number `thread` receives the member's responses.
pub(super) fn spawn_for_calls(
    thread: usize,
    dispatcher: &Dispatcher,
    responses: ResponseQueue,
    stall_timeout: Duration,
) {
    let member = dispatcher.context.member.clone();
    tokio::spawn(pending_calls::dispatch_responses(thread, responses));
    tokio::spawn(pending_calls::fail_stalled_calls(member, stall_timeout));
}

/// Starts the tasks with which connection thread number `thread` serves its watch streams.
pub(super) fn spawn_for_watches(
    thread: usize,
    dispatcher: &Dispatcher,
    views: ViewFeed,
    options: &ConnectionOptions,
) {
    watch_streams::start(
        dispatcher.context.member.clone(),
        views.clone(),
        options.watch,
    );
    tokio::spawn(watch_streams::run(views));
    let patience = dispatcher.context.limits.request_timeout * PATIENCE_TIMEOUTS;
    let (budgets, default) = (options.budgets.clone(), options.watch.hub_bytes_max);
    let bytes_max = move || default.min(budgets.response_bytes() / 4);
    tokio::spawn(watch_streams::report(thread, patience, bytes_max));
    dispatcher.admin.add_this_thread();
}

/// Starts the tasks of which a member needs only one.
pub(super) fn spawn_once(dispatcher: &Dispatcher) {
    let Dispatcher { context, admin, .. } = dispatcher;
    let member = || context.member.clone();
    tokio::spawn(condition_monitor::run(
        Context::clone(context),
        admin.clients.clone(),
    ));
    tokio::spawn(peer_queries::serve(Arc::clone(admin)));
    tokio::spawn(Arc::clone(&admin.counters).sample(member()));
    tokio::spawn(certificates::monitor(Arc::clone(admin)));
    let handle = member();
    tokio::spawn(pressure::monitor(move |it| {
        metrics::MEMORY_PRESSURE.set(it as i64);
        handle.report(Input::MemoryPressure(it));
    }));
    if admin.console != Console::Off {
        tokio::spawn(space::sample(Arc::clone(admin)));
        tokio::spawn(Arc::clone(&admin.renewals).forget_ended(member()));
    }
    if let Some(views) = &dispatcher.compacted_views {
        tokio::spawn(pages::expire_compacted_views(member(), views.clone()));
    }
}
