//! Expiry times: the commands that set and return them, and the options of `SET` and `GETEX`.
//!
//! Times are milliseconds since 1970. Times given in seconds or relative to now are checked for overflow first.
//!
//! Source: `expire.c` and `getExpireMillisecondsOrReply` of Redis 7.0.

use crate::command::db::{Class, Ctx};
use crate::command::model::number::integer;
use crate::command::registry::{FAST, GENERIC, Keys, READONLY, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(in crate::command) const COMMANDS: &[Command] = &[
    Command::new("expire", |ctx, args, out| expire(ctx, When::InSeconds, args, out), "key seconds [NX|XX|GT|LT]", Keys::FIRST, WRITE | FAST)
        .docs(GENERIC, "1.0.0", "O(1)", "Sets a key's time to live in seconds."),
    Command::new("expireat", |ctx, args, out| expire(ctx, When::AtSeconds, args, out), "key unix-time-seconds [NX|XX|GT|LT]", Keys::FIRST, WRITE | FAST)
        .docs(GENERIC, "1.2.0", "O(1)", "Makes a key expire at a Unix time in seconds."),
    Command::new("expiretime", |ctx, args, out| tell(ctx, When::AtSeconds, args, out), "key", Keys::FIRST, READONLY | FAST)
        .docs(GENERIC, "7.0.0", "O(1)", "Returns the Unix time in seconds at which a key expires."),
    Command::new("persist", persist, "key", Keys::FIRST, WRITE | FAST)
        .docs(GENERIC, "2.2.0", "O(1)", "Clears a key's time to live."),
    Command::new("pexpire", |ctx, args, out| expire(ctx, When::InMillis, args, out), "key milliseconds [NX|XX|GT|LT]", Keys::FIRST, WRITE | FAST)
        .docs(GENERIC, "2.6.0", "O(1)", "Sets a key's time to live in milliseconds."),
    Command::new("pexpireat", |ctx, args, out| expire(ctx, When::AtMillis, args, out), "key unix-time-milliseconds [NX|XX|GT|LT]", Keys::FIRST, WRITE | FAST)
        .docs(GENERIC, "2.6.0", "O(1)", "Makes a key expire at a Unix time in milliseconds."),
    Command::new("pexpiretime", |ctx, args, out| tell(ctx, When::AtMillis, args, out), "key", Keys::FIRST, READONLY | FAST)
        .docs(GENERIC, "7.0.0", "O(1)", "Returns the Unix time in milliseconds at which a key expires."),
    Command::new("pttl", |ctx, args, out| tell(ctx, When::InMillis, args, out), "key", Keys::FIRST, READONLY | FAST)
        .docs(GENERIC, "2.6.0", "O(1)", "Returns a key's remaining time to live in milliseconds.")
        .tips(&["nondeterministic_output"]),
    Command::new("ttl", |ctx, args, out| tell(ctx, When::InSeconds, args, out), "key", Keys::FIRST, READONLY | FAST)
        .docs(GENERIC, "1.0.0", "O(1)",
            "Returns a key's remaining time to live in seconds.").tips(&["nondeterministic_output"]),
];

/// The form in which a time is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::command) enum When {
    /// Seconds from now.
    InSeconds,
    /// Milliseconds from now.
    InMillis,
    /// Seconds since 1970.
    AtSeconds,
    /// Milliseconds since 1970.
    AtMillis,
}

impl When {
    /// Parses the name of an option.
    pub(in crate::command) fn from_option(name: &[u8]) -> Option<When> {
        let names =
            [("ex", When::InSeconds), ("px", When::InMillis), ("exat", When::AtSeconds), ("pxat", When::AtMillis)];
        names.into_iter().find(|(text, _)| name.eq_ignore_ascii_case(text.as_bytes())).map(|(_, when)| when)
    }

    /// Returns whether times are given in seconds.
    pub(in crate::command) fn in_seconds(self) -> bool {
        matches!(self, When::InSeconds | When::AtSeconds)
    }

    /// Converts `value` to an absolute time; `None` if it overflows.
    pub(in crate::command) fn resolve(self, value: i64, now_ms: u64) -> Option<i64> {
        let millis = if self.in_seconds() { value.checked_mul(1000)? } else { value };
        match self {
            When::InSeconds | When::InMillis => millis.checked_add(i64::try_from(now_ms).ok()?),
            When::AtSeconds | When::AtMillis => Some(millis),
        }
    }
}

/// Returns the error for an invalid time in `command`.
pub(in crate::command) fn invalid(command: &str) -> Failure {
    Failure::Message(format!("ERR invalid expire time in '{command}' command"))
}

/// Parses the time in an option of `command`, which must be positive.
pub(in crate::command) fn parse_option(when: When, text: &[u8], now_ms: u64, command: &str) -> Result<u64, Failure> {
    let value = integer(text)?;
    if value <= 0 {
        return Err(invalid(command));
    }
    let at = when.resolve(value, now_ms).ok_or_else(|| invalid(command))?;
    Ok(u64::try_from(at).expect("positive plus the time"))
}

/// Sets the expiry of an existing key, and logs that. A time in the past removes the key.
pub(in crate::command) fn expire_at(ctx: &mut Ctx<'_>, key: &[u8], at: i64) -> Outcome {
    match u64::try_from(at) {
        Ok(at) if at > ctx.now_ms => {
            ctx.set_expiry(key, Some(at))?;
            ctx.note(key, Class::Generic, "expire");
            if ctx.is_logged() {
                ctx.instead(&[b"PEXPIREAT", key, at.to_string().as_bytes()]);
            }
        }
        _ => {
            ctx.remove(key)?;
            ctx.note(key, Class::Generic, "del");
            ctx.instead(&[b"DEL", key]);
        }
    }
    Ok(())
}

/// The options `NX`, `XX`, `GT` and `LT`.
#[derive(Default)]
pub(in crate::command) struct Conditions {
    none_yet: bool,
    some_already: bool,
    later: bool,
    earlier: bool,
}

impl Conditions {
    pub(in crate::command) fn parse(args: &[&[u8]]) -> Result<Conditions, Failure> {
        let mut conditions = Conditions::default();
        for name in args {
            let flag = match name.to_ascii_lowercase().as_slice() {
                b"nx" => &mut conditions.none_yet,
                b"xx" => &mut conditions.some_already,
                b"gt" => &mut conditions.later,
                b"lt" => &mut conditions.earlier,
                _ => {
                    let name = String::from_utf8_lossy(name);
                    return Err(Failure::Message(format!("ERR Unsupported option {name}")));
                }
            };
            *flag = true;
        }
        let Conditions { none_yet, some_already, later, earlier } = conditions;
        if none_yet && (some_already || later || earlier) {
            return Err(Failure::Text("ERR NX and XX, GT or LT options at the same time are not compatible"));
        }
        if later && earlier {
            return Err(Failure::Text("ERR GT and LT options at the same time are not compatible"));
        }
        Ok(conditions)
    }

    /// Returns whether a key or field that expires at `current` may get the expiry `at`.
    pub(in crate::command) fn allow(&self, current: Option<u64>, at: i64) -> bool {
        let current = current.map(|current| i64::try_from(current).unwrap_or(i64::MAX));
        !(self.none_yet && current.is_some()
            || self.some_already && current.is_none()
            || self.later && current.is_none_or(|current| at <= current)
            || self.earlier && current.is_some_and(|current| at >= current))
    }
}

/// `EXPIRE`, `PEXPIRE`, `EXPIREAT` and `PEXPIREAT`.
fn expire(ctx: &mut Ctx<'_>, when: When, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let conditions = Conditions::parse(&args[3..])?;
    let at = when.resolve(integer(args[2])?, ctx.now_ms).ok_or_else(|| invalid(ctx.command))?;
    let header = ctx.header(args[1])?;
    let applies = header.is_some_and(|header| conditions.allow(header.expiry, at));
    ctx.instead_nothing();
    if applies {
        expire_at(ctx, args[1], at)?;
    }
    out.integer(i64::from(applies));
    Ok(())
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`; `when` gives the form of the reply.
fn tell(ctx: &mut Ctx<'_>, when: When, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    ctx.only_looks();
    let millis = match ctx.header(args[1])? {
        None => Err(-2),
        Some(header) => header.expiry.ok_or(-1),
    };
    let relative = matches!(when, When::InSeconds | When::InMillis);
    let now_ms = ctx.now_ms;
    out.integer(match millis {
        Err(why_not) => why_not,
        Ok(at) => {
            let millis = if relative { at.saturating_sub(now_ms) } else { at };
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
        ctx.note(args[1], Class::Generic, "persist");
    }
    out.integer(i64::from(expires));
    Ok(())
}
