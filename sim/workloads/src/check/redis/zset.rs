//! Sorted sets, modelled as member-to-score maps that are sorted on demand.

use super::model::{Call, Code, Db, ERR, Outcome, Value, collection, sample};
use super::reply::Reply;
use std::collections::BTreeMap;

pub(super) type Zset = BTreeMap<Vec<u8>, f64>;

collection!(Zset);

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    let handler: fn(&mut Zset, Call<'_>) -> Outcome = match name {
        "bzpopmin" | "bzpopmax" => return Some(blocking_pop(db, name == "bzpopmax", call)),
        "zmpop" => return Some(pop_many(db, 1, call)),
        "bzmpop" => return Some(pop_many(db, 2, call)),
        "zrangestore" => return Some(store_range(db, call)),
        "zadd" => add,
        "zincrby" => |zset, call| {
            let new = zset.get(&call.args[3]).unwrap_or(&0.0) + score(&call.args[2])?;
            zset.insert(call.args[3].clone(), new);
            Ok(score_reply(new))
        },
        "zrem" => {
            |zset, call| Ok(Reply::count(call.args[2..].iter().filter(|old| zset.remove(*old).is_some()).count()))
        }
        "zpopmin" => |zset, call| pop_command(zset, false, call),
        "zpopmax" => |zset, call| pop_command(zset, true, call),
        "zrandmember" => |zset, call| sample(zset.len(), call),
        "zcard" => |zset, _| Ok(Reply::count(zset.len())),
        "zscore" => |zset, call| Ok(zset.get(&call.args[2]).map_or(Reply::Null, |score| score_reply(*score))),
        "zmscore" => |zset, call| {
            let scores =
                call.args[2..].iter().map(|member| zset.get(member).map_or(Reply::Null, |score| score_reply(*score)));
            Ok(Reply::Array(scores.collect()))
        },
        "zcount" => |zset, call| Ok(Reply::count(range(zset, 2, call)?.len())),
        "zrank" => |zset, call| Ok(rank(&sorted(zset), &call.args[2])),
        "zrevrank" => |zset, call| Ok(rank(&reversed(zset), &call.args[2])),
        "zrange" | "zrevrange" | "zrangebyscore" | "zrevrangebyscore" => {
            |zset, call| Ok(members_reply(&range(zset, 2, call)?, call))
        }
        "zremrangebyrank" | "zremrangebyscore" => |zset, call| {
            let found = range(zset, 2, call)?;
            for (member, _) in &found {
                zset.remove(member);
            }
            Ok(Reply::count(found.len()))
        },
        _ => return None,
    };
    Some(db.collection(&call.args[1], |zset: &mut Zset| handler(zset, call)))
}

pub(super) fn score(bytes: &[u8]) -> Result<f64, Code> {
    std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok()).ok_or(ERR)
}

fn score_reply(score: f64) -> Reply {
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

pub(super) fn sorted(zset: &Zset) -> Vec<(Vec<u8>, f64)> {
    let mut members: Vec<(Vec<u8>, f64)> = zset.iter().map(|(member, score)| (member.clone(), *score)).collect();
    members.sort_by(|(a, x), (b, y)| x.total_cmp(y).then_with(|| a.cmp(b)));
    members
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

/// `ZPOPMIN key count` and `ZPOPMAX`.
fn pop_command(zset: &mut Zset, highest: bool, call: Call<'_>) -> Outcome {
    let popped = pop(zset, highest, usize::try_from(call.number(2)?).unwrap_or(0)).into_iter();
    Ok(Reply::Array(popped.flat_map(|(member, score)| [Reply::Bulk(member), score_reply(score)]).collect()))
}

/// `BZPOPMIN (key)+ timeout` and `BZPOPMAX`. Replies with null if all sets are empty.
fn blocking_pop(db: &mut Db, highest: bool, call: Call<'_>) -> Outcome {
    for key in &call.args[1..call.args.len() - 1] {
        if let Some((member, score)) = db.collection(key, |zset: &mut Zset| Ok(pop(zset, highest, 1).pop()))? {
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Bulk(member), score_reply(score)]));
        }
    }
    Ok(Reply::Null)
}

/// `ZMPOP numkeys (key)+ MIN|MAX [COUNT count]`, with `numkeys` at `at`.
fn pop_many(db: &mut Db, at: usize, call: Call<'_>) -> Outcome {
    let (keys, end) = call.counted_keys(at)?;
    let highest = call.word(end) == "max";
    let count = call.option("count", end)?.unwrap_or(1) as usize;

    for key in keys {
        let popped = db.collection(key, |zset: &mut Zset| Ok(pop(zset, highest, count)))?;
        if !popped.is_empty() {
            let pairs =
                popped.into_iter().map(|(member, score)| Reply::Array(vec![Reply::Bulk(member), score_reply(score)]));
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::Array(pairs.collect())]));
        }
    }
    Ok(Reply::Null)
}

fn rank(members: &[(Vec<u8>, f64)], member: &[u8]) -> Reply {
    members.iter().position(|(other, _)| other == member).map_or(Reply::Null, Reply::count)
}

/// Returns members, and their scores if the request asks for them.
pub(super) fn members_reply(members: &[(Vec<u8>, f64)], call: Call<'_>) -> Reply {
    let scores = call.find("withscores", 3).is_some();
    let pair = |(member, score): &(Vec<u8>, f64)| {
        [Some(Reply::Bulk(member.clone())), scores.then(|| score_reply(*score))]
            .into_iter()
            .flatten()
            .collect::<Vec<_>>()
    };
    Reply::Array(members.iter().flat_map(pair).collect())
}

/// Returns the members between the bounds at argument `at`. The command name and options determine the direction, and
/// whether the bounds are ranks or scores.
fn range(zset: &Zset, at: usize, call: Call<'_>) -> Result<Vec<(Vec<u8>, f64)>, Code> {
    let name = call.word(0);
    let options = at + 2;
    let is_reversed = name.starts_with("zrev") || call.find("rev", options).is_some();
    let is_by_score = name.ends_with("byscore") || name == "zcount" || call.find("byscore", options).is_some();
    let mut members = if is_reversed { reversed(zset) } else { sorted(zset) };

    if !is_by_score {
        let len = members.len() as i64;
        let from_end = |rank: i64| if rank < 0 { rank + len } else { rank };
        let ranks = from_end(call.number(at)?)..=from_end(call.number(at + 1)?);
        return Ok((0..).zip(members).filter(|(rank, _)| ranks.contains(rank)).map(|(_, one)| one).collect());
    }

    let inside = if is_reversed { parse_score_range(at + 1, at, call)? } else { parse_score_range(at, at + 1, call)? };
    members.retain(|(_, score)| inside(*score));
    let Some(limit) = call.find("limit", options) else { return Ok(members) };
    // Negative values wrap, so a negative offset skips everything and a negative count means no limit.
    let skipped = call.number(limit + 1)? as usize;
    let taken = call.number(limit + 2)? as usize;
    Ok(members.into_iter().skip(skipped).take(taken).collect())
}

/// Parses two score bounds into a predicate. A `(` prefix makes a bound exclusive.
fn parse_score_range(low_at: usize, high_at: usize, call: Call<'_>) -> Result<impl Fn(f64) -> bool, Code> {
    let bound = |at: usize| match call.args[at].strip_prefix(b"(") {
        Some(rest) => Ok::<_, Code>((score(rest)?, true)),
        None => Ok((score(&call.args[at])?, false)),
    };
    let (low, excludes_low) = bound(low_at)?;
    let (high, excludes_high) = bound(high_at)?;
    Ok(move |score: f64| {
        (score > low || score == low && !excludes_low) && (score < high || score == high && !excludes_high)
    })
}

/// `ZRANGESTORE destination source min max [BYSCORE] [REV] [LIMIT offset count]`.
fn store_range(db: &mut Db, call: Call<'_>) -> Outcome {
    let found = db.collection(&call.args[2], |zset: &mut Zset| range(zset, 3, call))?;
    Ok(store(db, &call.args[1], found.into_iter().collect()))
}

/// Replaces a key, and replies with the number of members.
pub(super) fn store(db: &mut Db, key: &[u8], zset: Zset) -> Reply {
    let count = zset.len();
    db.keys.remove(key);
    if count > 0 {
        db.insert(key, Value::Zset(zset), None);
    }
    Reply::count(count)
}
