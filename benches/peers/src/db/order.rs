//! Key distributions for the workloads.

use super::data::Random;

/// A pseudorandom permutation of the numbers below a bound.
pub struct Shuffle {
    num: u64,
    bits: u32,
}

impl Shuffle {
    /// Permutes the numbers below `num`, which is at least 1.
    pub fn new(num: u64) -> Shuffle {
        Shuffle { num, bits: (64 - (num - 1).leading_zeros()).max(2) }
    }

    /// Returns the number at position `at`, which is below the bound.
    pub fn at(&self, at: u64) -> u64 {
        // Each step is a bijection of the numbers with this many bits. A result beyond the bound is permuted again.
        let mask = (1 << self.bits) - 1;
        let mut number = at;
        loop {
            for factor in [0x9e37_79b9_7f4a_7c15, 0xbf58_476d_1ce4_e5b9, 0x94d0_49bb_1331_11eb_u64] {
                number = number.wrapping_mul(factor).wrapping_add(factor >> 7) & mask;
                number ^= number >> (self.bits / 2);
            }
            if number < self.num {
                return number;
            }
        }
    }
}

/// YCSB's scrambled Zipfian distribution (constant 0.99), whose hot keys are spread over the whole key range.
pub struct Zipf {
    num: u64,
    zeta: f64,
    eta: f64,
}

impl Zipf {
    const THETA: f64 = 0.99;

    /// Creates a distribution over the numbers below `num`, which must be at least 2.
    pub fn new(num: u64) -> Zipf {
        let zeta = |count: u64| (1..=count).map(|rank| (rank as f64).powf(-Zipf::THETA)).sum::<f64>();
        let all = zeta(num);
        let eta = (1.0 - (2.0 / num as f64).powf(1.0 - Zipf::THETA)) / (1.0 - zeta(2) / all);
        Zipf { num, zeta: all, eta }
    }

    /// Returns a random sample.
    pub fn draw(&self, random: &mut Random) -> u64 {
        let unit = (random.next() >> 11) as f64 / (1u64 << 53) as f64;
        let scaled = unit * self.zeta;
        let rank = if scaled < 1.0 {
            0
        } else if scaled < 1.0 + 0.5f64.powf(Zipf::THETA) {
            1
        } else {
            (self.num as f64 * (self.eta * unit - self.eta + 1.0).powf(1.0 / (1.0 - Zipf::THETA))) as u64
        };
        Random::new(rank).next() % self.num
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shuffle_has_every_number_once() {
        for num in [1, 2, 3, 1000, 4096, 5000] {
            let mut numbers: Vec<u64> = (0..num).map(|at| Shuffle::new(num).at(at)).collect();
            numbers.sort_unstable();
            assert!(numbers.into_iter().eq(0..num));
        }
    }

    #[test]
    fn zipf_is_skewed_toward_hot_keys() {
        let (zipf, mut random) = (Zipf::new(100_000), Random::new(1));
        let mut counts = std::collections::BTreeMap::new();
        for _ in 0..100_000 {
            *counts.entry(zipf.draw(&mut random)).or_insert(0u64) += 1;
        }
        let mut counts: Vec<u64> = counts.into_values().collect();
        counts.sort_unstable_by(|a, b| b.cmp(a));
        assert!((6_000..10_000).contains(&counts[0]), "{}", counts[0]);
    }
}
