//! [`BloomFilter`]: tests and adds items, and reads and writes ranges of bits.
//!
//! **Invariant:** a multi-item command writes each chunk once, because modified chunks are buffered until the filter is
//! stored. **Checked by** `batched_adds_buffer_each_chunk_once_within_the_memory_limit`.

use super::format::{CHUNK_BYTES, Chain, FIXED, LAYERS_MAX, Layer, chunk_key, chunk_start};
use crate::command::db::{Report, StoredValue, Use, damaged};
use crate::command::model::data_errors;
use crate::command::model::format::{Header, Kind};
use crate::command::types::hyperloglog::murmur64;
use crate::command::{Ctx, Failure, Outcome};
use aidb_engine::base::Result;
use aidb_engine::lsm::Value;
use aidb_env::planted;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

/// Filters below this size skip the free space check.
const SPACE_CHECK_BYTES_MIN: u64 = 1 << 20;
/// Layers of at least this size miss the CPU cache, so an add prefetches all the chunks that it needs.
const PREFETCH_BYTES_MIN: u64 = 512 << 10;
/// Memory overhead per modified chunk.
const DIRTY_CHUNK_OVERHEAD: usize = 48;
/// Maximum chunk size for `BF.SCANDUMP` and exports.
const DUMP_CHUNK_BYTES: u64 = if cfg!(test) { 1000 } else { 1 << 20 };
pub(super) const TOO_LARGE: Failure =
    Failure::Text("ERR the filter would be too large: choose a lower capacity or a higher error rate");

/// A handle to the Bloom filter stored at a key.
pub(super) struct BloomFilter {
    pub(super) chain: Chain,
    id: u64,
    expiry: Option<u64>,
    /// Modified chunks that are not stored yet, by chunk number.
    dirty: BTreeMap<u64, Vec<u8>>,
}

/// An item's two base hashes, from which all its probes are derived.
#[derive(Clone, Copy)]
struct Hashes(u64, u64);

impl Hashes {
    fn of(item: &[u8]) -> Hashes {
        let first = murmur64(item, 0xc6a4_a793_5bd1_e995);
        Hashes(first, murmur64(item, first))
    }

    /// Returns the item's probes as (chunk number, byte offset, bit mask), for a layer that starts at byte `start`.
    fn probes(self, start: u64, layer: Layer) -> impl Iterator<Item = (u64, usize, u8)> + Clone {
        (0..u64::from(layer.probes)).map(move |probe| {
            let bit = self.0.wrapping_add(probe.wrapping_mul(self.1)) % layer.bits;
            let byte = start + bit / 8;
            (byte / CHUNK_BYTES, (byte % CHUNK_BYTES) as usize, 1 << (bit % 8))
        })
    }
}

fn has_bit(chunk: &[u8], at: usize, mask: u8) -> bool {
    chunk.get(at).is_some_and(|byte| byte & mask != 0)
}

/// Fails if there is not enough free space to grow a filter by `bytes`.
fn check_space(ctx: &Ctx<'_>, bytes: u64) -> Outcome {
    let free = if bytes < SPACE_CHECK_BYTES_MIN { bytes } else { ctx.memory().free_bytes() };
    if bytes <= free {
        return Ok(());
    }
    Err(Failure::Message(format!(
        "ERR the filter needs {bytes} bytes, and there is space for {free}: choose a lower capacity or a higher error rate"
    )))
}

impl BloomFilter {
    pub(super) fn open(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Option<BloomFilter>, Failure> {
        let Some((header, payload)) = ctx.collection(key, Kind::Bloom)? else { return Ok(None) };
        let (chain, (id, _)) =
            Chain::decode(&payload).zip(header.split).ok_or_else(|| damaged("malformed Bloom filter record"))?;
        Ok(Some(BloomFilter { chain, id, expiry: header.expiry, dirty: BTreeMap::new() }))
    }

    /// Creates an empty filter for a key that does not exist.
    pub(super) fn new(ctx: &mut Ctx<'_>, key: &[u8], chain: Chain) -> Result<BloomFilter, Failure> {
        check_space(ctx, chain.bytes())?;
        super::FEATURE.require(ctx)?;
        Ok(BloomFilter { chain, id: ctx.new_id(key)?, expiry: None, dirty: BTreeMap::new() })
    }

    /// Writes the modified chunks and the key's record.
    pub(super) fn store(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        let prefix = ctx.element_prefix(self.id);
        for (number, chunk) in std::mem::take(&mut self.dirty) {
            ctx.put_element(&chunk_key(prefix, number), chunk);
        }

        let header =
            Header { expiry: self.expiry, split: Some((self.id, self.chain.bytes())), ..Header::new(Kind::Bloom) };
        ctx.put_record(key, header, &[&self.chain.encode()])
    }

    /// Returns whether the item was probably added.
    pub(super) fn contains(&self, ctx: &Ctx<'_>, item: &[u8]) -> Result<bool, Failure> {
        let hashes = Hashes::of(item);
        let prefix = ctx.element_prefix(self.id);
        'layers: for (start, layer) in self.chain.placed() {
            for (number, at, mask) in hashes.probes(start, *layer) {
                let is_set = match self.dirty.get(&number) {
                    Some(chunk) => has_bit(chunk, at, mask),
                    None => ctx.element(&chunk_key(prefix, number))?.is_some_and(|chunk| has_bit(&chunk, at, mask)),
                };
                if !is_set {
                    continue 'layers;
                }
            }
            return Ok(true);
        }
        Ok(false)
    }

    /// Ensures that the last layer has room for another item. The filter is unchanged if that fails.
    pub(super) fn grow(&mut self, ctx: &Ctx<'_>) -> Outcome {
        let Some(full) = self.chain.layers.last().filter(|last| last.items >= last.capacity) else { return Ok(()) };
        if self.chain.options == FIXED {
            return Err(data_errors::BLOOM_FULL);
        }
        planted!("cmd_bloom_never_grows" => return Ok(()));
        if self.chain.layers.len() >= LAYERS_MAX {
            return Err(TOO_LARGE);
        }

        let next = Layer::new(full.capacity.saturating_mul(self.chain.expansion.into()), full.error_rate / 2.0);
        let next = next.ok_or(TOO_LARGE)?;
        check_space(ctx, next.bits / 8)?;
        self.chain.layers.push(next);
        Ok(())
    }

    /// Adds a new item to the last layer. `is_only_item` is true if this is the command's only item.
    pub(super) fn add(&mut self, ctx: &mut Ctx<'_>, item: &[u8], is_only_item: bool) -> Outcome {
        let end = self.chain.bytes();
        let last = self.chain.layers.last_mut().expect("a filter has a layer");
        last.items += 1;

        let prefix = ctx.element_prefix(self.id);
        let probes = Hashes::of(item).probes(end - last.bits / 8, *last);
        if ctx.is_in_place() && last.bits / 8 >= PREFETCH_BYTES_MIN {
            ctx.element_index().warm(&probes.clone().map(|(number, ..)| chunk_key(prefix, number)).collect::<Vec<_>>());
        }

        // In a large layer, one item's probes rarely share a chunk, so in-memory updates need no working copies.
        if is_only_item && ctx.is_in_place() && last.bits / 8 >= u64::from(last.probes) * CHUNK_BYTES {
            for (number, at, mask) in probes {
                ctx.editor().set_bits_in_place(&chunk_key(prefix, number), at, mask);
            }
            return Ok(());
        }

        for (number, at, mask) in probes {
            let chunk = match self.dirty.entry(number) {
                Entry::Occupied(dirty) => dirty.into_mut(),
                Entry::Vacant(unchanged) => {
                    let stored = ctx.element(&chunk_key(prefix, number))?.unwrap_or_default();
                    if has_bit(&stored, at, mask) {
                        continue;
                    }
                    // The batch takes ownership of this copy.
                    ctx.reserve(Use::Change, DIRTY_CHUNK_OVERHEAD + stored.len())?.keep();
                    unchanged.insert(stored.into_vec())
                }
            };

            if chunk.len() <= at {
                ctx.reserve(Use::Change, at + 1 - chunk.len())?.keep();
                chunk.reserve_exact(at + 1 - chunk.len());
                chunk.resize(at + 1, 0);
            }
            chunk[at] |= mask;
        }
        Ok(())
    }

    /// Applies `change` to a stored chunk, and writes it back only if it was modified.
    fn modify_chunk(&self, ctx: &mut Ctx<'_>, number: u64, change: impl FnOnce(&mut [u8])) -> Outcome {
        let raw = chunk_key(ctx.element_prefix(self.id), number);
        let mut chunk = [0; CHUNK_BYTES as usize];
        let old: Value = ctx.element(&raw)?.unwrap_or_default();
        chunk.get_mut(..old.len()).ok_or_else(|| damaged("Bloom filter chunk is too long"))?.copy_from_slice(&old);
        change(&mut chunk);
        let new = chunk.iter().rposition(|byte| *byte != 0).map(|last| &chunk[..=last]);
        if new.unwrap_or_default() != &old[..] {
            ctx.set_element(&raw, new);
        }
        Ok(())
    }

    /// Returns the byte range from `at` to the end of the layer containing it, or `None` if `at` is past the last
    /// layer.
    pub(super) fn rest_of_layer(&self, at: u64) -> Option<Range<u64>> {
        self.chain.placed().map(|(start, layer)| at..start + layer.bits / 8).find(|rest| !rest.is_empty())
    }

    /// Reads a dump chunk starting at byte `at`, without crossing a layer boundary. Returns no bytes at the end of the
    /// filter.
    pub(super) fn read_chunk(&self, ctx: &Ctx<'_>, at: u64) -> Result<Vec<u8>, Failure> {
        let Some(end) = self.rest_of_layer(at).map(|rest| rest.end.min(at + DUMP_CHUNK_BYTES)) else {
            return Ok(Vec::new());
        };
        let prefix = ctx.element_prefix(self.id);
        let mut bits = vec![0; (end - at) as usize];
        let mut iter =
            ctx.elements(&chunk_key(prefix, at / CHUNK_BYTES), &chunk_key(prefix, end.div_ceil(CHUNK_BYTES)), false)?;
        while let Some((raw, chunk)) = iter.next()? {
            let start = chunk_start(raw).ok_or_else(|| damaged("malformed Bloom filter chunk"))?;
            let wanted = chunk.iter().skip(at.saturating_sub(start) as usize);
            for (to, from) in bits[start.saturating_sub(at) as usize..].iter_mut().zip(wanted) {
                *to = *from;
            }
        }
        Ok(bits)
    }

    /// Overwrites the bit array with `chunk`, starting at byte `at`.
    pub(super) fn write_chunk(&self, ctx: &mut Ctx<'_>, mut at: u64, mut bits: &[u8]) -> Outcome {
        while !bits.is_empty() {
            let offset = (at % CHUNK_BYTES) as usize;
            let (part, rest) = bits.split_at(bits.len().min(CHUNK_BYTES as usize - offset));
            self.modify_chunk(ctx, at / CHUNK_BYTES, |chunk| chunk[offset..][..part.len()].copy_from_slice(part))?;
            at += part.len() as u64;
            bits = rest;
        }
        Ok(())
    }
}

/// Checks that the recorded size matches the layers, and that every chunk is in bounds.
pub(super) fn check(value: &StoredValue<'_>, report: &mut Report<'_>) -> Result<()> {
    let bytes = Chain::decode(value.payload).map(|chain| chain.bytes());
    if bytes.is_none() || bytes != value.header.split.map(|(_, size)| size) {
        report(format!("layers of {bytes:?} bytes in {:?}", value.header));
    }
    value.visit_elements(|raw, chunk| {
        let len = chunk.len() as u64;
        if !(1..=CHUNK_BYTES).contains(&len) || chunk_start(raw).is_none_or(|start| Some(start + len) > bytes) {
            report(format!("chunk outside all layers: {raw:?}"));
        }
    })
}
