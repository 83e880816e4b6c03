//! `log-format`: formats log lines as plain text, logfmt or JSON.
//!
//! Both structured formats have the fields `timestamp`, `pid`, `level` and `message`, followed by the event's own.

use std::fmt::{self, Write};
use std::sync::atomic::{AtomicU8, Ordering};

use serde_json::Value;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::format::{Format, Writer, debug_fn};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::config::value::LogFormat;

static FORMAT: AtomicU8 = AtomicU8::new(LogFormat::Legacy as u8);

/// Sets the log format for the whole process.
pub(crate) fn set(format: LogFormat) {
    FORMAT.store(format as u8, Ordering::Relaxed);
}

fn is_active(format: LogFormat) -> bool {
    FORMAT.load(Ordering::Relaxed) == format as u8
}

/// Formats a message as a log line, or returns it unchanged in plain text mode. This matters in containers, where all
/// output is merged into the log.
pub(crate) fn log_line(level: Level, message: &str) -> String {
    if is_active(LogFormat::Legacy) {
        return message.to_owned();
    }
    structured_line(is_active(LogFormat::Json), level, &EventFields { message: message.into(), others: Vec::new() })
}

fn structured_line(is_json: bool, level: Level, EventFields { message, others }: &EventFields) -> String {
    let mut time = String::new();
    let pid = std::process::id();
    let _ = SystemTime.format_time(&mut Writer::new(&mut time));
    let level = match level {
        Level::ERROR => "error",
        Level::WARN => "warning",
        Level::INFO => "notice",
        Level::DEBUG => "verbose",
        _ => "debug",
    };

    let mut line = match is_json {
        true => format!(r#"{{"timestamp":"{time}","pid":{pid},"level":"{level}","message":{message}"#),
        false => format!("timestamp={time} pid={pid} level={level} message={message}"),
    };
    for (name, value) in others {
        // Prefix reserved names so that, for example, an LSM level cannot overwrite the log level.
        let prefix = if ["timestamp", "pid", "level"].contains(name) { "event_" } else { "" };
        let _ = match is_json {
            true => write!(line, r#","{prefix}{name}":{value}"#),
            false => write!(line, " {prefix}{name}={value}"),
        };
    }
    if is_json {
        line.push('}');
    }
    line
}

/// An event's fields as JSON values, whose quoting also suits logfmt.
#[derive(Default)]
struct EventFields {
    message: Value,
    others: Vec<(&'static str, Value)>,
}

impl EventFields {
    fn add(&mut self, field: &Field, value: impl Into<Value>) {
        match field.name() {
            "message" => self.message = value.into(),
            name => self.others.push((name, value.into())),
        }
    }
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.add(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field, value);
    }
}

/// Formats fields for plain text logs. Control characters are escaped, because a value can come from a client and must
/// not forge a log line or control the terminal.
pub(super) fn plain_fields() -> impl for<'w> FormatFields<'w> + 'static {
    let write_field = |writer: &mut Writer<'_>, field: &Field, value: &dyn fmt::Debug| {
        if field.name() != "message" {
            write!(writer, "{field}=")?;
        }
        for character in format!("{value:?}").chars() {
            match character.is_control() {
                true => write!(writer, "{}", character.escape_default())?,
                false => writer.write_char(character)?,
            }
        }
        Ok(())
    };
    debug_fn(write_field).delimited(" ")
}

/// Writes events in the current format.
pub(super) struct LineFormat;

impl<S: Subscriber + for<'a> LookupSpan<'a>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<S, N> for LineFormat {
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        if is_active(LogFormat::Legacy) {
            return Format::default().with_target(false).format_event(context, writer, event);
        }
        let mut fields = EventFields::default();
        event.record(&mut fields);
        writeln!(writer, "{}", structured_line(is_active(LogFormat::Json), *event.metadata().level(), &fields))
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_types, reason = "the channel never blocks")]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

    use super::*;

    /// Sends each event as plain text, logfmt and JSON.
    struct AllFormats(Sender<[String; 3]>);

    impl<S: Subscriber> Layer<S> for AllFormats {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            let mut plain = String::new();
            plain_fields().format_fields(Writer::new(&mut plain), event).unwrap();
            let mut fields = EventFields::default();
            event.record(&mut fields);
            let [logfmt, json] = [false, true].map(|is_json| structured_line(is_json, Level::WARN, &fields));
            self.0.send([plain, logfmt, json]).unwrap();
        }
    }

    #[test]
    fn fields_have_their_own_keys_and_cannot_forge_a_line() {
        let (sender, receiver) = channel();
        let subscriber = tracing_subscriber::registry().with(AllFormats(sender));
        tracing::subscriber::with_default(subscriber, || tracing::error!(level = 3, key = %"a\n\x1b", "failed"));

        let [plain, logfmt, json] = receiver.try_recv().unwrap();
        assert_eq!(plain, r"failed level=3 key=a\n\u{1b}");
        assert!(logfmt.ends_with(r#" level=warning message="failed" event_level=3 key="a\n\u001b""#), "{logfmt}");
        let json: Value = serde_json::from_str(&json).unwrap();
        assert!(json["level"] == "warning" && json["event_level"] == 3 && json["key"] == "a\n\x1b", "{json}");
    }
}
