//! `BITCOUNT` and `BITPOS`: bits in a range of bytes or of bits. Its bounds may count from the end.

use crate::command::db::Ctx;
use crate::command::model::number::integer;
use crate::command::types::string::Body;
use crate::command::{Failure, Outcome};
use crate::resp::Encoder;
use aidb_engine::base::coding::get_u64;
use std::ops::{ControlFlow, Range};

/// Inclusive range bounds as sent by the client.
#[derive(Clone, Copy)]
struct Bounds {
    start: i64,
    /// `None` means the end of the string.
    end: Option<i64>,
    /// Bits per position: 8 for `BYTE`, 1 for `BIT`.
    unit: u64,
}

impl Bounds {
    const ALL: Bounds = Bounds { start: 0, end: None, unit: 8 };

    /// Returns the range of bits within a string of `len` bytes.
    fn to_bit_range(self, len: u64) -> Range<u64> {
        let positions = (len * 8 / self.unit) as i64;
        let from_start = |position: i64| if position < 0 { (positions + position).max(0) } else { position };
        let end = self.end.map_or(positions, |end| from_start(end).min(positions - 1) + 1);
        from_start(self.start).min(positions) as u64 * self.unit..end as u64 * self.unit
    }
}

/// Parses `BYTE` or `BIT`, and returns the unit size in bits.
fn unit(text: &[u8]) -> Result<u64, Failure> {
    match text {
        _ if text.eq_ignore_ascii_case(b"byte") => Ok(8),
        _ if text.eq_ignore_ascii_case(b"bit") => Ok(1),
        _ => Err(Failure::SYNTAX),
    }
}

/// Returns the mask of bits that fall within `range`, for the byte that starts at bit offset `first`.
fn range_mask(range: &Range<u64>, first: u64) -> u8 {
    let before = range.start.saturating_sub(first).min(8);
    let past_end = (first + 8).saturating_sub(range.end).min(8);
    ((0xffu32 >> before) & (0xff << past_end)) as u8
}

/// Visits the bytes that cover a bit range. `visitor` receives a slice and its bit offset. In the first and last byte,
/// bits outside the range are taken from `padding`.
fn visit(
    ctx: &Ctx<'_>,
    body: &Body<'_>,
    range: &Range<u64>,
    padding: u8,
    visitor: &mut dyn FnMut(u64, &[u8]) -> ControlFlow<()>,
) -> Outcome {
    let mut first = range.start / 8 * 8;
    let mut at = |bytes: &[u8]| {
        let bit_offset = first;
        first += bytes.len() as u64 * 8;
        visitor(bit_offset, bytes)
    };

    // The partial bytes at either end need masking, so they are visited separately.
    let inner_start = range.start.div_ceil(8) * 8;
    let inner_end = range.end / 8 * 8;
    let partial_byte = |bit: u64| {
        let mut byte = [0];
        let mask = range_mask(range, bit);
        body.read(ctx, bit / 8, &mut byte)?;
        Ok::<_, Failure>([byte[0] & mask | padding & !mask])
    };
    if range.start < inner_start && at(&partial_byte(inner_start - 8)?).is_break() {
        return Ok(());
    }

    let mut stopped = false;
    if inner_start < inner_end {
        body.visit(ctx, inner_start / 8, inner_end / 8, &mut |bytes| {
            let flow = at(bytes);
            stopped = flow.is_break();
            flow
        })?;
    }

    if !stopped && inner_end < range.end && inner_end >= inner_start {
        let _ = at(&partial_byte(inner_end)?);
    }
    Ok(())
}

/// Counts set bits. Portable builds have no popcount instruction, so carry-save adders reduce eight words to one count.
///
/// Source: Warren, "Hacker's Delight", 5-1.
fn count_ones(bytes: &[u8]) -> i64 {
    const LANES: usize = 4;
    let (blocks, rest) = bytes.as_chunks::<{ 64 * LANES }>();
    let [mut ones, mut twos, mut fours, mut eights] = [[0; LANES]; 4];

    for block in blocks {
        for lane in 0..LANES {
            let word = |at: usize| get_u64(block, 8 * (at * LANES + lane)).unwrap_or(0);
            // Unrolled by hand: `array::map` is not reliably inlined, and a call here prevents vectorization.
            let a = carry_save_add(&mut ones[lane], word(0), word(1));
            let b = carry_save_add(&mut ones[lane], word(2), word(3));
            let c = carry_save_add(&mut ones[lane], word(4), word(5));
            let d = carry_save_add(&mut ones[lane], word(6), word(7));
            let low = carry_save_add(&mut twos[lane], a, b);
            let high = carry_save_add(&mut twos[lane], c, d);
            eights[lane] += u64::from(carry_save_add(&mut fours[lane], low, high).count_ones());
        }
    }

    let count = |words: [u64; LANES]| words.iter().map(|word| word.count_ones()).sum::<u32>();
    let rest: u32 = rest.iter().map(|byte| byte.count_ones()).sum();
    8 * eights.iter().sum::<u64>() as i64 + i64::from(4 * count(fours) + 2 * count(twos) + count(ones) + rest)
}

/// Adds `a` and `b` to `sum` in each bit position, and returns the carries.
#[inline(always)]
fn carry_save_add(sum: &mut u64, a: u64, b: u64) -> u64 {
    let carry = a & b | *sum & (a ^ b);
    *sum ^= a ^ b;
    carry
}

/// Finds the first byte that differs from `skipped`.
fn first_mismatch(bytes: &[u8], skipped: u8) -> Option<usize> {
    let start = 32 * bytes.as_chunks().0.iter().take_while(|block| **block == [skipped; 32]).count();
    Some(start + bytes[start..].iter().position(|byte| *byte != skipped)?)
}

pub(super) fn bitcount(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let bounds = match &args[2..] {
        [] => Bounds::ALL,
        [start, end] => Bounds { start: integer(start)?, end: Some(integer(end)?), unit: 8 },
        [start, end, name] => Bounds { start: integer(start)?, end: Some(integer(end)?), unit: unit(name)? },
        _ => return Err(Failure::SYNTAX),
    };

    let mut count = 0;
    // Detect reversed negative bounds before clamping, which could make both of them 0.
    let is_reversed = bounds.start < 0 && bounds.end.is_some_and(|end| end < bounds.start);
    if let Some(body) = Body::open(ctx, args[1])?
        && !is_reversed
    {
        let range = bounds.to_bit_range(body.len());
        if range.start < range.end {
            visit(ctx, &body, &range, 0, &mut |_, bytes| {
                count += count_ones(bytes);
                ControlFlow::Continue(())
            })?;
        }
    }
    out.integer(count);
    Ok(())
}

pub(super) fn bitpos(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let set = match integer(args[2])? {
        0 => false,
        1 => true,
        _ => return Err(Failure::Text("ERR The bit argument must be 1 or 0.")),
    };
    let bounds = match &args[3..] {
        [] => Bounds::ALL,
        [start] => Bounds { start: integer(start)?, ..Bounds::ALL },
        [start, end] => Bounds { start: integer(start)?, end: Some(integer(end)?), unit: 8 },
        [start, end, name] => {
            let start = integer(start)?;
            let unit = unit(name)?;
            Bounds { start, end: Some(integer(end)?), unit }
        }
        _ => return Err(Failure::SYNTAX),
    };

    let Some(body) = Body::open(ctx, args[1])? else {
        // A missing key is treated as an endless string of zero bits.
        out.integer(if set { -1 } else { 0 });
        return Ok(());
    };
    let range = bounds.to_bit_range(body.len());
    if range.start >= range.end {
        out.integer(-1);
        return Ok(());
    }

    let skipped = if set { 0 } else { 0xff };
    let mut found = None;
    visit(ctx, &body, &range, skipped, &mut |first, bytes| match first_mismatch(bytes, skipped) {
        Some(at) => {
            found = Some(first + at as u64 * 8 + u64::from((bytes[at] ^ skipped).leading_zeros()));
            ControlFlow::Break(())
        }
        None => ControlFlow::Continue(()),
    })?;

    // Without an explicit end, the string counts as zero-padded, so the first 0 is just past its end.
    let past_end = (!set && bounds.end.is_none()).then_some(range.end);
    out.integer(found.or(past_end).map_or(-1, |bit| bit as i64));
    Ok(())
}
