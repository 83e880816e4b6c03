//! Commands on whole databases: `DBSIZE`, `FLUSHDB`, `FLUSHALL`, `SWAPDB`.
//!
//! A flush assigns the database a new epoch (the generation number that prefixes its keys), which takes constant time.
//! The old keys are removed in the background, so `SYNC` and `ASYNC` are equivalent.
//!
//! Source: `db.c` of Redis 7.0, for the error texts.

use crate::command::db::Ctx;
use crate::command::model::number::integer_32;
use crate::command::registry::tags::{CROSS_DATABASE, FLUSHES_ALL, tagged};
use crate::command::registry::{EXCLUSIVE, FAST, Keys, READONLY, SERVER, WHOLE, WRITE, acl};
use crate::command::{Command, Failure, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("dbsize", dbsize, "", Keys::NONE, READONLY | FAST | WHOLE)
        .docs(SERVER, "1.0.0", "O(1)", "Counts the keys in the selected database.").categories(acl::KEYSPACE)
        .tips(&["request_policy:all_shards", "response_policy:agg_sum"]),
    tagged(FLUSHES_ALL,
        Command::new("flushall", |ctx, args, out| flush(ctx, true, args, out), "[ASYNC|SYNC]", Keys::NONE, WRITE | EXCLUSIVE | WHOLE))
        .docs(SERVER, "1.0.0", "O(1)",
            "Deletes every key in every database.").categories(acl::DANGEROUS | acl::KEYSPACE)
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    Command::new("flushdb", |ctx, args, out| flush(ctx, false, args, out), "[ASYNC|SYNC]", Keys::NONE, WRITE | EXCLUSIVE | WHOLE)
        .docs(SERVER, "1.0.0", "O(1)",
            "Deletes every key in the selected database.").categories(acl::DANGEROUS | acl::KEYSPACE)
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    tagged(CROSS_DATABASE,
        Command::new("swapdb", swapdb, "index1 index2", Keys::NONE, WRITE | EXCLUSIVE | FAST | WHOLE))
        .docs(SERVER, "4.0.0", "O(1)",
            "Exchanges the contents of two databases.").categories(acl::DANGEROUS | acl::KEYSPACE),
];

fn dbsize(ctx: &mut Ctx<'_>, _: &[&[u8]], out: &mut Encoder) -> Outcome {
    out.integer(i64::try_from(ctx.size()).expect("the key count does not overflow"));
    Ok(())
}

/// Implements `FLUSHDB`, or `FLUSHALL` if `all` is set.
fn flush(ctx: &mut Ctx<'_>, all: bool, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    match &args[1..] {
        [] => {}
        [mode] if mode.eq_ignore_ascii_case(b"sync") || mode.eq_ignore_ascii_case(b"async") => {}
        _ => return Err(Failure::SYNTAX),
    }

    let selected_db = ctx.db();
    ctx.databases().note_flush((!all).then_some(selected_db));
    if all {
        for db in 0..ctx.db_count() {
            ctx.select(db);
            ctx.databases().flush();
        }
        ctx.select(selected_db);
    } else {
        ctx.databases().flush();
    }
    out.ok();
    Ok(())
}

fn swapdb(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let number = |text, message| integer_32(text).map_err(|_| Failure::Text(message));
    let a = number(args[1], "ERR invalid first DB index")?;
    let b = number(args[2], "ERR invalid second DB index")?;
    let check_index =
        |number: i32| usize::try_from(number).ok().filter(|&db| db < ctx.db_count()).ok_or(Failure::DB_RANGE);
    let (a, b) = (check_index(a)?, check_index(b)?);
    ctx.databases().swap(a, b);
    out.ok();
    Ok(())
}
