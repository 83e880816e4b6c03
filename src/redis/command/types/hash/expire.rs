//! Commands that set, query and clear field expiry times.
//!
//! Source: `t_hash.c` of Redis 7.4, for the order of checks and the error texts.

use super::data::Hash;
use crate::command::db::{Class, Ctx};
use crate::command::model::expiry::{Conditions, When, invalid};
use crate::command::model::number::{at_least, parse_integer, unsigned};
use crate::command::model::propagation::words;
use crate::command::types::member_table::MemberChange;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;

/// Maximum field expiry, as a Unix timestamp in milliseconds.
const EXPIRY_MAX: i64 = (1 << 46) - 1;

// Per-field reply codes, as in Redis.
const NO_FIELD: i64 = -2;
const NO_EXPIRY: i64 = -1;
const CONDITION_NOT_MET: i64 = 0;
const UPDATED: i64 = 1;
const REMOVED: i64 = 2;

/// The error returned when `numfields` is less than 1.
pub(super) const NOT_POSITIVE: &str = "ERR Number of fields must be a positive integer";

/// Parses `FIELDS numfields field ..` at the end of a request.
pub(super) fn fields<'a, 'b>(
    ctx: &Ctx<'_>,
    args: &'b [&'a [u8]],
    count_error: &'static str,
) -> Result<&'b [&'a [u8]], Failure> {
    let [word, count, fields @ ..] = args else {
        return Err(Failure::Text("ERR The `numfields` parameter must match the number of arguments"));
    };
    // Valkey accepts any word here and replicates it unchanged.
    if !word.eq_ignore_ascii_case(b"fields") && !ctx.source().is_replayed() {
        return Err(Failure::Text("ERR Mandatory argument FIELDS is missing or not at the right position"));
    }
    if at_least(count, 1, count_error)? != fields.len() as u64 {
        return Err(Failure::Text("ERR The `numfields` parameter must match the number of arguments"));
    }
    Ok(fields)
}

/// Separates the conditions from `FIELDS numfields field ..`. Valkey accepts several conditions before the field list,
/// and Redis 8 accepts one after it.
fn conditions<'a, 'b>(args: &'b [&'a [u8]]) -> (Conditions, &'b [&'a [u8]]) {
    let start = args.iter().position(|word| word.eq_ignore_ascii_case(b"fields")).unwrap_or(0);
    let count = args.get(start + 1).and_then(|count| usize::try_from(parse_integer(count)?).ok());
    let end = count.map_or(args.len(), |count| count.saturating_add(start + 2).min(args.len()));
    match (Conditions::parse(&[&args[..start], &args[end..]].concat()), Conditions::parse(&args[..1])) {
        (Ok(conditions), _) => (conditions, &args[start..end]),
        // The remaining arguments are not a valid field list, which the caller will report.
        (_, Ok(conditions)) => (conditions, &args[1..]),
        _ => (Conditions::default(), args),
    }
}

/// Parses the expiry for a field.
pub(super) fn time(ctx: &Ctx<'_>, when: When, text: &[u8]) -> Result<u64, Failure> {
    let time = unsigned(text, "ERR invalid expire time, must be >= 0")? as i64;
    // Valkey has no maximum expiry time.
    let time = when.resolve(time, ctx.now_ms).filter(|time| *time <= EXPIRY_MAX || ctx.source().is_replayed());
    time.map(|time| time as u64).ok_or_else(|| invalid(ctx.command))
}

/// Propagates `HPEXPIREAT` in place of the running command, or `HPERSIST` if `at` is `None`.
pub(super) fn log_expiry(ctx: &mut Ctx<'_>, key: &[u8], at: Option<u64>, fields: &[&[u8]]) {
    let at = at.map(|at| at.to_string());
    let count = fields.len().to_string();
    let name: &[u8] = if at.is_some() { b"HPEXPIREAT" } else { b"HPERSIST" };
    let leading_args = at.iter().map(String::as_bytes).chain([b"FIELDS", count.as_bytes()]);
    ctx.propagate_as(&words(name, key, leading_args.chain(fields.iter().copied())));
}

/// `HEXPIRE`, `HPEXPIRE`, `HEXPIREAT` and `HPEXPIREAT`. A time in the past removes the field.
pub(super) fn expire(ctx: &mut Ctx<'_>, when: When, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let mut hash = Hash::open(ctx, key)?;
    let now_ms = ctx.now_ms;
    let at = time(ctx, when, args[2])?;
    let (conditions, rest) = conditions(&args[3..]);
    let fields = fields(ctx, rest, "ERR Parameter `numFields` should be greater than 0")?;
    out.array(fields.len());
    let mut changed = Vec::new();

    for field in fields {
        let mut reply = NO_FIELD;
        if let Some(hash) = &mut hash {
            hash.update(ctx, field, |old| {
                let Some(old) = old else { return Ok(MemberChange::Keep) };
                if !conditions.allow(old.expiry, at as i64) {
                    reply = CONDITION_NOT_MET;
                    return Ok(MemberChange::Keep);
                }
                reply = if at <= now_ms { REMOVED } else { UPDATED };
                Ok(if at <= now_ms { MemberChange::Remove } else { MemberChange::Expire(Some(at)) })
            })?;
        }

        if reply == UPDATED || reply == REMOVED {
            changed.push(*field);
        }
        out.integer(reply);
    }
    ctx.count_changes(changed.len() as u64);
    save_expiry(ctx, hash, key, Some(at), &changed)
}

/// Saves a hash whose `changed` fields were given the expiry `at`, or removed because it has passed. Records the event,
/// and logs the effect.
pub(super) fn save_expiry(
    ctx: &mut Ctx<'_>,
    hash: Option<Hash<'_>>,
    key: &[u8],
    at: Option<u64>,
    changed: &[&[u8]],
) -> Outcome {
    ctx.propagate_nothing();
    let Some(hash) = hash else { return Ok(()) };
    if changed.is_empty() {
        return Ok(());
    }

    if at.is_some_and(|at| at <= ctx.now_ms) {
        ctx.notify(key, Class::Hash, "hdel");
        ctx.propagate_as(&words(b"HDEL", key, changed.iter().copied()));
    } else {
        ctx.notify(key, Class::Hash, if at.is_some() { "hexpire" } else { "hpersist" });
        log_expiry(ctx, key, at, changed);
    }
    hash.save(ctx)
}

/// `HTTL`, `HPTTL`, `HEXPIRETIME` and `HPEXPIRETIME`.
pub(super) fn answer(ctx: &mut Ctx<'_>, when: When, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let hash = Hash::read(ctx, args[1])?;
    let fields = fields(ctx, &args[2..], NOT_POSITIVE)?;
    // Replies are relative to either the current time or the Unix epoch.
    let base = when.resolve(0, ctx.now_ms).unwrap_or(0) as u64;
    out.array(fields.len());
    for field in fields {
        let expiry = hash.as_ref().map_or(Ok(None), |hash| hash.find(ctx, field, |cell| cell.expiry))?;
        out.integer(match expiry {
            None => NO_FIELD,
            Some(None) => NO_EXPIRY,
            Some(Some(expiry)) if when.in_seconds() => (expiry - base).div_ceil(1000) as i64,
            Some(Some(expiry)) => (expiry - base) as i64,
        });
    }
    Ok(())
}

/// `HPERSIST`: clears the expiry on the given fields.
pub(super) fn hpersist(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let mut hash = Hash::open(ctx, key)?;
    let fields = fields(ctx, &args[2..], NOT_POSITIVE)?;
    out.array(fields.len());
    let mut changed = Vec::new();
    for field in fields {
        let mut reply = NO_FIELD;
        if let Some(hash) = &mut hash {
            hash.update(ctx, field, |old| {
                reply = old.map_or(NO_FIELD, |old| if old.expiry.is_some() { UPDATED } else { NO_EXPIRY });
                Ok(if reply == UPDATED { MemberChange::Expire(None) } else { MemberChange::Keep })
            })?;
        }
        if reply == UPDATED {
            changed.push(*field);
        }
        out.integer(reply);
    }
    save_expiry(ctx, hash, key, None, &changed)
}
