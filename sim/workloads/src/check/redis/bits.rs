//! Bitmap commands in the model. Bits are numbered from the most significant bit of each byte.

use super::model::{Call, Code, Db, ERR, Outcome};
use super::reply::Reply;
use std::ops::Range;

/// Returns the bit at index `at`. Bits past the end read as 0.
pub(super) fn bit(bytes: &[u8], at: usize) -> bool {
    bytes.get(at / 8).is_some_and(|byte| byte & 0x80 >> (at % 8) != 0)
}

/// Sets a bit, extending the string if necessary.
pub(super) fn set_bit(bytes: &mut Vec<u8>, at: usize, is_set: bool) {
    bytes.resize(bytes.len().max(at / 8 + 1), 0);
    if bit(bytes, at) != is_set {
        bytes[at / 8] ^= 0x80 >> (at % 8);
    }
}

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    Some(match name {
        "setbit" => set(db, call),
        "getbit" => get(db, call),
        "bitcount" => count(db, call),
        "bitpos" => position(db, call),
        "bitop" => combine(db, call),
        _ => return None,
    })
}

/// `GETBIT key offset`.
fn get(db: &Db, call: Call<'_>) -> Outcome {
    let at = call.number(2)? as usize;
    let is_set = db.string(&call.args[1])?.is_some_and(|bytes| bit(bytes, at));
    Ok(Reply::Integer(is_set.into()))
}

/// `SETBIT key offset value`.
fn set(db: &mut Db, call: Call<'_>) -> Outcome {
    let old = get(db, call)?;
    let mut bytes = db.string(&call.args[1])?.cloned().unwrap_or_default();
    set_bit(&mut bytes, call.number(2)? as usize, call.number(3)? == 1);
    db.change(&call.args[1], bytes);
    Ok(old)
}

/// Parses `[start [end [BYTE|BIT]]]`, starting at argument `at`, into a bit range.
fn parse_bit_range(bytes: &[u8], call: Call<'_>, at: usize) -> Result<Range<usize>, Code> {
    let unit = if call.word(at + 2) == "bit" { 1 } else { 8 };
    let positions = (bytes.len() * 8 / unit) as i64;
    let position = |at: usize, if_omitted: i64| {
        let position = if at < call.args.len() { call.number(at)? } else { if_omitted };
        // Negative positions count from the end and are clamped to the start.
        Ok::<_, Code>(if position < 0 { (position + positions).max(0) } else { position })
    };

    let start = position(at, 0)? as usize;
    let end = (position(at + 1, -1)? + 1).min(positions) as usize;
    Ok(start * unit..end * unit)
}

/// `BITCOUNT key [start end [BYTE|BIT]]`.
fn count(db: &Db, call: Call<'_>) -> Outcome {
    let Some(bytes) = db.string(&call.args[1])? else { return Ok(Reply::Integer(0)) };
    if call.args.len() > 3 && call.number(3)? < call.number(2)? && call.number(2)? < 0 {
        return Ok(Reply::Integer(0));
    }
    Ok(Reply::count(parse_bit_range(bytes, call, 2)?.filter(|at| bit(bytes, *at)).count()))
}

/// `BITPOS key bit [start [end [BYTE|BIT]]]`.
fn position(db: &Db, call: Call<'_>) -> Outcome {
    let wanted = call.number(2)? == 1;
    let Some(bytes) = db.string(&call.args[1])? else { return Ok(Reply::Integer(if wanted { -1 } else { 0 })) };
    let range = parse_bit_range(bytes, call, 3)?;
    let found = range.clone().find(|at| bit(bytes, *at) == wanted);

    // A search for a zero continues past the end, unless the command specified the end.
    let passes_end = !wanted && call.args.len() < 5 && !range.is_empty();
    Ok(found.or(passes_end.then_some(range.end)).map_or(Reply::Integer(-1), Reply::count))
}

/// `BITOP AND|OR|XOR|NOT destination (key)+`.
fn combine(db: &mut Db, call: Call<'_>) -> Outcome {
    let sources: Result<Vec<Vec<u8>>, Code> =
        call.args[3..].iter().map(|key| Ok(db.string(key)?.cloned().unwrap_or_default())).collect();
    let mut sources = sources?;
    let length = sources.iter().map(Vec::len).max().ok_or(ERR)?;
    for source in &mut sources {
        source.resize(length, 0);
    }

    let operation = call.word(1);
    let combined = sources.into_iter().reduce(|all, next| {
        let pairs = all.into_iter().zip(next);
        match operation.as_str() {
            "and" => pairs.map(|(a, b)| a & b).collect(),
            "or" => pairs.map(|(a, b)| a | b).collect(),
            _ => pairs.map(|(a, b)| a ^ b).collect(),
        }
    });
    let combined: Vec<u8> =
        combined.ok_or(ERR)?.into_iter().map(|byte| if operation == "not" { !byte } else { byte }).collect();
    if length == 0 {
        db.keys.remove(&call.args[2]);
    } else {
        db.insert(&call.args[2], super::model::Value::String(combined), None);
    }
    Ok(Reply::count(length))
}
