//! Bits of strings in the model: in order, the highest bit of each byte first.

use super::model::{Call, Code, Db, ERR, Outcome};
use super::reply::Reply;

fn bits(bytes: &[u8]) -> Vec<bool> {
    bytes.iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1 == 1)).collect()
}

fn bytes(bits: &[bool]) -> Vec<u8> {
    bits.chunks(8).map(|byte| byte.iter().fold(0, |byte, bit| byte << 1 | u8::from(*bit))).collect()
}

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    Some(match name {
        "setbit" => set(db, call),
        "getbit" => db.string(&call.args[1]).and_then(|value| {
            let at = call.number(2)? as usize;
            let value = value.map(|value| bits(value)).unwrap_or_default();
            Ok(Reply::Integer(value.get(at).copied().unwrap_or(false).into()))
        }),
        "bitcount" => within(db, call, 2).map(|found| {
            let backward = call.args.len() > 3
                && matches!((call.number(2), call.number(3)), (Ok(start), Ok(end)) if end < start && start < 0);
            Reply::count(if backward { 0 } else { found.iter().filter(|(_, bit)| *bit).count() })
        }),
        "bitpos" => position(db, call),
        "bitop" => combine(db, call),
        _ => return None,
    })
}

/// `SETBIT key offset value`.
fn set(db: &mut Db, call: Call<'_>) -> Outcome {
    let at = call.number(2)? as usize;
    let new = call.number(3)? == 1;
    let mut all = db.string(&call.args[1])?.map(|value| bits(value)).unwrap_or_default();
    all.resize(all.len().max((at / 8 + 1) * 8), false);
    let old = std::mem::replace(&mut all[at], new);
    db.change(&call.args[1], bytes(&all));
    Ok(Reply::Integer(old.into()))
}

/// Returns the bits in the range that the arguments from `at` on specify, each with its position: `[start [end [BYTE|BIT]]]`.
fn within(db: &Db, call: Call<'_>, at: usize) -> Result<Vec<(usize, bool)>, Code> {
    let all = db.string(&call.args[1])?.map(|value| bits(value)).unwrap_or_default();
    let unit = if call.word(at + 2) == "bit" { 1 } else { 8 };
    let positions = (all.len() / unit) as i64;
    let position = |at: usize, absent: i64| {
        let position = if at < call.args.len() { call.number(at)? } else { absent };
        // A position before the beginning means the first one.
        Ok::<_, Code>(if position < 0 { (position + positions).max(0) } else { position })
    };
    let range = position(at, 0)?..=position(at + 1, -1)?;
    Ok(all.into_iter().enumerate().filter(|(bit, _)| range.contains(&((bit / unit) as i64))).collect())
}

/// `BITPOS key bit [start [end [BYTE|BIT]]]`.
fn position(db: &Db, call: Call<'_>) -> Outcome {
    let wanted = call.number(2)? == 1;
    if db.string(&call.args[1])?.is_none() {
        return Ok(Reply::Integer(if wanted { -1 } else { 0 }));
    }
    let range = within(db, call, 3)?;
    let found = range.iter().find(|(_, bit)| *bit == wanted).map(|(at, _)| *at);
    // A search for a zero continues past the end, unless the command specified the end.
    let passes_end = !wanted && call.args.len() < 5;
    let behind = if passes_end { range.last().map(|(at, _)| at + 1) } else { None };
    Ok(found.or(behind).map_or(Reply::Integer(-1), Reply::count))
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
