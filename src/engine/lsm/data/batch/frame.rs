//! [`records_of`] splits a WAL frame into its records.
//!
//! Consecutive commits share a frame until it is written to the operating system; see
//! [`LogOptions::joined_bytes`](crate::log::LogOptions::joined_bytes). Every reader of the log uses this function, on
//! any thread.
//!
//! **Invariant:** each record is read at the position that its append returned, so a position cleanly separates the
//! record that ends there from the one that starts there. **Tripped by** `wal_shared_frame_skipped`.

use super::format::{LogRecords, Record};
use crate::log::format::position_in;
use crate::log::{Frame, Lsn};

/// Yields each record in `frame` as a separate frame. Stops after an error, which describes the corruption.
pub(crate) fn records_of(frame: Frame<'_>) -> impl Iterator<Item = Result<(Frame<'_>, Record<'_>), &'static str>> {
    LogRecords::new(frame.payload).map(move |record| {
        let (range, record) = record?;
        let end = if range.end == frame.payload.len() { frame.end } else { Lsn(position_in(frame.lsn.0, range.end)) };
        let record_frame = Frame {
            lsn: Lsn(position_in(frame.lsn.0, range.start)),
            end,
            count: u16::try_from(record.count).unwrap_or(u16::MAX),
            first_id: record.first.0,
            payload: &frame.payload[range],
            ..frame
        };
        Ok((record_frame, record))
    })
}
