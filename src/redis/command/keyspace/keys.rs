//! Generic key commands: existence checks, renaming, copying and introspection.
//!
//! The dispatcher has checked the number of arguments. The plan includes every key, in any database.
//!
//! Source: `db.c` and `object.c` of Redis 7.0, for the order of checks and the error texts.

use crate::command::db::{Class, Ctx, Object};
use crate::command::model::arguments::Arguments;
use crate::command::model::format::Encoding;
use crate::command::model::number::{integer_32, parse_integer};
use crate::command::registry::tags::{CROSS_DATABASE, tagged};
use crate::command::registry::{DENYOOM, FAST, GENERIC, Keys, LOADING, READONLY, SETS_EXPIRY, STALE, WRITE, help};
use crate::command::types;
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("copy", copy, "source destination [DB destination-db] [REPLACE]",
        Keys::Range { first: 1, last: 2, step: 1 }, WRITE | DENYOOM | SETS_EXPIRY)
        .docs(GENERIC, "6.2.0", "O(bytes of the value)", "Copies a value to another key.")
        .key_flags(&["RO access", "OW update"]),
    Command::new("del", del, "(key)+", Keys::ALL, WRITE)
        .docs(GENERIC, "1.0.0", "O(keys)", "Deletes keys.").key_flags(&["RM delete"])
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"]),
    Command::new("exists", exists, "(key)+", Keys::ALL, READONLY | FAST)
        .docs(GENERIC, "1.0.0", "O(keys)", "Counts how many of the given keys exist.").key_flags(&["RO"])
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"]),
    tagged(CROSS_DATABASE, Command::new("move", move_to, "key db", Keys::FIRST, WRITE | FAST | SETS_EXPIRY))
        .docs(GENERIC, "1.0.0", "O(1)", "Transfers a key to a different database.").key_flags(&["RW access update"]),
    Command::container("object", OBJECT)
        .docs(GENERIC, "2.2.3", "", "Inspects how a key is stored and used."),
    Command::new("rename", |ctx, args, out| rename(ctx, false, args, out), "key newkey", Keys::Range { first: 1, last: 2, step: 1 }, WRITE | SETS_EXPIRY)
        .docs(GENERIC, "1.0.0", "O(1)",
            "Renames a key, replacing any key of the new name.").key_flags(&["RW access delete", "OW update"]),
    Command::new("renamenx", |ctx, args, out| rename(ctx, true, args, out), "key newkey", Keys::Range { first: 1, last: 2, step: 1 }, WRITE | FAST | SETS_EXPIRY)
        .docs(GENERIC, "1.0.0", "O(1)", "Renames a key unless the new name is taken.")
        .key_flags(&["RW access delete", "OW insert"]),
    Command::new("touch", exists, "(key)+", Keys::ALL, READONLY | FAST)
        .docs(GENERIC, "3.2.1", "O(keys)", "Marks keys as used and returns how many exist.").key_flags(&["RO"])
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"]),
    Command::new("type", kind, "key", Keys::FIRST, READONLY | FAST)
        .docs(GENERIC, "1.0.0", "O(1)", "Returns the type of a key's value.").key_flags(&["RO"]),
    Command::new("unlink", del, "(key)+", Keys::ALL, WRITE | FAST)
        .docs(GENERIC, "4.0.0", "O(keys)", "Deletes keys, as DEL does.").key_flags(&["RM delete"])
        .tips(&["request_policy:multi_shard", "response_policy:agg_sum"]),
];

#[rustfmt::skip]
const OBJECT: &[Command] = &[
    Command::new("object|encoding", object_encoding, "key", Keys::SECOND, READONLY)
        .docs(GENERIC, "2.2.3", "O(1)", "Returns the encoding that Redis would use for the value.").key_flags(&["RO"])
        .tips(&["nondeterministic_output"]),
    Command::new("object|freq", object_freq, "key", Keys::SECOND, READONLY)
        .docs(GENERIC, "4.0.0", "O(1)", "Returns a key's access counter under an LFU policy.").key_flags(&["RO"])
        .tips(&["nondeterministic_output"]),
    Command::new("object|help", object_help, "", Keys::NONE, LOADING | STALE)
        .docs(GENERIC, "6.2.0", "O(1)", "Lists the subcommands."),
    Command::new("object|idletime", object_idletime, "key", Keys::SECOND, READONLY)
        .docs(GENERIC, "2.2.3", "O(1)", "Estimates the seconds since a key was last used.").key_flags(&["RO"])
        .tips(&["nondeterministic_output"]),
    Command::new("object|refcount", object_refcount, "key", Keys::SECOND, READONLY)
        .docs(GENERIC, "2.2.3", "O(1)", "Returns the reference count that Redis would report.").key_flags(&["RO"])
        .tips(&["nondeterministic_output"]),
];

const SAME_OBJECT: Failure = Failure::Text("ERR source and destination objects are the same");

/// `DEL` and `UNLINK`.
fn del(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut removed = 0;
    for key in &args[1..] {
        removed += i64::from(ctx.delete(key)?);
    }
    ctx.count_changes(removed as u64);
    out.integer(removed);
    Ok(())
}

/// Implements `EXISTS` and `TOUCH`. A repeated key is counted each time.
fn exists(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut found = 0;
    if ctx.command == "touch" {
        ctx.uses_keys();
    } else {
        ctx.no_touch();
    }
    for key in &args[1..] {
        found += i64::from(ctx.header(key)?.is_some());
    }
    out.integer(found);
    Ok(())
}

fn kind(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    ctx.no_touch();
    out.simple(ctx.header(args[1])?.map_or("none", |header| header.kind.name()));
    Ok(())
}

/// Implements `RENAME`, or `RENAMENX` if `only_absent` is set.
fn rename(ctx: &mut Ctx<'_>, only_absent: bool, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (from, to) = (args[1], args[2]);
    if ctx.header(from)?.is_none() {
        if !ctx.source().may_lack_keys() {
            return Err(Failure::NO_KEY);
        }
        if !only_absent {
            delete_overwritten_key(ctx, to)?;
        }
        out.ok();
        return Ok(());
    }

    let same = from == to;
    if only_absent && (same || ctx.header(to)?.is_some()) {
        out.integer(0);
        return Ok(());
    }

    if !same {
        let db = ctx.db();
        ctx.mover().rename(from, to, db)?;
        ctx.notify(from, Class::Generic, "rename_from");
        ctx.notify(to, Class::Generic, "rename_to");
    }

    if only_absent {
        out.integer(1)
    } else {
        out.ok()
    }
    Ok(())
}

/// Deletes a key that a replayed command overwrote with a value skipped by `leave-out-types`.
fn delete_overwritten_key(ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
    if ctx.delete(key)? {
        ctx.propagate_as(&[b"DEL", key]);
    }
    Ok(())
}

/// Parses a database number.
fn database(ctx: &Ctx<'_>, text: &[u8]) -> Result<usize, Failure> {
    let number = integer_32(text)?;
    usize::try_from(number).ok().filter(|&db| db < ctx.db_count()).ok_or(Failure::DB_RANGE)
}

fn copy(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (from, to) = (args[1], args[2]);
    let mut to_db = ctx.db();
    let mut replace = false;
    let mut rest = Arguments(&args[3..]);
    while let Some(name) = rest.word() {
        match name.to_ascii_lowercase().as_slice() {
            b"replace" => replace = true,
            b"db" => to_db = database(ctx, rest.value()?)?,
            _ => return Err(Failure::SYNTAX),
        }
    }

    let db = ctx.db();
    if to_db == db && from == to {
        return Err(SAME_OBJECT);
    }

    ctx.reads(true);
    let exists = ctx.header(from)?.is_some();
    ctx.reads(false);
    let should_copy = exists && (replace || in_db(ctx, to_db, |ctx| ctx.header(to))?.is_none());
    if should_copy {
        ctx.mover().copy(from, to, to_db)?;
        in_db(ctx, to_db, |ctx| ctx.notify(to, Class::Generic, "copy_to"));
    } else if replace && ctx.source().may_lack_keys() {
        in_db(ctx, to_db, |ctx| delete_overwritten_key(ctx, to))?;
    } else {
        // Expiring the source counts as a change, but replay assumes that every logged `COPY` succeeded.
        ctx.propagate_nothing();
    }
    out.integer(i64::from(should_copy));
    Ok(())
}

/// Runs `work` with database `db` selected.
fn in_db<R>(ctx: &mut Ctx<'_>, db: usize, work: impl FnOnce(&mut Ctx<'_>) -> R) -> R {
    let selected_db = ctx.db();
    ctx.select(db);
    let result = work(ctx);
    ctx.select(selected_db);
    result
}

fn move_to(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let db = ctx.db();
    let to_db = database(ctx, args[2])?;
    if to_db == db {
        return Err(SAME_OBJECT);
    }

    let should_move = ctx.header(key)?.is_some() && in_db(ctx, to_db, |ctx| ctx.header(key))?.is_none();
    if should_move {
        ctx.mover().rename(key, key, to_db)?;
        ctx.notify(key, Class::Generic, "move_from");
        in_db(ctx, to_db, |ctx| ctx.notify(key, Class::Generic, "move_to"));
    }
    out.integer(i64::from(should_move));
    Ok(())
}

/// Calls `write_reply` with a key's value, without counting this as an access.
fn object(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    out: &mut Encoder,
    write_reply: impl Fn(&Object<'_>, &mut Encoder),
) -> Outcome {
    ctx.no_touch();
    match ctx.get(key)? {
        Some(object) => write_reply(&object, out),
        None => out.null(),
    }
    Ok(())
}

/// Returns the encoding that Redis would choose.
fn encoding(object: &Object<'_>) -> &'static str {
    (types::of(object.header().kind).encoding)(object)
}

fn object_encoding(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    object(ctx, args[2], out, |object, out| out.bulk(encoding(object).as_bytes()))
}

/// Redis shares small integers between keys, and reports a constant reference count for them.
fn object_refcount(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    const SHARED_INTEGERS: i64 = 10_000;
    const SHARED_REFERENCES: i64 = i32::MAX as i64;
    object(ctx, args[2], out, |object, out| {
        let is_small = parse_integer(object.payload()).is_some_and(|number| (0..SHARED_INTEGERS).contains(&number));
        let shared = is_small && encoding(object) == "int";
        out.integer(if shared && object.header().encoding == Encoding::ByValue { SHARED_REFERENCES } else { 1 });
    })
}

const IDLE_UNKNOWN: Failure = Failure::Text(
    "ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching between policies at \
     runtime LRU and LFU data will take some time to adjust.",
);
const FREQUENCY_UNKNOWN: Failure = Failure::Text(
    "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when switching between \
     policies at runtime LRU and LFU data will take some time to adjust.",
);

const FREQUENCY_ON_DISK: Failure = Failure::Text(
    "ERR access frequency is not tracked for data on disk without a size limit. It requires maxdisk or --engine memory",
);

fn object_idletime(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    ctx.no_touch();
    match ctx.header(args[2])? {
        Some(_) => out.integer(ctx.usage().idle_seconds(args[2])?.ok_or(IDLE_UNKNOWN)?.into()),
        None => out.null(),
    }
    Ok(())
}

fn object_freq(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let unknown = if ctx.lacks_frequency() { FREQUENCY_ON_DISK } else { FREQUENCY_UNKNOWN };
    ctx.no_touch();
    match ctx.header(args[2])? {
        Some(_) => out.integer(ctx.usage().frequency(args[2])?.ok_or(unknown)?.into()),
        None => out.null(),
    }
    Ok(())
}

fn object_help(_: &mut Ctx<'_>, _: &[&[u8]], out: &mut Encoder) -> Outcome {
    help(out, OBJECT);
    Ok(())
}
