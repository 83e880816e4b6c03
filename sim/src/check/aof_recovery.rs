//! The recovery oracle of profile `aof`: acknowledged <= recovered <= issued.
//!
//! **Invariant.** A reopened log has contiguous ids. Each record is, whole and once, the one appended under its id, or
//! it belongs to an append that never returned; then every record of that append is present. Positions and times never
//! decrease. Every record promised before the stop is present: after a close, all appended records; after a power loss,
//! all that were awaited, flushed, or seen by a reader; after a process crash, also those seen by a reader of written
//! records. No record whose truncation was acknowledged returns, as long as the manifest is kept. Old records disappear
//! only through a requested truncation, unless both the manifest and archived objects were lost. The next id follows
//! the last record.
//!
//! At-rest corruption may truncate the log because it is indistinguishable from a torn write. After a clean close, only
//! records that share the final bytes with the MARK may be lost; otherwise any tail may be.
//!

use super::aof_history::{Got, History, Known, Stop};
use crate::check::aof_record::{Stamp, StepId, decode, encode};
use std::collections::BTreeMap;

/// Additional bytes at the end of the log that may be lost when the last MARK is corrupted.
pub const ROT_BYTES: u64 = 64 + 48;

/// The content of a reopened log.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The records, in order.
    pub records: Vec<Got>,
    /// Half-open ID ranges that were unreadable because the archive lost or corrupted them.
    pub unreadable: Vec<(u64, u64)>,
    /// The log's oldest id, as it reports it.
    pub first_id: u64,
    /// The log's next id, as it reports it.
    pub next_id: u64,
}

/// The losses that a recovery check tolerates.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// How the process ended.
    pub stop: Stop,
    /// Whether data was corrupted at rest since the last open.
    pub damaged: bool,
    /// Bytes at the end of the log that may be lost to corruption after a clean close.
    pub rot_bytes: u64,
    /// Whether the log still has the manifest that it wrote.
    pub manifest_kept: bool,
    /// Whether the archive may have lost or corrupted objects. A lost manifest is rebuilt from them, down to the first
    /// missing one.
    pub archive_lost: bool,
    /// The furthest id up to which retention may have truncated.
    pub first_retained: u64,
}

/// The kinds of violation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A promised record is missing.
    Lost(String),
    /// A record exists that must not, or differs from the one appended.
    Wrong(String),
    /// A truncated record reappeared, or a record that must be retained was truncated.
    Front(String),
}

/// Checks a recovery and returns what is known about each surviving record.
///
/// # Errors
/// The recovery violates the invariant.
pub fn check(history: &History, recovered: &Recovered, rules: Rules) -> Result<BTreeMap<u64, Known>, Fault> {
    front(history, recovered, rules)?;
    order(recovered)?;
    let mut known = BTreeMap::new();
    let mut answered: BTreeMap<StepId, (u64, u32)> = BTreeMap::new();
    for got in &recovered.records {
        let stamp = if got.id < history.first_min {
            // This truncated record reappeared because the manifest was lost. The history no longer has its stamp, so
            // decode the stamp from the record.
            let none = Stamp { step: StepId::MAX, index: 0, bytes: 0 };
            let stamp = decode(&got.bytes).unwrap_or(none);
            if encode(stamp) != got.bytes {
                return Err(Fault::Wrong(format!(
                    "id {} was truncated but reappeared with different contents",
                    got.id
                )));
            }
            stamp
        } else {
            history.judge(got).map_err(Fault::Wrong)?;
            match history.known.get(&got.id) {
                Some(known) => known.stamp,
                None => unanswered(history, got, &mut answered).map_err(Fault::Wrong)?,
            }
        };
        known.insert(got.id, Known { stamp, lsn: got.lsn, ts: got.ts, tag: got.tag });
    }

    whole(history, recovered, &answered)?;
    promises(history, recovered, rules)?;
    // Unreadable records still exist.
    for (from, to) in &recovered.unreadable {
        known.extend(history.known.range(*from..*to).map(|(id, known)| (*id, *known)));
    }
    Ok(known)
}

fn front(history: &History, recovered: &Recovered, rules: Rules) -> Result<(), Fault> {
    let first = recovered.first_id;
    // A corrupted manifest may have lost its tail, and with it its pins or its only frame.
    let is_manifest_whole = rules.manifest_kept && !rules.damaged;
    if is_manifest_whole && first < history.first_min {
        return Err(Fault::Front(format!(
            "the log begins at id {first}, but was truncated up to {}",
            history.first_min
        )));
    }
    if !is_manifest_whole && rules.archive_lost {
        return Ok(());
    }

    let pinned = if is_manifest_whole { history.pinned() } else { u64::MAX };
    let most = history.first_max.max(rules.first_retained).min(pinned);
    if first > most {
        return Err(Fault::Front(format!(
            "the log begins at id {first}, but truncation was only requested up to {most}"
        )));
    }
    Ok(())
}

/// Checks that ids have no gap from the first to the next, and that positions and times never decrease.
fn order(recovered: &Recovered) -> Result<(), Fault> {
    let mut next = recovered.first_id;
    let mut gaps = recovered.unreadable.iter().peekable();
    let mut before: Option<&Got> = None;
    for got in &recovered.records {
        while let Some((_, to)) = gaps.next_if(|(from, _)| *from <= next) {
            next = next.max(*to);
        }
        if got.id != next {
            return Err(Fault::Wrong(format!("a full read returned id {}, expected {next}", got.id)));
        }
        if let Some(before) = before.filter(|before| before.lsn > got.lsn || before.ts > got.ts) {
            let what = "the position or timestamp decreased";
            return Err(Fault::Wrong(format!("from id {} to {}: {what}: {before:?} {got:?}", before.id, got.id)));
        }
        before = Some(got);
        next = got.id + 1;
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

/// Finds the unanswered append of a record. Each append matches once, with every record in its place.
fn unanswered(history: &History, got: &Got, answered: &mut BTreeMap<StepId, (u64, u32)>) -> Result<Stamp, String> {
    let reported = decode(&got.bytes).map(|stamp| stamp.step).filter(|step| history.open.contains_key(step));
    let continues = answered
        .iter()
        .find(|(_, (first, count))| first + u64::from(*count) == got.id)
        .map(|(step, _)| *step)
        .filter(|step| answered[step].1 < history.open[step].records.len() as u32);
    let step = continues.or(reported).ok_or_else(|| format!("id {} belongs to no append", got.id))?;
    let open = &history.open[&step];
    let (first, count) = answered.entry(step).or_insert((got.id, 0));
    let index = *count;
    let Some(bytes) = open.records.get(index as usize) else {
        return Err(format!("id {} is a duplicate or an extra record of step {step}", got.id));
    };
    let stamp = Stamp { step, index, bytes: *bytes };
    if *first + u64::from(index) != got.id || encode(stamp) != got.bytes {
        return Err(format!("id {} is not record {index} of step {step}", got.id));
    }
    *count += 1;
    Ok(stamp)
}

/// Checks that each batch is present whole or not at all.
fn whole(history: &History, recovered: &Recovered, answered: &BTreeMap<StepId, (u64, u32)>) -> Result<(), Fault> {
    for (step, (first, count)) in answered {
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

fn promises(history: &History, recovered: &Recovered, rules: Rules) -> Result<(), Fault> {
    let promised = match rules.stop {
        Stop::Power => history.durable,
        Stop::Process => history.written.max(history.durable),
        Stop::Close => history.next_known(),
    };
    let next = recovered.next_id;
    if next >= promised {
        return Ok(());
    }

    if rules.damaged {
        let end = history.known.values().map(|known| known.lsn).max().unwrap_or(0);
        // Corrupting even the last byte loses the whole frame. All records in a frame share a timestamp.
        let first = history.known.get(&next).map(|known| known.ts);
        let next_frame = history.known.range(next..).find(|(_, known)| Some(known.ts) != first);
        let lost = next_frame.map_or(0, |(_, known)| end.saturating_sub(known.lsn));
        if rules.stop != Stop::Close || lost <= rules.rot_bytes {
            return Ok(());
        }
    }

    let stop = rules.stop;
    let last = promised - 1;
    Err(Fault::Lost(format!("durable id {last} was lost after {stop:?}; the log ends before id {next}")))
}
