//! Copies the application's `tracing` events into the timeline of the report.
//!
//! Events are enabled whether or not a trace is recorded, because evaluating their arguments may affect the run.

use super::state;
use crate::runtime::{host, world};
use std::fmt::{Debug, Write};
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::{Interest, NoSubscriber};
use tracing::{Dispatch, Event, Level, Metadata, Subscriber};

/// Makes the timeline this thread's subscriber until the result is dropped.
pub(super) fn capture() -> impl Sized {
    // While there is only one dispatcher, tracing lets the first thread that reaches an event decide whether it is
    // enabled for everyone. That thread may belong to another test.
    let second = Dispatch::new(NoSubscriber::new());
    (second, tracing::subscriber::set_default(Timeline))
}

struct Timeline;

impl Subscriber for Timeline {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if self.enabled(metadata) { Interest::sometimes() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let is_ours = matches!(metadata.target().split("::").next(), Some("aidb" | "turmoil"));
        metadata.is_event() && *metadata.level() <= if is_ours { Level::WARN } else { Level::DEBUG }
    }

    fn event(&self, event: &Event<'_>) {
        let Some(world) = world::current().filter(|world| world.core.borrow().trace.recording) else { return };
        let mut line = event.metadata().level().to_string();
        event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
            "message" => _ = write!(line, " {value:?}"),
            name => _ = write!(line, " {name}={value:?}"),
        });
        let node = state::with_state(|state| state.current_node());
        state::log(node.unwrap_or_else(|| host::process(&world).node), || line);
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
