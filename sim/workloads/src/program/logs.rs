//! Forwards the server's log to the simulation trace.
//!
//! Logging is always enabled, even when no trace is recorded, because evaluating log arguments may take locks and
//! recording must not change the run.

use std::fmt::{Debug, Write as _};
use tracing::field::Field;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

struct TraceLayer;

impl<S: Subscriber> Layer<S> for TraceLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        aidb_sim::host::log(|| {
            let mut line = event.metadata().level().to_string();
            event.record(&mut |field: &Field, value: &dyn Debug| match field.name() {
                "message" => _ = write!(line, " {value:?}"),
                name => _ = write!(line, " {name}={value:?}"),
            });
            line
        });
    }
}

/// Forwards the log for the rest of the process. Call it before the first simulation, because it changes the runs.
pub fn forward_logs() {
    // Ignore the result: this fails only if a subscriber is already installed.
    let _ = tracing::subscriber::set_global_default(tracing_subscriber::registry().with(TraceLayer));
}
