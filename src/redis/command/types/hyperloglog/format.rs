//! Format of a HyperLogLog. It is the same as in Redis, so values can move between servers unchanged.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | `HYLL` |
//! | 4 | 1 | encoding: 0 dense, 1 sparse |
//! | 5 | 3 | zero |
//! | 8 | 8 | cached estimate, little-endian; the top bit marks it as stale |
//! | 16 | rest | registers |
//!
//! **Dense:** 16,384 registers of 6 bits, 12,288 bytes. Register n begins at bit 6 n, counted from the lowest bit of
//! the first byte.
//!
//! **Sparse:** run-length encoded, covering all 16,384 registers:
//!
//! | bits | registers | value |
//! |---|---|---|
//! | `00nnnnnn` | n + 1 | 0 |
//! | `01nnnnnn nnnnnnnn` | n + 1 | 0 |
//! | `1vvvvvnn` | n + 1 | v + 1 |
//!
//! A sparse value becomes dense, permanently, when it would exceed 3,000 bytes or have a register above 32.
//!
//! Example: without elements, `HYLL 01 000000 0000000000000080 7fff`.

/// Number of registers.
pub const REGISTERS: usize = 1 << 14;
/// Length of the header before the registers.
pub const HEADER_BYTES: usize = 16;
/// Length of a dense value.
pub const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;
/// Maximum size of the sparse encoding (`hll-sparse-max-bytes`).
pub const SPARSE_BYTES_MAX: usize = 3000;
/// Largest register value that the sparse encoding can represent.
pub const SPARSE_VALUE_MAX: u8 = 32;

pub(super) const MAGIC: &[u8; 4] = b"HYLL";
pub(super) const ENCODING_AT: usize = 4;
pub(super) const COUNT_AT: usize = 8;
pub(super) const DENSE: u8 = 0;
pub(super) const SPARSE: u8 = 1;

const ZERO_RUN_MAX: usize = 64;
const VAL_RUN_MAX: usize = 4;
const XZERO_OPCODE: u8 = 0x40;
const VAL_OPCODE: u8 = 0x80;

/// A run of equal registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegisterRun {
    /// The value shared by all registers in the run.
    pub value: u8,
    /// The number of registers.
    pub len: usize,
    /// The encoded size in bytes.
    pub bytes: usize,
}

impl RegisterRun {
    /// Decodes the first run; `None` if it is truncated.
    pub fn decode(bytes: &[u8]) -> Option<RegisterRun> {
        let first = *bytes.first()?;
        if first & VAL_OPCODE != 0 {
            return Some(RegisterRun { value: (first >> 2 & 31) + 1, len: usize::from(first & 3) + 1, bytes: 1 });
        }
        let len = usize::from(first & 63);
        if first & XZERO_OPCODE == 0 {
            return Some(RegisterRun { value: 0, len: len + 1, bytes: 1 });
        }
        Some(RegisterRun { value: 0, len: (len << 8 | usize::from(*bytes.get(1)?)) + 1, bytes: 2 })
    }

    /// Encodes a run of `len` registers. Unless `value` is 0, `len` must be at most 4.
    pub fn encode(out: &mut Vec<u8>, value: u8, len: usize) {
        let Some(rest) = len.checked_sub(1) else { return };
        if value > 0 {
            assert!(len <= VAL_RUN_MAX && value <= SPARSE_VALUE_MAX, "{len} registers of {value}");
            out.push(VAL_OPCODE | (value - 1) << 2 | rest as u8);
        } else if len <= ZERO_RUN_MAX {
            out.push(rest as u8);
        } else {
            out.extend_from_slice(&[XZERO_OPCODE | (rest >> 8) as u8, rest as u8]);
        }
    }

    /// Merges two runs with the same non-zero value, if the result fits in one byte.
    pub fn join(self, next: RegisterRun) -> Option<u8> {
        let len = self.len + next.len;
        if self.value == 0 || self.value != next.value || len > VAL_RUN_MAX {
            return None;
        }
        Some(VAL_OPCODE | (self.value - 1) << 2 | (len - 1) as u8)
    }
}

/// Reads a dense register.
pub fn register(registers: &[u8], index: usize) -> u8 {
    let at = index * 6 / 8;
    let shift = index * 6 % 8;
    let high = registers.get(at + 1).copied().unwrap_or(0);
    ((u16::from(high) << 8 | u16::from(registers[at])) >> shift) as u8 & 63
}

/// Sets a dense register.
pub fn set_register(registers: &mut [u8], index: usize, value: u8) {
    let at = index * 6 / 8;
    let shift = index * 6 % 8;
    let mask = 63u16 << shift;
    let value = u16::from(value) << shift;
    registers[at] = registers[at] & !(mask as u8) | value as u8;
    if shift > 2 {
        registers[at + 1] = registers[at + 1] & !((mask >> 8) as u8) | (value >> 8) as u8;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn runs_round_trip(value in 0u8..=32, len in 1usize..=REGISTERS) {
            let len = if value == 0 { len } else { 1 + len % VAL_RUN_MAX };
            let mut bytes = Vec::new();
            RegisterRun::encode(&mut bytes, value, len);
            prop_assert_eq!(RegisterRun::decode(&bytes), Some(RegisterRun { value, len, bytes: bytes.len() }));
        }

        #[test]
        fn set_register_preserves_neighbours(values in prop::collection::vec(0u8..64, 64)) {
            let mut registers = vec![0xff; 48];
            for (index, value) in values.iter().enumerate() {
                set_register(&mut registers, index, *value);
            }
            prop_assert_eq!((0..64).map(|index| register(&registers, index)).collect::<Vec<_>>(), values);
        }
    }
}
