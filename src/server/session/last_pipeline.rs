//! [`LastPipeline`]: decides when a stopping cluster node has read the whole pipeline that a client is sending.
//!
//! Clients resend an entire pipeline if any reply is missing, so closing in the middle would repeat its first part. The
//! protocol does not mark where a pipeline ends. The node therefore reads until the client pauses, and holds the last
//! replies back meanwhile, so that a client that waits for them cannot start another pipeline.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt};

use super::{Parked, Session};
use crate::clients::Client;
use aidb_consensus::runtime::tasks::{Instant, timeout_at};
use aidb_env::Env;

/// The pause that ends a pipeline.
const QUIET_TIME: Duration = Duration::from_millis(100);
/// How long the node reads from a client that never pauses.
const READING_TIME: Duration = Duration::from_secs(3);

/// The time limits for a connection's input during a shutdown.
#[derive(Clone, Copy)]
pub(crate) struct LastPipeline {
    pub(crate) deadline: Instant,
    is_over: bool,
}

impl LastPipeline {
    /// Starts the time limit. There is nothing to wait for if the client is idle.
    pub(crate) fn begin(client: &Client, has_unanswered: bool) -> LastPipeline {
        let is_idle = !has_unanswered && Env::current().now().since(client.notes(|notes| notes.active)) >= QUIET_TIME;
        LastPipeline { deadline: Instant::now() + READING_TIME, is_over: is_idle }
    }

    /// Returns how long to wait for more input from now on, or `None` if no more may be read.
    pub(crate) fn quiet_at(&self) -> Option<Instant> {
        let now = Instant::now();
        (!self.is_over && now < self.deadline).then(|| now + QUIET_TIME)
    }
}

impl Session {
    /// Reads more of the pipeline, if the session has executed its input and would otherwise close for a shutdown.
    pub(super) async fn read_last_pipeline(&mut self, reader: &mut (impl AsyncRead + Unpin)) {
        let is_at_end = !self.more && !self.ending && !self.peer_closed && matches!(self.parked, Parked::No);
        if !is_at_end || !self.server.is_sharded() || !self.server.stopping.is_set() {
            return;
        }

        let has_unanswered = !self.input.is_empty() || !self.transport.is_idle();
        let begin = || Box::new(LastPipeline::begin(&self.state.client, has_unanswered));
        if let Some(quiet_at) = self.last_pipeline.get_or_insert_with(begin).quiet_at()
            && self.make_room()
        {
            let room = self.input.capacity() - self.input.len();
            if let Ok(received) = timeout_at(quiet_at, reader.read_buf(&mut self.input)).await {
                self.ending = !self.received(received.unwrap_or(0), room);
                return;
            }
        }
        self.state.begin_reply();
        self.ending = true;
    }
}
