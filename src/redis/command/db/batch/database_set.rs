//! [`DatabaseSet`]: flushes and swaps whole databases by changing which epoch each one refers to.

use super::ctx::Ctx;
use aidb_env::planted;

impl<'c> Ctx<'c> {
    #[inline]
    pub(in crate::command) fn databases(&mut self) -> DatabaseSet<'_, 'c> {
        DatabaseSet { ctx: self }
    }
}

/// Changes the layout, for a command that holds the layout lock exclusively.
pub(in crate::command) struct DatabaseSet<'a, 'c> {
    ctx: &'a mut Ctx<'c>,
}

impl DatabaseSet<'_, '_> {
    /// Records a `FLUSHDB` of `db`, or a `FLUSHALL`, for the server's log.
    pub(in crate::command) fn note_flush(&mut self, db: Option<usize>) {
        self.ctx.work.output.flushes.push(db);
    }

    /// Removes all keys of the selected database.
    pub(in crate::command) fn flush(&mut self) {
        assert!(self.ctx.exclusive, "flush without the exclusive lock");
        if self.ctx.size() == 0 {
            // Caching clients are notified of every flush, even of an empty database.
            self.ctx.work.output.exchanged = true;
            return;
        }

        self.ctx.count_changes(self.ctx.size());

        // The database gets a new, empty epoch. The commit deletes the old one.
        let layout = self.ctx.work.layout.get_or_insert_with(|| self.ctx.state.layout());
        layout.epochs[self.ctx.db] = layout.next_epoch;
        layout.next_epoch = layout.next_epoch.checked_add(1).expect("epoch counter overflow");
        planted!("cmd_epoch_reused" => if let Some(layout) = &mut self.ctx.work.layout {
            layout.next_epoch -= 1;
        });

        self.ctx.work.changed = true;
        self.ctx.select(self.ctx.db);
    }

    /// Swaps two databases.
    pub(in crate::command) fn swap(&mut self, a: usize, b: usize) {
        assert!(self.ctx.exclusive, "swap without the exclusive lock");
        if a == b {
            return;
        }

        let layout = self.ctx.work.layout.get_or_insert_with(|| self.ctx.state.layout());
        layout.epochs.swap(a, b);
        self.ctx.work.changed = true;
        self.ctx.select(self.ctx.db);
    }
}
