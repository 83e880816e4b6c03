//! [`Signals`]: handles the signals that trigger a graceful shutdown, and SIGHUP, which does not.

use tokio::sync::mpsc;

use crate::config::setting;
use crate::config::value::Setting;
use crate::error::{ServerError, failure};
use aidb_consensus::runtime::Runtime;
use aidb_consensus::runtime::Signal;

/// Receives the process's signals.
pub(crate) struct Signals(mpsc::UnboundedReceiver<Signal>);

impl Signals {
    pub(crate) fn listen() -> Result<Signals, ServerError> {
        Runtime::signals().map(Signals).map_err(|error| failure!("cannot listen for signals: {error}"))
    }

    /// Waits for a shutdown signal, and returns the setting that holds its shutdown options.
    pub(crate) async fn received(&mut self) -> Setting<String> {
        loop {
            match self.0.recv().await {
                Some(Signal::Terminate) | None => return setting::SHUTDOWN_ON_SIGTERM,
                Some(Signal::Interrupt) => return setting::SHUTDOWN_ON_SIGINT,
                Some(Signal::Hangup) => tracing::info!("SIGHUP ignored: use CONFIG SET or restart to change settings"),
            }
        }
    }
}
