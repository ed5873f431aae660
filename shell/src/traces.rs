//! Exports traces in OTLP, with the span names, attributes and sampling rules of etcd 3.7.
//!
//! A call with a `traceparent` is traced if that says so. Of the others, the configured share is. A call that is not
//! traced costs one lookup of a header, and never reaches the SDK.

pub(crate) mod operations;

use std::collections::HashMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use http::HeaderMap;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{SpanBuilder, SpanKind, Status, TraceContextExt, TracerProvider};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::WithExportConfig;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider, SpanData, SpanExporter};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::Code;

use self::operations::Operation;
use crate::config::{Config, TracingConfig};
use crate::logging::rate_limit::LogRateLimit;

const MILLION: u64 = 1_000_000;
/// It has no factor in common with a million, so its multiples spread the traced calls evenly.
const STRIDE: u64 = 618_033;
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

#[rustfmt::skip]
const CODES: [&str; 17] = [
    "OK", "CANCELLED", "UNKNOWN", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "NOT_FOUND", "ALREADY_EXISTS", "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED", "FAILED_PRECONDITION", "ABORTED", "OUT_OF_RANGE", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE",
    "DATA_LOSS", "UNAUTHENTICATED",
];

static TRACING: OnceLock<Tracing> = OnceLock::new();

struct Tracing {
    provider: SdkTracerProvider,
    tracer: SdkTracer,
    sampling_rate: u64,
    calls: AtomicU64,
}

/// A span in progress. It ends when it is dropped.
pub(crate) struct Span(Box<Context>);

/// Runs the OTLP client on its runtime, and logs its failures.
struct Exporter {
    client: opentelemetry_otlp::SpanExporter,
    runtime: Handle,
    log_limit: Mutex<LogRateLimit>,
}

/// Starts the export if it is enabled. A member runs without it rather than not at all.
pub(crate) fn start(config: &Config) {
    match config.tracing.as_ref().map(Tracing::new) {
        Some(Ok(started)) => drop(TRACING.set(started)),
        Some(Err(error)) => {
            tracing::error!(%error, "cannot export traces; check --distributed-tracing-address")
        }
        None => {}
    }
}

/// Sends the spans that are waiting, unless the receiver is slow.
pub(crate) fn flush() {
    if let Some(tracing) = TRACING.get() {
        let _ = tracing.provider.shutdown_with_timeout(FLUSH_TIMEOUT);
    }
}

impl Tracing {
    fn new(config: &TracingConfig) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let url = format!("http://{}", config.address.trim_start_matches("http://"));
        let client = runtime.block_on(async {
            opentelemetry_otlp::SpanExporter::builder()
                .with_tonic()
                .with_endpoint(url)
                .build()
        })?;
        let exporter = Exporter {
            client,
            runtime: runtime.handle().clone(),
            log_limit: Mutex::default(),
        };
        crate::background::spawn("traces", move || {
            runtime.block_on(std::future::pending::<()>())
        })?;
        let instance = (!config.instance_id.is_empty())
            .then(|| KeyValue::new("service.instance.id", config.instance_id.clone()));
        let resource = Resource::builder()
            .with_service_name(config.service_name.clone())
            .with_attributes(instance);
        let provider = SdkTracerProvider::builder()
            .with_sampler(Sampler::AlwaysOn)
            .with_resource(resource.build());
        let provider = provider.with_batch_exporter(exporter).build();
        Ok(Self {
            tracer: provider.tracer("metastore"),
            provider,
            sampling_rate: config.sampling_rate,
            calls: AtomicU64::new(0),
        })
    }

    fn samples(&self, headers: &HeaderMap) -> bool {
        // The header is VERSION-TRACE-PARENT-FLAGS, and the lowest bit of its 55th digit says whether the parent is sampled.
        let parent = headers.get(const { http::HeaderName::from_static("traceparent") });
        match parent.and_then(|it| char::from(*it.as_bytes().get(54)?).to_digit(16)) {
            Some(flags) => flags % 2 == 1,
            None => {
                self.sampling_rate > 0
                    && self.calls.fetch_add(STRIDE, Relaxed) % MILLION < self.sampling_rate
            }
        }
    }
}

impl Span {
    /// Begins the span of a call to the method at `path`, if the call is sampled.
    #[inline]
    pub(crate) fn of_call(
        path: &'static str,
        uri: &http::Uri,
        headers: &HeaderMap,
    ) -> Option<Self> {
        TRACING.get().filter(|it| it.samples(headers))?;
        let header = |name: &str| {
            Some((
                name.to_owned(),
                headers.get(name)?.to_str().ok()?.to_owned(),
            ))
        };
        let carried: HashMap<_, _> = ["traceparent", "tracestate"]
            .into_iter()
            .filter_map(header)
            .collect();
        let mut attributes = vec![
            KeyValue::new("rpc.system.name", "grpc"),
            KeyValue::new("rpc.method", &path[1..]),
        ];
        attributes.extend(
            uri.host()
                .map(|it| KeyValue::new("server.address", it.to_owned())),
        );
        attributes.extend(
            uri.port_u16()
                .map(|it| KeyValue::new("server.port", i64::from(it))),
        );
        let span = SpanBuilder::from_name(&path[1..])
            .with_kind(SpanKind::Server)
            .with_attributes(attributes);
        Some(Self::begin(
            span,
            &TraceContextPropagator::new().extract(&carried),
        ))
    }

    pub(crate) fn child(&self, (name, attributes): Operation) -> Self {
        Self::begin(
            SpanBuilder::from_name(name).with_attributes(attributes),
            &self.0,
        )
    }

    /// Adds a child that has ended.
    pub(crate) fn stage(&self, name: &'static str, began: Instant, ended: Instant) {
        let child = Self::begin(
            SpanBuilder::from_name(name).with_start_time(wall_time(began)),
            &self.0,
        );
        child.end_at(ended);
    }

    pub(crate) fn end_at(&self, at: Instant) {
        self.0.span().end_with_timestamp(wall_time(at));
    }

    pub(crate) fn event(&self, name: &'static str, at: Instant) {
        self.0
            .span()
            .add_event_with_timestamp(name, wall_time(at), Vec::new());
    }

    /// Only the codes that blame the server are errors, as OpenTelemetry's conventions for gRPC say.
    pub(crate) fn set_code(&self, code: Code) {
        use Code::{DataLoss, DeadlineExceeded, Internal, Unavailable, Unimplemented, Unknown};
        let (span, name) = (self.0.span(), CODES[code as usize]);
        span.set_attribute(KeyValue::new("rpc.response.status_code", name));
        if [
            Unknown,
            DeadlineExceeded,
            Unimplemented,
            Internal,
            Unavailable,
            DataLoss,
        ]
        .contains(&code)
        {
            span.set_status(Status::error(name));
        }
    }

    fn begin(span: SpanBuilder, parent: &Context) -> Self {
        let tracer = &TRACING.get().expect("a call was sampled").tracer;
        Self(
            parent
                .with_span(span.start_with_context(tracer, parent))
                .into(),
        )
    }
}

fn wall_time(at: Instant) -> SystemTime {
    SystemTime::now() - at.elapsed()
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        // The SDK calls this on a thread of its own.
        self.runtime.block_on(self.client.export(batch)).inspect_err(|error| {
            if self.log_limit.lock().allows("export", tokio::time::Instant::now()) {
                tracing::warn!(%error, "cannot export traces; check --distributed-tracing-address");
            }
        })
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.client.set_resource(resource);
    }
}

impl std::fmt::Debug for Exporter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.client.fmt(f)
    }
}
