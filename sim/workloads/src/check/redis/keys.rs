//! Generic key, expiry and database commands in the model.

use super::model::{Call, Db, ERR, Model, Outcome, Value};
use super::reply::Reply;

pub(super) fn run(model: &mut Model, at: usize, name: &str, call: Call<'_>) -> Option<Outcome> {
    let args = call.args;
    let db = &mut model[at];
    Some(match name {
        "del" | "unlink" => Ok(Reply::count(args[1..].iter().filter(|key| db.keys.remove(*key).is_some()).count())),
        "exists" => Ok(Reply::count(args[1..].iter().filter(|key| db.keys.contains_key(*key)).count())),
        "type" => Ok(Reply::Simple(db.keys.get(&args[1]).map_or("none", |entry| type_name(&entry.value)).into())),
        "pexpire" => expire(db, call),
        "persist" => {
            let expiry = db.entry_mut(&args[1]).and_then(|entry| entry.expiry.take());
            Ok(Reply::Integer(expiry.is_some().into()))
        }
        "ttl" => Ok(Reply::Integer(expiry_time(db, &args[1]).map_or_else(|code| code, |at| seconds(at - call.now_ms)))),
        "expiretime" => Ok(Reply::Integer(expiry_time(db, &args[1]).map_or_else(|code| code, seconds))),
        "pttl" => {
            Ok(Reply::Integer(expiry_time(db, &args[1]).map_or_else(|code| code, |at| (at - call.now_ms) as i64)))
        }
        "pexpiretime" => Ok(Reply::Integer(expiry_time(db, &args[1]).map_or_else(|code| code, |at| at as i64))),
        "rename" | "renamenx" => rename(db, name == "renamenx", call),
        "copy" => copy(model, at, call),
        "move" => move_to(model, at, call),
        "keys" => Ok(Reply::bulks(db.keys.keys()).in_any_order()),
        "flushdb" => {
            *db = Db::default();
            Ok(Reply::ok())
        }
        "flushall" => {
            for db in model.iter_mut() {
                *db = Db::default();
            }
            Ok(Reply::ok())
        }
        "swapdb" => call.number(1).and_then(|a| Ok((a, call.number(2)?))).map(|(a, b)| {
            model.swap(a as usize, b as usize);
            Reply::ok()
        }),
        _ => return None,
    })
}

/// Returns the type name that `TYPE` reports.
fn type_name(value: &Value) -> &'static str {
    match value {
        Value::String(_) | Value::Sketch(_) => "string",
        Value::List(_) => "list",
        Value::Hash(_) => "hash",
        Value::Set(_) => "set",
        Value::Zset(_) => "zset",
        Value::Stream(_) => "stream",
    }
}

/// Returns a key's expiry time. The error is the integer reply: -2 for a missing key, or -1 for a key without a TTL.
fn expiry_time(db: &Db, key: &[u8]) -> Result<u64, i64> {
    db.keys.get(key).ok_or(-2).and_then(|entry| entry.expiry.ok_or(-1))
}

/// Rounds milliseconds to the nearest second.
fn seconds(ms: u64) -> i64 {
    ((ms + 500) / 1000) as i64
}

/// `PEXPIRE key milliseconds [NX|XX|GT|LT]`.
fn expire(db: &mut Db, call: Call<'_>) -> Outcome {
    let at = call.now_ms as i64 + call.number(2)?;
    let Some(entry) = db.entry_mut(&call.args[1]) else { return Ok(Reply::Integer(0)) };
    let current = entry.expiry.map(|expiry| expiry as i64);
    let applies = match call.word(3).as_str() {
        "nx" => current.is_none(),
        "xx" => current.is_some(),
        "gt" => current.is_some_and(|current| at > current),
        "lt" => current.is_none_or(|current| at < current),
        _ => true,
    };

    if applies && at <= call.now_ms as i64 {
        db.keys.remove(&call.args[1]);
    } else if applies {
        entry.expiry = Some(at as u64);
    }
    Ok(Reply::Integer(applies.into()))
}

fn rename(db: &mut Db, only_absent: bool, call: Call<'_>) -> Outcome {
    let from = &call.args[1];
    let to = &call.args[2];
    let entry = db.keys.get(from).cloned().ok_or(ERR)?;
    if only_absent && db.keys.contains_key(to) {
        return Ok(Reply::Integer(0));
    }
    db.keys.remove(from);
    db.keys.insert(to.clone(), entry);
    Ok(if only_absent { Reply::Integer(1) } else { Reply::ok() })
}

/// `COPY source destination DB number [REPLACE]`.
fn copy(model: &mut Model, at: usize, call: Call<'_>) -> Outcome {
    let from = &call.args[1];
    let to = &call.args[2];
    let to_db = call.number(4)? as usize;
    if from == to && at == to_db {
        return Err(ERR);
    }

    let Some(entry) = model[at].keys.get(from).cloned() else { return Ok(Reply::Integer(0)) };
    let replace = call.word(5) == "replace";
    if !replace && model[to_db].keys.contains_key(to) {
        return Ok(Reply::Integer(0));
    }
    model[to_db].keys.insert(to.clone(), entry);
    Ok(Reply::Integer(1))
}

fn move_to(model: &mut Model, at: usize, call: Call<'_>) -> Outcome {
    let key = &call.args[1];
    let to_db = call.number(2)? as usize;
    if at == to_db {
        return Err(ERR);
    }
    if model[to_db].keys.contains_key(key) {
        return Ok(Reply::Integer(0));
    }
    let moved = model[at].keys.remove(key).map(|entry| model[to_db].keys.insert(key.clone(), entry));
    Ok(Reply::Integer(moved.is_some().into()))
}
