//! [`NewZset`]: builds the result of a command such as `ZUNIONSTORE`, which may be larger than memory.

use super::handle::{Body, ScoredMember, Zset};
use super::pages::PageWriter;
use crate::command::db::{RowOrder, SortRow, SortedRows, Sorter};
use crate::command::types::member;
use crate::command::{Ctx, Outcome};
use crate::resp::Encoder;
use std::cmp::Ordering;

/// Collects distinct members in any order, and replaces a key with them.
pub(in crate::command) struct NewZset<'k, 'c> {
    key: &'k [u8],
    /// Sorts the entries in store order. A long member has its abbreviation as the name, and itself as extra data.
    sorter: Sorter<'c>,
}

/// Sorts entries by score, and then by name.
pub(super) fn sort_entries(entries: &mut [ScoredMember]) {
    entries.sort_by(|a, b| a.partial_cmp(b).unwrap_or(Ordering::Equal));
}

fn member_of(row: SortRow<'_>) -> &[u8] {
    if row.extra.is_empty() { row.name } else { row.extra }
}

impl<'k, 'c> NewZset<'k, 'c> {
    pub(in crate::command) fn new(ctx: &Ctx<'c>, key: &'k [u8]) -> NewZset<'k, 'c> {
        NewZset { key, sorter: Sorter::new(ctx, key, RowOrder::NUMBER_AND_NAME) }
    }

    pub(in crate::command) fn push(&mut self, score: f64, name: &[u8]) {
        if !member::is_long(name) {
            return self.sorter.push(SortRow::new(score, name));
        }
        let mut short = Vec::with_capacity(member::LONG_BYTES_MIN);
        member::put(&mut short, name);
        self.sorter.push(SortRow { number: score, name: &short, extra: name });
    }

    /// Like [`store`](Self::store), but first adds the `last` entries, which fill one step at most.
    pub(super) fn store_with(
        mut self,
        ctx: &mut Ctx<'_>,
        mut last: Vec<ScoredMember>,
        event: &'static str,
        out: &mut Encoder,
    ) -> Outcome {
        if self.sorter.len() > 0 || last.is_empty() {
            for (score, name) in last {
                self.push(score, &name);
            }
            return self.store(ctx, event, out);
        }

        sort_entries(&mut last);
        out.integer(last.len() as i64);
        let entries: Vec<_> = last.iter().map(|(score, name)| (score + 0.0, &name[..])).collect();
        Zset::store(ctx, self.key, &entries, event)
    }

    /// Stores the set, or removes the key if it is empty. Replies with the number of members.
    pub(in crate::command) fn store(self, ctx: &mut Ctx<'_>, event: &'static str, out: &mut Encoder) -> Outcome {
        let rows = self.sorter.finish()?;
        out.integer(rows.len() as i64);
        if rows.len() == 0 {
            return ctx.delete(self.key).map(drop);
        }

        if let Some(rows) = rows.within(ctx.steps().budget()) {
            let mut entries: Vec<_> = rows.map(|row| (row.number + 0.0, member_of(row))).collect();
            if entries.iter().any(|(_, name)| member::is_long(name)) {
                entries.sort_by(|a, b| a.0.total_cmp(&b.0).then_with(|| a.1.cmp(b.1)));
            }
            return Zset::store(ctx, self.key, &entries, event);
        }
        store_in_steps(ctx, self.key, rows, event)
    }
}

fn store_in_steps(ctx: &mut Ctx<'_>, key: &[u8], mut rows: SortedRows, event: &'static str) -> Outcome {
    let len = rows.len();
    let id = ctx.new_id(key)?;
    let mut writer = PageWriter::new(ctx, id);
    let mut longest = 0;
    while let Some(row) = rows.next()? {
        longest = longest.max(member_of(row).len());
        writer.push(ctx, row.number, member_of(row));
        ctx.builder().step(key, id)?;
    }

    let pages = writer.finish(ctx);
    let mut zset = Zset::new(ctx, key);
    zset.body = Body::Pages(pages, len);
    zset.grow(len, longest);
    zset.save(event)
}
