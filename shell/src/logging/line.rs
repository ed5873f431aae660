//! Formats an event as a log line.

use std::error::Error;
use std::fmt;

use chrono::{DateTime, SecondsFormat, Utc};
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata};

use crate::config::{Hints, LogFormat};

/// Formats an event, including the trailing newline.
pub(super) fn format(
    format: LogFormat,
    hints: &Hints,
    time: DateTime<Utc>,
    event: &Event<'_>,
) -> String {
    let mut fields = Fields::default();
    event.record(&mut fields);
    let metadata = event.metadata();
    if matches!(*metadata.level(), Level::WARN | Level::ERROR) {
        fields.add_hint(hints);
    }
    let level = match metadata.target() {
        super::FATAL => super::FATAL,
        _ => level_name(*metadata.level()),
    };
    let ts = time.to_rfc3339_opts(SecondsFormat::Micros, true);
    let caller = caller(metadata);
    match format {
        LogFormat::Json => {
            let start = [
                ("level", level.to_owned()),
                ("ts", ts),
                ("caller", caller),
                ("msg", fields.message),
            ];
            let mut line = String::from("{");
            for (key, text) in start {
                push_entry(&mut line, key, &Value::String(text));
            }
            for (key, value) in &fields.rest {
                push_entry(&mut line, key, value);
            }
            line.push_str("}\n");
            line
        }
        LogFormat::Console => {
            let message = one_line(&fields.message);
            let mut line = format!("{ts}\t{level}\t{caller}\t{message}");
            if !fields.rest.is_empty() {
                let rest: Map<String, Value> = fields.rest.into_iter().collect();
                line.push('\t');
                line.push_str(&Value::Object(rest).to_string());
            }
            line.push('\n');
            line
        }
    }
}

fn push_entry(line: &mut String, key: &str, value: &Value) {
    if line.len() > 1 {
        line.push(',');
    }
    // JSON escapes line ends, so an event is always one line.
    line.push_str(&Value::from(key).to_string());
    line.push(':');
    line.push_str(&value.to_string());
}

fn one_line(text: &str) -> String {
    text.replace('\\', "\\\\")
        .replace('\n', "\\n")
        .replace('\r', "\\r")
}

/// The log has no level below debug.
fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        _ => "debug",
    }
}

/// The source of the event, as `folder/file.rs:line`.
fn caller(metadata: &Metadata<'_>) -> String {
    let file = metadata.file().unwrap_or("unknown");
    let start = file
        .rmatch_indices(['/', '\\'])
        .nth(1)
        .map_or(0, |(at, _)| at + 1);
    format!("{}:{}", &file[start..], metadata.line().unwrap_or(0))
}

/// The message and the fields of an event, in the order they were written.
#[derive(Default)]
struct Fields {
    message: String,
    rest: Vec<(String, Value)>,
}

impl Fields {
    fn add_hint(&mut self, hints: &Hints) {
        let values = self.rest.iter().filter_map(|it| it.1.as_str());
        let hint = hints.find(&Vec::from_iter(values.chain([self.message.as_str()])));
        self.rest.extend(hint.map(|it| ("hint".into(), it.into())));
    }

    fn push(&mut self, field: &Field, value: Value) {
        let key = match field.name() {
            "message" => {
                self.message = value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned);
                return;
            }
            // The keys of the line itself must be unique.
            name @ ("level" | "ts" | "caller" | "msg") => format!("field-{name}"),
            name => name.strip_prefix("r#").unwrap_or(name).replace('_', "-"),
        };
        let id = key.strip_suffix("-id").zip(value.as_str());
        let name = id.and_then(|(role, id)| {
            Some((
                format!("{role}-name"),
                super::member_names::find(id)?.into(),
            ))
        });
        self.rest.retain(|it| it.0 != key);
        self.rest.push((key, value));
        self.rest.extend(name);
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.push(field, Value::String(format!("{value:?}")));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.push(field, Value::from(value));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.push(field, Value::from(value));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.push(field, Value::from(value));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.push(field, Value::from(value));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        // JSON has no infinities.
        let number = serde_json::Number::from_f64(value);
        self.push(
            field,
            number.map_or_else(|| Value::from(value.to_string()), Value::Number),
        );
    }

    /// The error with its causes. Its key is `error`, whatever the name of the field is.
    fn record_error(&mut self, _: &Field, value: &(dyn Error + 'static)) {
        let mut text = value.to_string();
        let mut cause = value.source();
        while let Some(inner) = cause {
            let inner_text = inner.to_string();
            // Some errors include their cause in their own text.
            if !text.ends_with(&inner_text) {
                text = format!("{text}: {inner_text}");
            }
            cause = inner.source();
        }
        self.rest.push(("error".to_owned(), Value::from(text)));
    }
}
