//! Decodes a value in any RDB encoding and emits it in pieces, such as list elements or hash fields.

use super::format::types;
use super::input::Input;
use super::packed::{Form, Item, Items};
use super::stream;
use crate::persistence::value::{Kind, Piece, PieceResult};
use aidb_engine::base::Result;

/// A callback that receives a value piece by piece.
pub type Give<'g> = dyn FnMut(Piece<'_>) -> PieceResult + 'g;

/// Maps `encoding`, the type byte that precedes a key, to a value type.
pub(super) fn kind(encoding: u8) -> Option<Kind> {
    Some(match encoding {
        types::STRING => Kind::String,
        types::LIST | types::LIST_ZIPLIST | types::LIST_ZIPLISTS | types::LIST_LISTPACKS => Kind::List,
        types::SET | types::SET_INTSET | types::SET_LISTPACK => Kind::Set,
        types::ZSET_TEXT | types::ZSET | types::ZSET_ZIPLIST | types::ZSET_LISTPACK => Kind::Zset,
        types::HASH
        | types::HASH_ZIPMAP
        | types::HASH_ZIPLIST
        | types::HASH_LISTPACK
        | types::HASH_TIMED_DRAFT
        | types::HASH_LISTPACK_TIMED_DRAFT
        | types::HASH_TIMED
        | types::HASH_LISTPACK_TIMED => Kind::Hash,
        types::STREAM_5 | types::STREAM | types::STREAM_72 | types::STREAM_86 | types::STREAM_88 => Kind::Stream,
        _ => return None,
    })
}

/// Reads a value in the given `encoding`, which must be one that [`kind`] recognizes.
pub(super) fn read(input: &mut Input<'_>, encoding: u8, emit: &mut Give<'_>) -> Result<()> {
    match encoding {
        types::STRING if input.streams_strings => input.string_in_parts(&mut |_, _, part| emit(Piece::Text(part))),
        types::STRING => {
            let offset = input.offset();
            let text = input.string()?;
            input.explain(offset, emit(Piece::Text(&text)))
        }
        types::LIST | types::SET => {
            for _ in 0..input.count()? {
                let offset = input.offset();
                let item = input.string()?;
                input.explain(offset, emit(Piece::Item(&item)))?;
            }
            Ok(())
        }
        types::ZSET_TEXT | types::ZSET => read_zset(input, encoding, emit),
        types::HASH => {
            for _ in 0..input.count()? {
                read_field(input, None, emit)?;
            }
            Ok(())
        }
        types::HASH_TIMED_DRAFT if input.is_valkey => read_valkey_expiring_hash(input, emit),
        types::HASH_TIMED | types::HASH_TIMED_DRAFT => read_expiring_hash(input, encoding, emit),
        types::LIST_ZIPLISTS => {
            for _ in 0..input.count()? {
                read_packed(input, encoding, emit)?;
            }
            Ok(())
        }
        types::LIST_LISTPACKS => read_quicklist(input, emit),
        types::STREAM_5 | types::STREAM | types::STREAM_72 | types::STREAM_86 | types::STREAM_88 => {
            stream::read(input, encoding, emit)
        }
        _ => read_packed(input, encoding, emit),
    }
}

/// Reads a field with the given expiry.
fn read_field(input: &mut Input<'_>, expiry: Option<u64>, emit: &mut Give<'_>) -> Result<()> {
    let offset = input.offset();
    let name = input.string()?;
    let value = input.string()?;
    input.explain(offset, emit(Piece::Field { name: &name, value: &value, expiry }))
}

/// Reads a hash with field expiry. Each expiry is stored as its offset from the earliest one plus 1, and 0 means none.
fn read_expiring_hash(input: &mut Input<'_>, encoding: u8, emit: &mut Give<'_>) -> Result<()> {
    let min_expiry = if encoding == types::HASH_TIMED { Some(input.u64()?) } else { None };
    for _ in 0..input.count()? {
        let offset = input.offset();
        let expiry = match (input.len()?, min_expiry) {
            (0, _) => Some(None),
            (time, None) => Some(Some(time)),
            (delta, Some(min_expiry)) => min_expiry.checked_add(delta - 1).map(Some),
        };
        let expiry = expiry.filter(|expiry| expiry.is_none_or(|time| i64::try_from(time).is_ok()));
        read_field(input, expiry.ok_or_else(|| input.wrong(offset, "invalid field expiry time"))?, emit)?;
    }
    Ok(())
}

/// Reads a hash with field expiry in Valkey's encoding, where each field is followed by its expiry or -1.
fn read_valkey_expiring_hash(input: &mut Input<'_>, emit: &mut Give<'_>) -> Result<()> {
    for _ in 0..input.count()? {
        let offset = input.offset();
        let name = input.string()?;
        let value = input.string()?;
        let expiry = match input.u64()? as i64 {
            -1 => None,
            time => Some(u64::try_from(time).map_err(|_| input.wrong(offset, "invalid field expiry time"))?),
        };
        input.explain(offset, emit(Piece::Field { name: &name, value: &value, expiry }))?;
    }
    Ok(())
}

/// Reads a sorted set member by member. Scores are either binary doubles or length-prefixed text.
fn read_zset(input: &mut Input<'_>, encoding: u8, emit: &mut Give<'_>) -> Result<()> {
    for _ in 0..input.count()? {
        let member = input.string()?;
        let offset = input.offset();
        let score = if encoding == types::ZSET {
            f64::from_bits(input.u64()?)
        } else {
            match input.byte()? {
                253 => f64::NAN,
                254 => f64::INFINITY,
                255 => f64::NEG_INFINITY,
                len => parse_score(&input.bytes(u64::from(len))?),
            }
        };
        if score.is_nan() {
            return Err(input.wrong(offset, "a score is not a number"));
        }
        input.explain(offset, emit(Piece::Scored(score, &member)))?;
    }
    Ok(())
}

fn parse_score(text: &[u8]) -> f64 {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(f64::NAN)
}

/// Reads a list of listpacks. Long elements are stored separately.
fn read_quicklist(input: &mut Input<'_>, emit: &mut Give<'_>) -> Result<()> {
    const PLAIN: u64 = 1;
    const PACKED: u64 = 2;
    for _ in 0..input.count()? {
        let offset = input.offset();
        match input.len()? {
            PLAIN => {
                let item = input.string()?;
                input.explain(offset, emit(Piece::Item(&item)))?;
            }
            PACKED => read_packed(input, types::LIST_LISTPACKS, emit)?,
            other => return Err(input.wrong(offset, format_args!("unknown list node encoding {other}"))),
        }
    }
    Ok(())
}

/// Reads a collection or list node that is packed into a single string.
fn read_packed(input: &mut Input<'_>, encoding: u8, emit: &mut Give<'_>) -> Result<()> {
    let min_expiry = if encoding == types::HASH_LISTPACK_TIMED { Some(input.u64()?) } else { None };
    let offset = input.offset();
    let bytes = input.string()?;
    let packing = match encoding {
        types::HASH_ZIPMAP => Form::Zipmap,
        types::SET_INTSET => Form::Intset,
        types::LIST_ZIPLIST | types::LIST_ZIPLISTS | types::ZSET_ZIPLIST | types::HASH_ZIPLIST => Form::Ziplist,
        _ => Form::Listpack,
    };
    let items = Items::new(packing, &bytes);
    let mut items = items.ok_or_else(|| input.wrong(offset, "packed collection length mismatch"))?;
    let has_expiry = min_expiry.is_some() || encoding == types::HASH_LISTPACK_TIMED_DRAFT;
    let kind = kind(encoding);
    let wrong = |what| input.wrong(offset, what);

    while let Some(item) = items.next().map_err(wrong)? {
        let mut next_item = || {
            items.next().map_err(wrong)?.ok_or_else(|| input.wrong(offset, "a packed collection ends within a pair"))
        };
        let item = item.text();
        let result = match kind {
            Some(Kind::Zset) => {
                let score = match next_item()? {
                    Item::Number(number) => number as f64,
                    Item::Text(text) => parse_score(text),
                };
                if score.is_nan() {
                    return Err(input.wrong(offset, "a score is not a number"));
                }
                emit(Piece::Scored(score, &item))
            }
            Some(Kind::Hash) => {
                let value = next_item()?.text();
                let time = if has_expiry { next_item()?.number() } else { Some(0) };
                let time = time.and_then(|time| u64::try_from(time).ok());
                let time = time.ok_or_else(|| input.wrong(offset, "invalid field expiry time"))?;
                emit(Piece::Field { name: &item, value: &value, expiry: (time != 0).then_some(time) })
            }
            _ => emit(Piece::Item(&item)),
        };
        input.explain(offset, result)?;
    }
    Ok(())
}
