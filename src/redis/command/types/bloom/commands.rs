//! Bloom filter commands.

use super::filter::{BloomFilter, TOO_LARGE};
use super::format::{Chain, FIXED, Layer, SCALING};
use crate::command::model::data_errors;
use crate::command::model::module_settings::BloomDefaults;
use crate::command::model::number::{integer, parse_integer};
use crate::command::model::propagation::words;
use crate::command::registry::{BLOOM, DENYOOM, FAST, Keys, READONLY, WRITE};
use crate::command::{Class, Command, Ctx, Failure, Outcome};
use crate::resp::{Encoder, Protocol};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("bf.add", add, "key item", Keys::FIRST, WRITE | DENYOOM)
        .docs(BLOOM, "8.0.0", "O(probes)", "Adds an item to a Bloom filter, and returns whether it is new.").key_flags(&["RW access insert"]),
    Command::new("bf.card", card, "key", Keys::FIRST, READONLY | FAST)
        .docs(BLOOM, "8.0.0", "O(1)", "Counts the items that were added to a Bloom filter as new."),
    Command::new("bf.debug", debug, "key", Keys::FIRST, READONLY)
        .docs(BLOOM, "8.0.0", "O(layers)", "Describes the layers of a Bloom filter."),
    Command::new("bf.exists", exists, "key item", Keys::FIRST, READONLY | FAST)
        .docs(BLOOM, "8.0.0", "O(probes)", "Returns whether a Bloom filter probably has an item."),
    Command::new("bf.info", info, "key [CAPACITY|SIZE|FILTERS|ITEMS|EXPANSION]", Keys::FIRST, READONLY | FAST)
        .docs(BLOOM, "8.0.0", "O(layers)", "Returns the parameters and counts of a Bloom filter."),
    Command::new("bf.insert", insert, "key [CAPACITY capacity:integer] [ERROR error-rate:double] [EXPANSION expansion:integer] [NOCREATE] [NONSCALING] (ITEMS (item)+)", Keys::FIRST, WRITE | DENYOOM)
        .docs(BLOOM, "8.0.0", "O(items * probes)", "Adds items to a Bloom filter, with parameters for a new one.").key_flags(&["RW access insert"]),
    Command::new("bf.loadchunk", loadchunk, "key iterator:integer data", Keys::FIRST, WRITE | DENYOOM)
        .docs(BLOOM, "8.0.0", "O(bytes)", "Restores a chunk that BF.SCANDUMP has returned.").key_flags(&["RW update"]),
    Command::new("bf.madd", add, "key (item)+", Keys::FIRST, WRITE | DENYOOM)
        .docs(BLOOM, "8.0.0", "O(items * probes)", "Adds several items to a Bloom filter.").key_flags(&["RW access insert"]),
    Command::new("bf.mexists", exists, "key (item)+", Keys::FIRST, READONLY)
        .docs(BLOOM, "8.0.0", "O(items * probes)", "Tests several items against a Bloom filter."),
    Command::new("bf.reserve", reserve, "key error-rate:double capacity:integer [EXPANSION expansion:integer] [NONSCALING]", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(BLOOM, "8.0.0", "O(1)", "Creates an empty Bloom filter.").key_flags(&["RW insert"]),
    Command::new("bf.scandump", scandump, "key iterator:integer", Keys::FIRST, READONLY)
        .docs(BLOOM, "8.0.0", "O(bytes)", "Returns the next chunk of a Bloom filter, for BF.LOADCHUNK."),
];

/// Parameter limits, as in Redis. A higher error rate is silently clamped.
const ERROR_RATE_MAX: f64 = 0.25;
const CAPACITY_MAX: i64 = 1 << 30;
const EXPANSION_MAX: i64 = 1 << 15;

/// Parameters for a new filter. Unset fields fall back to the configured defaults.
#[derive(Default)]
struct Parameters {
    error_rate: Option<f64>,
    capacity: Option<u64>,
    expansion: Option<u32>,
    is_fixed: bool,
}

fn error_rate(text: &[u8]) -> Result<f64, Failure> {
    let rate = std::str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    let rate = rate.ok_or(Failure::Text("ERR bad error rate"))?;
    if rate > 0.0 && rate < 1.0 {
        Ok(rate.min(ERROR_RATE_MAX))
    } else {
        Err(Failure::Text("ERR error rate must be in the range (0, 1)"))
    }
}

fn parse_bounded(name: &str, text: &[u8], min: i64, max: i64) -> Result<u32, Failure> {
    match parse_integer(text) {
        Some(number) if (min..=max).contains(&number) => Ok(number as u32),
        Some(_) => Err(Failure::Message(format!("ERR {name} must be in the range [{min}, {max}]"))),
        None => Err(Failure::Message(format!("ERR bad {name}"))),
    }
}

impl Parameters {
    /// Creates and logs an empty filter.
    fn create(&self, ctx: &mut Ctx<'_>, key: &[u8]) -> Result<BloomFilter, Failure> {
        let defaults = ctx.tuning().module_settings().bloom_defaults();
        let error_rate = self.error_rate.unwrap_or(defaults.error_rate).min(ERROR_RATE_MAX);
        let capacity = self.capacity.unwrap_or(defaults.capacity);
        let expansion = self.expansion.unwrap_or(defaults.expansion);
        let is_fixed = self.is_fixed || expansion == 0;

        let chain = if is_fixed {
            let layer = Layer::new(capacity, error_rate).ok_or(TOO_LARGE)?;
            // The logged command omits the expansion for a non-scaling filter, so use a constant to keep replicas
            // identical.
            Chain { options: FIXED, expansion: BloomDefaults::USUAL.expansion, layers: vec![layer] }
        } else {
            // Each layer halves the error rate, so starting at half keeps the total below the requested rate.
            let layer = Layer::new(capacity, error_rate / 2.0).ok_or(TOO_LARGE)?;
            Chain { options: SCALING, expansion, layers: vec![layer] }
        };
        let mut filter = BloomFilter::new(ctx, key, chain)?;
        filter.store(ctx, key)?;

        if ctx.source().is_replayed() && !self.is_fully_specified() {
            ctx.tuning().module_settings().count_guessed_filter();
        }
        let growth = if is_fixed { "NONSCALING".to_owned() } else { format!("EXPANSION {expansion}") };
        let parameters = format!("{error_rate:?} {capacity} {growth}");
        ctx.propagate_as(&words(b"BF.RESERVE", key, parameters.split(' ').map(str::as_bytes)));
        Ok(filter)
    }

    /// Returns whether every parameter was given explicitly.
    fn is_fully_specified(&self) -> bool {
        self.error_rate.is_some() && self.capacity.is_some() && (self.is_fixed || self.expansion.is_some())
    }
}

fn reserve(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let error_rate = error_rate(args[2])?;
    let capacity = parse_bounded("capacity", args[3], 1, CAPACITY_MAX)?.into();
    let mut expansion = None;
    let mut is_fixed = false;
    let mut rest = args[4..].iter();
    while let Some(option) = rest.next() {
        match &option.to_ascii_lowercase()[..] {
            b"nonscaling" => is_fixed = true,
            b"expansion" => {
                expansion = Some(parse_bounded("expansion", rest.next().ok_or(Failure::SYNTAX)?, 0, EXPANSION_MAX)?)
            }
            _ => return Err(Failure::SYNTAX),
        }
    }

    if is_fixed && expansion > Some(0) {
        return Err(Failure::Text("ERR Nonscaling filters cannot expand"));
    }
    if BloomFilter::open(ctx, args[1])?.is_some() {
        return Err(data_errors::BLOOM_EXISTS);
    }

    Parameters { error_rate: Some(error_rate), capacity: Some(capacity), expansion, is_fixed }.create(ctx, args[1])?;
    ctx.notify(args[1], Class::Module, "bf.reserve");
    out.ok();
    Ok(())
}

fn insert(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut parameters = Parameters::default();
    let mut may_create = true;
    let mut rest = args[2..].iter();
    let mut next = || rest.next().ok_or(Failure::SYNTAX);
    loop {
        match &next()?.to_ascii_lowercase()[..] {
            b"capacity" => parameters.capacity = Some(parse_bounded("capacity", next()?, 1, CAPACITY_MAX)?.into()),
            b"error" => parameters.error_rate = Some(error_rate(next()?)?),
            b"expansion" => parameters.expansion = Some(parse_bounded("expansion", next()?, 0, EXPANSION_MAX)?),
            b"nocreate" => may_create = false,
            b"nonscaling" => parameters.is_fixed = true,
            b"items" => break,
            _ => return Err(Failure::SYNTAX),
        }
    }

    match rest.as_slice() {
        [] => Err(Failure::SYNTAX),
        items => add_items(ctx, args[1], may_create.then_some(parameters), items, out),
    }
}

fn add(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    add_items(ctx, args[1], Some(Parameters::default()), &args[2..], out)
}

/// Adds items in order. If the filter fills up, the reply ends with an error and the items already added are kept.
fn add_items(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    parameters: Option<Parameters>,
    items: &[&[u8]],
    out: &mut Encoder,
) -> Outcome {
    let mut filter = match BloomFilter::open(ctx, key)? {
        Some(filter) => filter,
        None => parameters.ok_or(data_errors::BLOOM_NO_KEY)?.create(ctx, key)?,
    };

    let start = out.len();
    let is_single = ctx.command == "bf.add";
    let mut added = Vec::new();
    let mut replies = 0;
    for item in items {
        replies += 1;
        let is_new = !filter.contains(ctx, item)?;
        if is_new && let Err(full) = filter.grow(ctx) {
            match is_single {
                // Redis also replicates adds that a full filter rejected, so they must not fail on replay.
                _ if ctx.source().is_replayed() => out.boolean(false),
                true => return Err(full),
                false => out.error(full.text().as_bytes()),
            }
            break;
        }

        if is_new {
            filter.add(ctx, item, items.len() == 1)?;
            added.push(*item);
        }
        out.boolean(is_new);
    }

    if !is_single {
        out.before(start, |out| out.array(replies));
    }
    if !added.is_empty() {
        filter.store(ctx, key)?;
        ctx.notify(key, Class::Module, "bf.add");
        if ctx.is_logged() {
            ctx.propagate_as(&words(b"BF.MADD", key, added));
        }
    }
    Ok(())
}

fn exists(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let filter = match BloomFilter::open(ctx, args[1]) {
        // As in Redis, a key of the wrong type is treated as an empty filter.
        Err(failure) if failure.text() == Failure::WRONG_TYPE.text() => None,
        opened => opened?,
    };
    if ctx.command == "bf.mexists" {
        out.array(args.len() - 2);
    }
    for item in &args[2..] {
        out.boolean(filter.as_ref().map_or(Ok(false), |filter| filter.contains(ctx, item))?);
    }
    Ok(())
}

fn card(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    out.integer(BloomFilter::open(ctx, args[1])?.map_or(0, |filter| filter.chain.items() as i64));
    Ok(())
}

fn info(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let chain = BloomFilter::open(ctx, args[1])?.ok_or(data_errors::BLOOM_NO_KEY)?.chain;
    let layers = chain.layers.len() as u64;
    let mut stats = vec![
        ("capacity", "Capacity", Some(chain.layers.iter().map(|layer| layer.capacity).sum())),
        // Include Redis' per-filter and per-layer overhead.
        ("size", "Size", Some(chain.bytes() + 32 + 64 * layers)),
        ("filters", "Number of filters", Some(layers)),
        ("items", "Number of items inserted", Some(chain.items())),
        ("expansion", "Expansion rate", (chain.options == SCALING).then_some(chain.expansion.into())),
    ];
    stats.retain(|(option, ..)| args.get(2).is_none_or(|wanted| wanted.eq_ignore_ascii_case(option.as_bytes())));
    if stats.is_empty() || args.len() > 3 {
        return Err(Failure::Text("ERR Invalid information value"));
    }

    let has_names = args.len() == 2 || out.protocol == Protocol::Resp3;
    if has_names {
        out.map(stats.len())
    } else {
        out.array(1)
    }

    for (_, name, stat) in stats {
        if has_names {
            out.simple(name);
        }
        match stat {
            Some(stat) => out.integer(stat as i64),
            None => out.null(),
        }
    }
    Ok(())
}

fn debug(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let chain = BloomFilter::open(ctx, args[1])?.ok_or(data_errors::BLOOM_NO_KEY)?.chain;
    out.array(1 + chain.layers.len());
    out.bulk(format!("size:{}", chain.items()).as_bytes());
    for Layer { capacity, error_rate, probes, bits, items, .. } in chain.layers {
        let sizes = format!("bytes:{} bits:{bits} hashes:{probes} hashwidth:64", bits / 8);
        out.bulk(format!("{sizes} capacity:{capacity} size:{items} ratio:{error_rate}").as_bytes());
    }
    Ok(())
}

/// `BF.SCANDUMP`. Iterator 0 requests the header, and is returned at the end. Any other iterator is the next byte
/// offset plus 1.
fn scandump(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let filter = BloomFilter::open(ctx, args[1])?.ok_or(data_errors::BLOOM_NO_KEY)?;
    let iterator = integer(args[2])?;
    let chunk = if iterator == 0 { filter.chain.encode() } else { filter.read_chunk(ctx, iterator as u64 - 1)? };
    out.array(2);
    out.integer(match (iterator, chunk.len()) {
        (0, _) => 1,
        (_, 0) => 0,
        (_, len) => iterator + len as i64,
    });
    out.bulk(&chunk);
    Ok(())
}

fn loadchunk(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    const BAD_HEADER: Failure =
        Failure::Text("ERR received bad data: the first chunk is not a header from BF.SCANDUMP");
    let key = args[1];
    let iterator = integer(args[2])?;
    let chunk = args[3];
    let mut filter = match BloomFilter::open(ctx, key)? {
        None if iterator == 1 => BloomFilter::new(ctx, key, Chain::decode(chunk).ok_or(BAD_HEADER)?)?,
        None => return Err(data_errors::BLOOM_NO_KEY),
        Some(filter) => {
            let at = u64::try_from(iterator.saturating_sub(chunk.len() as i64 + 1)).ok();
            let rest = at.and_then(|at| filter.rest_of_layer(at)).filter(|rest| iterator as u64 - 1 <= rest.end);
            filter.write_chunk(ctx, rest.ok_or(data_errors::BLOOM_CHUNK_MISMATCH)?.start, chunk)?;
            filter
        }
    };
    filter.store(ctx, key)?;
    ctx.notify(key, Class::Module, "bf.loadchunk");
    out.ok();
    Ok(())
}
