//! Removes a key whose record cannot be read.

use super::changed_records::KeyState;
use super::ctx::Ctx;
use crate::command::Failure;
use crate::command::model::format::{self, Header, Kind, Zone};

/// Removes a key whose record is in a blob file and corrupt, such as a long string from release 0.1.0.
///
/// The expiry indexes supply the parts of the header that the commit needs. Such a large record rarely has
/// elements, but if it does, their id is lost and they stay on disk until the database is flushed.
#[cold]
pub(super) fn remove_corrupt_record(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<bool, Failure> {
    let expiry = indexed_time(ctx, Zone::Expiry, key)?;
    let fields = indexed_time(ctx, Zone::Fields, key)?;
    let header = Header { expiry, fields, ..Header::new(Kind::Hash) };

    let key = ctx.key(key)?;
    ctx.work.memo.seen = Some(Some(header));
    ctx.stage(&key, KeyState::Absent)?;
    Ok(!ctx.has_expired(&header))
}

/// Searches a whole expiry index for `key`.
fn indexed_time(ctx: &Ctx<'_>, zone: Zone, key: &[u8]) -> Result<Option<u64>, Failure> {
    let (low, high) = format::epoch_range(zone, ctx.epoch);
    let mut walk = ctx.store.walk(&low, &high, false)?;
    while let Some(raw) = walk.key() {
        if let Some((time, _, indexed)) = format::parse_time_key(zone, raw)
            && indexed == key
        {
            return Ok(Some(time));
        }
        walk.next()?;
    }
    Ok(None)
}
