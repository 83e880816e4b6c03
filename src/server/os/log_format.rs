//! `log-format`: formats log lines as plain text, logfmt or JSON.
//!
//! Both structured formats have the fields `timestamp`, `pid`, `level` and `message`.

use std::fmt;
use std::sync::atomic::{AtomicU8, Ordering};

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::fmt::format::{Format, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;

use crate::server::config::value::LogFormat;

static FORMAT: AtomicU8 = AtomicU8::new(LogFormat::Legacy as u8);

/// Sets the log format for the whole process.
pub(crate) fn set(format: LogFormat) {
    FORMAT.store(format as u8, Ordering::Relaxed);
}

fn is(format: LogFormat) -> bool {
    FORMAT.load(Ordering::Relaxed) == format as u8
}

/// Formats a message as a log line, or returns it unchanged in plain text mode. This matters in containers, where all
/// output is merged into the log.
pub fn log_line(level: Level, message: &str) -> String {
    if is(LogFormat::Legacy) {
        return message.to_owned();
    }
    let mut time = String::new();
    let pid = std::process::id();
    let message = serde_json::Value::from(message);
    let _ = SystemTime.format_time(&mut Writer::new(&mut time));
    let level = match level {
        Level::ERROR => "error",
        Level::WARN => "warning",
        Level::INFO => "notice",
        Level::DEBUG => "verbose",
        _ => "debug",
    };

    match is(LogFormat::Json) {
        true => format!(r#"{{"timestamp":"{time}","pid":{pid},"level":"{level}","message":{message}}}"#),
        false => format!("timestamp={time} pid={pid} level={level} message={message}"),
    }
}

/// Writes events in the current format.
pub(super) struct LineFormat;

impl<S: Subscriber + for<'a> LookupSpan<'a>, N: for<'a> FormatFields<'a> + 'static> FormatEvent<S, N> for LineFormat {
    fn format_event(&self, context: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> fmt::Result {
        if is(LogFormat::Legacy) {
            return Format::default().with_target(false).format_event(context, writer, event);
        }
        let mut message = String::new();
        context.format_fields(Writer::new(&mut message), event)?;
        writeln!(writer, "{}", log_line(*event.metadata().level(), &message))
    }
}
