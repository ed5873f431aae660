//! Serves `/metrics`. The text is built on another thread from counters and the published view, so a scrape blocks no
//! call.

use std::sync::Arc;

use http::{Response, StatusCode};
use metastore_core::member::membership_rules::Contact;
use prometheus::{IntGaugeVec, TextEncoder};
use tokio::sync::Mutex;
use tonic::body::Body;

use super::{respond, text};
use crate::admission::Context;
use crate::config::{ETCD_CLUSTER_VERSION, ETCD_VERSION};
use crate::dispatch::Dispatcher;
use crate::overload::Call;
use crate::rpc::{methods, status};
use crate::services::maintenance::{allocated, in_use, quota_in_force};
use crate::{admin, metrics};

/// About the longest response.
const TEXT_BYTES: usize = 256 << 10;

/// One scrape at a time.
static SCRAPING: Mutex<()> = Mutex::const_new(());

pub(super) async fn serve(dispatcher: &Arc<Dispatcher>, call: &Call) -> Response<Body> {
    if call.reserve_response(TEXT_BYTES).is_err() {
        return text(StatusCode::TOO_MANY_REQUESTS, status::TOO_MANY_REQUESTS);
    }
    let (guard, dispatcher) = (SCRAPING.lock().await, Arc::clone(dispatcher));
    let encoded = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        // The counters of all methods exist before the first call.
        methods::METHODS[0].details();
        read_state(&dispatcher.context);
        read_members(&dispatcher);
        read_quotas(&dispatcher.context);
        read_certificates(&dispatcher);
        metrics::read_process();
        TextEncoder::new()
            .encode_to_string(&prometheus::gather())
            .map(with_go_bounds)
    });
    match encoded.await {
        Ok(Ok(body)) => respond(
            StatusCode::OK,
            "text/plain; version=0.0.4; charset=utf-8; escaping=underscores",
            body,
        ),
        _ => text(
            StatusCode::INTERNAL_SERVER_ERROR,
            "cannot encode the metrics\n",
        ),
    }
}

fn read_state(context: &Context) {
    let published = context.published();
    metrics::HAS_LEADER.set(published.leader.is_some().into());
    metrics::IS_LEADER.set((published.leader == Some(context.ids.member_id)).into());
    metrics::IS_LEARNER.set(context.is_learner(&context.published()).into());
    metrics::COMMITTED.set(published.committed.cast_signed());
    metrics::APPLIED.set(published.applied.cast_signed());
    metrics::QUOTA.set(quota_in_force(&published));
    metrics::SIZE.set(allocated(published.bytes_in_use));
    metrics::SIZE_IN_USE.set(in_use(published.bytes_in_use));
    metrics::RESIDENT_VALUE_BYTES.set(published.resident_value_bytes.cast_signed());
    metrics::STORE_FILE_BYTES.set(published.view.files().bytes().cast_signed());
    metrics::REVISION.set(published.view.revision());
    metrics::COMPACT_REVISION.set(published.view.compact_revision());
    metrics::KEYS.set(published.view.key_count() as i64);
    metrics::AUTH_REVISION.set(published.auth.revision().cast_signed());
    metrics::CLUSTER_VERSION.set(published.cluster.version.into());
    metrics::SERVER_VERSION
        .with_label_values(&[ETCD_VERSION])
        .set(1);
    metrics::API_CLUSTER_VERSION
        .with_label_values(&[ETCD_CLUSTER_VERSION])
        .set(1);
    metrics::BUILD
        .with_label_values(&[env!("CARGO_PKG_VERSION")])
        .set(1);
    metrics::ALARMS.reset();
    for alarm in context.alarms() {
        let [id] = metrics::id(alarm.member_id);
        metrics::ALARMS
            .with_label_values(&[&id, alarm.alarm().as_str_name()])
            .set(1);
    }
}

fn read_members(dispatcher: &Dispatcher) {
    let context = &dispatcher.context;
    let [own] = metrics::id(context.ids.member_id);
    metrics::SERVER_ID.with_label_values(&[&own]).set(1);
    metrics::KNOWN_PEERS.reset();
    metrics::ACTIVE_PEERS.reset();
    for member in context.published().committed_members.iter() {
        let [id] = metrics::id(member.id);
        metrics::KNOWN_PEERS.with_label_values(&[&own, &id]).set(1);
        if id != own {
            let is_connected = dispatcher.connectivity.get(member.id) != Contact::None;
            metrics::ACTIVE_PEERS
                .with_label_values(&[&own, &id])
                .set(is_connected.into());
        }
    }
}

fn read_quotas(context: &Context) {
    metrics::PREFIX_BYTES.reset();
    metrics::PREFIX_QUOTA.reset();
    for usage in admin::quotas(&context.published()).prefixes {
        let label = [usage.prefix.escape_ascii().to_string()];
        let set = |gauge: &IntGaugeVec, bytes: u64| {
            let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
            gauge.with_label_values(&label).set(bytes);
        };
        set(&metrics::PREFIX_BYTES, usage.used_bytes);
        set(&metrics::PREFIX_QUOTA, usage.allowed_bytes);
    }
}

fn read_certificates(dispatcher: &Dispatcher) {
    let certificates = admin::certificates::list(&dispatcher.admin);
    metrics::CERTIFICATES_EXPIRING
        .set(certificates.iter().filter(|it| it.needs_renewal).count() as i64);
    for it in certificates {
        metrics::CERTIFICATE_EXPIRY
            .with_label_values(&[it.flag])
            .set(it.expires_unix_seconds);
    }
}

/// Go writes numbers from a million with an exponent, and queries match the bound of a bucket as text.
fn with_go_bounds(text: String) -> String {
    let start = "etcd_debugging_lease_ttl_total_bucket{le=\"";
    (20..24)
        .map(|it| f64::from(1 << it))
        .fold(text, |text, it| {
            text.replacen(
                &format!("{start}{it}"),
                &format!("{start}{}e+06", it / 1e6),
                1,
            )
        })
}
