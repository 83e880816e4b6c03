//! `HSCAN` and `SSCAN`: a cursor is the hash at which the next call begins, so it never becomes invalid.
//!
//! A member's hash never changes, so a scan returns every member that exists throughout. A packed table is returned in
//! one call, and members with the same hash are always returned together.
//!
//! Source: `scanGenericCommand` of Redis 7.4, for options and error texts.

use super::{Found, Table};
use crate::command::db::Ctx;
use crate::command::model::arguments::Arguments;
use crate::command::model::format::Kind;
use crate::command::model::glob;
use crate::command::model::number::parse_cursor;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use std::ops::ControlFlow;

/// Implements `HSCAN` and `SSCAN`, using `open` to open the key's table.
///
/// # Errors
/// The cursor or the options are invalid, or `open` or the store fails.
pub(in crate::command) fn scan<'k>(
    ctx: &mut Ctx<'_>,
    args: &[&'k [u8]],
    out: &mut Encoder,
    open: impl FnOnce(&mut Ctx<'_>, &'k [u8]) -> Result<Option<Table<'k>>, Failure>,
) -> Outcome {
    let cursor = parse_cursor(args[2]).ok_or(Failure::Text("ERR invalid cursor"))?;
    let mut next_cursor = 0;
    let mut found = Found::default();
    if let Some(table) = open(ctx, args[1])? {
        let options = Options::parse(&args[3..], table.header().kind)?;
        if let Ok(cursor) = u32::try_from(cursor) {
            next_cursor = options.collect(ctx, &table, cursor, &mut found)?;
        }
    }

    out.array(2);
    out.bulk_integer(next_cursor);
    out.array(found.len());
    found.reply(out);
    Ok(())
}

/// Options shared by `HSCAN`, `SSCAN` and `ZSCAN`.
pub(in crate::command) struct Options<'a> {
    /// The number of members to read.
    pub(in crate::command) count: i64,
    /// The `MATCH` pattern, if any.
    pub(in crate::command) pattern: Option<&'a [u8]>,
    /// Whether to return each member's value or score.
    pub(in crate::command) values: bool,
}

impl<'a> Options<'a> {
    /// Parses the options after the cursor.
    ///
    /// # Errors
    /// The options are invalid.
    pub(in crate::command) fn parse(args: &[&'a [u8]], kind: Kind) -> Result<Options<'a>, Failure> {
        let mut options = Options { count: 10, pattern: None, values: kind != Kind::Set };
        let mut rest = Arguments(args);
        while let Some(name) = rest.word() {
            match name.to_ascii_lowercase().as_slice() {
                b"count" => options.count = rest.scan_count()?,
                b"match" => options.pattern = Some(rest.value()?).filter(|&pattern| pattern != b"*"),
                b"novalues" if kind == Kind::Hash => options.values = false,
                b"noscores" if kind == Kind::Zset => options.values = false,
                b"novalues" => return Err(Failure::Text("ERR NOVALUES option can only be used in HSCAN")),
                b"noscores" => return Err(Failure::Text("ERR NOSCORES option can only be used in ZSCAN")),
                _ => return Err(Failure::SYNTAX),
            }
        }
        Ok(options)
    }

    /// Collects members starting at `cursor`. Returns the next cursor, or 0 if the scan is complete.
    fn collect(&self, ctx: &Ctx<'_>, table: &Table<'_>, cursor: u32, found: &mut Found) -> Result<i64, Failure> {
        let split = table.header().split.is_some();
        let end = table.scan_end(ctx, cursor, self.count)?;
        let mut next_cursor = end.map_or(0, i64::from);
        let mut last_hash = cursor;
        let mut examined = 0;
        let bytes_max = ctx.memory().scan_bytes_max();
        table.walk_below(ctx, cursor, end, &mut |hash, member, cell| {
            let is_full = examined >= self.count || (examined > 0 && found.bytes() >= bytes_max);
            if split && is_full && hash != last_hash {
                next_cursor = i64::from(hash);
                return ControlFlow::Break(());
            }

            examined += 1;
            last_hash = hash;
            if table.shows(&cell) && self.pattern.is_none_or(|pattern| glob::matches(pattern, member)) {
                found.push(member);
                if self.values {
                    found.push(cell.value);
                }
            }
            ControlFlow::Continue(())
        })?;
        Ok(next_cursor)
    }
}
