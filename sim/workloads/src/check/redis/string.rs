//! Strings, modelled as byte vectors.

use super::model::{Call, Code, Db, ERR, Outcome, Value, WRONG_TYPE, number};
use super::reply::Reply;

impl Db {
    pub(super) fn string(&self, key: &[u8]) -> Result<Option<&Vec<u8>>, Code> {
        match self.keys.get(key).map(|entry| &entry.value) {
            None => Ok(None),
            Some(Value::String(bytes)) => Ok(Some(bytes)),
            Some(_) => Err(WRONG_TYPE),
        }
    }

    fn set(&mut self, key: &[u8], value: Vec<u8>, expiry: Option<u64>) {
        self.insert(key, Value::String(value), expiry);
    }

    fn expiry(&self, key: &[u8]) -> Option<u64> {
        self.keys.get(key).and_then(|entry| entry.expiry)
    }

    /// Replaces a string and keeps its expiry time.
    pub(super) fn change(&mut self, key: &[u8], value: Vec<u8>) {
        self.set(key, value, self.expiry(key));
    }
}

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    let args = call.args;
    Some(match name {
        "get" => db.string(&args[1]).map(Reply::maybe),
        "set" => set(db, call),
        "getex" => getex(db, call),
        "getset" => getset(db, call),
        "getdel" => getdel(db, call),
        "append" => db.string(&args[1]).map(|old| [old.map_or(&[][..], |old| old), &args[2]].concat()).map(|new| {
            let length = new.len();
            db.change(&args[1], new);
            Reply::count(length)
        }),
        "strlen" => db.string(&args[1]).map(|old| Reply::count(old.map_or(0, Vec::len))),
        "incrby" => call.number(2).and_then(|delta| add(db, &args[1], delta)),
        "decrby" => call.number(2).and_then(|delta| add(db, &args[1], -delta)),
        "incr" => add(db, &args[1], 1),
        "decr" => add(db, &args[1], -1),
        "getrange" => getrange(db, call),
        "setrange" => setrange(db, call),
        "mget" => Ok(Reply::Array(args[1..].iter().map(|key| Reply::maybe(db.string(key).ok().flatten())).collect())),
        "mset" => {
            for pair in args[1..].chunks(2) {
                db.set(&pair[0], pair[1].clone(), None);
            }
            Ok(Reply::ok())
        }
        "msetnx" => {
            let all_absent = args[1..].chunks(2).all(|pair| !db.keys.contains_key(&pair[0]));
            if all_absent {
                for pair in args[1..].chunks(2) {
                    db.set(&pair[0], pair[1].clone(), None);
                }
            }
            Ok(Reply::Integer(all_absent.into()))
        }
        _ => return None,
    })
}

/// `SET key value [NX|XX] [GET] [PX milliseconds|KEEPTTL]`.
fn set(db: &mut Db, call: Call<'_>) -> Outcome {
    let key = &call.args[1];
    let value = &call.args[2];
    let options: Vec<String> = (3..call.args.len()).map(|at| call.word(at)).collect();
    let has = |name: &str| options.iter().any(|option| option == name);
    let expiry = match options.iter().position(|option| option == "px") {
        Some(at) => Some(call.now_ms + call.number(at + 4)? as u64),
        None if has("keepttl") => db.expiry(key),
        None => None,
    };
    let old = if has("get") { Some(Reply::maybe(db.string(key)?)) } else { None };
    let exists = db.keys.contains_key(key);
    if exists && has("nx") || !exists && has("xx") {
        return Ok(old.unwrap_or(Reply::Null));
    }
    db.set(key, value.clone(), expiry);
    Ok(old.unwrap_or_else(Reply::ok))
}

fn add(db: &mut Db, key: &[u8], delta: i64) -> Outcome {
    let old = db.string(key)?.map_or(Ok(0), |old| number(old))?;
    let new = old.checked_add(delta).ok_or(ERR)?;
    db.change(key, new.to_string().into_bytes());
    Ok(Reply::Integer(new))
}

/// `GETEX key [PX milliseconds | PERSIST]`.
fn getex(db: &mut Db, call: Call<'_>) -> Outcome {
    let old = Reply::maybe(db.string(&call.args[1])?);
    let has_option = call.args.len() > 2;
    if has_option && let Some(entry) = db.entry_mut(&call.args[1]) {
        let ttl_ms = call.args.get(3).and_then(|ms| number(ms).ok());
        entry.expiry = ttl_ms.map(|ms| call.now_ms + ms as u64);
    }
    Ok(old)
}

fn getset(db: &mut Db, call: Call<'_>) -> Outcome {
    let old = Reply::maybe(db.string(&call.args[1])?);
    db.set(&call.args[1], call.args[2].clone(), None);
    Ok(old)
}

fn getdel(db: &mut Db, call: Call<'_>) -> Outcome {
    let old = Reply::maybe(db.string(&call.args[1])?);
    db.keys.remove(&call.args[1]);
    Ok(old)
}

fn getrange(db: &Db, call: Call<'_>) -> Outcome {
    let start = call.number(2)?;
    let end = call.number(3)?;
    let value = db.string(&call.args[1])?.cloned().unwrap_or_default();
    let from_end = |at: i64| if at < 0 { at + value.len() as i64 } else { at };
    let inside = |at: &usize| (from_end(start)..=from_end(end)).contains(&(*at as i64));
    // An end index before the start of the string is clamped to the first byte, unless the range is reversed.
    let clamps_to_first = from_end(end) < 0 && from_end(start) <= 0 && !(start < 0 && end < 0 && start > end);
    let part: Vec<u8> =
        (0..value.len()).filter(|at| inside(at) || clamps_to_first && *at == 0).map(|at| value[at]).collect();
    Ok(Reply::Bulk(part))
}

fn setrange(db: &mut Db, call: Call<'_>) -> Outcome {
    let key = &call.args[1];
    let part = &call.args[3];
    let start = usize::try_from(call.number(2)?).map_err(|_| ERR)?;
    let mut value = db.string(key)?.cloned().unwrap_or_default();
    if !part.is_empty() {
        value.resize(value.len().max(start + part.len()), 0);
        value[start..start + part.len()].copy_from_slice(part);
        db.change(key, value.clone());
    }
    Ok(Reply::count(value.len()))
}
