//! [`visit_readable`]: scans a range of store keys and steps over corruption, for expiry and eviction.
//!
//! A store cannot say where a corrupt block ends, but every seek into the block fails. The scan therefore seeks further
//! and further ahead until that succeeds, and then bisects back to the first readable position.
//!
//! **Limits:** positions are told apart by the 16 bytes after the epoch. Readable keys between two corrupt blocks may
//! be passed over too.

use crate::command::model::format::{coordinate_of, key_at_coordinate};
use crate::command::store::Store;
use aidb_engine::base::{Error, Result};
use std::ops::ControlFlow;

/// Each seek past corruption goes this many times as far as the one before.
const STRIDE_FACTOR: u128 = 16;

/// Calls `visit` for the readable keys in `from..high`, within one zone and epoch. Stores the first corruption that it
/// steps over in `corruption`.
///
/// # Errors
/// Any other storage error.
pub(super) fn visit_readable(
    store: &dyn Store,
    from: &[u8],
    high: &[u8],
    corruption: &mut Option<Error>,
    visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<()> {
    let mut reached = from.to_vec();
    loop {
        match visit_until_error(store, &mut reached, high, visit) {
            Err(error) if error.is_corruption() => corruption.get_or_insert(error),
            result => return result,
        };
        let Some(next) = next_readable(store, &reached, high)? else { return Ok(()) };
        reached = next;
    }
}

/// Visits the keys from `reached` on, which is left at the last one visited.
fn visit_until_error(
    store: &dyn Store,
    reached: &mut Vec<u8>,
    high: &[u8],
    visit: &mut dyn FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<()> {
    let mut walk = store.walk(reached, high, false)?;
    while let Some(raw) = walk.key()
        && visit(raw).is_continue()
    {
        raw.clone_into(reached);
        walk.next()?;
    }
    Ok(())
}

/// Returns the first key after `failed` at which a scan can start, or `None` if corruption extends to `high`.
fn next_readable(store: &dyn Store, failed: &[u8], high: &[u8]) -> Result<Option<Vec<u8>>> {
    let key_at = |position| key_at_coordinate(failed, position);
    let is_readable = |position| match store.walk(&key_at(position), high, false) {
        Ok(_) => Ok(true),
        Err(error) if error.is_corruption() => Ok(false),
        Err(error) => Err(error),
    };

    let mut unreadable = coordinate_of(failed);
    let mut stride = 1;
    let mut readable = loop {
        if unreadable == u128::MAX {
            return Ok(None);
        }
        let ahead = unreadable.saturating_add(stride);
        if is_readable(ahead)? {
            break ahead;
        }
        unreadable = ahead;
        stride = stride.saturating_mul(STRIDE_FACTOR);
    };

    while readable - unreadable > 1 {
        let middle = unreadable.midpoint(readable);
        if is_readable(middle)? { readable = middle } else { unreadable = middle }
    }
    Ok(Some(key_at(readable)))
}
