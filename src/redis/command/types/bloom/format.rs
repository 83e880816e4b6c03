//! Format of a Bloom filter.
//!
//! **The record** is SPLIT, and its size is the bytes of all layers. Its payload is the first chunk of `BF.SCANDUMP`,
//! little-endian:
//!
//! | size | field |
//! |---|---|
//! | 8 | items of all layers |
//! | 4 | layers, at least one |
//! | 4 | options: 1 size not rounded to a power of two (required), 4 64-bit hashes (required), 8 non-scaling |
//! | 4 | expansion: the capacity ratio between consecutive layers |
//! | 53 each | layer: bytes u64, bits u64, items u64, error rate f64, bits/item f64, probes u32, capacity u64, 0 u8 |
//!
//! **The bit arrays** of all layers are concatenated, with bit 0 as the least significant bit of a byte, and split into
//! 512-byte chunks. Each chunk is an element in part 1, keyed by its index (u64, big-endian). Missing chunks
//! and missing trailing bytes read as zeros.
//!
//! Example: `BF.RESERVE k 0.01 100` creates one layer with an error rate of 0.005, 8 probes and 1,152 bits, all in
//! chunk 0.

use crate::command::model::format::ELEMENT_PREFIX_BYTES;
use aidb_engine::base::coding::{Decoder, put_u32, put_u64};

pub(super) const CHUNK_BYTES: u64 = 512;
const CHUNKS: u8 = 1;
/// Option flags for scaling and non-scaling filters.
pub(super) const SCALING: u32 = 1 | 4;
pub(super) const FIXED: u32 = SCALING | 8;
/// The error rate is an `f64`, so it cannot fall below 2^-1074. That bounds both the probe count and the layer count.
const PROBES_MAX: u32 = 1100;
pub(super) const LAYERS_MAX: usize = 1100;
/// Maximum bits, items and capacity per layer, chosen so that sums over all layers cannot overflow.
const COUNT_MAX: u64 = 1 << 48;

/// A filter's metadata: its options and its layers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Chain {
    pub(super) options: u32,
    pub(super) expansion: u32,
    pub(super) layers: Vec<Layer>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Layer {
    pub(super) capacity: u64,
    pub(super) error_rate: f64,
    pub(super) probes: u32,
    pub(super) bits_per_item: f64,
    pub(super) bits: u64,
    pub(super) items: u64,
}

impl Layer {
    /// Creates an empty layer sized for `capacity` items. Returns `None` if it would be too large.
    #[expect(clippy::approx_constant, reason = "must match Redis' constants to get the same rounding")]
    pub(super) fn new(capacity: u64, error_rate: f64) -> Option<Layer> {
        const LN_2: f64 = 0.693_147_180_559_945;
        const LN_2_SQUARED: f64 = 0.480_453_013_918_201;
        let bits_per_item = -error_rate.ln() / LN_2_SQUARED;
        let bits = ((capacity as f64 * bits_per_item) as u64).max(1).checked_next_multiple_of(64)?;
        let probes = (LN_2 * bits_per_item).ceil() as u32;
        Some(Layer { capacity, error_rate, probes, bits_per_item, bits, items: 0 }).filter(Layer::is_valid)
    }

    pub(super) fn is_valid(&self) -> bool {
        [self.capacity, self.bits, self.items.max(1)].iter().all(|count| (1..=COUNT_MAX).contains(count))
            && self.bits.is_multiple_of(8)
            && (1..=PROBES_MAX).contains(&self.probes)
            && self.error_rate > 0.0
            && self.error_rate < 1.0
    }

    fn decode(decoder: &mut Decoder<'_>) -> Option<Layer> {
        let bytes = decoder.u64()?;
        let layer = Layer {
            bits: decoder.u64()?,
            items: decoder.u64()?,
            error_rate: f64::from_bits(decoder.u64()?),
            bits_per_item: f64::from_bits(decoder.u64()?),
            probes: decoder.u32()?,
            capacity: decoder.u64()?,
        };
        (decoder.u8()? == 0 && bytes == layer.bits / 8 && layer.is_valid()).then_some(layer)
    }
}

impl Chain {
    pub(super) fn items(&self) -> u64 {
        self.layers.iter().map(|layer| layer.items).sum()
    }

    pub(super) fn bytes(&self) -> u64 {
        self.layers.iter().map(|layer| layer.bits / 8).sum()
    }

    /// Iterates over the layers and their starting byte offsets.
    pub(super) fn placed(&self) -> impl Iterator<Item = (u64, &Layer)> {
        self.layers.iter().scan(0, |start, layer| Some((std::mem::replace(start, *start + layer.bits / 8), layer)))
    }

    /// Encodes the record payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        put_u64(&mut out, self.items());
        for word in [self.layers.len() as u32, self.options, self.expansion] {
            put_u32(&mut out, word);
        }

        for layer in &self.layers {
            let words =
                [layer.bits / 8, layer.bits, layer.items, layer.error_rate.to_bits(), layer.bits_per_item.to_bits()];
            for word in words {
                put_u64(&mut out, word);
            }
            put_u32(&mut out, layer.probes);
            put_u64(&mut out, layer.capacity);
            out.push(0);
        }
        out
    }

    /// Decodes a record payload. Returns `None` if it is malformed or uses unsupported options.
    pub fn decode(payload: &[u8]) -> Option<Chain> {
        let mut decoder = Decoder::new(payload);
        let items = decoder.u64()?;
        let count = decoder.u32()? as usize;
        let options = decoder.u32()?;
        let expansion = decoder.u32()?;
        if !(1..=LAYERS_MAX).contains(&count) || !matches!(options, SCALING | FIXED) {
            return None;
        }
        let layers = (0..count).map(|_| Layer::decode(&mut decoder)).collect::<Option<_>>()?;
        Some(Chain { options, expansion, layers }).filter(|chain| decoder.is_empty() && chain.items() == items)
    }
}

/// Returns the store key for chunk `number`.
pub(super) fn chunk_key(prefix: [u8; ELEMENT_PREFIX_BYTES], number: u64) -> [u8; ELEMENT_PREFIX_BYTES + 9] {
    let mut raw = [CHUNKS; _];
    raw[..ELEMENT_PREFIX_BYTES].copy_from_slice(&prefix);
    raw[ELEMENT_PREFIX_BYTES + 1..].copy_from_slice(&number.to_be_bytes());
    raw
}

/// Returns a chunk's starting byte offset, given its store key.
pub(super) fn chunk_start(raw: &[u8]) -> Option<u64> {
    let number = raw.get(ELEMENT_PREFIX_BYTES..)?.strip_prefix(&[CHUNKS])?;
    u64::from_be_bytes(number.try_into().ok()?).checked_mul(CHUNK_BYTES)
}
