//! Unions, intersections and differences of sorted sets in the model. A plain set counts as one whose scores are 1.

use super::model::{Call, Code, Db, Outcome, Value, WRONG_TYPE};
use super::reply::Reply;
use super::zset::{Zset, members_reply, score, sorted, store};

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    Some(match name {
        "zunion" | "zinter" | "zdiff" => combine(db, 1, call).map(|zset| members_reply(&sorted(&zset), call)),
        "zunionstore" | "zinterstore" | "zdiffstore" => combine(db, 2, call).map(|zset| store(db, &call.args[1], zset)),
        "zintercard" => count_common(db, call),
        _ => return None,
    })
}

/// `ZINTERCARD numkeys (key)+ [LIMIT limit]`.
fn count_common(db: &Db, call: Call<'_>) -> Outcome {
    let limit = call.option("limit", 3)?.filter(|limit| *limit > 0).map_or(usize::MAX, |limit| limit as usize);
    Ok(Reply::count(combine(db, 1, call)?.len().min(limit)))
}

fn read(db: &Db, key: &[u8]) -> Result<Zset, Code> {
    match db.keys.get(key).map(|entry| &entry.value) {
        None => Ok(Zset::new()),
        Some(Value::Zset(zset)) => Ok(zset.clone()),
        Some(Value::Set(set)) => Ok(set.iter().map(|member| (member.clone(), 1.0)).collect()),
        Some(_) => Err(WRONG_TYPE),
    }
}

/// `numkeys (key)+ [WEIGHTS (weight)+] [AGGREGATE SUM|MIN|MAX]`, with `numkeys` at `at`.
fn combine(db: &Db, at: usize, call: Call<'_>) -> Result<Zset, Code> {
    let (keys, options) = call.counted_keys(at)?;
    let mut sources = Vec::new();
    for (number, key) in keys.iter().enumerate() {
        let weight = call.find("weights", options).map_or(Ok(1.0), |at| score(&call.args[at + 1 + number]))?;
        let source: Zset = read(db, key)?.into_iter().map(|(member, score)| (member, score * weight)).collect();
        sources.push(source);
    }

    let aggregate: fn(f64, f64) -> f64 = match call.find("aggregate", options).map(|at| call.word(at + 1)).as_deref() {
        Some("min") => f64::min,
        Some("max") => f64::max,
        _ => |sum, score| if (sum + score).is_nan() { 0.0 } else { sum + score },
    };
    let name = call.word(0);

    let mut result = Zset::new();
    for member in sources.iter().flat_map(Zset::keys) {
        let scores: Vec<f64> = sources.iter().filter_map(|source| source.get(member).copied()).collect();
        let belongs = match &name[..5] {
            "zinte" => scores.len() == sources.len(),
            "zdiff" => scores.len() == 1 && sources[0].contains_key(member),
            _ => true,
        };
        if belongs && let Some(score) = scores.into_iter().reduce(aggregate) {
            result.insert(member.clone(), score);
        }
    }
    Ok(result)
}
