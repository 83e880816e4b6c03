//! Tells which of a server's keys may have lost elements in a repair, whose report names only internal records.

use aidb::command::db::format::{LAYOUT_KEY, Layout};
use aidb::command::format::{Header, Zone, element_range, epoch_range, parse_record_key};
use aidb::{DB, RepairReport};

/// Calls `visit` with the database number and name of each key whose elements overlap a lost part of a table.
pub(crate) fn find(db: &DB, report: &RepairReport, visit: &mut dyn FnMut(usize, &[u8])) -> aidb::Result<()> {
    let lost = LostRanges::of(report);
    if lost.0.is_empty() {
        return Ok(());
    }
    let Some(layout) = db.get(LAYOUT_KEY)?.and_then(|bytes| Layout::decode(&bytes)) else { return Ok(()) };

    for (number, epoch) in layout.epochs.into_iter().enumerate() {
        let (low, high) = epoch_range(Zone::Record, epoch);
        for record in db.range(low..high) {
            let record = record?;
            if let Some((id, _)) = Header::decode(&record.value).and_then(|header| header.split)
                && lost.overlap(element_range(epoch, id))
                && let Some((_, key)) = parse_record_key(&record.key)
            {
                visit(number, key);
            }
        }
    }
    Ok(())
}

/// Inclusive ranges of store keys, whose starts and ends both ascend.
struct LostRanges<'r>(Vec<(&'r [u8], &'r [u8])>);

impl LostRanges<'_> {
    fn of(report: &RepairReport) -> LostRanges<'_> {
        const AFTER_ALL_ZONES: &[u8] = &[0xff];
        let bounds = report.lost.iter().filter(|lost| lost.loses_entries).map(|lost| &lost.keys);
        let mut ranges: Vec<_> = bounds
            .map(|(first, last)| (first.as_deref().unwrap_or_default(), last.as_deref().unwrap_or(AFTER_ALL_ZONES)))
            .collect();
        ranges.sort_unstable();
        ranges.dedup_by(|inner, outer| inner.1 <= outer.1);
        LostRanges(ranges)
    }

    fn overlap(&self, (low, high): (Vec<u8>, Vec<u8>)) -> bool {
        let next = self.0.partition_point(|(_, last)| *last < &low[..]);
        self.0.get(next).is_some_and(|(first, _)| *first < &high[..])
    }
}
