//! The recovery oracle of profile `aof`: acknowledged <= recovered <= issued.
//!
//! **Invariant.** A reopened log has contiguous ids. Each record is intact and appears once. It is either the record
//! acknowledged under its id, or part of an append that never returned, in which case that entire append is present.
//! Positions and times never decrease.
//!
//! Which records must be present depends on how the process stopped. A close keeps all appended records. A power loss
//! keeps those that were awaited, flushed, or seen by a reader. A process crash also keeps those seen by a reader that
//! accepts unsynced records.
//!
//! No record whose truncation was acknowledged reappears, as long as the manifest is kept. Old records disappear only
//! through a requested truncation, unless both the manifest and archived objects were lost. The next id follows the
//! last record.
//!
//! At-rest corruption may truncate the log because it is indistinguishable from a torn write. That cannot happen
//! after a clean close, which records where the log ends unless the disk is full.
//!

use super::aof_history::{Got, History, Known, Stop};
use crate::check::aof_record::{Stamp, StepId, decode, encode};
use std::collections::BTreeMap;

/// The contents read from a reopened log.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The records, in order.
    pub records: Vec<Got>,
    /// Half-open ID ranges that were unreadable because the archive lost or corrupted them.
    pub unreadable: Vec<(u64, u64)>,
    /// The first ID, as reported by the log.
    pub first_id: u64,
    /// The next ID, as reported by the log.
    pub next_id: u64,
}

/// The losses that a recovery check tolerates.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// How the process ended.
    pub stop: Stop,
    /// Whether data was corrupted at rest since the last open.
    pub damaged: bool,
    /// Whether the disk has been full, so that a close may have failed to record the end.
    pub was_full: bool,
    /// Whether the manifest survived.
    pub manifest_kept: bool,
    /// Whether the archive may have lost or corrupted objects. A lost manifest is rebuilt from them, down to the first
    /// missing one.
    pub archive_lost: bool,
    /// The highest ID to which the retention policy may have truncated the log.
    pub first_retained: u64,
}

/// A recovery violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A record that was guaranteed to survive is missing.
    Lost(String),
    /// A record is unexpected, or differs from what was appended.
    Wrong(String),
    /// A truncated record reappeared, or a record that must be retained was truncated.
    Front(String),
}

/// Checks a recovery and returns what is known about each surviving record.
///
/// # Errors
/// The recovery violates the invariant.
pub fn check(history: &History, recovered: &Recovered, rules: Rules) -> Result<BTreeMap<u64, Known>, Fault> {
    check_first_id(history, recovered, rules)?;
    check_order(recovered)?;
    let mut known = BTreeMap::new();
    let mut matched = BTreeMap::from_iter(truncated_unacked_append(history, recovered));
    for record in &recovered.records {
        let stamp = if record.id < history.first_min {
            // This truncated record reappeared because the manifest was lost. The history no longer has its stamp, so
            // decode the stamp from the record.
            let empty_stamp = Stamp { step: StepId::MAX, index: 0, bytes: 0 };
            let stamp = decode(&record.bytes).unwrap_or(empty_stamp);
            if encode(stamp) != record.bytes {
                return Err(Fault::Wrong(format!(
                    "id {} was truncated but reappeared with different contents",
                    record.id
                )));
            }
            stamp
        } else {
            history.judge(record).map_err(Fault::Wrong)?;
            match history.known.get(&record.id) {
                Some(known) => known.stamp,
                None => match_unacked_append(history, record, &mut matched).map_err(Fault::Wrong)?,
            }
        };
        known.insert(record.id, Known { stamp, lsn: record.lsn, ts: record.ts, tag: record.tag });
    }

    check_batch_atomicity(history, recovered, &matched)?;
    check_durability(history, recovered, rules)?;
    // Unreadable records still exist.
    for (from, to) in &recovered.unreadable {
        known.extend(history.known.range(*from..*to).map(|(id, known)| (*id, *known)));
    }
    Ok(known)
}

fn check_first_id(history: &History, recovered: &Recovered, rules: Rules) -> Result<(), Fault> {
    let first = recovered.first_id;
    // A corrupted manifest may have lost its tail, and with it its pins or its only frame.
    let is_manifest_intact = rules.manifest_kept && !rules.damaged;
    if is_manifest_intact && first < history.first_min {
        return Err(Fault::Front(format!(
            "the log begins at id {first}, but was truncated up to {}",
            history.first_min
        )));
    }
    if !is_manifest_intact && rules.archive_lost {
        return Ok(());
    }

    let pinned = if is_manifest_intact { history.pinned() } else { u64::MAX };
    let max_first_id = history.first_max.max(rules.first_retained).min(pinned);
    if first > max_first_id {
        return Err(Fault::Front(format!(
            "the log begins at id {first}, but truncation was only requested up to {max_first_id}"
        )));
    }
    Ok(())
}

/// Checks that IDs are contiguous from `first_id` to `next_id`, and that positions and timestamps never decrease.
fn check_order(recovered: &Recovered) -> Result<(), Fault> {
    let mut next = recovered.first_id;
    let mut gaps = recovered.unreadable.iter().peekable();
    let mut previous: Option<&Got> = None;
    for record in &recovered.records {
        while let Some((_, to)) = gaps.next_if(|(from, _)| *from <= next) {
            next = next.max(*to);
        }
        if record.id != next {
            return Err(Fault::Wrong(format!("a full read returned id {}, expected {next}", record.id)));
        }
        if let Some(previous) = previous.filter(|previous| previous.lsn > record.lsn || previous.ts > record.ts) {
            let what = "the position or timestamp decreased";
            return Err(Fault::Wrong(format!(
                "from id {} to {}: {what}: {previous:?} {record:?}",
                previous.id, record.id
            )));
        }
        previous = Some(record);
        next = record.id + 1;
    }

    for (_, to) in gaps {
        next = next.max(*to);
    }
    if next != recovered.next_id {
        let reported = recovered.next_id;
        return Err(Fault::Wrong(format!("a full read ended before id {next}, but the log's next id is {reported}")));
    }
    Ok(())
}

/// Finds an unacknowledged batch of which the log has only the end, because another client truncated the rest. Returns
/// its step, its first ID and the number of truncated records.
fn truncated_unacked_append(history: &History, recovered: &Recovered) -> Option<(StepId, (u64, u32))> {
    let records = &recovered.records[recovered.records.partition_point(|record| record.id < history.first_min)..];
    let first = records.first()?.id;
    let is_rest = |step: StepId, lengths: &[u32], truncated: u32| {
        let rest = (0..).zip(lengths).skip(truncated as usize).map(|(index, &bytes)| Stamp { step, index, bytes });
        let is_match =
            |(stamp, record): (Stamp, &Got)| !history.known.contains_key(&record.id) && encode(stamp) == record.bytes;
        u64::from(truncated) < first && rest.zip(records).all(is_match)
    };

    // Empty records match the end of several batches, so take the longest match.
    let candidates = history.open.iter().filter_map(|(step, open)| {
        let len = open.records.len() as u32;
        let truncated = (1..len).find(|truncated| is_rest(*step, &open.records, *truncated))?;
        Some((len - truncated, *step, truncated))
    });
    candidates.max().map(|(_, step, truncated)| (step, (first - u64::from(truncated), truncated)))
}

/// Matches a record to an unacknowledged append. Each append may appear only once, with its records in order.
fn match_unacked_append(
    history: &History,
    record: &Got,
    matched: &mut BTreeMap<StepId, (u64, u32)>,
) -> Result<Stamp, String> {
    let reported = decode(&record.bytes).map(|stamp| stamp.step).filter(|step| history.open.contains_key(step));
    let unfinished_step = matched
        .iter()
        .find(|(_, (first, count))| first + u64::from(*count) == record.id)
        .map(|(step, _)| *step)
        .filter(|step| matched[step].1 < history.open[step].records.len() as u32);
    let step = unfinished_step.or(reported).ok_or_else(|| format!("id {} belongs to no append", record.id))?;
    let open = &history.open[&step];
    let (first, count) = matched.entry(step).or_insert((record.id, 0));
    let index = *count;
    let Some(bytes) = open.records.get(index as usize) else {
        return Err(format!("id {} is a duplicate or an extra record of step {step}", record.id));
    };
    let stamp = Stamp { step, index, bytes: *bytes };
    if *first + u64::from(index) != record.id || encode(stamp) != record.bytes {
        return Err(format!("id {} is not record {index} of step {step}", record.id));
    }
    *count += 1;
    Ok(stamp)
}

/// Checks that no batch was partially recovered.
fn check_batch_atomicity(
    history: &History,
    recovered: &Recovered,
    matched: &BTreeMap<StepId, (u64, u32)>,
) -> Result<(), Fault> {
    for (step, (first, count)) in matched {
        let records = history.open[step].records.len();
        let readable = !recovered.unreadable.iter().any(|(from, to)| *from < first + records as u64 && *to > *first);
        if (*count as usize) < records && readable && *first > recovered.first_id {
            return Err(Fault::Wrong(format!("only {count} of the {records} records from step {step} were recovered")));
        }
    }

    // The log must not end in the middle of an acknowledged batch.
    if let Some((last, after)) = history.known.get(&(recovered.next_id - 1)).zip(history.known.get(&recovered.next_id))
        && last.stamp.step == after.stamp.step
        && last.stamp.index + 1 == after.stamp.index
        && recovered.next_id > recovered.first_id
    {
        let step = last.stamp.step;
        return Err(Fault::Wrong(format!(
            "the log ends with id {} in the middle of step {step}",
            recovered.next_id - 1
        )));
    }
    Ok(())
}

fn check_durability(history: &History, recovered: &Recovered, rules: Rules) -> Result<(), Fault> {
    let promised = match rules.stop {
        Stop::Power => history.durable,
        Stop::Process => history.written.max(history.durable),
        Stop::Close => history.next_known(),
    };
    let next = recovered.next_id;
    if next >= promised || rules.damaged && (rules.stop != Stop::Close || rules.was_full) {
        return Ok(());
    }

    let stop = rules.stop;
    let last = promised - 1;
    Err(Fault::Lost(format!("durable id {last} was lost after {stop:?}; the log ends before id {next}")))
}
