//! Exports and imports Bloom filters, in version 4 of their module type.
//!
//! The fields are: items, layers, options, expansion. Each layer follows with capacity, error rate, probes, bits per
//! item, bits, a zero, its bytes, and its items.

use super::filter::BloomFilter;
use super::format::{Chain, FIXED, LAYERS_MAX, Layer, SCALING};
use crate::command::db::Use;
use crate::command::types::transfer::{Emit, GATHERED_BYTES_MAX, Importer, Receiver};
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::rdb::module::Field::{self, Double, Integer};
use crate::persistence::rdb::module::ModuleId;
use aidb_engine::base::Error;

pub(super) const ID: ModuleId = ModuleId::new(b"MBbloom--", 4);
const MALFORMED: Failure = Failure::Text("ERR inconsistent Bloom filter fields");

pub(super) fn export(ctx: &mut Ctx<'_>, key: &[u8], receiver: &mut dyn Receiver) -> Outcome {
    let Some(filter) = BloomFilter::open(ctx, key)? else { return Ok(()) };
    let chain = &filter.chain;
    // A `DUMP` payload is not sparse, so charge the filter's full size to the memory budget.
    ctx.reserve(Use::Element, if ctx.command == "dump" { chain.bytes() as usize } else { 0 })?.keep();

    let mut put = |fields: &[Field<'_>]| -> Result<(), Error> {
        for field in fields {
            receiver.field(*field)?;
        }
        Ok(())
    };
    put(&[Field::Begin(ID)])?;
    put(&[chain.items(), chain.layers.len() as u64, chain.options.into(), chain.expansion.into()].map(Integer))?;

    for (start, layer) in chain.placed() {
        put(&[Integer(layer.capacity), Double(layer.error_rate), Integer(layer.probes.into())])?;
        put(&[Double(layer.bits_per_item), Integer(layer.bits), Integer(0)])?;
        let len = layer.bits / 8;
        let mut at = 0;
        while at < len {
            let part = &filter.read_chunk(ctx, start + at)?;
            put(&[Field::Bytes { len, at, part }])?;
            at += part.len() as u64;
        }
        put(&[Integer(layer.items)])?;
    }
    Ok(put(&[Field::End])?)
}

pub(super) fn rewrite(ctx: &mut Ctx<'_>, key: &[u8], emit: Emit<'_>) -> Outcome {
    let Some(filter) = BloomFilter::open(ctx, key)? else { return Ok(()) };
    let mut chunk = filter.chain.encode();
    let mut end = 0;
    while !chunk.is_empty() {
        if chunk.iter().any(|byte| *byte != 0) {
            emit(&[b"BF.LOADCHUNK", key, (end + 1).to_string().as_bytes(), &chunk])?;
        }
        chunk = filter.read_chunk(ctx, end)?;
        end += chunk.len() as u64;
    }
    Ok(())
}

/// Rebuilds a filter from imported module fields.
#[derive(Default)]
pub(super) struct FilterImporter {
    /// The numeric fields received so far. Doubles are stored as their bit patterns.
    numbers: Vec<u64>,
    /// The byte length of each layer's bit array.
    layer_lens: Vec<u64>,
    /// Buffered bit array data, which belongs at offset `written`.
    bytes: Vec<u8>,
    written: u64,
    filter: Option<BloomFilter>,
    /// The decoded metadata, available once the last field has arrived.
    chain: Option<Chain>,
}

impl FilterImporter {
    fn read_chain(&self) -> Result<Chain, Failure> {
        let [items, count, options, expansion, ref layers @ ..] = self.numbers[..] else { return Err(MALFORMED) };
        let Ok(options @ (SCALING | FIXED)) = options.try_into() else {
            return Err(Failure::Message(format!(
                "ERR a Bloom filter has the options {options} of an early RedisBloom: add its items to a new filter"
            )));
        };
        let (layers, []) = layers.as_chunks() else { return Err(MALFORMED) };
        let layer = |&[capacity, error_rate, probes, bits_per_item, bits, exponent, items]: &[u64; 7]| {
            let [error_rate, bits_per_item] = [error_rate, bits_per_item].map(f64::from_bits);
            let layer = Layer { capacity, error_rate, probes: probes.try_into().ok()?, bits_per_item, bits, items };
            (exponent == 0 && layer.is_valid()).then_some(layer)
        };
        let layers: Vec<Layer> = layers.iter().map(layer).collect::<Option<_>>().ok_or(MALFORMED)?;
        let is_complete = count > 0
            && layers.len() as u64 == count
            && layers.iter().map(|layer| layer.bits / 8).eq(self.layer_lens.iter().copied());
        let chain = Chain { options, expansion: expansion.try_into().map_err(|_| MALFORMED)?, layers };
        if is_complete && chain.items() == items { Ok(chain) } else { Err(MALFORMED) }
    }
}

impl Importer for FilterImporter {
    fn gather_field(&mut self, field: Field<'_>) -> Result<bool, Failure> {
        match field {
            _ if self.numbers.len() + self.layer_lens.len() > 4 + 8 * LAYERS_MAX => return Err(MALFORMED),
            Field::Begin(_) => {}
            Integer(number) => self.numbers.push(number),
            Double(number) => self.numbers.push(number.to_bits()),
            Field::Bytes { len, at, part } => {
                self.layer_lens.extend((at == 0).then_some(len));
                self.bytes.extend_from_slice(part);
            }
            Field::End => self.chain = Some(self.read_chain()?),
        }
        Ok(self.bytes.len() >= GATHERED_BYTES_MAX || self.chain.is_some())
    }

    fn gathered(&self) -> usize {
        self.bytes.len()
    }

    fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        let filter = match &mut self.filter {
            Some(filter) => filter,
            none => none.insert(BloomFilter::new(ctx, key, Chain::default())?),
        };
        filter.write_chunk(ctx, self.written, &self.bytes)?;
        self.written += self.bytes.len() as u64;
        self.bytes.clear();
        let Some(chain) = self.chain.take() else { return Ok(()) };
        filter.chain = chain;
        filter.store(ctx, key)
    }
}
