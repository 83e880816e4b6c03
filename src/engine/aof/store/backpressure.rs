//! Back-pressure: appends wait when too many bytes are not durable, or too many segments not archived.
//!
//! Runs on the appending thread, and normally costs three loads and a comparison. Under pressure the thread sleeps on
//! the log's notifier, which fires when the durable end advances, a segment is archived, or the log stops.

use super::Shared;
use crate::base::{Error, Result};
use crate::log::LogError;
use aidb_env::hooks;
use std::sync::atomic::Ordering;

impl Shared {
    /// Returns the exceeded limit, if there is one.
    #[inline]
    fn pressure(&self) -> Option<LogError> {
        // Read the end first, because it may grow meanwhile.
        let end = self.log.end().0;
        let have = end.saturating_sub(self.log.durable().0);
        let limit = self.config.pending_bytes_max;
        if have >= limit {
            return Some(LogError::Backpressure { what: "bytes appended and not durable", have, limit });
        }

        let limit = self.config.unarchived_segments_max as u64;
        if limit > 0 {
            let have = self.archive.unarchived(&self.log);
            if have >= limit {
                return Some(LogError::Backpressure { what: "segments sealed and not archived", have, limit });
            }
        }
        None
    }

    /// Admits an append, after waiting if necessary.
    #[inline]
    pub(super) fn admit(&self) -> Result<()> {
        self.take_background_error()?;
        if self.pressure().is_some() { self.wait_for_room() } else { Ok(()) }
    }

    /// Admits an append without waiting, or refuses it.
    #[inline]
    pub(super) fn try_admit(&self) -> Result<()> {
        self.take_background_error()?;
        match self.pressure() {
            None => Ok(()),
            Some(_) => {
                self.relieve();
                self.counters.would_block.fetch_add(1, Ordering::Relaxed);
                Err(LogError::WouldBlock.into())
            }
        }
    }

    /// Returns any pending background error. Also fails in a forked process.
    #[inline]
    pub(super) fn take_background_error(&self) -> Result<()> {
        self.check_process()?;
        if self.errors.has_unreported()
            && let Some(error) = self.errors.take()
        {
            return Err(error);
        }
        Ok(())
    }

    /// Triggers a sync and an archiving pass to reduce the backlog.
    fn relieve(&self) {
        self.flusher.request(self.log.end());
        self.background.kick();
    }

    #[cold]
    fn wait_for_room(&self) -> Result<()> {
        hooks::reached("aof.pressure");
        self.counters.pressure_waits.fetch_add(1, Ordering::Relaxed);
        self.relieve();
        let can_stop_waiting = || self.pressure().is_none() || self.ended() || self.errors.has_unreported();
        self.log.watch().wait(&self.env, Some(self.config.pressure_timeout), can_stop_waiting);
        self.take_background_error()?;
        if let Some(error) = self.log.poisoned() {
            return Err(error);
        }

        match self.pressure() {
            None => Ok(()),
            Some(_) if self.closing.load(Ordering::Acquire) => Err(Error::closed()),
            Some(pressure) => Err(pressure.into()),
        }
    }
}
