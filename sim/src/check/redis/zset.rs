//! Sorted sets in the model: one map from member to score each, sorted on demand.

use super::model::{Call, Code, Db, ERR, Outcome, Value, collection};
use super::reply::Reply;
use std::collections::BTreeMap;

pub(super) type Zset = BTreeMap<Vec<u8>, f64>;

collection!(Zset);

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    if ["bzpopmin", "bzpopmax"].contains(&name) {
        return Some(first(db, name == "bzpopmax", call));
    }
    let work: fn(&mut Zset, Call<'_>) -> Outcome = match name {
        "zadd" => add,
        "zincrby" => |zset, call| {
            let new = zset.get(&call.args[3]).unwrap_or(&0.0) + score(&call.args[2])?;
            zset.insert(call.args[3].clone(), new);
            Ok(told(new))
        },
        "zrem" => {
            |zset, call| Ok(Reply::count(call.args[2..].iter().filter(|old| zset.remove(*old).is_some()).count()))
        }
        "zpopmin" => |zset, call| pops(zset, false, call),
        "zpopmax" => |zset, call| pops(zset, true, call),
        "zcard" => |zset, _| Ok(Reply::count(zset.len())),
        "zscore" => |zset, call| Ok(zset.get(&call.args[2]).map_or(Reply::Null, |score| told(*score))),
        "zcount" => |zset, call| {
            let inside = within(call)?;
            Ok(Reply::count(zset.values().filter(|score| inside(**score)).count()))
        },
        "zrank" => |zset, call| Ok(rank(&sorted(zset), &call.args[2])),
        "zrevrank" => |zset, call| Ok(rank(&reversed(zset), &call.args[2])),
        "zrange" => |zset, call| by_rank(&sorted(zset), call),
        "zrevrange" => |zset, call| by_rank(&reversed(zset), call),
        "zrangebyscore" => |zset, call| {
            let inside = within(call)?;
            let found: Vec<_> = sorted(zset).into_iter().filter(|(_, score)| inside(*score)).collect();
            Ok(tell(&found, call))
        },
        _ => return None,
    };
    Some(db.collection(&call.args[1], |zset: &mut Zset| work(zset, call)))
}

fn score(bytes: &[u8]) -> Result<f64, Code> {
    std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok()).ok_or(ERR)
}

fn told(score: f64) -> Reply {
    Reply::Bulk(score.to_string().into_bytes())
}

/// `ZADD key [NX|XX] [GT|LT] [CH] (score member)+`.
fn add(zset: &mut Zset, call: Call<'_>) -> Outcome {
    let options: Vec<String> =
        (2..).map(|at| call.word(at)).take_while(|word| word.starts_with(char::is_alphabetic)).collect();
    let has = |name: &str| options.iter().any(|option| option == name);
    let mut added = 0;
    let mut changed = 0;
    for pair in call.args[2 + options.len()..].chunks(2) {
        let new = score(&pair[0])?;
        match zset.get(&pair[1]).copied() {
            None if has("xx") => {}
            None => {
                zset.insert(pair[1].clone(), new);
                added += 1;
            }
            Some(old) if has("nx") || has("gt") && new <= old || has("lt") && new >= old || new == old => {}
            Some(_) => {
                zset.insert(pair[1].clone(), new);
                changed += 1;
            }
        }
    }
    Ok(Reply::Integer(if has("ch") { added + changed } else { added }))
}

fn sorted(zset: &Zset) -> Vec<(Vec<u8>, f64)> {
    let mut all: Vec<(Vec<u8>, f64)> = zset.iter().map(|(member, score)| (member.clone(), *score)).collect();
    all.sort_by(|(a, x), (b, y)| x.total_cmp(y).then_with(|| a.cmp(b)));
    all
}

fn reversed(zset: &Zset) -> Vec<(Vec<u8>, f64)> {
    sorted(zset).into_iter().rev().collect()
}

/// Removes and returns up to `count` members from one end.
fn pop(zset: &mut Zset, highest: bool, count: usize) -> Vec<(Vec<u8>, f64)> {
    let mut popped = if highest { reversed(zset) } else { sorted(zset) };
    popped.truncate(count);
    for (member, _) in &popped {
        zset.remove(member);
    }
    popped
}

/// `ZPOPMIN key count`, or from the other end.
fn pops(zset: &mut Zset, highest: bool, call: Call<'_>) -> Outcome {
    let popped = pop(zset, highest, usize::try_from(call.number(2)?).unwrap_or(0)).into_iter();
    Ok(Reply::Array(popped.flat_map(|(member, score)| [Reply::Bulk(member), told(score)]).collect()))
}

/// `BZPOPMIN (key)+ timeout`, or from the other end: nothing if all sets are empty.
fn first(db: &mut Db, highest: bool, call: Call<'_>) -> Outcome {
    for key in &call.args[1..call.args.len() - 1] {
        if let Some((member, score)) = db.collection(key, |zset: &mut Zset| Ok(pop(zset, highest, 1).pop()))? {
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Bulk(member), told(score)]));
        }
    }
    Ok(Reply::Null)
}

fn rank(all: &[(Vec<u8>, f64)], member: &[u8]) -> Reply {
    all.iter().position(|(other, _)| other == member).map_or(Reply::Null, Reply::count)
}

/// Returns members, and their scores if the last argument requests them.
fn tell(all: &[(Vec<u8>, f64)], call: Call<'_>) -> Reply {
    let scores = call.word(call.args.len() - 1) == "withscores";
    let pair = |(member, score): &(Vec<u8>, f64)| {
        [Some(Reply::Bulk(member.clone())), scores.then(|| told(*score))].into_iter().flatten().collect::<Vec<_>>()
    };
    Reply::Array(all.iter().flat_map(pair).collect())
}

fn by_rank(all: &[(Vec<u8>, f64)], call: Call<'_>) -> Outcome {
    let from_end = |at: i64| if at < 0 { at + all.len() as i64 } else { at };
    let start = from_end(call.number(2)?);
    let stop = from_end(call.number(3)?);
    let found: Vec<_> =
        (0..).zip(all).filter(|(at, _)| (start..=stop).contains(at)).map(|(_, one)| one.clone()).collect();
    Ok(tell(&found, call))
}

/// Parses the bounds that follow the key; `(` excludes a bound.
fn within(call: Call<'_>) -> Result<impl Fn(f64) -> bool, Code> {
    let bound = |at: usize| match call.args[at].strip_prefix(b"(") {
        Some(rest) => Ok::<_, Code>((score(rest)?, true)),
        None => Ok((score(&call.args[at])?, false)),
    };
    let (low, above) = bound(2)?;
    let (high, below) = bound(3)?;
    Ok(move |score: f64| (score > low || score == low && !above) && (score < high || score == high && !below))
}
