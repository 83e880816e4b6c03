//! The `bit` library: 32-bit operations with signed results.
//!
//! Source: the manual of Lua BitOp 1.0.2.

use std::ffi::c_int;

use super::native::{Call, Native, Outcome, bad_argument};
use super::stack::Item;

pub(super) const FUNCTIONS: &[Native] = &[
    ("tobit", |call| push(bits(call, 1)?, call)),
    ("bnot", |call| push(!bits(call, 1)?, call)),
    ("bswap", |call| push(bits(call, 1)?.swap_bytes(), call)),
    ("band", |call| fold(call, |a, b| a & b)),
    ("bor", |call| fold(call, |a, b| a | b)),
    ("bxor", |call| fold(call, |a, b| a ^ b)),
    ("lshift", |call| shift(call, i32::wrapping_shl)),
    ("rshift", |call| shift(call, |bits, by| (bits as u32).wrapping_shr(by) as i32)),
    ("arshift", |call| shift(call, i32::wrapping_shr)),
    ("rol", |call| shift(call, i32::rotate_left)),
    ("ror", |call| shift(call, i32::rotate_right)),
    ("tohex", to_hex),
];

/// Rounds an argument to an integer and returns its low 32 bits.
#[inline]
fn bits(call: &Call<'_>, at: c_int) -> Outcome<i32> {
    if call.arguments < at {
        return Err(bad_argument(at, call.name, "number expected, got no value"));
    }
    let number = call.number(at)?;
    // Doubles above 2^53 have lost their low bits. NaN maps to 0.
    let rounded = || number.round_ties_even().rem_euclid(4_294_967_296.0) as i64;
    Ok(Item::Number(number).integer().unwrap_or_else(rounded) as i32)
}

fn push(bits: i32, call: &mut Call<'_>) -> Outcome {
    call.push_number(bits.into());
    Ok(())
}

fn fold(call: &mut Call<'_>, op: impl Fn(i32, i32) -> i32) -> Outcome {
    let all = (2..=call.arguments).try_fold(bits(call, 1)?, |all, at| bits(call, at).map(|next| op(all, next)))?;
    push(all, call)
}

fn shift(call: &mut Call<'_>, shift: impl Fn(i32, u32) -> i32) -> Outcome {
    push(shift(bits(call, 1)?, bits(call, 2)? as u32), call)
}

fn to_hex(call: &mut Call<'_>) -> Outcome {
    let value = bits(call, 1)?;
    let width = if call.arguments > 1 { bits(call, 2)? } else { 8 };
    let digits = if width < 0 { b"0123456789ABCDEF" } else { b"0123456789abcdef" };
    call.buffer.extend((0..width.unsigned_abs().min(8)).rev().map(|at| digits[(value >> (4 * at)) as usize & 15]));
    call.push_buffer();
    Ok(())
}
