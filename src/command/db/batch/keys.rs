//! Iterates over the keys of a database for `SCAN` and `KEYS`. It merges the store with the batch.

use super::ctx::records_from;
use crate::command::Failure;
use crate::command::db::damaged;
use crate::command::db::{Context, Ctx, Databases, Plan};
use crate::command::model::format::{self, Header, POSITION_END};
use crate::env::Env;
use std::ops::ControlFlow;

/// Visits one key: position, user key, header.
pub type VisitKey<'v> = dyn FnMut(u64, &[u8], &Header) -> ControlFlow<()> + 'v;

impl<E: Env> Databases<E> {
    /// Visits the keys of a hash slot in database `db`, until `visit` breaks off.
    ///
    /// # Errors
    /// The store fails.
    pub fn walk_slot(
        &self,
        context: Context,
        db: usize,
        slot: u16,
        visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), Failure> {
        let mut plan = Plan::new();
        let mut batch = self.begin(&mut plan, context);
        batch.begin_command();
        let slot = u64::from(slot);
        batch.ctx(db).walk_keys(slot << 32, &mut |position, key, _| {
            if position >> 32 == slot { visit(key) } else { ControlFlow::Break(()) }
        })
    }
}

impl Ctx<'_> {
    /// Visits the keys from position `from` on, in the order of position and name, until `visit` breaks off.
    ///
    /// # Errors
    /// The store fails; earlier keys were visited.
    pub fn walk_keys(&mut self, from: u64, visit: &mut VisitKey<'_>) -> Result<(), Failure> {
        let now_ms = self.now_ms;
        self.walk_records(from, None, &mut |position, key, header| match header.expired(now_ms) {
            true => ControlFlow::Continue(()),
            false => visit(position, key, header),
        })
    }

    /// Returns the position before which one call of a scan for `count` keys has to end, because many tombstones lie ahead of `from`.
    pub(in crate::command) fn scan_end(&self, from: u64, count: i64) -> Result<Option<u64>, Failure> {
        if from >= POSITION_END {
            return Ok(None);
        }
        let (low, high) = records_from(self.epoch, from);
        let last = self.horizon(&low, &high, count)?.and_then(|raw| Some(format::parse_record_key(&raw)?.0));
        Ok(last.map(|position| position + 1).filter(|end| *end < POSITION_END))
    }

    /// As [`walk_keys`](Self::walk_keys), for the positions below `end`, and with expired keys.
    pub(in crate::command) fn walk_records(
        &mut self,
        from: u64,
        end: Option<u64>,
        visit: &mut VisitKey<'_>,
    ) -> Result<(), Failure> {
        if from >= POSITION_END {
            return Ok(());
        }
        let mut show = |raw: &[u8], header: &Header| {
            let (position, key) = format::parse_record_key(raw).ok_or_else(|| damaged("unknown key of a record"))?;
            Ok::<_, Failure>(visit(position, key, header).is_break())
        };
        let (low, high) = records_from(self.epoch, from);
        let high = end.map_or(high, |end| records_from(self.epoch, end).0);
        let mut changed = self.work.records.listed_from(low.clone()).take_while(|(raw, _)| *raw < high).peekable();
        let mut stored = self.store.walk(&low, &high, false)?;

        loop {
            let changed_first = match (stored.key(), changed.peek()) {
                (None, None) => return Ok(()),
                (Some(raw), Some((key, _))) => key[..] <= *raw,
                (None, Some(_)) => true,
                (Some(_), None) => false,
            };

            let stop = if changed_first {
                let (key, header) = changed.next().expect("peeked");
                if stored.key() == Some(&key[..]) {
                    stored.next()?;
                }
                header.map_or(Ok(false), |header| show(&key, &header))?
            } else {
                let raw = stored.key().expect("compared above");
                let header = Header::decode(stored.value()?).ok_or_else(|| damaged("unknown kind of record"))?;
                let stop = show(raw, &header)?;
                stored.next()?;
                stop
            };
            if stop {
                return Ok(());
            }
        }
    }
}
