//! The commands that change numbers, strings, booleans or arrays. They skip matches of other types.
//!
//! With a legacy path they also modify every match, but reply only for the last one.

use super::document::{Document, JsonNode};
use super::path::Path;
use super::read::encode;
use super::rope::STEP_BYTES;
use super::text::{self, Compact};
use super::token::{self, Number};
use super::{NO_KEY, expected, nearest, no_path_to};
use crate::command::model::data_errors;
use crate::command::model::number::integer;
use crate::command::registry::{DENYOOM, JSON, Keys, WRITE};
use crate::command::{Class, Command, Ctx, Failure, Outcome};
use crate::resp::{Encoder, Protocol};
use aidb_env::planted;
use std::cmp::Reverse;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("json.arrappend", |ctx, args, out| insert(ctx, args, None, &args[3..], out), "key path (json)+", Keys::FIRST, WRITE | DENYOOM)
        .docs(JSON, "8.0.0", "O(touched values)", "Appends values to the arrays at a path.").key_flags(&["RW access insert"]),
    Command::new("json.arrinsert", |ctx, args, out| insert(ctx, args, Some(integer(args[3])?), &args[4..], out), "key path index:integer (json)+", Keys::FIRST, WRITE | DENYOOM)
        .docs(JSON, "8.0.0", "O(touched values)", "Inserts values before an index of the arrays at a path.").key_flags(&["RW access insert"]),
    Command::new("json.arrpop", pop, "key [path [index:integer]]", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(touched values)", "Removes and returns one value of each array at a path.").key_flags(&["RW access delete"]),
    Command::new("json.arrtrim", trim, "key path start:integer stop:integer", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(touched values)", "Cuts the arrays at a path to a range of indexes.").key_flags(&["RW access delete"]),
    Command::new("json.numincrby", |ctx, args, out| compute(ctx, args, i128::checked_add, |a, b| a + b, out), "key path number:double", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(touched values)", "Adds to the numbers at a path.").key_flags(&["RW access update"]),
    Command::new("json.nummultby", |ctx, args, out| compute(ctx, args, i128::checked_mul, |a, b| a * b, out), "key path number:double", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(touched values)", "Multiplies the numbers at a path.").key_flags(&["RW access update"]),
    Command::new("json.numpowby", numpowby, "key path number:double", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(touched values)", "Raises the numbers at a path to a power.").key_flags(&["RW access update"]),
    Command::new("json.strappend", strappend, "key [path] json", Keys::FIRST, WRITE | DENYOOM)
        .docs(JSON, "8.0.0", "O(touched values)", "Appends text to the strings at a path.").key_flags(&["RW access insert"]),
    Command::new("json.toggle", toggle, "key path", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(touched values)", "Negates the booleans at a path.").key_flags(&["RW access update"]),
];

/// The result for one match.
#[derive(Clone)]
enum EditResult {
    WrongType,
    /// The array was empty, so nothing was removed.
    Unchanged,
    Integer(usize),
    /// A number, as JSON text.
    Number(Vec<u8>),
    Text(Vec<u8>),
}

impl EditResult {
    fn encode(&self, out: &mut Encoder) {
        match self {
            EditResult::WrongType | EditResult::Unchanged => out.null(),
            EditResult::Integer(integer) => out.integer(*integer as i64),
            EditResult::Number(token) => encode(token, out),
            EditResult::Text(text) => out.bulk(text),
        }
    }

    /// Returns the number as JSON, and `null` for any other result.
    fn number_text(&self) -> &[u8] {
        if let EditResult::Number(token) = self { token } else { b"null" }
    }
}

type EditFn<'c> = &'c dyn Fn(&mut Document<'_, '_>, JsonNode) -> Result<EditResult, Failure>;

/// Applies `change` to every match in reverse text order. Memory is reserved for one copy of `added` per match.
fn edit(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    path: Path<'_>,
    added: &[Compact],
    change: EditFn<'_>,
) -> Result<Vec<EditResult>, Failure> {
    let mut document = Document::open(ctx, key)?.ok_or(NO_KEY)?;
    let matches = document.find(path)?;
    for value in added {
        value.reserve(document.ctx(), matches.len())?;
    }

    // The sort is stable, so a value that matches twice gets its results in order.
    let mut order: Vec<usize> = (0..matches.len()).collect();
    order.sort_by_key(|match_index| Reverse(matches[*match_index]));
    let mut results = vec![EditResult::WrongType; matches.len()];
    for match_index in order {
        let node = document.locate_again(matches[match_index])?;
        results[match_index] = change(&mut document, node)?;
    }

    if results.iter().any(|result| !matches!(result, EditResult::WrongType | EditResult::Unchanged)) {
        document.finish()?.put(ctx, key)?;
        ctx.notify(key, Class::Module, ctx.command);
    }
    Ok(results)
}

fn reply_all(results: &[EditResult], out: &mut Encoder) {
    out.array(results.len());
    for result in results {
        result.encode(out);
    }
}

fn last_result<'r>(results: &'r [EditResult], expected_type: &str) -> Result<&'r EditResult, Failure> {
    results.iter().rfind(|result| !matches!(result, EditResult::WrongType)).ok_or_else(|| no_path_to(expected_type))
}

fn reply(path: Path<'_>, results: &[EditResult], expected_type: &str, out: &mut Encoder) -> Outcome {
    if path.is_legacy() {
        last_result(results, expected_type)?.encode(out)
    } else {
        reply_all(results, out)
    }
    Ok(())
}

fn numpowby(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    compute(ctx, args, |base, exponent| base.checked_pow(exponent.try_into().ok()?), f64::powf, out)
}

fn compute(
    ctx: &mut Ctx<'_>,
    args: &[&[u8]],
    integer_op: fn(i128, i128) -> Option<i128>,
    float_op: fn(f64, f64) -> f64,
    out: &mut Encoder,
) -> Outcome {
    let path = Path::new(ctx, args[2])?;
    let operand = Number::of(&text::compact(args[3])?.text).ok_or(Failure::Text("ERR bad input number"))?;

    let results = edit(ctx, args[1], path, &[], &|document, node| {
        let Some(old) = Number::of(document.first_token(node)?) else { return Ok(EditResult::WrongType) };
        let mut token = Vec::new();
        if let Number::Integer(integer) = old
            && let Some(operand) = operand.to_i64()
        {
            // A value that fits in `i64` must not overflow into the `u64` range.
            let max = if old.to_i64().is_some() { i64::MAX.into() } else { u64::MAX.into() };
            let new = integer_op(integer, operand.into()).filter(|new| (i64::MIN.into()..=max).contains(new));
            token::put(&mut token, &new.ok_or(data_errors::JSON_OVERFLOW)?);
        } else {
            let new = float_op(old.to_f64(), operand.to_f64());
            if !new.is_finite() {
                return Err(data_errors::JSON_NOT_A_NUMBER);
            }
            token::put(&mut token, &new);
        }
        document.replace(node, &token)?;
        Ok(EditResult::Number(token))
    })?;

    match out.protocol {
        Protocol::Resp3 => reply_all(&results, out),
        Protocol::Resp2 if path.is_legacy() => out.bulk(last_result(&results, "a number")?.number_text()),
        Protocol::Resp2 => {
            let numbers: Vec<&[u8]> = results.iter().map(EditResult::number_text).collect();
            out.bulk(&[b"[", &numbers.join(&b',')[..], b"]"].concat());
        }
    }
    Ok(())
}

fn toggle(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let path = Path::new(ctx, args[2])?;
    let results = edit(ctx, args[1], path, &[], &|document, node| {
        let toggled = match document.first_byte(node)? {
            b't' => false,
            b'f' => true,
            _ => return Ok(EditResult::WrongType),
        };
        let token = toggled.to_string().into_bytes();
        document.replace(node, &token)?;
        Ok(if path.is_legacy() { EditResult::Text(token) } else { EditResult::Integer(toggled.into()) })
    })?;
    reply(path, &results, "a bool", out)
}

fn strappend(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let path = Path::or_root(ctx, &args[2..args.len() - 1])?;
    let added = [text::compact(args[args.len() - 1])?];
    let suffix = added[0].text.strip_prefix(b"\"").ok_or_else(|| expected("string"))?;

    let results = edit(ctx, args[1], path, &added, &|document, node| {
        let [old @ .., b'"'] = document.first_token(node)? else { return Ok(EditResult::WrongType) };
        document.spend(old.len() / STEP_BYTES)?;
        let new = [old, suffix].concat();
        document.replace(node, &new)?;
        Ok(EditResult::Integer(token::unquote(&new).len()))
    })?;
    reply(path, &results, "a string", out)
}

/// Applies [`edit`] to the matching arrays and writes the reply.
fn edit_arrays(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    path: Path<'_>,
    added: &[Compact],
    out: &mut Encoder,
    change: EditFn<'_>,
) -> Outcome {
    let results = edit(ctx, key, path, added, &|document, node| match document.first_byte(node)? {
        b'[' => change(document, node),
        _ => Ok(EditResult::WrongType),
    })?;
    reply(path, &results, "an array", out)
}

/// Returns the array element at `index`, which must be in bounds.
fn item(document: &Document<'_, '_>, array: JsonNode, index: usize) -> Result<JsonNode, Failure> {
    document.item(array, index)?.ok_or_else(super::stored::malformed)
}

/// Inserts `texts` before `index`, or appends them if `index` is `None`.
fn insert(ctx: &mut Ctx<'_>, args: &[&[u8]], index: Option<i64>, texts: &[&[u8]], out: &mut Encoder) -> Outcome {
    let path = Path::new(ctx, args[2])?;
    let values = texts.iter().map(|json| text::compact(json)).collect::<Result<Vec<_>, Failure>>()?;
    let entries = values.iter().map(|value| &value.text[..]).collect::<Vec<_>>().join(&b',');

    edit_arrays(ctx, args[1], path, &values, out, &|document, array| {
        for value in &values {
            array.check_room(1, value)?;
        }
        let Some(index) = index else {
            return Ok(EditResult::Integer(document.append(array, &entries)? + values.len()));
        };

        let len = document.len(array)?;
        let from_start = if index < 0 { index + len as i64 } else { index };
        match usize::try_from(from_start) {
            Ok(at) if at < len => document.insert_before(item(document, array, at)?, &entries)?,
            Ok(at) if at == len => {
                document.append(array, &entries)?;
            }
            _ => return Err(data_errors::JSON_INSERT_OUT_OF_RANGE),
        }
        Ok(EditResult::Integer(len + values.len()))
    })
}

fn pop(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let rest = match &args[2..] {
        // `FORMAT` affects only the reply, so ignore it in replayed commands.
        [option, _, rest @ ..]
            if ctx.source().is_replayed() && option.eq_ignore_ascii_case(b"format") && integer(args[3]).is_err() =>
        {
            rest
        }
        rest => rest,
    };

    let (path, index) = match rest {
        // Redis pops the last element if the index is not a valid integer.
        [path, index, ..] if ctx.source().is_replayed() => (Path::new(ctx, path)?, integer(index).unwrap_or(-1)),
        [path, index] => (Path::new(ctx, path)?, integer(index)?),
        rest => (Path::or_root(ctx, rest)?, -1),
    };

    edit_arrays(ctx, args[1], path, &[], out, &|document, array| {
        let len = document.len(array)?;
        if len == 0 {
            return Ok(EditResult::Unchanged);
        }
        let popped = item(document, array, nearest(index, len))?;
        let text = document.text(popped)?.into_owned();
        document.remove(popped, popped)?;
        Ok(EditResult::Text(text))
    })
}

fn trim(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let path = Path::new(ctx, args[2])?;
    let start = integer(args[3])?;
    let stop = integer(args[4])?;

    edit_arrays(ctx, args[1], path, &[], out, &|document, array| {
        let len = document.len(array)?;
        let end = if start < len as i64 { len.min(nearest(stop, len) + 1) } else { 0 };
        planted!("cmd_json_trim_excludes_stop" => let end = end.saturating_sub(1));
        let first = nearest(start, len).min(end);
        for removed in [end..len, 0..first] {
            if !removed.is_empty() {
                document.remove(item(document, array, removed.start)?, item(document, array, removed.end - 1)?)?;
            }
        }
        Ok(EditResult::Integer(end - first))
    })
}
