//! `BITOP`: combines strings bit by bit. Shorter strings count as padded with zeros.

use crate::command::db::{Class, Ctx};
use crate::command::model::format::Encoding;
use crate::command::types::string::Body;
use crate::command::types::string::format::PIECE_BYTES;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use std::ops::ControlFlow;

/// Combines result bytes in place with an equally long slice of a source string.
type Combine = fn(&mut [u8], &[u8]);

/// Builds a [`Combine`] from a function on two bytes, as a loop that the compiler can vectorize.
macro_rules! bytewise {
    ($combine:expr) => {
        |result, part| {
            let combine: fn(u8, u8) -> u8 = $combine;
            for (byte, other) in result.iter_mut().zip(part) {
                *byte = combine(*byte, *other);
            }
        }
    };
}

/// Combines `result` with the bytes of `next` that start at offset `from`.
fn combine(ctx: &Ctx<'_>, from: u64, result: &mut [u8], next: &Body<'_>, combine: Combine) -> Outcome {
    let mut at = 0;
    next.visit(ctx, from, from + result.len() as u64, &mut |part| {
        combine(&mut result[at..], part);
        at += part.len();
        ControlFlow::Continue(())
    })?;
    const ZEROS: &[u8] = &[0; 1024];
    for rest in result[at..].chunks_mut(ZEROS.len()) {
        combine(rest, ZEROS);
    }
    Ok(())
}

/// A parsed `BITOP` operator.
#[derive(Clone, Copy)]
enum BitOperation {
    /// Combines all strings in turn.
    All(Combine),
    Not,
    /// Combines the first string with the union of the others.
    First(Combine),
    /// Keeps the bits that are set in exactly one string.
    One,
}

impl BitOperation {
    fn parse(name: &[u8], sources: usize) -> Result<BitOperation, Failure> {
        let name = name.to_ascii_uppercase();
        let operation = match name.as_slice() {
            b"AND" => BitOperation::All(bytewise!(|a, b| a & b)),
            b"OR" => BitOperation::All(bytewise!(|a, b| a | b)),
            b"XOR" => BitOperation::All(bytewise!(|a, b| a ^ b)),
            b"NOT" => BitOperation::Not,
            b"DIFF" => BitOperation::First(bytewise!(|others, first| first & !others)),
            b"DIFF1" => BitOperation::First(bytewise!(|others, first| others & !first)),
            b"ANDOR" => BitOperation::First(bytewise!(|others, first| others & first)),
            b"ONE" => BitOperation::One,
            _ => return Err(Failure::SYNTAX),
        };

        let requirement = match operation {
            BitOperation::Not if sources > 1 => "a single source key",
            BitOperation::First(_) if sources < 2 => "at least two source keys",
            _ => return Ok(operation),
        };
        Err(Failure::Message(format!(
            "ERR BITOP {} must be called with {requirement}.",
            String::from_utf8_lossy(&name)
        )))
    }

    /// Computes the bytes from offset `from` on into `result`, which must be zeroed.
    fn run(self, ctx: &Ctx<'_>, from: u64, result: &mut [u8], first: &Body<'_>, others: &[Body<'_>]) -> Outcome {
        let copy: Combine = bytewise!(|_, b| b);
        match self {
            BitOperation::All(operation) => {
                combine(ctx, from, result, first, copy)?;
                for source in others {
                    combine(ctx, from, result, source, operation)?;
                }
                Ok(())
            }
            BitOperation::Not => combine(ctx, from, result, first, bytewise!(|_, b| !b)),
            BitOperation::First(operation) => {
                for source in others {
                    combine(ctx, from, result, source, bytewise!(|a, b| a | b))?;
                }
                combine(ctx, from, result, first, operation)
            }
            BitOperation::One => {
                let mut seen = vec![0; result.len()];
                for source in std::iter::once(first).chain(others) {
                    let mut at = 0;
                    source.visit(ctx, from, from + result.len() as u64, &mut |part| {
                        for (next, (once, seen)) in part.iter().zip(result[at..].iter_mut().zip(&mut seen[at..])) {
                            *once = *once & !next | next & !*seen;
                            *seen |= next;
                        }
                        at += part.len();
                        ControlFlow::Continue(())
                    })?;
                }
                Ok(())
            }
        }
    }
}

pub(super) fn bitop(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[2];
    let sources = &args[3..];
    let operation = BitOperation::parse(args[1], sources.len())?;
    ctx.reads(true);
    let sources = sources.iter().map(|source| Body::open_or_new(ctx, source)).collect::<Result<Vec<_>, _>>()?;
    ctx.reads(false);
    let len = sources.iter().map(Body::len).max().unwrap_or(0) as usize;
    out.integer(len as i64);
    if len / 2 > ctx.step_budget().bytes() {
        return store_in_steps(ctx, key, operation, &sources, len);
    }

    let mut result = vec![0; len];
    if !result.is_empty() {
        operation.run(ctx, 0, &mut result, &sources[0], &sources[1..])?;
        ctx.put_string(key, Encoding::Raw, None, &[&result])?;
        ctx.notify(key, Class::String, "set");
    } else {
        ctx.delete(key)?;
    }

    // Redis 7.4 does not support `DIFF`, `DIFF1`, `ANDOR` or `ONE`, so propagate their result instead.
    match operation {
        BitOperation::First(_) | BitOperation::One if result.is_empty() => ctx.propagate_as(&[b"DEL", key]),
        BitOperation::First(_) | BitOperation::One => ctx.propagate_as(&[b"SET", key, &result]),
        BitOperation::All(_) | BitOperation::Not => {}
    }

    Ok(())
}

/// Computes and stores a result of `len` bytes, one step at a time.
fn store_in_steps(ctx: &mut Ctx<'_>, key: &[u8], operation: BitOperation, sources: &[Body<'_>], len: usize) -> Outcome {
    // If the destination has expired, its deletion must be logged before the result.
    ctx.header(key)?;

    let step_bytes = ctx.step_budget().bytes().next_multiple_of(PIECE_BYTES);
    let mut result = Body::new(key);
    for from in (0..len).step_by(step_bytes) {
        let mut part = vec![0; step_bytes.min(len - from)];
        operation.run(ctx, from as u64, &mut part, &sources[0], &sources[1..])?;
        result.push_step(ctx, &part)?;
        if matches!(operation, BitOperation::First(_) | BitOperation::One) {
            ctx.propagate_as(&[if from == 0 { b"SET" } else { b"APPEND" }, key, &part]);
            ctx.reserve_changes()?;
        }
    }
    result.save(ctx)?;
    ctx.notify(key, Class::String, "set");
    Ok(())
}
