//! Reads from a log's files how far the log is *recorded* as durable, without using the product's recovery.
//!
//! Corruption at the end of a log looks like a torn write, unless something that survives testifies that the lost
//! bytes had been synced: a later frame, the header of the next segment, or the end marker.

use aidb_engine::log::compact::format::StoredHeader;
use aidb_engine::log::format::{ALIGN, HEADER_BYTES, SegmentHeader};
use aidb_sim::runtime::disk::DiskState;

/// Returns the highest position that the surviving files of the log in `dir` record as durable.
pub(crate) fn durable_position(disk: &DiskState, dir: &str) -> u64 {
    let files = disk.files();
    let positions = files.iter().filter_map(|file| {
        let name = file.path.strip_prefix(dir)?.strip_prefix('/')?;
        match name.strip_prefix("END-") {
            Some(marker) => marker.split_once('-')?.1.parse().ok(),
            None if name.ends_with(".log") => recorded_in_segment(&file.bytes),
            None => None,
        }
    });
    positions.max().unwrap_or(0)
}

/// Tries every aligned offset, because frames after a corrupt one count too.
fn recorded_in_segment(file: &[u8]) -> Option<u64> {
    let segment = SegmentHeader::decode(file).ok()?;
    let recorded = (HEADER_BYTES..file.len()).step_by(ALIGN as usize).filter_map(|at| {
        let lsn = segment.base_lsn + (at - HEADER_BYTES) as u64;
        let header = StoredHeader::decode(&file[at..], &segment, &segment.location(lsn)).ok()?;
        let payload = file.get(at + header.header_bytes()..)?.get(..header.fields.stored_bytes() as usize)?;
        if header.fields.payload_is_good(payload) { header.fields.durable(lsn) } else { None }
    });
    recorded.chain([segment.base_lsn]).max()
}
