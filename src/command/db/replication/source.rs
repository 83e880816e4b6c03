//! The rules of the program that has executed the commands of a stream or a log, where programs differ.
//!
//! Redis 8 deletes a JSON document together with its last member, and replicates only the request. Redis Stack and Valkey keep the empty
//! document. This server replicates the deletion of the key itself.
//!
//! **Invariant:** replay deletes an emptied document only if a snapshot of the same log or stream names Redis 8 or later as its writer.
//! A stream with a new id may come from another program, so the mark of the former id does not count for it. **Checked by**
//! `an_emptied_document_stays_unless_redis_8_has_deleted_it` and `a_successor_of_redis_8_is_an_unknown_source`.

use super::stream_records::stream_history;
use crate::command::Failure;
use crate::command::db::format::REDIS_8_KEY;
use crate::command::db::{Ctx, Plan};

impl Plan {
    /// Declares that the commands of all further batches come from a log of Redis 8 or later.
    pub(in crate::command) fn replay_redis_8(&mut self) {
        self.work.replays_redis_8 = true;
    }
}

impl Ctx<'_> {
    /// Returns whether the running command is known to come from Redis 8 or later, by its log or its stream.
    #[cfg_attr(not(feature = "json"), expect(dead_code, reason = "only JSON has such rules"))]
    pub(in crate::command) fn is_from_redis_8(&self) -> Result<bool, Failure> {
        if self.work.replays_redis_8 {
            return Ok(true);
        }

        let Some(marked) = self.store.get(REDIS_8_KEY)? else { return Ok(false) };
        let history = stream_history(self.store)?;
        Ok(history.is_some_and(|history| history.id.0[..] == marked[..]))
    }

    /// Returns whether the source of the running command may have keys that were left out here.
    ///
    /// Callers take a missing key for one that was left out. That is only correct for commands that are never
    /// propagated when the key is missing on the master too.
    pub(in crate::command) fn may_lack_keys(&self) -> bool {
        self.is_replayed() && self.module_settings().leaves_out_any()
    }
}
