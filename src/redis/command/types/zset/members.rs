//! A split set's member-to-score index, ordered by member hash. Both paged (on-disk) and ranked (in-memory) sets use
//! it.

use super::format::{self, Keys};
use super::handle::Scan;
use crate::command::db::damaged;
use crate::command::{Ctx, Failure};

/// Returns a member's score.
pub(super) fn score(ctx: &Ctx<'_>, keys: &Keys, name: &[u8]) -> Result<Option<f64>, Failure> {
    let Some(value) = ctx.element(&keys.member(name))? else { return Ok(None) };
    Ok(Some(format::member_score(&value).ok_or_else(|| damaged("malformed score"))?))
}

/// Sets a member's score.
pub(super) fn put(ctx: &mut Ctx<'_>, keys: &Keys, score: f64, name: &[u8]) {
    ctx.put_element(&keys.member(name), format::member_value(score, name));
}

/// Visits one `ZSCAN` batch, starting at hash `from`. Returns the next cursor.
pub(super) fn scan(ctx: &Ctx<'_>, keys: &Keys, from: u32, count: i64, visit: &mut Scan<'_>) -> Result<u32, Failure> {
    let low = keys.members_from(from, 0);
    let high = keys.members_end();
    let end = ctx.horizon(&low, &high, count)?.and_then(|key| format::member_hash(&key)?.checked_add(1));
    let mut walk = ctx.elements(&low, &end.map_or(high, |end| keys.members_from(end, 0)), false)?;
    while let Some((key, value)) = walk.next()? {
        let (hash, name, score) =
            format::parse_member(key, value).ok_or_else(|| damaged("malformed sorted set member"))?;
        if visit(Some(hash), score, name).is_break() {
            return Ok(hash);
        }
    }
    Ok(end.unwrap_or(0))
}
