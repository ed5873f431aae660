//! The settings of log rotation and of traces.

use serde::Deserialize;
use serde_json::{Map, Value};

use super::error::ConfigError;
use super::value::FlagValues;

/// When log files are rotated and deleted. The names are those of `--log-rotation-config-json`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct LogRotation {
    /// The largest size of a file, in MiB. 0 means 100.
    pub maxsize: u32,
    /// The days after which an old file is deleted. 0 means never.
    pub maxage: u32,
    /// The number of old files to keep. 0 means all.
    pub maxbackups: usize,
    /// Whether the names of old files have the local time instead of UTC.
    pub localtime: bool,
    /// Whether old files are compressed with gzip.
    pub compress: bool,
}

/// Where traces go, and which calls are traced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TracingConfig {
    /// The host and port of the receiver.
    pub address: String,
    /// The resource attribute `service.name`.
    pub service_name: String,
    /// The resource attribute `service.instance.id`, unless it is empty.
    pub instance_id: String,
    /// How many of a million calls without a parent are traced.
    pub sampling_rate: u64,
}

pub(super) fn rotation(settings: &FlagValues) -> Result<Option<LogRotation>, ConfigError> {
    const FLAG: &str = "log-rotation-config-json";
    let text = settings.text(FLAG);
    // Go matches the keys without regard to case.
    let parse = || {
        let object: Map<_, _> = serde_json::from_str(&text)?;
        serde_json::from_value(Value::from_iter(
            object.into_iter().map(|(key, it)| (key.to_lowercase(), it)),
        ))
    };
    let parsed = settings.bool("enable-log-rotation").then(parse).transpose();
    parsed.map_err(|error| settings.invalid(FLAG, text.clone(), error.to_string()))
}

pub(super) fn tracing(settings: &FlagValues) -> Option<TracingConfig> {
    settings
        .bool("enable-distributed-tracing")
        .then(|| TracingConfig {
            address: settings.text("distributed-tracing-address"),
            service_name: settings.text("distributed-tracing-service-name"),
            instance_id: settings.text("distributed-tracing-instance-id"),
            sampling_rate: settings.unsigned("distributed-tracing-sampling-rate"),
        })
}
