//! Commands on whole strings: set, get, and several keys at once.

use super::chunks::Text;
use super::compare::Comparison;
use crate::command::db::{Class, Ctx, Use};
use crate::command::model::expiry::{self, When};
use crate::command::model::format::Encoding;
use crate::command::model::number::parse_integer;
use crate::command::registry::keys::{Begin, Find, KeySpec, OnKey};
use crate::command::registry::{DENYOOM, FAST, Keys, READONLY, SETS_EXPIRY, STRING, WRITE};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;
use aidb_env::planted;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("get", get, "key", Keys::FIRST, READONLY | FAST)
        .docs(STRING, "1.0.0", "O(1)", "Returns the value of a key."),
    Command::new("getdel", getdel, "key", Keys::FIRST, WRITE | FAST)
        .docs(STRING, "6.2.0", "O(1)", "Deletes a key and returns its value.").key_flags(&["RW access delete"]),
    Command::new("getex", getex, "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT \
        unix-time-milliseconds | PERSIST]", Keys::FIRST, WRITE | FAST | SETS_EXPIRY)
        .docs(STRING, "6.2.0", "O(1)",
            "Returns the value of a key and can change its expiry.").key_flags(&["RW access update"]),
    Command::new("getset", getset, "key value", Keys::FIRST, WRITE | DENYOOM | FAST | SETS_EXPIRY)
        .docs(STRING, "1.0.0", "O(1)",
            "Sets the value of a key and returns the old one.").key_flags(&["RW access update"])
        .deprecated("6.2.0", "SET with GET"),
    Command::new("mget", mget, "(key)+", Keys::ALL, READONLY | FAST)
        .docs(STRING, "1.0.0", "O(keys)", "Returns the values of several keys.").tips(&["request_policy:multi_shard"]),
    Command::new("mset", |ctx, args, out| mset(ctx, false, args, out), "(key value)+", Keys::Range { first: 1, last: -1, step: 2 }, WRITE | DENYOOM)
        .docs(STRING, "1.0.1", "O(keys)", "Sets several keys atomically.").key_flags(&["OW update"])
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"]),
    Command::new("msetex", msetex, "numkeys (key value)+ [NX|XX] [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT \
        unix-time-milliseconds | KEEPTTL]", Keys::Found(counted_keys), WRITE | DENYOOM | SETS_EXPIRY)
        .docs(STRING, "8.4.0", "O(keys)", "Sets several keys atomically, with an optional condition and expiry.")
        .key_specs(&[KeySpec { uses: "OW update", begin: Begin::Index(1), find: Find::Counted { count: 0, first: 1, step: 2 } }])
        .tips(&["request_policy:multi_shard", "response_policy:all_succeeded"]),
    Command::new("msetnx", |ctx, args, out| mset(ctx, true, args, out), "(key value)+", Keys::Range { first: 1, last: -1, step: 2 }, WRITE | DENYOOM)
        .docs(STRING, "1.0.1", "O(keys)", "Sets several keys, or none if any of them exists.")
        .key_flags(&["OW insert"]).tips(&["request_policy:multi_shard", "response_policy:agg_min"]),
    Command::new("psetex", |ctx, args, out| setex(ctx, When::InMillis, args, out), "key milliseconds value", Keys::FIRST, WRITE | DENYOOM | SETS_EXPIRY)
        .docs(STRING, "2.6.0", "O(1)",
            "Sets the value of a key with a time to live in milliseconds.").key_flags(&["OW update"]).deprecated("2.6.12", "SET with PX"),
    Command::new("set", set, "key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET] [EX seconds | PX \
        milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | KEEPTTL]", Keys::FIRST, WRITE | DENYOOM | SETS_EXPIRY)
        .docs(STRING, "1.0.0", "O(1)", "Sets the value of a key, with an optional condition and expiry.")
        .key_flags(&["RW access update variable_flags"]).key_flags_by(set_key_flags),
    Command::new("setex", |ctx, args, out| setex(ctx, When::InSeconds, args, out), "key seconds value", Keys::FIRST, WRITE | DENYOOM | SETS_EXPIRY)
        .docs(STRING, "2.0.0", "O(1)",
            "Sets the value of a key with a time to live in seconds.").key_flags(&["OW update"]).deprecated("2.6.12", "SET with EX"),
    Command::new("setnx", setnx, "key value", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(STRING, "1.0.0", "O(1)",
            "Sets the value of a key unless the key exists.").key_flags(&["OW insert"]).deprecated("2.6.12", "SET with NX"),
];

/// Returns the key access flags for a `SET` request.
fn set_key_flags(args: &[&[u8]]) -> &'static str {
    let has = |is_wanted: fn(&[u8]) -> bool| args.iter().skip(3).any(|option| is_wanted(option));
    if has(|option| option.eq_ignore_ascii_case(b"get")) {
        "RW access update"
    } else if has(|option| Comparison::parse(option, b"").is_some()) {
        "RW update"
    } else {
        "OW update"
    }
}

/// Keys with their values, and the options after them.
type PairsAndOptions<'r, 'a> = (&'r [[&'a [u8]; 2]], &'r [&'a [u8]]);

/// Splits an `MSETEX` request into its pairs and its options.
///
/// # Errors
/// The number of keys is invalid.
pub(in crate::command) fn counted_pairs<'r, 'a>(args: &'r [&'a [u8]]) -> Result<PairsAndOptions<'r, 'a>, Failure> {
    let count =
        args.get(1).and_then(|count| parse_integer(count)).filter(|count| (1..=i32::MAX.into()).contains(count));
    let count = count.ok_or(Failure::Text("ERR invalid numkeys value"))? as usize;
    let (pairs, options) =
        args[2..].split_at_checked(2 * count).ok_or(Failure::Text("ERR wrong number of key-value pairs"))?;
    Ok((pairs.as_chunks().0, options))
}

fn counted_keys(args: &[&[u8]], found: OnKey<'_>) {
    let count = counted_pairs(args).map_or(0, |(pairs, _)| pairs.len());
    for number in 0..count {
        found(2 + 2 * number, "OW update");
    }
}

/// The effect of a write on the key's expiry.
#[derive(Clone, Copy)]
pub(super) enum NewExpiry {
    None,
    Keep,
    At(u64),
}

/// Options of `SET`, `MSETEX` and `GETEX`.
#[derive(Default)]
struct Options<'a> {
    only_absent: bool,
    only_present: bool,
    comparison: Option<Comparison<'a>>,
    get: bool,
    keep_ttl: bool,
    persist: bool,
    expiry: Option<(When, &'a [u8])>,
}

impl<'a> Options<'a> {
    /// Parses `SET` options if `set` is true, and `GETEX` options otherwise.
    fn parse(args: &[&'a [u8]], set: bool) -> Result<Options<'a>, Failure> {
        let mut options = Options::default();
        let mut rest = args;
        while let [name, tail @ ..] = rest {
            rest = tail;
            let is = |wanted: &str| name.eq_ignore_ascii_case(wanted.as_bytes());
            if set && is("nx") && !options.only_present {
                options.only_absent = true;
            } else if set && is("xx") && !options.only_absent {
                options.only_present = true;
            } else if set && is("get") {
                options.get = true;
            } else if set && is("keepttl") && options.expiry.is_none() {
                options.keep_ttl = true;
            } else if !set && is("persist") && options.expiry.is_none() {
                options.persist = true;
            } else if set
                && let [operand, tail @ ..] = rest
                && let Some(comparison) = Comparison::parse(name, operand)
            {
                let conflicts = options.comparison.is_some_and(|earlier| !earlier.is_like(comparison));
                if options.only_absent || options.only_present || conflicts {
                    return Err(Failure::SYNTAX);
                }
                options.comparison = Some(comparison);
                rest = tail;
            } else {
                let when = When::from_option(name).ok_or(Failure::SYNTAX)?;
                let [value, tail @ ..] = rest else { return Err(Failure::SYNTAX) };
                let conflicts = options.expiry.is_some_and(|(earlier, _)| earlier != when);
                if options.keep_ttl || options.persist || conflicts {
                    return Err(Failure::SYNTAX);
                }
                options.expiry = Some((when, value));
                rest = tail;
            }
        }
        Ok(options)
    }

    /// Returns the expiry that `SET` or `MSETEX` gives a key.
    fn new_expiry(&self, ctx: &Ctx<'_>) -> Result<NewExpiry, Failure> {
        Ok(match self.expiry {
            Some((when, text)) => NewExpiry::At(expiry::parse_option(when, text, ctx.now_ms, ctx.command)?),
            None if self.keep_ttl => NewExpiry::Keep,
            None => NewExpiry::None,
        })
    }

    /// Returns whether `key` meets the conditions.
    fn allow(&self, ctx: &mut Ctx<'_>, key: &[u8]) -> Result<bool, Failure> {
        if (self.only_absent || self.only_present) && ctx.header(key)?.is_some() != self.only_present {
            return Ok(false);
        }
        self.comparison.map_or(Ok(true), |comparison| comparison.holds(ctx, key))
    }
}

/// Propagates an unconditional `SET` in place of the running command.
pub(super) fn log_set(ctx: &mut Ctx<'_>, key: &[u8], value: &[u8], expiry: NewExpiry) {
    match expiry {
        _ if !ctx.is_logged() => {}
        NewExpiry::None => ctx.propagate_as(&[b"SET", key, value]),
        NewExpiry::Keep => ctx.propagate_as(&[b"SET", key, value, b"KEEPTTL"]),
        NewExpiry::At(at) => ctx.propagate_as(&[b"SET", key, value, b"PXAT", at.to_string().as_bytes()]),
    }
}

/// Sets a key's value and applies `expiry`.
#[inline]
fn put(ctx: &mut Ctx<'_>, key: &[u8], value: &[u8], expiry: NewExpiry) -> Outcome {
    let sets_expiry = matches!(expiry, NewExpiry::At(_));
    let expiry = match expiry {
        NewExpiry::None => None,
        NewExpiry::At(at) => Some(at),
        NewExpiry::Keep => ctx.header(key)?.and_then(|header| header.expiry),
    };
    ctx.put_string(key, Encoding::ByValue, expiry, &[value])?;
    ctx.notify(key, Class::String, "set");
    if sets_expiry {
        ctx.notify(key, Class::Generic, "expire");
    }
    Ok(())
}

/// Replies with the key's string, or null. Returns whether the key exists.
fn reply_value(ctx: &mut Ctx<'_>, key: &[u8], out: &mut Encoder) -> Result<bool, Failure> {
    let Some(object) = ctx.read(key)? else {
        out.null();
        return Ok(false);
    };
    match Text::of(&object)? {
        Text::Whole(bytes) => out.bulk(bytes),
        Text::Chunks(chunks) => chunks.reply(ctx, 0, chunks.len(), out)?,
    }
    Ok(true)
}

fn get(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    reply_value(ctx, args[1], out).map(drop)
}

fn set(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let value = args[2];
    if args.len() == 3 {
        put(ctx, key, value, NewExpiry::None)?;
        out.ok();
        return Ok(());
    }

    let options = Options::parse(&args[3..], true)?;
    let expiry = options.new_expiry(ctx)?;
    if options.get {
        reply_value(ctx, key, out)?;
    }

    if !options.allow(ctx, key)? {
        ctx.propagate_nothing();
        if !options.get {
            out.null();
        }
        return Ok(());
    }

    put(ctx, key, value, expiry)?;
    planted!("cmd_first_expiry_logged" => let expiry = Options::parse(&args[3..args.len().min(5)], true).and_then(|first| first.new_expiry(ctx)).unwrap_or(expiry));
    log_set(ctx, key, value, expiry);
    if !options.get {
        out.ok();
    }
    Ok(())
}

fn setnx(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let absent = ctx.header(args[1])?.is_none();
    if absent {
        put(ctx, args[1], args[2], NewExpiry::None)?;
    }
    out.integer(i64::from(absent));
    Ok(())
}

/// `SETEX` and `PSETEX`.
fn setex(ctx: &mut Ctx<'_>, when: When, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let at = expiry::parse_option(when, args[2], ctx.now_ms, ctx.command)?;
    put(ctx, args[1], args[3], NewExpiry::At(at))?;
    log_set(ctx, args[1], args[3], NewExpiry::At(at));
    out.ok();
    Ok(())
}

fn getset(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    reply_value(ctx, args[1], out)?;
    put(ctx, args[1], args[2], NewExpiry::None)
}

fn getdel(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if reply_value(ctx, args[1], out)? {
        ctx.remove(args[1])?;
        ctx.notify(args[1], Class::Generic, "del");
    }
    Ok(())
}

fn getex(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let options = Options::parse(&args[2..], false)?;
    let key = args[1];
    ctx.propagate_nothing();
    if !reply_value(ctx, key, out)? {
        return Ok(());
    }

    if let Some((when, text)) = options.expiry {
        let at = expiry::parse_option(when, text, ctx.now_ms, "getex")?;
        ctx.expiry().expire_at(key, i64::try_from(at).unwrap_or(i64::MAX))?;
        planted!("cmd_getex_relative" => ctx.propagate_as(args));
    } else if options.persist && ctx.header(key)?.is_some_and(|header| header.expiry.is_some()) {
        ctx.set_expiry(key, None)?;
        ctx.notify(key, Class::Generic, "persist");
        ctx.propagate_as(&[b"PERSIST", key]);
    }
    Ok(())
}

fn mget(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let start = out.len();
    out.array(args.len() - 1);
    for key in &args[1..] {
        match reply_value(ctx, key, out) {
            Ok(_) => drop(ctx.reserve(Use::Scratch, out.len() - start)?),
            Err(failure) if failure.text() == Failure::WRONG_TYPE.text() => out.null(),
            Err(failure) => return Err(failure),
        }
    }
    Ok(())
}

/// `MSET`, and `MSETNX` if `only_absent`.
fn mset(ctx: &mut Ctx<'_>, only_absent: bool, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if args.len().is_multiple_of(2) {
        return Err(Failure::arity(if only_absent { "msetnx" } else { "mset" }));
    }
    if only_absent {
        for [key, _] in args[1..].as_chunks().0 {
            if ctx.header(key)?.is_some() {
                out.integer(0);
                return Ok(());
            }
        }
    }

    for [key, value] in args[1..].as_chunks().0 {
        put(ctx, key, value, NewExpiry::None)?;
    }
    ctx.count_changes(args.len() as u64 / 2);
    if only_absent {
        out.integer(1)
    } else {
        out.ok()
    }
    Ok(())
}

fn msetex(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (pairs, options) = counted_pairs(args)?;
    let options = Options::parse(options, true)?;
    if options.get || options.comparison.is_some() {
        return Err(Failure::SYNTAX);
    }

    let expiry = options.new_expiry(ctx)?;
    ctx.propagate_nothing();
    for [key, _] in pairs {
        if !options.allow(ctx, key)? {
            out.integer(0);
            return Ok(());
        }
    }

    for [key, value] in pairs {
        put(ctx, key, value, expiry)?;
        log_set(ctx, key, value, expiry);
    }
    ctx.count_changes(pairs.len() as u64);
    out.integer(1);
    Ok(())
}
