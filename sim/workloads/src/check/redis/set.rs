//! Sets, modelled as ordered sets. For commands with random results, the model adopts the server's reply if it is
//! valid.

use super::model::{Call, Code, Db, Outcome, Value, collection, sample};
use super::reply::Reply;
use std::collections::BTreeSet;

type Set = BTreeSet<Vec<u8>>;

collection!(Set);

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    let handler: fn(&mut Set, Call<'_>) -> Outcome = match name {
        "sadd" => |set, call| Ok(Reply::count(call.args[2..].iter().filter(|new| set.insert(new.to_vec())).count())),
        "srem" => |set, call| Ok(Reply::count(call.args[2..].iter().filter(|old| set.remove(*old)).count())),
        "smembers" => |set, _| Ok(Reply::bulks(set.iter()).in_any_order()),
        "scard" => |set, _| Ok(Reply::count(set.len())),
        "sismember" => |set, call| Ok(Reply::Integer(set.contains(&call.args[2]).into())),
        "smismember" => |set, call| {
            Ok(Reply::Array(call.args[2..].iter().map(|one| Reply::Integer(set.contains(one).into())).collect()))
        },
        "srandmember" => pick,
        "spop" => |set, call| {
            let picked = pick(set, call)?;
            let members = if call.args.len() > 2 { picked.elements() } else { std::slice::from_ref(&picked) };
            for member in members.iter().filter_map(Reply::bytes) {
                set.remove(member);
            }
            Ok(picked)
        },
        "smove" => return Some(smove(db, call)),
        "sinter" | "sunion" | "sdiff" => {
            return Some(combine(db, name, &call.args[1..]).map(|set| Reply::bulks(set).in_any_order()));
        }
        "sintercard" => return Some(count_common(db, call)),
        "sinterstore" | "sunionstore" | "sdiffstore" => return Some(store(db, name, call)),
        _ => return None,
    };
    Some(db.collection(&call.args[1], |set: &mut Set| handler(set, call)))
}

/// `SRANDMEMBER key [count]`. Adopts the server's choice if it is valid.
fn pick(set: &mut Set, call: Call<'_>) -> Outcome {
    if call.args.len() < 3 {
        let picked = call.given.bytes().filter(|member| set.contains(*member));
        return Ok(Reply::maybe(picked.or(set.first().map(Vec::as_slice))));
    }
    if call.number(2)? < 0 {
        return sample(set.len(), call);
    }

    let count = set.len().min(call.number(2)? as usize);
    let picked: Set = call.given.elements().iter().filter_map(Reply::bytes).map(<[u8]>::to_vec).collect();
    if picked.len() == count && call.given.elements().len() == count && picked.is_subset(set) {
        return Ok(Reply::Array(call.given.elements().to_vec()));
    }
    Ok(Reply::bulks(set.iter().take(count)))
}

/// `SMOVE source destination member`.
fn smove(db: &mut Db, call: Call<'_>) -> Outcome {
    let from = &call.args[1];
    let to = &call.args[2];
    let member = &call.args[3];
    if !db.keys.contains_key(from) {
        return Ok(Reply::Integer(0));
    }

    let is_member = db.collection(from, |set: &mut Set| Ok(set.contains(member)))?;
    db.collection(to, |_: &mut Set| Ok(()))?;
    if is_member && from != to {
        db.collection(from, |set: &mut Set| Ok(set.remove(member)))?;
        db.collection(to, |set: &mut Set| Ok(set.insert(member.clone())))?;
    }
    Ok(Reply::Integer(is_member.into()))
}

fn combine(db: &mut Db, name: &str, keys: &[Vec<u8>]) -> Result<Set, Code> {
    let sets: Result<Vec<Set>, Code> =
        keys.iter().map(|key| db.collection(key, |set: &mut Set| Ok(set.clone()))).collect();
    let all = sets?.into_iter().reduce(|all, set| match &name[..4] {
        "sint" => all.intersection(&set).cloned().collect(),
        "suni" => all.union(&set).cloned().collect(),
        _ => all.difference(&set).cloned().collect(),
    });
    Ok(all.unwrap_or_default())
}

/// `SINTERCARD numkeys (key)+ [LIMIT limit]`.
fn count_common(db: &mut Db, call: Call<'_>) -> Outcome {
    let (keys, options) = call.counted_keys(1)?;
    let limit = call.option("limit", options)?.filter(|limit| *limit > 0).map_or(usize::MAX, |limit| limit as usize);
    Ok(Reply::count(combine(db, "sinter", keys)?.len().min(limit)))
}

/// `SINTERSTORE destination (key)+`, `SUNIONSTORE` and `SDIFFSTORE`.
fn store(db: &mut Db, name: &str, call: Call<'_>) -> Outcome {
    let set = combine(db, name, &call.args[2..])?;
    let count = set.len();
    db.keys.remove(&call.args[1]);
    if count > 0 {
        db.insert(&call.args[1], Value::Set(set), None);
    }
    Ok(Reply::count(count))
}
