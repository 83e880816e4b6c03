//! Maps elements to registers, and all registers to an estimate.
//!
//! Source: MurmurHash64A of Austin Appleby; Otmar Ertl, "New cardinality estimation algorithms for HyperLogLog
//! sketches", 2017.

use super::format::REGISTERS;
use super::union::RegisterUnion;
use aidb_engine::base::coding::get_u64;

/// A hash is split into `INDEX_BITS` that select the register and `RUN_BITS` that determine its value.
const INDEX_BITS: u32 = REGISTERS.trailing_zeros();
const RUN_BITS: usize = 64 - INDEX_BITS as usize;

/// Uses the same digits as Redis, so that estimates round identically.
const HALF_OVER_LN_2: f64 = 0.721_347_520_444_481_7;

/// Hashes an element as Redis does, with MurmurHash64A.
pub(in crate::command) fn murmur64(element: &[u8], seed: u64) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    const SHIFT: u32 = 47;
    let mut hash = seed ^ (element.len() as u64).wrapping_mul(FACTOR);
    let (words, rest) = element.as_chunks::<8>();
    for word in words {
        let word = get_u64(word, 0).unwrap_or_default().wrapping_mul(FACTOR);
        hash = (hash ^ (word ^ word >> SHIFT).wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
    }

    if !rest.is_empty() {
        let last = rest.iter().rev().fold(0, |last, byte| last << 8 | u64::from(*byte));
        hash = (hash ^ last).wrapping_mul(FACTOR);
    }
    hash = (hash ^ hash >> SHIFT).wrapping_mul(FACTOR);
    hash ^ hash >> SHIFT
}

/// Returns an element's register index and value. The value is one more than the number of trailing zeros in the
/// remaining hash bits.
pub(super) fn register_of(element: &[u8]) -> (usize, u8) {
    let hash = murmur64(element, 0xadc8_3b19);
    let run = (hash >> INDEX_BITS | 1 << RUN_BITS).trailing_zeros() + 1;
    (hash as usize % REGISTERS, run as u8)
}

/// Estimates the number of distinct elements.
pub(super) fn count(registers: &RegisterUnion) -> u64 {
    let histogram = registers.histogram();
    let total = REGISTERS as f64;
    let mut sum = total * tau((total - f64::from(histogram[RUN_BITS + 1])) / total);
    for frequency in histogram[1..=RUN_BITS].iter().rev() {
        sum = (sum + f64::from(*frequency)) * 0.5;
    }
    sum += total * sigma(f64::from(histogram[0]) / total);
    (HALF_OVER_LN_2 * total * total / sum).round() as u64
}

/// Correction term for empty registers.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let mut weight = 1.0;
    let mut sum = x;
    loop {
        x *= x;
        let previous = sum;
        sum += x * weight;
        weight += weight;
        if sum == previous {
            return sum;
        }
    }
}

/// Correction term for saturated registers.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let mut weight = 1.0;
    let mut sum = 1.0 - x;
    loop {
        x = x.sqrt();
        let previous = sum;
        weight *= 0.5;
        sum -= (1.0 - x) * (1.0 - x) * weight;
        if sum == previous {
            return sum / 3.0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_stay_within_four_percent() {
        let mut registers = RegisterUnion::new();
        let mut size = 1u32;
        for number in 1..=200_000u32 {
            let (register, run) = register_of(number.to_string().as_bytes());
            registers.raise(register, run);
            if number == size {
                let error = (count(&registers) as f64 - f64::from(number)).abs();
                assert!(error <= 0.04 * f64::from(number), "{number}: off by {error}");
                size *= 3;
            }
        }
        assert_eq!(count(&RegisterUnion::new()), 0);
    }
}
