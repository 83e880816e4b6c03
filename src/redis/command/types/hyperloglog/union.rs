//! [`RegisterUnion`]: the register-wise maximum of several sketches.
//!
//! Three dense bytes hold four registers. The first and the last lie within one byte each, and so do the other two once
//! the bytes are shifted by four bits. Masking then leaves at most one register in each byte, so a merge is a bytewise
//! maximum that the compiler vectorizes on any CPU, without shuffles or branches.
//!
//! | byte of three | `outer` | `inner`, shifted by four bits |
//! |---|---|---|
//! | 0 | register 0, low six bits | register 1, high six bits |
//! | 1 | | register 2, low six bits |
//! | 2 | register 3, high six bits | |

use super::format::REGISTERS;

const BYTES: usize = REGISTERS * 6 / 8;

/// The masks for `outer`, and from index 2 on for `inner`.
static MASKS: [[u8; 3]; BYTES / 3 + 1] = [[0x3f, 0, 0xfc]; _];

/// The highest value of each register so far: `outer`, followed by `inner`.
pub(super) struct RegisterUnion(Vec<u8>);

impl RegisterUnion {
    pub(super) fn new() -> RegisterUnion {
        RegisterUnion(vec![0; 2 * BYTES])
    }

    /// Merges the registers of a dense sketch.
    pub(super) fn merge_dense(&mut self, dense: &[u8]) {
        let masks = MASKS.as_flattened();
        let (outer, inner) = self.0.split_at_mut(BYTES);
        for ((highest, byte), mask) in outer.iter_mut().zip(dense).zip(masks) {
            *highest = (*highest).max(byte & mask);
        }
        for (((highest, low), high), mask) in inner.iter_mut().zip(dense).zip(&dense[1..]).zip(&masks[2..]) {
            *highest = (*highest).max((low >> 4 | high << 4) & mask);
        }
    }

    /// Returns the byte that holds a register, and the register's shift within it.
    #[inline]
    fn locate(index: usize) -> (usize, usize) {
        const OFFSETS: &[usize; 4] = &[0, BYTES, BYTES + 1, 2];
        (index / 4 * 3 + OFFSETS[index % 4], index % 2 * 2)
    }

    /// Sets a register to `value` if it is currently lower.
    #[inline]
    pub(super) fn raise(&mut self, index: usize, value: u8) {
        let (at, shift) = RegisterUnion::locate(index);
        self.0[at] = self.0[at].max(value << shift);
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> u8 {
        let (at, shift) = RegisterUnion::locate(index);
        self.0[at] >> shift
    }

    /// Returns the registers whose values exceed those in `other`, in ascending order.
    pub(super) fn higher_than(&self, other: &RegisterUnion) -> impl Iterator<Item = usize> {
        const BLOCK_REGISTERS: usize = 64;
        const BLOCK_BYTES: usize = BLOCK_REGISTERS * 6 / 8;

        let differs = move |at: usize| self.0[at..][..BLOCK_BYTES] != other.0[at..][..BLOCK_BYTES];
        (0..REGISTERS / BLOCK_REGISTERS)
            .filter(move |block| differs(block * BLOCK_BYTES) || differs(BYTES + block * BLOCK_BYTES))
            .flat_map(|block| block * BLOCK_REGISTERS..(block + 1) * BLOCK_REGISTERS)
            .filter(move |index| self.get(*index) > other.get(*index))
    }

    /// Appends the registers in the dense encoding.
    pub(super) fn put_dense(&self, out: &mut Vec<u8>) {
        let (outer, inner) = self.0.split_at(BYTES);
        out.reserve(BYTES);
        out.push(outer[0] | inner[0] << 4);
        let rest = outer[1..].iter().zip(&inner[1..]).zip(inner);
        out.extend(rest.map(|((outer, inner), previous)| outer | inner << 4 | previous >> 4));
    }

    /// Counts the registers that have each value.
    pub(super) fn histogram(&self) -> [u32; 64] {
        let (outer, inner) = self.0.split_at(BYTES);
        // Separate counters keep runs of equal values from waiting on each other.
        let mut counts = [[0; 256]; 4];
        for (outer, inner) in outer.as_chunks::<3>().0.iter().zip(inner.as_chunks::<3>().0) {
            counts[0][usize::from(outer[0])] += 1;
            counts[1][usize::from(inner[0])] += 1;
            counts[2][usize::from(inner[1])] += 1;
            counts[3][usize::from(outer[2])] += 1;
        }
        std::array::from_fn(|value| counts[0][value] + counts[1][value << 2] + counts[2][value] + counts[3][value << 2])
    }
}

#[cfg(test)]
mod tests {
    use super::super::format::register;
    use super::*;
    use aidb_engine::base::hash::scatter;

    #[test]
    fn higher_registers_are_found_in_every_position() {
        let higher = [0, 65, 130, 255, REGISTERS - 1];
        let [mut union, mut other] = [RegisterUnion::new(), RegisterUnion::new()];
        other.raise(1, 9);
        for index in higher {
            union.raise(index, 1);
        }
        assert_eq!(union.higher_than(&other).collect::<Vec<_>>(), higher);
    }

    #[test]
    fn union_matches_a_register_by_register_maximum() {
        let sketches =
            [1, 2, 3].map(|seed| (0..BYTES).map(|at| scatter((seed * BYTES + at) as u64) as u8).collect::<Vec<_>>());
        let mut union = RegisterUnion::new();
        union.merge_dense(&sketches[0]);
        for index in 0..REGISTERS {
            union.raise(index, register(&sketches[1], index));
        }
        union.merge_dense(&sketches[2]);
        let mut dense = Vec::new();
        union.put_dense(&mut dense);

        let mut histogram = [0; 64];
        for index in 0..REGISTERS {
            let expected = sketches.iter().map(|sketch| register(sketch, index)).max().unwrap();
            assert_eq!([union.get(index), register(&dense, index)], [expected; 2], "register {index}");
            histogram[usize::from(expected)] += 1;
        }
        assert_eq!((union.histogram(), dense.len()), (histogram, BYTES));
    }
}
