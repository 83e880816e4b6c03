//! Copies the application's `tracing` events into the timeline of the report.
//!
//! Events are enabled whether or not a trace is recorded, because evaluating their arguments may affect the run.

use super::state;
use crate::runtime::call_sites::is_dependency;
use crate::runtime::{host, world};
use std::fmt::{Debug, Write};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{Interest, NoSubscriber};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

/// Makes the timeline this thread's subscriber until the result is dropped. If `forwards` is set, the current
/// subscriber keeps receiving its events and spans.
pub(super) fn capture(forwards: bool) -> impl Sized {
    // While there is only one dispatcher, tracing lets the first thread that reaches an event decide whether it is
    // enabled for everyone. That thread may belong to another test.
    let second = Dispatch::new(NoSubscriber::new());
    let next = if forwards { tracing::dispatcher::get_default(Dispatch::clone) } else { Dispatch::none() };
    (second, tracing::subscriber::set_default(Timeline { next }))
}

struct Timeline {
    next: Dispatch,
}

/// Libraries appear in the timeline only with their warnings, because hyper's debug events alone would fill it.
fn is_shown(metadata: &Metadata<'_>) -> bool {
    let is_library = || {
        matches!(metadata.target().split("::").next(), Some("aidb" | "turmoil"))
            || metadata.file().is_some_and(is_dependency)
    };
    let level = *metadata.level();
    metadata.is_event() && (level <= Level::WARN || (level <= Level::DEBUG && !is_library()))
}

impl Subscriber for Timeline {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        // The next subscriber is asked for its own interest.
        if is_shown(metadata) { Interest::sometimes() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        is_shown(metadata) || self.next.enabled(metadata)
    }

    fn event(&self, event: &Event<'_>) {
        let metadata = event.metadata();
        if self.next.enabled(metadata) {
            self.next.event(event);
        }

        let Some(world) = world::current().filter(|world| world.core.borrow().trace.recording) else { return };
        let mut is_hidden = !is_shown(metadata);
        let mut line = metadata.level().to_string();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => _ = write!(line, " {value:?}"),
            // Records from the `log` crate carry their origin in fields.
            "log.file" => is_hidden |= *metadata.level() > Level::WARN && is_dependency(&format!("{value:?}")),
            "log.line" | "log.module_path" | "log.target" => {}
            name => _ = write!(line, " {name}={value:?}"),
        });
        if !is_hidden {
            state::log(host::process(&world).node, || line);
        }
    }

    fn new_span(&self, attributes: &Attributes<'_>) -> Id {
        self.next.new_span(attributes)
    }

    fn record(&self, span: &Id, values: &Record<'_>) {
        self.next.record(span, values);
    }

    fn record_follows_from(&self, span: &Id, follows: &Id) {
        self.next.record_follows_from(span, follows);
    }

    fn enter(&self, span: &Id) {
        self.next.enter(span);
    }

    fn exit(&self, span: &Id) {
        self.next.exit(span);
    }

    fn clone_span(&self, span: &Id) -> Id {
        self.next.clone_span(span)
    }

    fn try_close(&self, span: Id) -> bool {
        self.next.try_close(span)
    }

    fn current_span(&self) -> tracing_core::span::Current {
        self.next.current_span()
    }
}
