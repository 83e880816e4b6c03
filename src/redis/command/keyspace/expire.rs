//! Commands that set and query key expiry times.
//!
//! Source: `expire.c` and `getExpireMillisecondsOrReply` of Redis 7.0.

use crate::command::db::{Class, Ctx};
use crate::command::model::expiry::{Conditions, When, invalid};
use crate::command::model::number::integer;
use crate::command::registry::{FAST, GENERIC, Keys, READONLY, SETS_EXPIRY, WRITE};
use crate::command::{Command, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("expire", |ctx, args, out| expire(ctx, When::InSeconds, args, out), "key seconds [NX|XX|GT|LT]", Keys::FIRST, WRITE | FAST | SETS_EXPIRY)
        .docs(GENERIC, "1.0.0", "O(1)", "Sets a key's time to live in seconds."),
    Command::new("expireat", |ctx, args, out| expire(ctx, When::AtSeconds, args, out), "key unix-time-seconds [NX|XX|GT|LT]", Keys::FIRST, WRITE | FAST | SETS_EXPIRY)
        .docs(GENERIC, "1.2.0", "O(1)", "Makes a key expire at a Unix time in seconds."),
    Command::new("expiretime", |ctx, args, out| reply_ttl(ctx, When::AtSeconds, args, out), "key", Keys::FIRST, READONLY | FAST)
        .docs(GENERIC, "7.0.0", "O(1)", "Returns the Unix time in seconds at which a key expires."),
    Command::new("persist", persist, "key", Keys::FIRST, WRITE | FAST | SETS_EXPIRY)
        .docs(GENERIC, "2.2.0", "O(1)", "Clears a key's time to live."),
    Command::new("pexpire", |ctx, args, out| expire(ctx, When::InMillis, args, out), "key milliseconds [NX|XX|GT|LT]", Keys::FIRST, WRITE | FAST | SETS_EXPIRY)
        .docs(GENERIC, "2.6.0", "O(1)", "Sets a key's time to live in milliseconds."),
    Command::new("pexpireat", |ctx, args, out| expire(ctx, When::AtMillis, args, out), "key unix-time-milliseconds [NX|XX|GT|LT]", Keys::FIRST, WRITE | FAST | SETS_EXPIRY)
        .docs(GENERIC, "2.6.0", "O(1)", "Makes a key expire at a Unix time in milliseconds."),
    Command::new("pexpiretime", |ctx, args, out| reply_ttl(ctx, When::AtMillis, args, out), "key", Keys::FIRST, READONLY | FAST)
        .docs(GENERIC, "7.0.0", "O(1)", "Returns the Unix time in milliseconds at which a key expires."),
    Command::new("pttl", |ctx, args, out| reply_ttl(ctx, When::InMillis, args, out), "key", Keys::FIRST, READONLY | FAST)
        .docs(GENERIC, "2.6.0", "O(1)", "Returns a key's remaining time to live in milliseconds.")
        .tips(&["nondeterministic_output"]),
    Command::new("ttl", |ctx, args, out| reply_ttl(ctx, When::InSeconds, args, out), "key", Keys::FIRST, READONLY | FAST)
        .docs(GENERIC, "1.0.0", "O(1)",
            "Returns a key's remaining time to live in seconds.").tips(&["nondeterministic_output"]),
];

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
fn expire(ctx: &mut Ctx<'_>, when: When, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let conditions = Conditions::parse(&args[3..])?;
    let at = when.resolve(integer(args[2])?, ctx.now_ms).ok_or_else(|| invalid(ctx.command))?;
    let header = ctx.header(args[1])?;
    let applies = header.is_some_and(|header| conditions.allow(header.expiry, at));
    ctx.propagate_nothing();
    if applies {
        ctx.expiry().expire_at(args[1], at)?;
    }
    out.integer(i64::from(applies));
    Ok(())
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`. `when` selects the reply's time format.
fn reply_ttl(ctx: &mut Ctx<'_>, when: When, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    ctx.no_touch();
    let relative = matches!(when, When::InSeconds | When::InMillis);
    out.integer(match ctx.header(args[1])?.map(|header| header.expiry) {
        None => -2,
        Some(None) => -1,
        Some(Some(at)) => {
            let millis = if relative { at.saturating_sub(ctx.now_ms) } else { at };
            let value = if when.in_seconds() { millis.saturating_add(500) / 1000 } else { millis };
            i64::try_from(value).unwrap_or(i64::MAX)
        }
    });
    Ok(())
}

fn persist(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let expires = ctx.header(args[1])?.is_some_and(|header| header.expiry.is_some());
    if expires {
        ctx.set_expiry(args[1], None)?;
        ctx.notify(args[1], Class::Generic, "persist");
    }
    out.integer(i64::from(expires));
    Ok(())
}
