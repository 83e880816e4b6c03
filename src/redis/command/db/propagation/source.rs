//! Handles replay behavior that depends on which server produced a stream or log.
//!
//! Redis 8 deletes a JSON document when its last member is removed, but replicates only the request. Redis Stack and
//! Valkey keep the empty document. This server replicates the key deletion explicitly.
//!
//! **Invariant:** replay deletes an emptied document only if a snapshot from the same log or stream was written by
//! Redis 8 or later. A stream with a new id may come from a different server, so what is known about the previous id
//! does not apply. **Checked by** `an_emptied_document_stays_unless_redis_8_has_deleted_it` and
//! `a_successor_of_redis_8_is_an_unknown_source`.

use super::stream_records::stream_history;
use crate::command::Failure;
use crate::command::db::format::REDIS_8_KEY;
use crate::command::db::{Ctx, Plan};

impl Plan {
    /// Marks all subsequent batches as replaying a log written by Redis 8 or later.
    pub(in crate::command) fn replay_redis_8(&mut self) {
        self.work.replays_redis_8 = true;
    }
}

impl<'c> Ctx<'c> {
    #[inline(always)]
    pub(in crate::command) fn source(&self) -> CommandSource<'_, 'c> {
        CommandSource { ctx: self }
    }
}

/// Where the running command comes from.
pub(in crate::command) struct CommandSource<'a, 'c> {
    ctx: &'a Ctx<'c>,
}

impl CommandSource<'_, '_> {
    /// Returns whether the running command comes from a master or a log. Such commands run at a time before every
    /// expiry.
    pub(in crate::command) fn is_replayed(&self) -> bool {
        self.ctx.now_ms == 0
    }

    /// Returns whether the running command comes from a log or stream known to be written by Redis 8 or later.
    pub(in crate::command) fn is_from_redis_8(&self) -> Result<bool, Failure> {
        if self.ctx.work.replays_redis_8 {
            return Ok(true);
        }

        let Some(marked_id) = self.ctx.store.get(REDIS_8_KEY)? else { return Ok(false) };
        let history = stream_history(self.ctx.store)?;
        Ok(history.is_some_and(|history| history.id.0[..] == marked_id[..]))
    }

    /// Returns whether the running command's source may have keys that this server skipped.
    ///
    /// Callers then assume that a missing key was skipped. This is only valid for commands that a master never
    /// propagates when the key does not exist.
    pub(in crate::command) fn may_lack_keys(&self) -> bool {
        self.is_replayed() && self.ctx.tuning().module_settings().leaves_out_any()
    }
}
