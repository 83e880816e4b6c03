//! [`Tuning`]: the settings and size thresholds by which a command chooses how to store a value.

use super::ctx::Ctx;
use crate::command::model::limits::Limits;
use crate::command::model::module_settings::ModuleSettings;
use aidb_env::hooks;

/// On disk, payloads longer than this are not rewritten for every small change.
const REWRITTEN_BYTES_MAX: u64 = 1024;
/// The record cache holds payloads up to this length, so moving them out of their records would slow down reads.
const INLINE_EDIT_BYTES_MAX: u64 = 2560;

impl<'c> Ctx<'c> {
    #[inline(always)]
    pub(in crate::command) fn tuning(&self) -> Tuning<'_, 'c> {
        Tuning { ctx: self }
    }
}

/// The settings and thresholds that apply to the running command.
pub(in crate::command) struct Tuning<'a, 'c> {
    ctx: &'a Ctx<'c>,
}

impl<'a> Tuning<'a, '_> {
    pub(in crate::command) fn limits(&self) -> &'a Limits {
        self.ctx.shared.limits()
    }

    pub(in crate::command) fn module_settings(&self) -> &'a ModuleSettings {
        self.ctx.shared.module_settings()
    }

    /// Returns whether a payload of this length is too long to be written for each small change.
    #[inline]
    pub(in crate::command) fn is_expensive_to_rewrite(&self, bytes: usize) -> bool {
        !self.ctx.is_in_place() && bytes as u64 > hooks::limit("cmd.rewritten_bytes", REWRITTEN_BYTES_MAX)
    }

    /// Returns whether a payload is expensive to rewrite, and is read about as fast from an element as from its record.
    #[inline]
    pub(in crate::command) fn is_worth_detaching(&self, bytes: usize) -> bool {
        // Integers and `embstr` strings must stay inline under any limit.
        bytes > 64
            && !self.ctx.is_in_place()
            && bytes as u64 > hooks::limit("cmd.inline_edit_bytes", INLINE_EDIT_BYTES_MAX)
    }
}
