//! Lists, modelled as vectors.

use super::model::{Call, Code, Db, ERR, Outcome, Value, collection};
use super::reply::Reply;

type List = Vec<Vec<u8>>;

collection!(List);

pub(super) fn run(db: &mut Db, name: &str, call: Call<'_>) -> Option<Outcome> {
    let key = call.args.get(1).map_or(&[][..], |key| key);
    let args = call.args;
    let exists = db.keys.contains_key(key);
    Some(match name {
        "lpush" | "rpush" | "lpushx" | "rpushx" => db.collection(key, |list: &mut List| {
            if exists || !name.ends_with('x') {
                for element in &args[2..] {
                    push(list, name.starts_with('l'), element.clone());
                }
            }
            Ok(Reply::count(list.len()))
        }),
        "lpop" | "rpop" => db.collection(key, |list: &mut List| pop_command(list, name == "lpop", call)),
        "llen" => db.collection(key, |list: &mut List| Ok(Reply::count(list.len()))),
        "lrange" => db.collection(key, |list: &mut List| Ok(Reply::bulks(slice_range(list, call)?))),
        "ltrim" => db.collection(key, |list: &mut List| {
            *list = slice_range(list, call)?;
            Ok(Reply::ok())
        }),
        "lindex" => {
            db.collection(key, |list: &mut List| Ok(Reply::maybe(index(list, call.number(2)?).map(|at| &list[at]))))
        }
        "lset" => db.collection(key, |list: &mut List| {
            let at = index(list, call.number(2)?).ok_or(ERR)?;
            list[at] = args[3].clone();
            Ok(Reply::ok())
        }),
        "lrem" => db.collection(key, |list: &mut List| remove(list, call)),
        "linsert" => db.collection(key, |list: &mut List| {
            let Some(at) = list.iter().position(|element| *element == args[3]) else {
                return Ok(Reply::Integer(if exists { -1 } else { 0 }));
            };
            list.insert(at + usize::from(call.word(2) == "after"), args[4].clone());
            Ok(Reply::count(list.len()))
        }),
        "lpos" => db.collection(key, |list: &mut List| positions(list, call)),
        "lmpop" => pop_many(db, 1, call),
        "blmpop" => pop_many(db, 2, call),
        "lmove" | "blmove" => lmove(db, call),
        "blpop" | "brpop" => blocking_pop(db, name == "blpop", call),
        _ => return None,
    })
}

fn push(list: &mut List, left: bool, element: Vec<u8>) {
    list.insert(if left { 0 } else { list.len() }, element);
}

fn pop(list: &mut List, left: bool) -> Option<Vec<u8>> {
    if left && !list.is_empty() { Some(list.remove(0)) } else { list.pop() }
}

/// `LPOP key [count]` and `RPOP`.
fn pop_command(list: &mut List, left: bool, call: Call<'_>) -> Outcome {
    if call.args.len() < 3 || list.is_empty() {
        return Ok(Reply::maybe(pop(list, left)));
    }
    let count = call.number(2)?.min(list.len() as i64);
    Ok(Reply::bulks((0..count).filter_map(|_| pop(list, left))))
}

/// `BLPOP (key)+ timeout` and `BRPOP`. Replies with null if all lists are empty.
fn blocking_pop(db: &mut Db, left: bool, call: Call<'_>) -> Outcome {
    for key in &call.args[1..call.args.len() - 1] {
        if let Some(element) = db.collection(key, |list: &mut List| Ok(pop(list, left)))? {
            return Ok(Reply::bulks([key.clone(), element]));
        }
    }
    Ok(Reply::Null)
}

/// `LMPOP numkeys (key)+ LEFT|RIGHT [COUNT count]`, with `numkeys` at `at`.
fn pop_many(db: &mut Db, at: usize, call: Call<'_>) -> Outcome {
    let (keys, end) = call.counted_keys(at)?;
    let left = call.word(end) == "left";
    let count = call.option("count", end)?.unwrap_or(1);

    for key in keys {
        let popped: List =
            db.collection(key, |list: &mut List| Ok((0..count).map_while(|_| pop(list, left)).collect()))?;
        if !popped.is_empty() {
            return Ok(Reply::Array(vec![Reply::Bulk(key.clone()), Reply::bulks(popped)]));
        }
    }
    Ok(Reply::Null)
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN len]`. 0 stands for no limit.
fn positions(list: &List, call: Call<'_>) -> Outcome {
    let limit = |number: i64| if number == 0 { usize::MAX } else { number as usize };
    let rank = call.option("rank", 3)?.unwrap_or(1);
    let mut compared: Vec<usize> = (0..list.len()).collect();
    if rank < 0 {
        compared.reverse();
    }
    compared.truncate(limit(call.option("maxlen", 3)?.unwrap_or(0)));

    let matches = compared.into_iter().filter(|at| list[*at] == call.args[2]);
    let mut found = matches.skip(rank.unsigned_abs() as usize - 1).map(Reply::count);
    Ok(match call.option("count", 3)? {
        Some(count) => Reply::Array(found.take(limit(count)).collect()),
        None => found.next().unwrap_or(Reply::Null),
    })
}

fn index(list: &List, index: i64) -> Option<usize> {
    let at = if index < 0 { index + list.len() as i64 } else { index };
    usize::try_from(at).ok().filter(|at| *at < list.len())
}

/// Returns the elements in the command's `start stop` range.
fn slice_range(list: &List, call: Call<'_>) -> Result<List, Code> {
    let start = call.number(2)?;
    let stop = call.number(3)?;
    let from_end = |at: i64| if at < 0 { at + list.len() as i64 } else { at };
    let inside = |at: usize| (from_end(start)..=from_end(stop)).contains(&(at as i64));
    Ok((0..list.len()).filter(|at| inside(*at)).map(|at| list[at].clone()).collect())
}

/// `LREM key count element`.
fn remove(list: &mut List, call: Call<'_>) -> Outcome {
    let count = call.number(2)?;
    let element = &call.args[3];
    let mut matches: Vec<usize> = (0..list.len()).filter(|at| list[*at] == *element).collect();
    if count < 0 {
        matches.reverse();
    }
    if count != 0 {
        matches.truncate(count.unsigned_abs() as usize);
    }

    matches.sort_unstable();
    for at in matches.iter().rev() {
        list.remove(*at);
    }
    Ok(Reply::count(matches.len()))
}

/// `LMOVE source destination LEFT|RIGHT LEFT|RIGHT`.
fn lmove(db: &mut Db, call: Call<'_>) -> Outcome {
    let from = &call.args[1];
    let to = &call.args[2];
    if db.collection(from, |list: &mut List| Ok(list.is_empty()))? {
        return Ok(Reply::Null);
    }

    db.collection(to, |_: &mut List| Ok(()))?;
    if from == to {
        return db.collection(from, |list: &mut List| {
            let element = pop(list, call.word(3) == "left").ok_or(ERR)?;
            push(list, call.word(4) == "left", element.clone());
            Ok(Reply::Bulk(element))
        });
    }

    let element = db.collection(from, |list: &mut List| pop(list, call.word(3) == "left").ok_or(ERR))?;
    db.collection(to, |list: &mut List| {
        push(list, call.word(4) == "left", element.clone());
        Ok(Reply::Bulk(element))
    })
}
