//! HyperLogLog: estimates the number of distinct elements in at most 12 KiB. The values are strings, byte for byte the
//! same as in Redis.
//!
//! | file | content |
//! |---|---|
//! | [`format`](mod@format) | the format |
//! | `sketch` | a value: its registers, and their changes |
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

pub(super) use estimate::murmur64;

use self::format::REGISTERS;
use self::sketch::Sketch;
use super::string::Body;
use crate::command::db::Class;
use crate::command::model::format::{Encoding, Header};
use crate::command::registry::{ADMIN, DENYOOM, FAST, HYPERLOGLOG, Keys, READONLY, SYSCMD, WRITE};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::Encoder;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("pfadd", pfadd, "key [element]+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HYPERLOGLOG, "2.8.9", "O(elements)", "Records elements in a HyperLogLog.").key_flags(&["RW insert"]),
    Command::new("pfcount", pfcount, "(key)+", Keys::ALL, READONLY)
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

/// Reads the sketch at `key` and its expiry. Returns `None` if the key does not exist.
fn read(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Option<(Sketch, Option<u64>)>, Failure> {
    let Some(body) = Body::open(ctx, key)? else { return Ok(None) };
    // If the string is too long to be a sketch, read only its header, which may still be valid.
    let len = if body.len() > format::DENSE_BYTES as u64 { format::HEADER_BYTES } else { body.len() as usize };
    let mut bytes = vec![0; len];
    body.read(ctx, 0, &mut bytes)?;
    let invalid = Failure::Text("WRONGTYPE Key is not a valid HyperLogLog string value.");
    Ok(Some((Sketch::parse(bytes).ok_or(invalid)?, body.expiry())))
}

/// Stores a sketch at `key`.
fn write(ctx: &mut Ctx<'_>, key: &[u8], sketch: &Sketch, expiry: Option<u64>) -> Outcome {
    ctx.put(key, Header::string(Encoding::Raw, expiry), &[sketch.bytes()])
}

fn pfadd(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let found = read(ctx, args[1])?;
    let mut changed = found.is_none();
    let (mut sketch, expiry) = found.unwrap_or_default();
    for element in &args[2..] {
        let (register, run) = estimate::register_of(element);
        changed |= sketch.raise(register, run)?;
    }

    if changed {
        sketch.forget_count();
        write(ctx, args[1], &sketch, expiry)?;
        ctx.notify(args[1], Class::String, "pfadd");
    }
    out.integer(i64::from(changed));
    Ok(())
}

/// Merges the sketches at `keys` into `registers`. Returns whether any of them is dense.
fn merge(ctx: &mut Ctx<'_>, keys: &[&[u8]], registers: &mut [u8; REGISTERS]) -> Result<bool, Failure> {
    let mut is_dense = false;
    for key in keys {
        if let Some((sketch, _)) = read(ctx, key)? {
            is_dense |= sketch.is_dense();
            sketch.visit(&mut |register, run| registers[register] = registers[register].max(run))?;
        }
    }
    Ok(is_dense)
}

fn pfcount(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if args.len() > 2 {
        let mut registers = [0; REGISTERS];
        merge(ctx, &args[1..], &mut registers)?;
        out.integer(estimate::count(&registers) as i64);
        return Ok(());
    }

    let Some((mut sketch, expiry)) = read(ctx, args[1])? else {
        out.integer(0);
        return Ok(());
    };
    let count = match sketch.count() {
        Some(count) => count,
        None => {
            let count = sketch.estimate()?;
            // Cache the estimate in the value.
            sketch.keep_count(count);
            write(ctx, args[1], &sketch, expiry)?;
            ctx.modified(args[1]);
            count
        }
    };
    out.integer(count as i64);
    Ok(())
}

fn pfmerge(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut registers = [0; REGISTERS];
    ctx.reads(true);
    let is_dense = merge(ctx, &args[1..], &mut registers)?;
    ctx.reads(false);
    let (mut sketch, expiry) = read(ctx, args[1])?.unwrap_or_default();
    if is_dense {
        sketch.make_dense()?;
    }

    for (register, run) in registers.into_iter().enumerate().filter(|(_, run)| *run > 0) {
        sketch.raise(register, run)?;
    }
    sketch.forget_count();
    write(ctx, args[1], &sketch, expiry)?;
    ctx.notify(args[1], Class::String, "pfadd");
    out.ok();
    Ok(())
}
