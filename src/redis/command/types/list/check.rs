//! Checks a stored list's invariants against every element. For tests and tools.

use super::cached_ends::CachedEnds;
use super::format::{ElementPosition, LIMITS, ListLimits, Payload, parse_count};
use super::span::End;
use super::weight::{WEIGHT_EMPTY, entry_bytes};
use crate::command::db::{Report, StoredValue};
use crate::command::model::format::Encoding;
use crate::command::types::packed;
use aidb_engine::base::Result;
use std::collections::BTreeMap;

/// Reports invariant violations in a value and in its cached in-memory state (its companion).
pub(super) fn check(value: &StoredValue<'_>, report: &mut Report<'_>) -> Result<()> {
    value.check_count(report)?;
    if let Some(ends) = value.companion::<CachedEnds>()
        && value.header.split.is_some()
    {
        check_ends(value, ends, report)?;
    }
    check_with(LIMITS, value, report)
}

/// Checks that the cached head and tail match the stored elements.
fn check_ends(value: &StoredValue<'_>, ends: &CachedEnds, report: &mut Report<'_>) -> Result<()> {
    let mut items = Vec::new();
    value.visit_elements(|raw, item| items.extend(ElementPosition::parse(raw).map(|_| item.to_vec())))?;
    for end in [End::Left, End::Right] {
        let cached = ends.end(end).items();
        let is_equal = |(cached, stored): (&[u8], &Vec<u8>)| cached == stored;
        let is_consistent = match end {
            _ if cached.len() > items.len() => false,
            End::Left => cached.zip(&items).all(is_equal),
            End::Right => cached.zip(items.iter().rev()).all(is_equal),
        };
        if !is_consistent {
            report(format!("cached elements at the list's {end:?} end differ from {items:?}"));
        }
    }
    Ok(())
}

pub(super) fn check_with(limits: ListLimits, value: &StoredValue<'_>, report: &mut Report<'_>) -> Result<()> {
    let StoredValue { header, payload, .. } = *value;
    if let Some(payload) = packed::checked_items(value, report)? {
        let items = packed::items(&payload).try_fold(0, |count, item| item.map(|_| count + 1)).unwrap_or(0);
        let within_limits = items <= limits.items && payload.len() <= limits.bytes;
        if items == 0 || !within_limits || header.encoding != Encoding::ByValue {
            report(format!("a packed list of {items} elements and {} bytes, {:?}", payload.len(), header.encoding));
        }
        return Ok(());
    }

    let Some(span) = Payload::decode(payload) else {
        report(format!("invalid split list payload {payload:?}"));
        return Ok(());
    };
    if (span.weight == 0) != (header.encoding == Encoding::Raw) {
        report(format!("{span:?} of a list that is {:?}", header.encoding));
    }

    let mut locations = Vec::new();
    let mut counts = BTreeMap::new();
    let mut weight = WEIGHT_EMPTY;
    value.visit_elements(|raw, stored| match (ElementPosition::parse(raw), parse_count(raw, stored)) {
        (Some(location), _) => {
            locations.push(location);
            weight += entry_bytes(stored);
        }
        (_, Some((stretch, count))) => {
            counts.insert(stretch, count);
        }
        _ => report(format!("malformed list element: {raw:?}")),
    })?;

    if span.weight != 0 && span.weight != weight {
        report(format!("{span:?} of a list that weighs {weight}"));
    }
    let ends =
        (locations.first().map(|location| location.position), locations.last().map(|location| location.position));
    if ends != (Some(span.first), Some(span.last)) || counts.len() != span.uneven as usize {
        report(format!("first and last elements {ends:?}, {} counts, recorded {span:?}", counts.len()));
        return Ok(());
    }
    if let Some(cached) = value.companion::<CachedEnds>().and_then(|cached| cached.counts.as_ref())
        && !cached.iter().copied().eq(counts.clone())
    {
        report(format!("the cached counts {cached:?} differ from {counts:?}"));
    }
    check_stretches(limits, &span, &locations, counts, report);
    Ok(())
}

fn check_stretches(
    limits: ListLimits,
    span: &Payload,
    locations: &[ElementPosition],
    mut counts: BTreeMap<u64, u64>,
    report: &mut Report<'_>,
) {
    let stretch = |position: u64| position / limits.stretch;
    let mut next = stretch(span.first);
    for locations in locations.chunk_by(|a, b| stretch(a.position) == stretch(b.position)) {
        let number = stretch(locations[0].position);
        // Stretches (blocks of 256 positions) in between have no elements, so their counts must be 0.
        for number in next..number {
            if counts.remove(&number) != Some(0) {
                report(format!("stretch {number} has no elements and no count"));
            }
        }

        next = number + 1;
        let low = (number * limits.stretch).max(span.first);
        let even = locations.iter().zip(low..).all(|(location, position)| *location == ElementPosition::at(position));
        let full =
            locations.last().is_some_and(|last| last.position == span.last || stretch(last.position + 1) > number);
        match counts.remove(&number) {
            Some(count) if count == locations.len() as u64 => {}
            None if even && full => {}
            count => report(format!("stretch {number} has {} elements, counted {count:?}", locations.len())),
        }
    }

    if !counts.is_empty() {
        report(format!("counts outside the list: {counts:?}"));
    }
}
