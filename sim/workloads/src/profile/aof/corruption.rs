//! Deliberate corruption after the final close. Half of the runs modify a sealed segment or archived object and then
//! verify the closed log.
//!
//! **Invariant.** `verify_read_only` reports any file or object that has a flipped bit or was truncated.

use super::process::{self, DIR};
use super::shared::Shared;
use aidb::aof::{Aof, SegmentEntry, SegmentStatus};
use aidb::env::{Env, OpenMode};
use aidb_engine::log::format::HEADER_BYTES;
use aidb_engine::log::names::segment_name;
use aidb_sim::SimArchive;
use aidb_sim::base::chooser::Salted;
use aidb_sim::runtime::env::{has_bad_sectors, is_damaged};
use std::path::Path;

/// Size of the regions at each end that hold headers and trailers. Corruption is biased towards them because they are
/// small.
const EDGE_BYTES: u64 = 256;

/// Corrupts a segment of the closed log and checks that verification detects it.
pub(super) fn check_detected(env: &Env, shared: &Shared, aof: &Aof) {
    let mut random = Salted::new(shared.with(|state| state.history.next_known() ^ (state.own.openings << 32)));
    // Earlier corruption may hide a segment from verification.
    let is_intact = shared.with(|state| state.own.manifest_always_kept && !state.own.archive_lost);
    if random.one_in(2) || !is_intact || is_damaged() || has_bad_sectors() {
        return;
    }

    let mut segments = aof.segments();
    // Corruption at the end of the active segment looks like a torn write.
    segments.retain(|segment| !matches!(segment.status, SegmentStatus::Active | SegmentStatus::RemoteDeleted));
    if segments.is_empty() {
        return;
    }

    let segment = &segments[random.below(segments.len() as u64) as usize];
    let corrupted = match segment.status {
        SegmentStatus::Archived | SegmentStatus::LocalDeleted => corrupt_object(segment, &mut random),
        _ => corrupt_file(env, segment, &mut random).ok(),
    };
    let Some((name, offset)) = corrupted else { return };

    let outcome = match Aof::verify_read_only(env.clone(), DIR, &process::config(shared)) {
        Ok(report) if report.faults.iter().any(|fault| fault.file.ends_with(&name)) => return,
        Ok(report) => format!("reports {:?}", report.faults),
        Err(error) => format!("fails: {error}"),
    };
    shared.fail("damage-missed", format!("{name} is corrupted at offset {offset}, but verification {outcome}"));
}

/// Flips a bit in the segment's archived object, or truncates it. Returns its key and the offset.
fn corrupt_object(segment: &SegmentEntry, random: &mut Salted) -> Option<(String, u64)> {
    let key = &segment.archived_key;
    let mut bytes = SimArchive.objects().remove(key)?;
    let offset = pick_offset(random, bytes.len() as u64);
    if random.one_in(8) {
        bytes.truncate(offset as usize);
    } else {
        bytes[offset as usize] ^= 1 << random.below(8);
    }
    SimArchive.plant(key, bytes);
    Some((key.clone(), offset))
}

/// Flips a bit in the segment file. Returns its name and the offset.
fn corrupt_file(env: &Env, segment: &SegmentEntry, random: &mut Salted) -> std::io::Result<(String, u64)> {
    let name = segment_name(segment.number);
    let offset = pick_offset(random, HEADER_BYTES as u64 + segment.end_lsn.0 - segment.base_lsn.0);
    let file = env.disk().open(&Path::new(DIR).join(&name), OpenMode::ReadWrite)?;

    let mut byte = [0u8];
    file.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 1 << random.below(8);
    file.write_at(&byte, offset)?;
    Ok((name, offset))
}

/// Picks an offset below `bytes`: near the start, near the end, or anywhere.
fn pick_offset(random: &mut Salted, bytes: u64) -> u64 {
    let edge_distance = random.below(bytes.min(EDGE_BYTES));
    let anywhere = random.below(bytes);
    random.pick(&[edge_distance, bytes - 1 - edge_distance, anywhere, anywhere])
}
