//! Hashes, modelled as maps with per-field expiry times.
//!
//! A hash whose last field has expired exists until a command reads it or active expiry removes it.

use super::model::{Call, Code, Db, ERR, Outcome, Value, collection, number, sample};
use super::reply::Reply;
use crate::check::text::Text;
use std::collections::BTreeMap;
use std::fmt;

/// Fields by name.
pub type Hash = BTreeMap<Vec<u8>, Field>;

/// A hash field.
#[derive(Clone, PartialEq)]
pub struct Field {
    /// The field value.
    pub value: Vec<u8>,
    /// The expiry time in milliseconds, if any.
    pub expiry: Option<u64>,
}

impl fmt::Debug for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Field { value, expiry } = self;
        f.debug_struct("Field").field("value", &Text(value)).field("expiry", expiry).finish()
    }
}

collection!(Hash);

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    let handler: fn(&mut Hash, Call<'_>) -> Outcome = match name {
        "hset" => set,
        "hmset" => |hash, call| set(hash, call).map(|_| Reply::ok()),
        "hgetdel" => |hash, call| {
            let removed = call.args[4..].iter().map(|name| Reply::maybe(hash.remove(name).map(|field| field.value)));
            Ok(Reply::Array(removed.collect()))
        },
        "hsetnx" => |hash, call| if hash.contains_key(&call.args[2]) { Ok(Reply::Integer(0)) } else { set(hash, call) },
        "hdel" => {
            |hash, call| Ok(Reply::count(call.args[2..].iter().filter(|field| hash.remove(*field).is_some()).count()))
        }
        "hget" => |hash, call| Ok(get(hash, &call.args[2])),
        "hmget" => |hash, call| Ok(Reply::Array(call.args[2..].iter().map(|field| get(hash, field)).collect())),
        "hexists" => |hash, call| Ok(Reply::Integer(hash.contains_key(&call.args[2]).into())),
        "hlen" => |hash, _| Ok(Reply::count(hash.len())),
        "hstrlen" => |hash, call| Ok(Reply::count(hash.get(&call.args[2]).map_or(0, |field| field.value.len()))),
        "hkeys" => |hash, _| Ok(Reply::bulks(hash.keys()).in_any_order()),
        "hvals" => |hash, _| Ok(Reply::bulks(hash.values().map(|field| &field.value)).in_any_order()),
        "hgetall" => hgetall,
        "hrandfield" => |hash, call| sample(hash.len(), call),
        "hincrby" => |hash, call| {
            let old = hash.get(&call.args[2]);
            let new = old.map_or(Ok(0), |old| number(&old.value))?.checked_add(call.number(3)?).ok_or(ERR)?;
            let field = Field { value: new.to_string().into_bytes(), expiry: old.and_then(|old| old.expiry) };
            hash.insert(call.args[2].clone(), field);
            Ok(Reply::Integer(new))
        },
        "hpexpire" => expire,
        "hpersist" => |hash, call| {
            map_fields(call, 2, |name| {
                let Some(field) = hash.get_mut(name) else { return -2 };
                if field.expiry.take().is_some() { 1 } else { -1 }
            })
        },
        "httl" | "hpttl" | "hexpiretime" | "hpexpiretime" => |hash, call| {
            let base = if call.word(0).ends_with("ttl") { call.now_ms } else { 0 };
            let unit_ms = if call.word(0).starts_with("hp") { 1 } else { 1000 };
            let to_reply = |field: &Field| field.expiry.map_or(-1, |expiry| (expiry - base).div_ceil(unit_ms) as i64);
            map_fields(call, 2, |name| hash.get(name).map_or(-2, to_reply))
        },
        _ => return None,
    };
    Some(db.collection(&call.args[1], |hash: &mut Hash| handler(hash, call)))
}

fn get(hash: &Hash, name: &[u8]) -> Reply {
    Reply::maybe(hash.get(name).map(|field| &field.value))
}

/// Sets the field-value pairs that follow the key, and replies with the number of new fields.
fn set(hash: &mut Hash, call: Call<'_>) -> Outcome {
    let before = hash.len();
    let field = |value: &Vec<u8>| Field { value: value.clone(), expiry: None };
    hash.extend(call.args[2..].chunks(2).map(|pair| (pair[0].clone(), field(&pair[1]))));
    Ok(Reply::count(hash.len() - before))
}

/// `HGETALL key`. The order is unspecified, so the server's reply is adopted if it contains the right pairs.
fn hgetall(hash: &mut Hash, call: Call<'_>) -> Outcome {
    let given = call.given.elements();
    let pairs = given.chunks(2).filter_map(|pair| Some((pair[0].bytes()?, pair.get(1)?.bytes()?)));
    let expected = hash.iter().map(|(name, field)| (&name[..], &field.value[..]));
    if given.len() == 2 * hash.len() && pairs.collect::<BTreeMap<_, _>>() == expected.clone().collect() {
        return Ok(call.given.clone());
    }
    Ok(Reply::bulks(expected.flat_map(|(name, value)| [name, value])))
}

/// Replies with a number for each field after `FIELDS numfields`, which starts at argument `at`.
fn map_fields(call: Call<'_>, at: usize, handler: impl FnMut(&Vec<u8>) -> i64) -> Outcome {
    Ok(Reply::Array(call.args[at + 2..].iter().map(handler).map(Reply::Integer).collect()))
}

/// `HPEXPIRE key milliseconds [NX|XX|GT|LT] FIELDS numfields (field)+`.
fn expire(hash: &mut Hash, call: Call<'_>) -> Result<Reply, Code> {
    let at = call.now_ms + call.number(2)? as u64;
    let condition = call.word(3);
    map_fields(call, if condition == "fields" { 3 } else { 4 }, |name| {
        let Some(field) = hash.get_mut(name) else { return -2 };
        let applies = match condition.as_str() {
            "nx" => field.expiry.is_none(),
            "xx" => field.expiry.is_some(),
            "gt" => field.expiry.is_some_and(|old| at > old),
            "lt" => field.expiry.is_none_or(|old| at < old),
            _ => true,
        };
        if !applies {
            return 0;
        }

        field.expiry = Some(at);
        if at > call.now_ms {
            return 1;
        }
        hash.remove(name);
        2
    })
}
