//! [`Probes`]: answers liveness probes while the server cannot open because a restore is running, the disk is
//! failing or its host name does not resolve.
//!
//! Without this, a supervisor would repeatedly kill a long restore. The HTTP port reports live but not ready, the
//! client port replies `LOADING` and closes the connection, and the TLS port only accepts connections.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::endpoints::{PortKind, bind_free};
use crate::config::Config;
use crate::error::ServerError;
use crate::http;
use crate::storage::loading::REFUSAL;
use aidb_consensus::runtime::Stream;
use aidb_consensus::runtime::tasks::{Task, sleep};

/// The tasks that accept probe connections.
pub(crate) struct Probes(Vec<Task>);

impl Probes {
    /// Starts to answer. `why` describes what the server is waiting for.
    pub(crate) fn answer(
        config: &Config,
        why: impl Fn() -> String + Clone + Send + Sync + 'static,
    ) -> Result<Probes, ServerError> {
        let accept = |(kind, listener)| {
            let why = why.clone();
            Task::spawn("probes", http::accept_bounded(listener, move |stream, _| answer(kind, stream, why())))
        };
        Ok(Probes(bind_free(config)?.into_iter().map(accept).collect()))
    }

    /// Stops answering probes and waits until the ports are released.
    pub(crate) async fn close(self) {
        for task in &self.0 {
            task.abort();
        }
        while !self.0.iter().all(Task::is_finished) {
            sleep(Duration::from_millis(1)).await;
        }
    }
}

async fn answer(kind: PortKind, mut stream: Stream, why: String) {
    match kind {
        PortKind::Http => http::serve_unready(stream, &why).await,
        PortKind::Plain => {
            // Ignore the results: the client will retry anyway.
            let _ = stream.read(&mut [0; 4096]).await;
            let _ = stream.write_all(&[b"-", REFUSAL, b"\r\n"].concat()).await;
        }
        PortKind::Tls => {}
    }
}
