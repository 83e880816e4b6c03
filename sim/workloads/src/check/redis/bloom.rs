//! Scalable Bloom filters in the model, as plain bit arrays with RedisBloom's sizing and hash functions.

use super::model::{Call, ERR, Outcome};
use super::reply::Reply;
use aidb_redis::command::module_settings::BloomDefaults;

/// Beyond these sizes the server may refuse to grow a filter, so the model makes no prediction.
const LAYERS_MAX: usize = 500;
const CAPACITY_MAX: u64 = 100_000;
const MURMUR_FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
const NON_SCALING_OPTION: u64 = 8;

#[derive(Clone, PartialEq)]
pub(crate) struct ScalableFilter {
    /// The capacity ratio between consecutive layers, or `None` if the filter does not scale.
    expansion: Option<u64>,
    layers: Vec<BitLayer>,
}

#[derive(Clone, PartialEq)]
struct BitLayer {
    capacity: u64,
    error_rate: f64,
    probes: u64,
    items: u64,
    bytes: Vec<u8>,
}

/// MurmurHash64A.
fn murmur(bytes: &[u8], seed: u64) -> u64 {
    let mix = |word: u64| word ^ (word >> 47);
    let mut hash = seed ^ (bytes.len() as u64).wrapping_mul(MURMUR_FACTOR);
    for chunk in bytes.chunks(8) {
        let word = chunk.iter().rev().fold(0, |word, byte| word << 8 | u64::from(*byte));
        let word =
            if chunk.len() == 8 { mix(word.wrapping_mul(MURMUR_FACTOR)).wrapping_mul(MURMUR_FACTOR) } else { word };
        hash = (hash ^ word).wrapping_mul(MURMUR_FACTOR);
    }
    mix(mix(hash).wrapping_mul(MURMUR_FACTOR))
}

impl BitLayer {
    #[expect(clippy::approx_constant, reason = "RedisBloom's rounding determines the sizes")]
    fn new(capacity: u64, error_rate: f64) -> Option<BitLayer> {
        let bits_per_item = -error_rate.ln() / 0.480_453_013_918_201;
        let words = ((capacity as f64 * bits_per_item) as usize).div_ceil(64);
        let probes = (0.693_147_180_559_945 * bits_per_item).ceil() as u64;
        (capacity <= CAPACITY_MAX).then(|| BitLayer {
            capacity,
            error_rate,
            probes,
            items: 0,
            bytes: vec![0; 8 * words],
        })
    }

    fn bits_of(&self, item: &[u8]) -> impl Iterator<Item = usize> + use<> {
        let first = murmur(item, MURMUR_FACTOR);
        let step = murmur(item, first);
        let bits = 8 * self.bytes.len() as u64;
        (0..self.probes).map(move |probe| (first.wrapping_add(probe.wrapping_mul(step)) % bits) as usize)
    }
}

impl ScalableFilter {
    /// Builds a filter from the numbers and strings in its RDB encoding. Floats are given as their bits.
    pub(crate) fn from_fields(numbers: &[u64], strings: Vec<Vec<u8>>) -> Option<ScalableFilter> {
        let (&[_, _, options, expansion], layers) = numbers.split_first_chunk()?;
        let layer = |(&[capacity, error_rate, probes, _, _, _, items], bytes): (&[u64; 7], Vec<u8>)| BitLayer {
            capacity,
            error_rate: f64::from_bits(error_rate),
            probes,
            items,
            bytes,
        };
        let layers = layers.as_chunks().0.iter().zip(strings).map(layer).collect();
        Some(ScalableFilter { expansion: (options & NON_SCALING_OPTION == 0).then_some(expansion), layers })
    }

    fn new(options: &[String], defaults: BloomDefaults) -> Option<ScalableFilter> {
        let option = |name: &str| options.get(options.iter().position(|word| word == name)? + 1)?.parse::<f64>().ok();
        let error_rate = option("error").unwrap_or(defaults.error_rate).min(0.25);
        let capacity = option("capacity").map_or(defaults.capacity, |capacity| capacity as u64);
        let expansion = option("expansion").map_or(defaults.expansion.into(), |expansion| expansion as u64);
        let scales = expansion > 0 && !options.iter().any(|word| word == "nonscaling");
        let first = BitLayer::new(capacity, if scales { error_rate / 2.0 } else { error_rate })?;
        Some(ScalableFilter { expansion: scales.then_some(expansion), layers: vec![first] })
    }

    fn contains(&self, item: &[u8]) -> bool {
        self.layers.iter().any(|layer| layer.bits_of(item).all(|bit| layer.bytes[bit / 8] >> (bit % 8) & 1 == 1))
    }

    /// Adds items until the filter is full, and returns a reply for each one that it tried.
    fn add(&mut self, items: &[Vec<u8>]) -> Option<Vec<Reply>> {
        let mut replies = Vec::new();
        for item in items {
            if self.contains(item) {
                replies.push(Reply::Integer(0));
                continue;
            }
            let last = self.layers.last()?;
            if last.items >= last.capacity {
                let Some(expansion) = self.expansion else {
                    replies.push(Reply::Error(ERR.into()));
                    break;
                };
                self.layers.push(BitLayer::new(last.capacity * expansion, last.error_rate / 2.0)?);
            }

            let last = self.layers.last_mut()?;
            for bit in last.bits_of(item) {
                last.bytes[bit / 8] |= 1 << (bit % 8);
            }
            last.items += 1;
            replies.push(Reply::Integer(1));
        }
        (self.layers.len() <= LAYERS_MAX).then_some(replies)
    }

    fn statistic(&self, name: &str) -> Option<Reply> {
        let sum = |of: fn(&BitLayer) -> u64| Reply::Integer(self.layers.iter().map(of).sum::<u64>() as i64);
        match name {
            "capacity" => Some(sum(|layer| layer.capacity)),
            "items" => Some(sum(|layer| layer.items)),
            "filters" => Some(Reply::count(self.layers.len())),
            "expansion" => Some(self.expansion.map_or(Reply::Null, |expansion| Reply::Integer(expansion as i64))),
            _ => None,
        }
    }
}

/// Runs a command on a key's filter. Returns `None` if the model does not support it.
pub(crate) fn run(filter: &mut Option<ScalableFilter>, call: Call<'_>, defaults: BloomDefaults) -> Option<Outcome> {
    let name = call.word(0);
    let has = |option| call.find(option, 2).is_some();
    let exists = |item: &Vec<u8>| Reply::Integer(filter.as_ref().is_some_and(|filter| filter.contains(item)).into());

    Some(match name.as_str() {
        "bf.exists" => Ok(exists(&call.args[2])),
        "bf.mexists" => Ok(Reply::Array(call.args[2..].iter().map(exists).collect())),
        "bf.card" => Ok(filter.as_ref().map_or(Some(Reply::Integer(0)), |filter| filter.statistic("items"))?),
        "bf.info" => Ok(Reply::Array(vec![filter.as_ref()?.statistic(&call.word(2))?])),
        "bf.reserve" if filter.is_some() || (has("NONSCALING") && has("EXPANSION")) => Err(ERR),
        "bf.reserve" => {
            let mut options = vec!["error".to_owned(), call.word(2), "capacity".to_owned()];
            options.extend((3..call.args.len()).map(|at| call.word(at)));
            *filter = Some(ScalableFilter::new(&options, defaults)?);
            Ok(Reply::ok())
        }
        "bf.insert" if filter.is_none() && has("NOCREATE") => Err(ERR),
        "bf.add" | "bf.madd" | "bf.insert" => {
            let items_at = if name == "bf.insert" { call.find("ITEMS", 2)? + 1 } else { 2 };
            if filter.is_none() {
                let options: Vec<String> = (2..items_at).map(|at| call.word(at)).collect();
                *filter = ScalableFilter::new(&options, defaults);
            }
            let mut replies = filter.as_mut()?.add(&call.args[items_at..])?;
            Ok(if name == "bf.add" { replies.pop()? } else { Reply::Array(replies) })
        }
        _ => return None,
    })
}
