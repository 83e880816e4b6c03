//! The commands that change numbers, strings, booleans or arrays. They skip matches of other types.
//!
//! With a legacy path they change all matches too, and answer for the last one.

use super::document::{self, Document, Targets};
use super::path::Path;
use super::read::{encode, expected};
use super::text::{self, Extent};
use super::{NO_KEY, nearest, no_path_to};
use crate::command::model::number::integer;
use crate::command::registry::{DENYOOM, JSON, Keys, WRITE};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::{Encoder, Protocol};
use serde_json::{Number, Value};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("json.arrappend", |ctx, args, out| insert(ctx, args, None, &args[3..], out), "key path (json)+", Keys::FIRST, WRITE | DENYOOM)
        .docs(JSON, "8.0.0", "O(document)", "Appends values to the arrays at a path.").key_flags(&["RW access insert"]),
    Command::new("json.arrinsert", |ctx, args, out| insert(ctx, args, Some(integer(args[3])?), &args[4..], out), "key path index:integer (json)+", Keys::FIRST, WRITE | DENYOOM)
        .docs(JSON, "8.0.0", "O(document)", "Inserts values before an index of the arrays at a path.").key_flags(&["RW access insert"]),
    Command::new("json.arrpop", pop, "key [path [index:integer]]", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(document)", "Removes and returns one value of each array at a path.").key_flags(&["RW access delete"]),
    Command::new("json.arrtrim", trim, "key path start:integer stop:integer", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(document)", "Cuts the arrays at a path to a range of indexes.").key_flags(&["RW access delete"]),
    Command::new("json.numincrby", |ctx, args, out| compute(ctx, args, i128::checked_add, |a, b| a + b, out), "key path number:double", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(document)", "Adds to the numbers at a path.").key_flags(&["RW access update"]),
    Command::new("json.nummultby", |ctx, args, out| compute(ctx, args, i128::checked_mul, |a, b| a * b, out), "key path number:double", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(document)", "Multiplies the numbers at a path.").key_flags(&["RW access update"]),
    Command::new("json.strappend", strappend, "key [path] json", Keys::FIRST, WRITE | DENYOOM)
        .docs(JSON, "8.0.0", "O(document)", "Appends text to the strings at a path.").key_flags(&["RW access insert"]),
    Command::new("json.toggle", toggle, "key path", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(document)", "Negates the booleans at a path.").key_flags(&["RW access update"]),
];

/// The reply for one match: `None` if it has another type, and null if it stays unchanged.
type Edited = Option<Value>;

/// Changes each match, which grows by `added` at most.
fn edit(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    path: Path<'_>,
    added: Extent,
    change: &dyn Fn(&mut Value) -> Result<Edited, Failure>,
) -> Result<Vec<Edited>, Failure> {
    let mut document = Document::open(ctx, key)?.ok_or(NO_KEY)?;
    let targets = Targets::new(&document.find(path)?);
    Extent { values: added.values.max(1), ..added }.reserve(ctx, targets.count)?;
    let mut results = vec![None; targets.count];
    targets.change_each(&mut document.root, &mut |place, value| change(value).map(|result| results[place] = result))?;
    if results.iter().flatten().any(|result| !result.is_null()) {
        document::store(ctx, key, &document.root)?;
    }
    Ok(results)
}

fn reply_all(results: &[Edited], out: &mut Encoder) {
    out.array(results.len());
    results.iter().for_each(|result| encode(result.as_ref().unwrap_or(&Value::Null), out));
}

fn last<'r>(results: &'r [Edited], wanted: &str) -> Result<&'r Value, Failure> {
    results.iter().flatten().next_back().ok_or_else(|| no_path_to(wanted))
}

fn reply(path: Path<'_>, results: &[Edited], wanted: &str, out: &mut Encoder) -> Outcome {
    if path.is_legacy() {
        encode(last(results, wanted)?, out)
    } else {
        reply_all(results, out)
    }
    Ok(())
}

fn compute(
    ctx: &mut Ctx<'_>,
    args: &[&[u8]],
    of_integers: fn(i128, i128) -> Option<i128>,
    of_floats: fn(f64, f64) -> f64,
    out: &mut Encoder,
) -> Outcome {
    let (path, (operand, _)) = (Path::new(args[2])?, text::parse(ctx, args[3])?);
    let float = operand.as_f64().ok_or(Failure::Text("ERR bad input number"))?;
    let results = edit(ctx, args[1], path, Extent::default(), &|value| {
        let Some(old) = value.as_f64() else { return Ok(None) };
        *value = match value.as_number().and_then(Number::as_i128).zip(operand.as_i64()) {
            Some((old, operand)) => {
                // A signed integer stays signed.
                let new = of_integers(old, operand.into())
                    .and_then(Number::from_i128)
                    .filter(|new| new.is_i64() || !value.is_i64());
                new.ok_or(Failure::Text("ERR numeric overflow"))?.into()
            }
            None => Number::from_f64(of_floats(old, float)).ok_or(Failure::Text("ERR result is not a number"))?.into(),
        };
        Ok(Some(value.clone()))
    })?;
    match out.protocol {
        Protocol::Resp3 => reply_all(&results, out),
        Protocol::Resp2 if path.is_legacy() => out.bulk(&text::compact(last(&results, "a number")?)?),
        Protocol::Resp2 => out.bulk(&text::compact(&results)?),
    }
    Ok(())
}

fn toggle(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let path = Path::new(args[2])?;
    let results = edit(ctx, args[1], path, Extent::default(), &|value| {
        let Value::Bool(truth) = value else { return Ok(None) };
        *truth ^= true;
        Ok(Some(if path.is_legacy() { truth.to_string().into() } else { u8::from(*truth).into() }))
    })?;
    reply(path, &results, "a bool", out)
}

fn strappend(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let path = Path::or_root(&args[2..args.len() - 1])?;
    let (Value::String(suffix), added) = text::parse(ctx, args[args.len() - 1])? else {
        return Err(expected("string"));
    };
    let results = edit(ctx, args[1], path, added, &|value| {
        let Value::String(text) = value else { return Ok(None) };
        text.push_str(&suffix);
        Ok(Some(text.len().into()))
    })?;
    reply(path, &results, "a string", out)
}

/// Inserts `texts` before `index`, or at the end.
fn insert(ctx: &mut Ctx<'_>, args: &[&[u8]], index: Option<i64>, texts: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (path, added) = (Path::new(args[2])?, Extent::of(&texts.join(&b',')));
    added.check()?;
    let values = texts.iter().map(|json| Ok(text::parse(ctx, json)?.0)).collect::<Result<Vec<_>, Failure>>()?;
    let results = edit(ctx, args[1], path, added, &|value| {
        let Value::Array(items) = value else { return Ok(None) };
        let len = items.len() as i64;
        let at = Some(index.unwrap_or(len))
            .filter(|at| (-len..=len).contains(at))
            .ok_or(Failure::Text("ERR index out of bounds"))?;
        let at = if at < 0 { at + len } else { at } as usize;
        items.splice(at..at, values.iter().cloned());
        Ok(Some(items.len().into()))
    })?;
    reply(path, &results, "an array", out)
}

fn pop(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (path, index) = match &args[2..] {
        [path, index] => (Path::new(path)?, integer(index)?),
        rest => (Path::or_root(rest)?, -1),
    };
    let results = edit(ctx, args[1], path, Extent::default(), &|value| {
        let Value::Array(items) = value else { return Ok(None) };
        Ok(Some((!items.is_empty()).then(|| items.remove(nearest(index, items.len())).to_string()).into()))
    })?;
    reply(path, &results, "an array", out)
}

fn trim(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (path, start, stop) = (Path::new(args[2])?, integer(args[3])?, integer(args[4])?);
    let results = edit(ctx, args[1], path, Extent::default(), &|value| {
        let Value::Array(items) = value else { return Ok(None) };
        let len = items.len();
        items.truncate(if start < len as i64 { nearest(stop, len) + 1 } else { 0 });
        items.drain(..nearest(start, len).min(items.len()));
        Ok(Some(items.len().into()))
    })?;
    reply(path, &results, "an array", out)
}
