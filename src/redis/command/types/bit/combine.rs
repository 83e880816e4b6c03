//! `BITOP`: combines strings bit by bit. Shorter strings count as padded with zeros.

use crate::command::db::{Class, Ctx};
use crate::command::model::format::{Encoding, Header};
use crate::command::types::string::format::{CHUNK_BYTES, WHOLE_BYTES_MAX, WIDE_BYTES};
use crate::command::types::string::{Body, ChunkWriter};
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use std::ops::ControlFlow;

/// A result is computed in windows of this size, which stay in the CPU cache. They end at chunk boundaries, so the
/// destination can also be a source.
const WINDOW_BYTES: usize = 2 * WIDE_BYTES;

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

    /// Returns whether the result is propagated instead of the command, because Redis 7.4 lacks the operator.
    fn logs_result(self) -> bool {
        matches!(self, BitOperation::First(_) | BitOperation::One)
    }

    /// Replaces the contents of `result` with the `len` result bytes at offset `from`.
    fn run(self, ctx: &Ctx<'_>, from: u64, len: usize, result: &mut Vec<u8>, sources: &[Body<'_>]) -> Outcome {
        let start = usize::from(matches!(self, BitOperation::First(_)));
        let others = &sources[start + 1..];
        result.clear();
        result.reserve(len);
        sources[start].visit(ctx, from, from + len as u64, &mut |part| {
            match self {
                BitOperation::Not => result.extend(part.iter().map(|byte| !byte)),
                _ => result.extend_from_slice(part),
            }
            ControlFlow::Continue(())
        })?;
        result.resize(len, 0);

        match self {
            BitOperation::All(operation) => {
                for source in others {
                    combine(ctx, from, result, source, operation)?;
                }
                Ok(())
            }
            BitOperation::Not => Ok(()),
            BitOperation::First(operation) => {
                for source in others {
                    combine(ctx, from, result, source, bytewise!(|a, b| a | b))?;
                }
                combine(ctx, from, result, &sources[0], operation)
            }
            BitOperation::One if others.len() == 1 => combine(ctx, from, result, &others[0], bytewise!(|a, b| a ^ b)),
            BitOperation::One => {
                let mut seen = result.clone();
                for source in others {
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
    if len == 0 {
        ctx.delete(key)?;
        if operation.logs_result() {
            ctx.propagate_as(&[b"DEL", key]);
        }
        return Ok(());
    }

    let logs_result = operation.logs_result() && ctx.is_logged();
    let mut result = Vec::new();
    if !ctx.steps().keeps_in_batch(key, len)? {
        store_in_steps(ctx, key, operation, &sources, len)?;
    } else if len <= WHOLE_BYTES_MAX || logs_result {
        operation.run(ctx, 0, len, &mut result, &sources)?;
        ctx.put_string(key, Encoding::Raw, None, &[&result])?;
        if logs_result {
            ctx.propagate_as(&[b"SET", key, &result]);
        }
    } else {
        let mut writer = ChunkWriter::new(ctx, key, Header::string(Encoding::Raw, None), len)?;
        for from in (0..len).step_by(WINDOW_BYTES) {
            operation.run(ctx, from as u64, WINDOW_BYTES.min(len - from), &mut result, &sources)?;
            writer.push(ctx, &result)?;
        }
        writer.finish(ctx)?;
    }
    ctx.notify(key, Class::String, "set");
    Ok(())
}

/// Computes and stores a result of `len` bytes, one step at a time.
fn store_in_steps(ctx: &mut Ctx<'_>, key: &[u8], operation: BitOperation, sources: &[Body<'_>], len: usize) -> Outcome {
    // If the destination has expired, its deletion must be logged before the result.
    ctx.header(key)?;

    let step_bytes = ctx.steps().budget().bytes().next_multiple_of(CHUNK_BYTES);
    let mut result = Body::new(key);
    let mut part = Vec::new();
    for from in (0..len).step_by(step_bytes) {
        operation.run(ctx, from as u64, step_bytes.min(len - from), &mut part, sources)?;
        result.push_step(ctx, &part)?;
        if operation.logs_result() {
            ctx.propagate_as(&[if from == 0 { b"SET" } else { b"APPEND" }, key, &part]);
            ctx.reserve_changes()?;
        }
    }
    result.save(ctx)
}
