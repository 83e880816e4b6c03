//! [`visit_readable`]: the scan with which opening a map checks its rows.

use crate::base::Result;
use crate::lsm::{DbIterator, Readable};

type Visit<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> Result<()>;

/// Passes `visit` the key and value of each row that can be read, in any order. Returns true if that is all of them.
///
/// Corruption must not lock the application out of the other rows, so a scan that meets a corrupt block starts again
/// from the other end.
pub(super) fn visit_readable(rows: &impl Readable, visit: Visit<'_>) -> Result<bool> {
    let mut has_corrupt_values = false;
    for is_forward in [true, false] {
        match scan(rows.iter(), is_forward, &mut has_corrupt_values, visit) {
            Ok(()) => return Ok(is_forward && !has_corrupt_values),
            Err(error) if error.damaged_file().is_some() => {}
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

fn scan(rows: DbIterator, is_forward: bool, has_corrupt_values: &mut bool, visit: Visit<'_>) -> Result<()> {
    let mut cursor = rows.without_caching().into_cursor()?;
    if is_forward { cursor.seek_to_first() } else { cursor.seek_to_last() }?;
    while cursor.valid() {
        match cursor.value().and_then(|value| visit(cursor.key(), value)) {
            Err(error) if error.damaged_file().is_some() => *has_corrupt_values = true,
            visited => visited?,
        }
        if is_forward { cursor.next() } else { cursor.prev() }?;
    }
    Ok(())
}
