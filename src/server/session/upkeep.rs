//! [`Upkeep`]: one second after a session was active, frees its scratch memory and checks its output buffer limit.
//!
//! A pipeline leaves several hundred kilobytes of buffers and lists for the next batch to reuse. A busy session thus
//! allocates them once a second, while an idle session holds neither buffers nor a timer. The first batch after an idle
//! period frees its lists immediately, so that thousands of slow clients can reuse the same memory.

use std::pin::Pin;
use std::time::Duration;

use super::{Parked, READ_BYTES_MIN, Session};
use crate::config::setting;
use aidb_consensus::runtime::tasks::sleep;
use aidb_redis::resp::{Limits, Parser};

const PERIOD: Duration = Duration::from_secs(1);

/// A session's cleanup timer.
#[derive(Default)]
pub(super) struct Upkeep {
    timer: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    /// Whether a batch has ended since the timer was due.
    pub(super) is_busy: bool,
    /// How long the unsent replies have exceeded the soft limit.
    seconds_over_limit: u64,
}

impl Upkeep {
    /// Starts the timer unless it is already running.
    #[inline]
    pub(super) fn schedule(&mut self) {
        if self.timer.is_none() {
            self.timer = Some(Box::pin(sleep(PERIOD)));
        }
    }

    /// Completes when the upkeep is due.
    pub(super) async fn due(&mut self) {
        match &mut self.timer {
            Some(timer) => timer.await,
            None => std::future::pending().await,
        }
        self.timer = None;
        self.is_busy = false;
    }
}

impl Session {
    /// Frees idle memory, or enforces the soft output limit if replies are pending.
    pub(super) fn run_upkeep(&mut self) {
        let unsent = (self.transport.unsent_bytes() + self.state.out.len()) as u64;
        if unsent == 0 {
            self.upkeep.seconds_over_limit = 0;
            return self.free_memory();
        }

        if self.state.out.has_deferred() {
            self.transport.hold_snapshot(&self.state.client);
        }

        let limit = self.server.config().value(setting::CLIENT_OUTPUT_BUFFER_LIMIT).for_normal_clients();
        let upkeep = &mut self.upkeep;
        let is_over = limit.soft != 0 && unsent > limit.soft && self.state.subscriptions.is_empty();
        upkeep.seconds_over_limit = if is_over { upkeep.seconds_over_limit + 1 } else { 0 };
        if upkeep.seconds_over_limit > limit.seconds {
            self.state.client.give_up();
        }
        upkeep.schedule();
    }

    fn free_memory(&mut self) {
        self.executor.free_memory();
        self.memory.retained_bytes = 0;
        if let Some(resumable) = &mut self.state.resumable {
            resumable.journal.free_memory();
        }
        self.transport.shrink_to(0);
        *self.state.out.buffer() = Vec::new();
        if self.input.is_empty() {
            self.parser = Parser::new(Limits::default());
            self.next = 0;
        }

        // A blocked client's input holds its request. Any other input is a partial request that is still growing.
        if self.input.is_empty() || !matches!(self.parked, Parked::No | Parked::Memory) {
            self.input.shrink_to_fit();
            self.read_bytes = READ_BYTES_MIN;
        }

        let input_bytes = self.input.len();
        let buffer_bytes = self.input.capacity() - self.input.len();
        self.state.client.notes(|notes| {
            notes.input_bytes = input_bytes;
            notes.buffer_bytes = buffer_bytes;
        });
        self.state.client.note_active();
    }
}
