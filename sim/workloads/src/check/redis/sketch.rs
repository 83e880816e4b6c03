//! HyperLogLogs, modelled as their nonzero registers. The model can decode the strings in which the server stores them.
//!
//! Cardinalities are compared, with a small tolerance, against an estimate from the number of zero registers, which is
//! accurate for small sets.

use super::model::{Call, Code, Db, Outcome, Value, WRONG_TYPE};
use super::reply::Reply;
use std::collections::BTreeMap;

/// The nonzero registers, by index.
pub type Sketch = BTreeMap<u16, u8>;

const REGISTERS: u64 = 1 << 14;

/// MurmurHash64A.
fn hash(bytes: &[u8]) -> u64 {
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    let mix = |value: u64| {
        let value = value.wrapping_mul(FACTOR);
        (value ^ value >> 47).wrapping_mul(FACTOR)
    };
    let mut hash = 0xadc8_3b19 ^ (bytes.len() as u64).wrapping_mul(FACTOR);
    let (words, rest) = bytes.as_chunks::<8>();
    for word in words {
        hash = (hash ^ mix(u64::from_le_bytes(*word))).wrapping_mul(FACTOR);
    }

    if !rest.is_empty() {
        let rest = rest.iter().rev().fold(0, |rest, byte| rest << 8 | u64::from(*byte));
        hash = (hash ^ rest).wrapping_mul(FACTOR);
    }
    hash = (hash ^ hash >> 47).wrapping_mul(FACTOR);
    hash ^ hash >> 47
}

/// Raises a register to at least `value`, and returns whether it changed.
fn raise(sketch: &mut Sketch, register: u16, value: u8) -> bool {
    let old = sketch.entry(register).or_default();
    let is_higher = value > *old;
    *old = value.max(*old);
    is_higher
}

fn add(sketch: &mut Sketch, element: &[u8]) -> bool {
    let hash = hash(element);
    let rest = (hash / REGISTERS) | (1 << 50);
    raise(sketch, (hash % REGISTERS) as u16, rest.trailing_zeros() as u8 + 1)
}

/// Decodes the registers, or returns `None` if the string is not a HyperLogLog.
pub fn read(bytes: &[u8]) -> Option<Sketch> {
    let (head, rest) = bytes.split_at_checked(16)?;
    let mut sketch = Sketch::new();
    let mut at = 0;
    let mut put = |count: usize, value: u8| {
        if value > 0 {
            sketch.extend((at..at + count).map(|register| (register as u16, value)));
        }
        at += count;
    };

    match head.strip_prefix(b"HYLL")?[0] {
        0 if rest.len() != REGISTERS as usize * 6 / 8 => return None,
        0 => {
            for register in 0..REGISTERS as usize {
                let byte = register * 6 / 8;
                let bit = register * 6 % 8;
                let window = u16::from(rest[byte]) | u16::from(rest.get(byte + 1).copied().unwrap_or(0)) << 8;
                put(1, (window >> bit & 63) as u8);
            }
        }
        _ => {
            let mut runs = rest.iter().map(|byte| usize::from(*byte));
            while let Some(run) = runs.next() {
                match run >> 6 {
                    0 => put(run + 1, 0),
                    1 => put(((run & 63) << 8 | runs.next()?) + 1, 0),
                    _ => put((run & 3) + 1, (run >> 2 & 31) as u8 + 1),
                }
            }
        }
    }
    (at == REGISTERS as usize).then_some(sketch)
}

impl Db {
    fn sketch(&self, key: &[u8]) -> Result<Option<&Sketch>, Code> {
        match self.keys.get(key).map(|entry| &entry.value) {
            None => Ok(None),
            Some(Value::Sketch(sketch)) => Ok(Some(sketch)),
            Some(_) => Err(WRONG_TYPE),
        }
    }

    /// Returns the maximum of each register over several keys.
    fn merged_sketch(&self, keys: &[Vec<u8>]) -> Result<Sketch, Code> {
        let mut merged = Sketch::new();
        for key in keys {
            for (register, value) in self.sketch(key)?.into_iter().flatten() {
                raise(&mut merged, *register, *value);
            }
        }
        Ok(merged)
    }

    fn put_sketch(&mut self, key: &[u8], sketch: Sketch) {
        let expiry = self.keys.get(key).and_then(|entry| entry.expiry);
        self.insert(key, Value::Sketch(sketch), expiry);
    }
}

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    let keys = &call.args[1..];
    Some(match name {
        "pfadd" => db.sketch(&keys[0]).map(Option::<&Sketch>::cloned).map(|old| {
            let is_new = old.is_none();
            let mut sketch = old.unwrap_or_default();
            let raised = keys[1..].iter().filter(|element| add(&mut sketch, element)).count();
            db.put_sketch(&keys[0], sketch);
            Reply::Integer((is_new || raised > 0).into())
        }),
        "pfcount" => db.merged_sketch(keys).map(|sketch| {
            let registers = REGISTERS as f64;
            let estimate = registers * (registers / (registers - sketch.len() as f64)).ln();
            match call.given {
                Reply::Integer(given) if (*given as f64 - estimate).abs() < 2.0 + estimate / 50.0 => call.given.clone(),
                _ => Reply::Integer(estimate as i64),
            }
        }),
        "pfmerge" => db.merged_sketch(keys).map(|sketch| {
            db.put_sketch(&keys[0], sketch);
            Reply::ok()
        }),
        _ => return None,
    })
}
