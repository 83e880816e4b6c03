//! Checks a stored sorted set's invariants, independently of the code that writes it.

use super::directory::Directory;
use super::format::{self, LAST, Page, Part, RANKED_PAGE};
use super::pages::{LIVE_MAX, TOMBSTONE_SLACK};
use super::run_index::RunIndexes;
use crate::command::db::{Report, StoredValue};
use crate::command::model::format::Encoding;
use crate::command::types::packed;
use aidb_engine::base::Result;
use aidb_engine::base::sort::SharedSort;
use std::collections::BTreeMap;

/// Reports invariant violations in a value and in its cached in-memory state (its companion).
pub(super) fn check(value: &StoredValue<'_>, report: &mut Report<'_>) -> Result<()> {
    let StoredValue { header, payload, .. } = *value;
    let cached = value.companion::<Directory>();
    if let Some(items) = packed::checked_items(value, report)? {
        check_packed(header.encoding, &items, report);
        return Ok(());
    }

    value.check_count(report)?;
    let (_, size) = header.split.unwrap_or_default();
    let SetContents { mut members, mut entries, fences } = read(value, report)?;
    if members.len() as u64 != size {
        report(format!("{} members, the record says {size}", members.len()));
    }
    let indexes = cached.map(|cached| &cached.runs).or(value.companion::<RunIndexes>());
    if indexes.is_some_and(|indexes| !indexes.matches(&members)) {
        report("the cached order of long members differs from the store".to_owned());
    }
    let Some(next_page) = format::parse_split_payload(payload) else {
        let expected = members.into_iter().map(|(sort_key, name)| ((RANKED_PAGE, sort_key), name));
        if !payload.is_empty() || !fences.is_empty() || !expected.eq(entries) {
            report("the entries of an unpaged sorted set do not match its members".to_owned());
        }
        return Ok(());
    };

    let mut from = Vec::new();
    for (end, page) in &fences {
        let page_entries: Vec<_> = entries.range((page.number, from.clone())..(page.number, end.clone())).collect();
        if cached.is_some_and(|cached| {
            !cache_matches(cached, page.number, page_entries.iter().map(|((_, sort_key), _)| sort_key))
        }) {
            report(format!("{page:?} differs from its cached copy"));
        }

        let is_fragmented = page.dead > LIVE_MAX + TOMBSTONE_SLACK;
        if page_entries.len() != page.live as usize || page.live > LIVE_MAX || is_fragmented || page.number >= next_page
        {
            report(format!("{page:?} up to {end:?} holds {} entries", page_entries.len()));
        }
        if page.live == 0 && end != LAST {
            report(format!("{page:?} is empty and not the last"));
        }

        for ((_, sort_key), name) in &page_entries {
            if members.remove(sort_key).as_ref() != Some(name) {
                report(format!("entry without a member: {name:?}"));
            }
        }

        let sort_keys: Vec<_> = page_entries.into_iter().map(|(at, _)| at.clone()).collect();
        for at in &sort_keys {
            entries.remove(at);
        }
        from.clone_from(end);
    }

    if !members.is_empty() || !entries.is_empty() || from != LAST {
        report(format!("members without entry {members:?}, entries outside pages {entries:?}, last end {from:?}"));
    }
    if let Some(cached) = cached {
        check_directory(cached, size, &fences, report);
    }
    Ok(())
}

/// A split set's elements, as read from the store.
struct SetContents {
    /// Names by sort key.
    members: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Names by page and sort key.
    entries: BTreeMap<(u32, Vec<u8>), Vec<u8>>,
    fences: Vec<(Vec<u8>, Page)>,
}

fn read(set: &StoredValue<'_>, report: &mut Report<'_>) -> Result<SetContents> {
    let mut members = BTreeMap::new();
    let mut entries = BTreeMap::new();
    let mut fences = Vec::new();
    set.visit_elements(|key, value| {
        let parsed = match format::part_of(key) {
            Some(Part::Member) => format::parse_member(key, value).map(|(_, name, score)| {
                members.insert(format::sort_key(score, name), name.to_vec());
            }),
            Some(Part::Entry) => format::parse_entry(key, value).map(|(page, _, name)| {
                entries.insert((page, format::sort_key_of(key).to_vec()), name.to_vec());
            }),
            Some(Part::Fence) => format::parse_fence(key, value).map(|(end, page)| fences.push((end.to_vec(), page))),
            None => None,
        };
        if parsed.is_none() {
            report(format!("unknown element {key:?}"));
        }
    })?;
    Ok(SetContents { members, entries, fences })
}

/// Checks the cached directory against the stored `size` and `fences`.
fn check_directory(cached: &Directory, size: u64, fences: &[(Vec<u8>, Page)], report: &mut Report<'_>) {
    let is_stored = |number| fences.iter().any(|(_, page)| page.number == number);
    if cached.live() != size || !cached.open().all(|open| is_stored(open.number())) {
        report("cached pages or entry counts differ from the store".to_owned());
    }
    if !cached.fences().eq(fences.iter().map(|(end, page)| (&end[..], *page))) {
        report("the directory differs from the stored fences".to_owned());
    }
}

/// Returns whether a page's cached entries match `sort_keys`. An uncached page always matches.
fn cache_matches<'p>(cached: &Directory, number: u32, sort_keys: impl Iterator<Item = &'p Vec<u8>> + Clone) -> bool {
    let cached_entries = cached.open().filter(|open| open.number() == number).filter_map(|open| open.entries());
    cached_entries
        .into_iter()
        .all(|cached_entries| cached_entries.iter().map(|(sort_key, _)| sort_key).eq(sort_keys.clone()))
}

fn check_packed(encoding: Encoding, payload: &[u8], report: &mut Report<'_>) {
    let items: Vec<&[u8]> = packed::items(payload).map_while(|item| item.ok()).collect();
    let (pairs, remainder) = items.as_chunks::<2>();
    let scores = pairs.iter().map_while(|[name, score]| Some(format::sort_key(format::member_score(score)?, name)));
    let sort_keys: Vec<Vec<u8>> = scores.collect();
    let in_order = sort_keys.windows(2).all(|pair| pair[0] < pair[1]);
    let mut names: Vec<&[u8]> = pairs.iter().map(|[name, _]| *name).collect();
    names.order();
    names.dedup();
    let fits = !pairs.is_empty() && packed::may_hold(encoding, payload.len(), pairs.len());
    if !remainder.is_empty() || sort_keys.len() != pairs.len() || !in_order || names.len() != pairs.len() || !fits {
        report(format!("malformed packed sorted set: {payload:?}"));
    }
}
