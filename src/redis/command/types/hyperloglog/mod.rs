//! HyperLogLog: estimates the number of distinct elements in at most 12 KiB. The values are strings, byte for byte the
//! same as in Redis.
//!
//! | file | content |
//! |---|---|
//! | [`format`](mod@format) | the format |
//! | `sketch` | a value: its registers, and their changes |
//! | `union` | merges the registers of several values |
//! | `estimate` | maps elements to registers, and registers to an estimate |
//! | `debug` | commands that show the internal state |
//!
//! Each element's hash selects one of 16,384 registers, which tracks the longest run of trailing zeros seen in the
//! remaining hash bits.
//!
//! Source: Flajolet and others, "HyperLogLog", 2007; `hyperloglog.c` of Redis 7, for error texts, and for when the
//! bytes change.

mod debug;
mod estimate;
pub mod format;
mod sketch;
mod union;

pub(super) use estimate::murmur64;

use self::sketch::Sketch;
use self::union::RegisterUnion;
use super::string::Body;
use crate::command::db::Class;
use crate::command::registry::tags::{CACHES_RESULT, tagged};
use crate::command::registry::{ADMIN, DENYOOM, FAST, HYPERLOGLOG, Keys, READONLY, SYSCMD, WRITE};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("pfadd", pfadd, "key [element]+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HYPERLOGLOG, "2.8.9", "O(elements)", "Records elements in a HyperLogLog.").key_flags(&["RW insert"]),
    tagged(CACHES_RESULT, Command::new("pfcount", pfcount, "(key)+", Keys::ALL, READONLY))
        .docs(HYPERLOGLOG, "2.8.9", "O(keys)",
            "Estimates the number of distinct elements in HyperLogLogs.").key_flags(&["RW access"]),
    Command::new("pfdebug", debug::pfdebug, "subcommand key", Keys::SECOND, WRITE | DENYOOM | ADMIN | SYSCMD)
        .docs(HYPERLOGLOG, "2.8.9", "",
            "Inspects the registers and the encoding of a HyperLogLog.").key_flags(&["RW access"]),
    Command::new("pfmerge", pfmerge, "destkey [sourcekey]+", Keys::ALL, WRITE | DENYOOM)
        .docs(HYPERLOGLOG, "2.8.9", "O(keys)", "Stores the union of HyperLogLogs.")
        .key_flags(&["RW access insert", "RO access"]),
    Command::new("pfselftest", debug::pfselftest, "", Keys::NONE, ADMIN | SYSCMD)
        .docs(HYPERLOGLOG, "2.8.9", "", "Tests the HyperLogLog registers and the accuracy of estimates."),
];

/// The value has a valid header but is truncated.
const CORRUPTED: Failure = Failure::Text("INVALIDOBJ Corrupted HLL object detected");

/// Parses a string as a sketch, which is empty if the key does not exist.
fn read<'b>(ctx: &Ctx<'_>, body: &'b Body<'_>) -> Result<Sketch<'b>, Failure> {
    if !body.exists() {
        return Ok(Sketch::default());
    }
    // If the string is too long to be a sketch, read only its header, which may still be valid.
    let len = if body.len() > format::DENSE_BYTES as u64 { format::HEADER_BYTES } else { format::DENSE_BYTES };
    Sketch::parse(body.prefix(ctx, len)?).ok_or(Failure::Text("WRONGTYPE Key is not a valid HyperLogLog string value."))
}

fn pfadd(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let body = Body::open_or_new(ctx, args[1])?;
    let mut sketch = read(ctx, &body)?;
    let mut changes = u64::from(!body.exists());
    for element in &args[2..] {
        let (register, run) = estimate::register_of(element);
        changes += u64::from(sketch.raise(register, run)?);
    }

    if changes > 0 {
        ctx.count_changes(changes);
        sketch.forget_count();
        let bytes = sketch.into_bytes();
        body.save_as(ctx, &bytes)?;
        ctx.notify(args[1], Class::String, "pfadd");
    }
    out.integer(i64::from(changes > 0));
    Ok(())
}

/// Returns the union of the sketches at `keys`, and whether any of them is dense.
fn merge(ctx: &mut Ctx<'_>, keys: &[&[u8]]) -> Result<(RegisterUnion, bool), Failure> {
    let mut union = RegisterUnion::new();
    let mut is_dense = false;
    for key in keys {
        if let Some(body) = Body::open(ctx, key)? {
            let sketch = read(ctx, &body)?;
            is_dense |= sketch.is_dense();
            sketch.merge_into(&mut union)?;
        }
    }
    Ok((union, is_dense))
}

fn pfcount(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if args.len() > 2 {
        let (union, _) = merge(ctx, &args[1..])?;
        out.integer(estimate::count(&union) as i64);
        return Ok(());
    }

    let Some(body) = Body::open(ctx, args[1])? else {
        out.integer(0);
        return Ok(());
    };
    let mut sketch = read(ctx, &body)?;
    let count = match sketch.count() {
        Some(count) => count,
        None => {
            let count = sketch.estimate()?;
            // Cache the estimate in the value.
            sketch.keep_count(count);
            let bytes = sketch.into_bytes();
            body.save_as(ctx, &bytes)?;
            ctx.modified(args[1]);
            count
        }
    };
    out.integer(count as i64);
    Ok(())
}

fn pfmerge(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    ctx.reads(true);
    let (union, is_dense) = merge(ctx, &args[1..])?;
    ctx.reads(false);
    let body = Body::open_or_new(ctx, args[1])?;
    let mut sketch = read(ctx, &body)?;
    if is_dense {
        sketch.set_dense(&union);
    } else {
        // Raising a sparse register scans the runs, so skip those that would not change.
        let old = sketch.registers()?;
        for register in union.higher_than(&old) {
            sketch.raise(register, union.get(register))?;
        }
    }

    sketch.forget_count();
    let bytes = sketch.into_bytes();
    body.save_as(ctx, &bytes)?;
    ctx.notify(args[1], Class::String, "pfadd");
    out.ok();
    Ok(())
}
