//! [`Pages`]: a large on-disk sorted set. Its entries are grouped into pages, each with a *fence* that stores the
//! page's upper bound and entry count.
//!
//! A query finds its page in the [`Directory`] and scans it. The scan stops at the page's end, so it never encounters
//! tombstones left by a split.
//!
//! **Invariants:** a fence has the number of entries in its page. Each member has one entry, in the page of its sort
//! key, and one element with its score. Only the last page may be empty. `check` verifies all of this. **Tripped by**
//! `cmd_fence_count_lost` and `cmd_page_copied_short`.
//!
//! - Inserting into a page with [`LIVE_MAX`] entries moves its upper half to a new page. An entry at either edge starts
//!   a new page instead, so that increasing scores leave full pages.
//! - When a page's deleted entries outnumber its live ones by more than [`TOMBSTONE_SLACK`], it is copied to a new
//!   page. A scan therefore skips at most `LIVE_MAX + TOMBSTONE_SLACK` tombstones, even at the head of a queue.
//! - A nearly empty page is merged into the next one if there is room, so the page count shrinks with the set.
//! - A page is deleted as one range, whatever its content.
//!
//! **Every change writes its fence.** Counting pages on demand would save a quarter of the cost of an on-disk `ZADD`,
//! but existing releases, including cluster nodes that run them, rely on the stored counts.
//!
//! **Limits:** a set can allocate 2^32 pages over its lifetime, at about a hundred changes per page. After that it must
//! be rewritten.

use super::cached_page::{CachedPage, PageEntry};
use super::directory::{At, Directory};
use super::format::{self, FIRST, Keys, LAST, Page};
use super::handle::{ScoredMember, Visit};
use super::long::is_in_run;
use super::members;
use super::run_index::RunIndexes;
use super::span::Span;
use crate::command::db::{Companion, damaged};
use crate::command::{Ctx, Failure, Outcome};
use aidb_env::{hooks, planted};
use std::cmp::{max, min};
use std::ops::{ControlFlow, Range};

/// Maximum entries per page. Tests use many small pages.
pub(super) const LIVE_MAX: u32 = if cfg!(test) { 8 } else { 256 };
/// Pages with fewer entries are never split, even if the limit is lower.
const SPLIT_MIN: u64 = 4;
/// How far a page's deleted entries may outnumber its live ones.
pub(super) const TOMBSTONE_SLACK: u32 = if cfg!(test) { 4 } else { 128 };
/// A page with at most this many entries is merged with the next one, if both together fill at most half a page.
const MERGE_THRESHOLD: u32 = LIVE_MAX / 8;

fn live_max() -> u32 {
    hooks::limit("cmd.page_entries", LIVE_MAX.into()).max(SPLIT_MIN) as u32
}

const NEEDS_REWRITE: Failure = Failure::Text("ERR the sorted set has changed too often; rewrite it with ZRANGESTORE");

/// A command's handle to a paged, on-disk sorted set.
#[derive(Debug)]
pub(super) struct Pages {
    pub(super) id: u64,
    /// The next page number to allocate, and the value last saved in the record.
    pub(super) next_page: u32,
    pub(super) stored_next_page: u32,
    pub(super) keys: Keys,
    /// Taken from the batch on first use; [`release`](Self::release) returns it.
    directory: Option<Box<Directory>>,
    changed: bool,
}

/// Writes a new set from its entries in store order.
pub(super) struct PageWriter {
    pages: Pages,
    fences: Vec<(Vec<u8>, Page)>,
    /// The number of entries in the current page, and the store key of the last one.
    live: u32,
    last: Vec<u8>,
    /// Entries per page, which leaves room for later insertions.
    fill: u32,
}

impl PageWriter {
    pub(super) fn new(ctx: &Ctx<'_>, id: u64) -> PageWriter {
        PageWriter {
            pages: Pages::new(ctx, id, 0),
            fences: Vec::new(),
            live: 0,
            last: Vec::new(),
            fill: live_max() * 3 / 4,
        }
    }

    pub(super) fn push(&mut self, ctx: &mut Ctx<'_>, score: f64, name: &[u8]) {
        if self.live == self.fill {
            self.end_page(ctx, format::end_between(format::sort_key_of(&self.last), &format::sort_key(score, name)));
        }
        members::put(ctx, &self.pages.keys, score, name);
        self.last = self.pages.keys.scored_entry(self.pages.next_page, score, name);
        ctx.set_element(&self.last, Some(format::long(name)));
        self.live += 1;
    }

    fn end_page(&mut self, ctx: &mut Ctx<'_>, end: Vec<u8>) {
        let page = Page { number: self.pages.next_page, live: std::mem::take(&mut self.live), dead: 0 };
        ctx.put_element(&self.pages.keys.fence(&end), format::fence_value(page));
        self.fences.push((end, page));
        self.pages.next_page += 1;
    }

    pub(super) fn finish(mut self, ctx: &mut Ctx<'_>) -> Pages {
        self.end_page(ctx, LAST.to_vec());
        Pages { directory: Directory::new(self.fences).map(Box::new), changed: true, ..self.pages }
    }
}

impl Pages {
    pub(super) fn new(ctx: &Ctx<'_>, id: u64, next_page: u32) -> Pages {
        Pages { id, next_page, stored_next_page: next_page, keys: Keys::of(ctx, id), directory: None, changed: false }
    }

    /// Writes a new set from its entries in order.
    pub(super) fn write(ctx: &mut Ctx<'_>, id: u64, entries: &[(f64, &[u8])]) -> Pages {
        let mut sorted = Vec::new();
        let entries = if entries.iter().any(|(_, name)| is_in_run(name)) {
            // Long members with a common prefix are ordered differently in the store.
            sorted.extend_from_slice(entries);
            sorted.sort_by_cached_key(|(score, name)| format::sort_key(*score, name));
            &sorted[..]
        } else {
            entries
        };

        let mut writer = PageWriter::new(ctx, id);
        for &(score, name) in entries {
            writer.push(ctx, score, name);
        }
        writer.finish(ctx)
    }

    /// Returns a read-only handle to the pages that hold `ranks`, and the rank of its first entry.
    pub(super) fn slice(&mut self, ctx: &mut Ctx<'_>, ranks: &Range<u64>) -> Result<(Pages, u64), Failure> {
        let (directory, first_rank) = self.load(ctx)?.slice(ranks);
        Ok((Pages { directory: Some(Box::new(directory)), ..Pages::new(ctx, self.id, self.next_page) }, first_rank))
    }

    /// Returns the directory's memory usage, or 0 if it is not loaded.
    pub(super) fn held_bytes(&self) -> usize {
        self.directory.as_ref().map_or(0, |directory| directory.bytes())
    }

    /// Returns the directory to the batch.
    pub(super) fn release(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(directory) = self.directory.take() {
            ctx.companions().keep(self.id, directory, self.changed);
        }
    }

    /// Loads the directory on first use.
    fn load(&mut self, ctx: &mut Ctx<'_>) -> Result<&mut Directory, Failure> {
        if self.directory.is_none() {
            // Only one command can hold the cached directory, so a concurrent reader would have to reload every fence.
            ctx.exclude_readers()?;
            let taken = match ctx.companions().take(self.id) {
                Some(directory) => directory,
                _ => Box::new(self.read_fences(ctx)?),
            };
            self.directory = Some(taken);
        }
        Ok(self.directory.as_mut().expect("set above"))
    }

    /// Returns the cached order of long members, for reading or updating.
    pub(super) fn run_indexes(&mut self, ctx: &mut Ctx<'_>) -> Result<&mut RunIndexes, Failure> {
        self.load(ctx)?;
        Ok(&mut self.directory().runs)
    }

    fn read_fences(&self, ctx: &Ctx<'_>) -> Result<Directory, Failure> {
        let mut fences = Vec::new();
        let mut walk = ctx.elements(&self.keys.fence(FIRST), &self.keys.fences_end(), false)?;
        while let Some((key, value)) = walk.next()? {
            let (end, page) = format::parse_fence(key, value).ok_or_else(|| damaged("malformed sorted set fence"))?;
            fences.push((end.to_vec(), page));
        }
        Ok(Directory::new(fences).ok_or_else(|| damaged("a sorted set has no last page"))?)
    }

    // --- reading ---

    /// Counts the entries before a sort key.
    pub(super) fn count_before(&mut self, ctx: &mut Ctx<'_>, sort_key: &[u8]) -> Result<u64, Failure> {
        let directory = self.load(ctx)?;
        let at = directory.find(sort_key);
        let (end, page) = directory.get(at);
        let mut count = directory.live_before(at);
        if sort_key >= end {
            return Ok(count + u64::from(page.live));
        }

        let start = directory.start(at).to_vec();
        let from = self.keys.entry(page.number, &start);
        let to = self.keys.entry(page.number, sort_key);
        let mut walk = ctx.elements(&from, &to, false)?;
        while walk.next()?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    /// Returns the page in which `span` starts, and how many of its entries to skip.
    fn begin(&mut self, ctx: &mut Ctx<'_>, span: &Span<'_>) -> Result<Option<(At, u64)>, Failure> {
        if span.skip == 0 {
            let edge = if span.backward { span.high } else { span.low };
            return Ok(Some((self.load(ctx)?.find(edge), 0)));
        }

        let edge = match (span.backward, span.low, span.high) {
            (false, FIRST, _) => 0,
            (false, low, _) => self.count_before(ctx, low)?,
            (true, _, high) => self.count_before(ctx, high)?,
        };
        let directory = self.load(ctx)?;
        if !span.backward {
            let rank = edge.saturating_add(span.skip);
            return Ok((rank < directory.live()).then(|| directory.select(rank)));
        }

        let Some(rank) = edge.checked_sub(span.skip).and_then(|rank| rank.checked_sub(1)) else { return Ok(None) };
        let (at, before) = directory.select(rank);
        Ok(Some((at, u64::from(directory.get(at).1.live) - 1 - before)))
    }

    /// Visits the entries of a span, page by page.
    pub(super) fn walk(&mut self, ctx: &mut Ctx<'_>, span: Span<'_>, visit: &mut Visit<'_>) -> Outcome {
        let Some((mut at, mut skip)) = self.begin(ctx, &span)? else { return Ok(()) };
        let directory = self.directory.as_ref().expect("begin has loaded it");
        let mut remaining = span.limit;
        let by_rank = span.skip > 0;
        let mut is_first = true;
        while remaining > 0 {
            let (end, page) = directory.get(at);
            // The skip count is relative to the page boundary rather than the span boundary.
            let start = directory.start(at);
            let low = if by_rank && is_first && !span.backward { start } else { max(start, span.low) };
            let high = if by_rank && is_first && span.backward { end } else { min(end, span.high) };
            is_first = false;
            let from = self.keys.entry(page.number, low);
            let to = self.keys.entry(page.number, max(low, high));
            let mut walk = ctx.elements(&from, &to, span.backward)?;

            while remaining > 0
                && let Some((key, value)) = walk.next()?
            {
                if skip > 0 {
                    skip -= 1;
                    continue;
                }
                let (_, score, name) =
                    format::parse_entry(key, value).ok_or_else(|| damaged("malformed sorted set entry"))?;
                if visit(score, name).is_break() {
                    return Ok(());
                }
                remaining -= 1;
            }

            let next = if span.backward {
                directory.previous(at).filter(|&before| directory.get(before).0 > span.low)
            } else if end < span.high {
                directory.next(at)
            } else {
                None
            };
            match next {
                Some(next) => at = next,
                None => break,
            }
        }
        Ok(())
    }

    /// Returns up to `count` entries from one end, the outermost first.
    ///
    /// Earlier removals from the page suggest that more pops will follow. In that case the whole page is read and
    /// cached, because opening a scan costs more than reading a few entries.
    pub(super) fn outermost(
        &mut self,
        ctx: &mut Ctx<'_>,
        count: u64,
        from_end: bool,
    ) -> Result<Vec<ScoredMember>, Failure> {
        let directory = self.load(ctx)?;
        let at = directory.outermost(from_end);
        let page = directory.get(at).1;
        if page.dead > 0 && count <= u64::from(page.live) {
            let cached = directory.open().find(|open| open.number() == page.number);
            let entries = match cached.map(|open| open.outermost(count, from_end)) {
                Some(entries) => entries,
                None => {
                    let open = CachedPage::new(page.number, self.read(ctx, at, page)?);
                    self.directory().keep_open(from_end, open).outermost(count, from_end)
                }
            };
            if let Some(entries) = entries {
                return Ok(entries);
            }
        }

        let mut found = Vec::new();
        self.walk(ctx, Span::ranks(0, count, from_end), &mut |score, name| {
            found.push((score, name.to_vec()));
            ControlFlow::Continue(())
        })?;
        Ok(found)
    }

    // --- writing ---

    /// Adds an entry for a new member.
    pub(super) fn insert(&mut self, ctx: &mut Ctx<'_>, score: f64, name: &[u8]) -> Outcome {
        let sort_key = format::sort_key(score, name);
        let directory = self.load(ctx)?;
        let mut at = directory.find(&sort_key);
        let live_max = live_max();
        if directory.get(at).1.live >= live_max {
            at = self.split(ctx, at, &sort_key)?;
        }

        let page = self.directory().get(at).1;
        ctx.set_element(&self.keys.entry(page.number, &sort_key), Some(format::long(name)));
        self.set(ctx, at, Page { live: page.live + 1, ..page });
        planted!("cmd_open_page_stale" => {
            members::put(ctx, &self.keys, score, name);
            return Ok(());
        });
        for open in self.directory().kept_of(page.number) {
            open.insert(&sort_key, format::long(name));
        }
        members::put(ctx, &self.keys, score, name);
        Ok(())
    }

    fn directory(&mut self) -> &mut Directory {
        self.changed = true;
        self.directory.as_mut().expect("the caller has loaded it")
    }

    /// Changes a fence, in memory and in the batch.
    fn set(&mut self, ctx: &mut Ctx<'_>, at: At, page: Page) {
        self.directory().set(at, page);
        let directory = self.directory.as_ref().expect("changed above");
        ctx.put_element(&self.keys.fence(directory.get(at).0), format::fence_value(page));
    }

    /// Inserts a fence before the page at `at`, whose range must contain `end`.
    fn insert_fence(&mut self, ctx: &mut Ctx<'_>, at: At, end: &[u8], page: Page) {
        self.directory().insert(at, end, page);
        ctx.put_element(&self.keys.fence(end), format::fence_value(page));
    }

    fn new_page(&mut self) -> Result<u32, Failure> {
        let number = self.next_page;
        self.next_page = number.checked_add(1).ok_or(NEEDS_REWRITE)?;
        Ok(number)
    }

    /// Returns the half-open store key range of a page's entries.
    fn keys_of(&self, at: At, page: Page) -> (Vec<u8>, Vec<u8>) {
        let directory = self.directory.as_ref().expect("the caller has loaded it");
        (self.keys.entry(page.number, directory.start(at)), self.keys.entry(page.number, directory.get(at).0))
    }

    /// Reads all entries of a page that is about to be replaced or cached, and checks their number against the fence.
    fn read(&mut self, ctx: &Ctx<'_>, at: At, page: Page) -> Result<Vec<PageEntry>, Failure> {
        if let Some(entries) = self.directory().close(page.number) {
            return Ok(entries);
        }
        let (from, to) = self.keys_of(at, page);
        let mut found = Vec::with_capacity(page.live as usize);
        let mut walk = ctx.elements(&from, &to, false)?;
        while let Some((key, value)) = walk.next()? {
            found.push((format::sort_key_of(key).to_vec(), value.to_vec()));
        }

        if found.len() != page.live as usize {
            return Err(damaged("a fence's entry count does not match its page").into());
        }
        Ok(found)
    }

    /// Makes space in a full page for an entry at `sort_key`. Returns the page for the entry.
    fn split(&mut self, ctx: &mut Ctx<'_>, at: At, sort_key: &[u8]) -> Result<At, Failure> {
        let page = self.directory().get(at).1;
        let entries = self.read(ctx, at, page)?;
        let first = &entries[0].0;
        let last = &entries[entries.len() - 1].0;
        let number = self.new_page()?;
        let new = Page { number, live: 0, dead: 0 };

        if sort_key < &first[..] {
            self.insert_fence(ctx, at, first, new);
        } else if sort_key > &last[..] {
            self.set(ctx, at, new);
            self.insert_fence(ctx, at, &[last, &[0][..]].concat(), page);
        } else {
            let half = entries.len() / 2;
            let middle = format::end_between(&entries[half - 1].0, &entries[half].0);
            self.delete_entries_from(ctx, page.number, &middle);
            let live = self.move_to(ctx, number, &entries[half..]);
            self.set(ctx, at, Page { live, ..new });
            let lower = Page { live: half as u32, ..page };
            planted!("cmd_fence_count_lost" => let lower = Page { live: lower.live - 1, ..lower });
            self.insert_fence(ctx, at, &middle, lower);
        }
        Ok(self.directory().find(sort_key))
    }

    /// Writes entries to another page. Returns the count.
    fn move_to(&mut self, ctx: &mut Ctx<'_>, page: u32, entries: &[PageEntry]) -> u32 {
        self.directory().close(page);
        for (sort_key, value) in entries {
            ctx.set_element(&self.keys.entry(page, sort_key), Some(&value[..]));
        }
        entries.len() as u32
    }

    /// Removes the given members. The set must not become empty.
    pub(super) fn remove(&mut self, ctx: &mut Ctx<'_>, entries: &[(f64, Vec<u8>)]) -> Outcome {
        self.load(ctx)?;
        let mut sort_keys: Vec<Vec<u8>> = entries.iter().map(|(score, name)| format::sort_key(*score, name)).collect();
        // Long members with a common prefix are ordered differently in the store.
        sort_keys.sort_unstable();
        let mut rest = &sort_keys[..];
        while let Some(first) = rest.first() {
            let directory = self.directory();
            let at = directory.find(first);
            let (end, page) = directory.get(at);
            let (in_page, others) = rest.split_at(rest.partition_point(|sort_key| &sort_key[..] < end).max(1));
            self.remove_from(ctx, at, page, in_page)?;
            rest = others;
        }

        for (_, name) in entries {
            ctx.delete_element(&self.keys.member(name));
        }
        Ok(())
    }

    /// Removes entries from a single page.
    fn remove_from(&mut self, ctx: &mut Ctx<'_>, at: At, page: Page, sort_keys: &[Vec<u8>]) -> Outcome {
        let removed = sort_keys.len() as u32;
        let live =
            page.live.checked_sub(removed).ok_or_else(|| damaged("a fence's entry count does not match its page"))?;
        if live == 0 {
            self.delete_entries_from(ctx, page.number, FIRST);
            return self.remove_empty_page(ctx, at);
        }

        for sort_key in sort_keys {
            ctx.delete_element(&self.keys.entry(page.number, sort_key));
        }
        for open in self.directory().kept_of(page.number) {
            for sort_key in sort_keys {
                open.remove(sort_key);
            }
        }

        let page = Page { live, dead: page.dead + removed, ..page };
        if live <= MERGE_THRESHOLD && self.merge_into_next(ctx, at, page)? {
            return Ok(());
        }
        if page.dead <= live + hooks::limit("cmd.page_worn", TOMBSTONE_SLACK.into()) as u32 {
            self.set(ctx, at, page);
            return Ok(());
        }

        let entries = self.read(ctx, at, page)?;
        self.delete_entries_from(ctx, page.number, FIRST);
        let number = self.new_page()?;
        planted!("cmd_page_copied_short" => let entries = entries[1..].to_vec());
        let live = self.move_to(ctx, number, &entries);
        self.set(ctx, at, Page { number, live, dead: 0 });
        Ok(())
    }

    /// Merges a page into the next one if there is room. Returns whether they were merged.
    fn merge_into_next(&mut self, ctx: &mut Ctx<'_>, at: At, page: Page) -> Result<bool, Failure> {
        let directory = self.directory();
        let Some(next) = directory.next(at).map(|next| directory.get(next).1) else { return Ok(false) };
        if next.live + page.live > LIVE_MAX / 2 {
            return Ok(false);
        }

        let end = directory.get(at).0.to_vec();
        let entries = self.read(ctx, at, page)?;
        self.delete_entries_from(ctx, page.number, FIRST);
        self.move_to(ctx, next.number, &entries);
        self.remove_empty_page(ctx, at)?;
        let at = self.directory().find(&end);
        self.set(ctx, at, Page { live: next.live + page.live, ..next });
        Ok(true)
    }

    /// Range-deletes a page's entries, starting at sort key `from`.
    fn delete_entries_from(&mut self, ctx: &mut Ctx<'_>, number: u32, from: &[u8]) {
        self.directory().close(number);
        // End where the next page begins, so that the deletions of consecutive pages merge into one.
        ctx.delete_elements(&self.keys.entry(number, from), &self.keys.entry(number + 1, FIRST));
    }

    /// Removes an empty page's fence. The last fence must always exist, so it is given a fresh page instead.
    fn remove_empty_page(&mut self, ctx: &mut Ctx<'_>, at: At) -> Outcome {
        let directory = self.directory();
        if directory.next(at).is_none() {
            let number = self.new_page()?;
            self.set(ctx, at, Page { number, live: 0, dead: 0 });
            return Ok(());
        }
        let end = directory.get(at).0.to_vec();
        directory.remove(at);
        ctx.delete_element(&self.keys.fence(&end));
        Ok(())
    }
}
