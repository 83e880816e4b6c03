//! The commands that read documents. With a legacy path they answer for its first match.

use super::document::{self, Document};
use super::path::Path;
use super::text::{self, Spacing};
use super::{NO_KEY, NO_PATH, nearest, no_path_to, wrong_arity};
use crate::command::model::format::Kind;
use crate::command::model::number::integer;
use crate::command::registry::{JSON, Keys, LOADING, READONLY, STALE, help};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::{Encoder, Protocol};
use serde::{Serialize, Serializer};
use serde_json::Value;
use std::collections::BTreeSet;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("json.arrindex", arrindex, "key path json [start:integer [stop:integer]]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(document)", "Returns the first index of a value in the arrays at a path."),
    Command::new("json.arrlen", arrlen, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(document)", "Returns the length of the arrays at a path."),
    Command::container("json.debug", DEBUG)
        .docs(JSON, "8.0.0", "", "Inspects JSON documents."),
    Command::new("json.get", get, "key [INDENT indent] [NEWLINE newline] [SPACE space] [path]+", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(document)", "Returns a document, or the values at some paths, as JSON text."),
    Command::new("json.mget", mget, "(key)+ path", Keys::Range { first: 1, last: -2, step: 1 }, READONLY)
        .docs(JSON, "8.0.0", "O(documents)", "Returns the values at one path in several documents."),
    Command::new("json.objkeys", objkeys, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(document)", "Returns the member names of the objects at a path."),
    Command::new("json.objlen", objlen, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(document)", "Counts the members of the objects at a path."),
    Command::new("json.resp", resp, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(document)", "Returns the values at a path as nested replies."),
    Command::new("json.strlen", strlen, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(document)", "Returns the length in bytes of the strings at a path."),
    Command::new("json.type", kind, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(document)", "Returns the JSON type of the values at a path."),
];

#[rustfmt::skip]
const DEBUG: &[Command] = &[
    Command::new("json.debug|help", |_, _, out| { help(out, DEBUG); Ok(()) }, "", Keys::NONE, LOADING | STALE)
        .docs(JSON, "8.0.0", "O(1)", "Lists the subcommands."),
    Command::new("json.debug|memory", memory, "key [path]", Keys::SECOND, READONLY)
        .docs(JSON, "8.0.0", "O(document)", "Returns the stored bytes of the values at a path."),
];

/// The content of a reply to `JSON.GET`.
enum Selection<'a> {
    First(&'a Value),
    All(Vec<&'a Value>),
    ByPath(Vec<(&'a str, Selection<'a>)>),
}

impl Serialize for Selection<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match self {
            Selection::First(value) => value.serialize(to),
            Selection::All(values) => values.serialize(to),
            Selection::ByPath(parts) => to.collect_map(parts.iter().map(|(path, part)| (path, part))),
        }
    }
}

/// Returns the text of the values at `paths`; `None` if there is no such key.
fn select(ctx: &mut Ctx<'_>, key: &[u8], paths: &[Path<'_>], spacing: Spacing<'_>) -> Result<Option<Vec<u8>>, Failure> {
    let (is_legacy, is_compact) = (paths.iter().all(|path| path.is_legacy()), spacing == Spacing::default());
    if is_compact && matches!(paths, [path] if path.is_root()) {
        return Ok(
            document::load(ctx, key)?.map(|text| if is_legacy { text } else { [b"[", &text[..], b"]"].concat() })
        );
    }
    let Some(document) = Document::open(ctx, key)? else { return Ok(None) };
    let (mut seen, mut parts) = (BTreeSet::new(), Vec::new());
    for path in paths.iter().filter(|path| seen.insert(path.0)) {
        let matches = document.find(*path)?;
        parts.push((
            path.0,
            if is_legacy { Selection::First(matches.first().ok_or(NO_PATH)?) } else { Selection::All(matches) },
        ));
    }
    let selection = if paths.len() == 1 { parts.remove(0).1 } else { Selection::ByPath(parts) };
    if is_compact { text::compact(&selection) } else { text::print(&selection, spacing) }.map(Some)
}

fn get(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (mut spacing, mut paths, mut rest) = (Spacing::default(), Vec::new(), args[2..].iter().copied());
    while let Some(word) = rest.next() {
        let mut operand = || rest.next().ok_or_else(|| wrong_arity(ctx));
        match &word.to_ascii_lowercase()[..] {
            b"indent" => spacing.indent = operand()?,
            b"newline" => spacing.newline = operand()?,
            b"space" => spacing.space = operand()?,
            b"noescape" => {}
            _ => paths.push(Path::new(word)?),
        }
    }
    paths.extend(paths.is_empty().then_some(Path(".")));
    match select(ctx, args[1], &paths, spacing)? {
        Some(text) => out.bulk(&text),
        None => out.null(),
    }
    Ok(())
}

fn mget(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (keys, path) = (&args[1..args.len() - 1], Path::new(args[args.len() - 1])?);
    out.array(keys.len());
    for key in keys {
        ctx.reads(true);
        let is_document = ctx.header(key)?.is_some_and(|header| header.kind == Kind::Json);
        ctx.reads(false);
        match if is_document { select(ctx, key, &[path], Spacing::default()) } else { Ok(None) } {
            Ok(Some(text)) => out.bulk(&text),
            Err(failure) if failure.text() != NO_PATH.text() => return Err(failure),
            _ => out.null(),
        }
    }
    Ok(())
}

/// The errors of a command. Where one is `None`, the reply is null.
#[derive(Default)]
struct Misses {
    /// For a missing key, unless the path is a legacy one.
    key: Option<Failure>,
    /// For a legacy path without a match.
    path: Option<Failure>,
    /// For a legacy path whose match has another type.
    other_type: Option<fn() -> Failure>,
}

/// Replies for one value. Returns `None`, without a reply, if it has another type.
type Answer<'a> = &'a dyn Fn(&Value, &mut Encoder) -> Option<()>;

/// Runs a command with a key and an optional path.
fn inspect(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder, misses: Misses, answer: Answer<'_>) -> Outcome {
    let path = Path::or_root(&args[2..])?;
    match Document::open(ctx, args[1])? {
        Some(document) => reply(path, &document.find(path)?, out, misses, answer),
        None => null_unless(misses.key.filter(|_| !path.is_legacy()), out),
    }
}

fn reply(path: Path<'_>, matches: &[&Value], out: &mut Encoder, misses: Misses, answer: Answer<'_>) -> Outcome {
    if path.is_legacy() {
        let Some(first) = matches.first() else { return null_unless(misses.path, out) };
        return answer(first, out).map_or_else(|| null_unless(misses.other_type.map(|error| error()), out), Ok);
    }
    let end_max = out.len() + text::BYTES_MAX;
    out.array(matches.len());
    matches.iter().try_for_each(|value| {
        answer(value, out).unwrap_or_else(|| out.null());
        if out.len() > end_max { Err(text::too_large()) } else { Ok(()) }
    })
}

fn null_unless(failure: Option<Failure>, out: &mut Encoder) -> Outcome {
    failure.map_or(Ok(()), Err).map(|()| out.null())
}

pub(super) fn expected(wanted: &str) -> Failure {
    Failure::Message(format!("WRONGTYPE wrong type of path value - expected {wanted}"))
}

fn kind(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if out.protocol == Protocol::Resp3 {
        out.array(1);
    }
    inspect(ctx, args, out, Misses::default(), &|value, out| {
        out.bulk(match value {
            Value::Null => b"null",
            Value::Bool(_) => b"boolean",
            Value::Number(number) if number.is_f64() => b"number",
            Value::Number(_) => b"integer",
            Value::String(_) => b"string",
            Value::Array(_) => b"array",
            Value::Object(_) => b"object",
        });
        Some(())
    })
}

fn strlen(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let misses = Misses { key: Some(NO_KEY), path: Some(NO_PATH), other_type: Some(|| expected("string")) };
    inspect(ctx, args, out, misses, &|value, out| value.as_str().map(|text| out.integer(text.len() as i64)))
}

fn arrlen(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let misses = Misses { key: Some(NO_KEY), path: Some(NO_PATH), other_type: Some(|| no_path_to("an array")) };
    inspect(ctx, args, out, misses, &|value, out| value.as_array().map(|items| out.integer(items.len() as i64)))
}

fn objlen(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let misses = Misses { key: Some(no_path_to("an object")), path: None, other_type: Some(|| expected("object")) };
    inspect(ctx, args, out, misses, &|value, out| value.as_object().map(|members| out.integer(members.len() as i64)))
}

fn objkeys(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let misses = Misses { key: Some(NO_KEY), path: None, other_type: Some(|| no_path_to("an object")) };
    inspect(ctx, args, out, misses, &|value, out| {
        let members = value.as_object()?;
        out.array(members.len());
        members.keys().for_each(|name| out.bulk(name.as_bytes()));
        Some(())
    })
}

fn arrindex(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if args.len() > 6 {
        return Err(wrong_arity(ctx));
    }
    let (path, (wanted, _)) = (Path::new(args[2])?, text::parse(ctx, args[3])?);
    let bound = |at: usize| args.get(at).map_or(Ok(0), |text| integer(text));
    let (start, stop, document) = (bound(4)?, bound(5)?, Document::open(ctx, args[1])?.ok_or(NO_PATH)?);
    let misses = Misses { key: None, path: Some(NO_PATH), other_type: Some(|| expected("array")) };
    reply(path, &document.find(path)?, out, misses, &|value, out| {
        let items = value.as_array()?;
        // 0 is the end too.
        let end = if stop <= 0 { stop + items.len() as i64 } else { stop }.clamp(0, items.len() as i64) as usize;
        out.integer((nearest(start, items.len())..end).find(|at| items[*at] == wanted).map_or(-1, |at| at as i64));
        Some(())
    })
}

fn memory(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let path = Path::or_root(&args[3..])?;
    let Some(document) = Document::open(ctx, args[2])? else {
        if path.is_legacy() {
            out.integer(0)
        } else {
            out.array(0)
        }
        return Ok(());
    };
    let misses = Misses { path: Some(NO_PATH), ..Misses::default() };
    reply(path, &document.find(path)?, out, misses, &|value, out| {
        text::compact(value).ok().map(|text| out.integer(text.len() as i64))
    })
}

fn resp(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    inspect(ctx, args, out, Misses { path: Some(NO_PATH), ..Misses::default() }, &|value, out| {
        encode(value, out);
        Some(())
    })
}

/// Writes a value as nested replies.
pub(super) fn encode(value: &Value, out: &mut Encoder) {
    match value {
        Value::Null => out.null(),
        Value::Bool(truth) => out.simple(&truth.to_string()),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => out.integer(integer),
            None => out.double(number.as_f64().unwrap_or_default()),
        },
        Value::String(text) => out.bulk(text.as_bytes()),
        Value::Array(items) => {
            out.array(1 + items.len());
            out.simple("[");
            items.iter().for_each(|item| encode(item, out));
        }
        Value::Object(members) => {
            out.array(1 + 2 * members.len());
            out.simple("{");
            for (name, member) in members {
                out.bulk(name.as_bytes());
                encode(member, out);
            }
        }
    }
}
