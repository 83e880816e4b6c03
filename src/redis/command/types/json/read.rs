//! Commands that read documents. With a legacy path, they reply for the first match only.

use super::document::{CONTINUE, Document, JsonNode};
use super::path::Path;
use super::stored::StoredText;
use super::text::{self, Spacing};
use super::token::{self, Number};
use super::{NO_KEY, NO_PATH, expected, nearest, no_path_to, wrong_arity};
use crate::command::db::Use;
use crate::command::model::format::Kind;
use crate::command::model::number::integer;
use crate::command::registry::{JSON, Keys, LOADING, READONLY, STALE, help};
use crate::command::{Command, Ctx, Failure, Outcome};
use crate::resp::{Encoder, Protocol};
use std::collections::BTreeSet;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("json.arrindex", arrindex, "key path json [start:integer [stop:integer]]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(touched values)", "Returns the first index of a value in the arrays at a path."),
    Command::new("json.arrlen", arrlen, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(touched values)", "Returns the length of the arrays at a path."),
    Command::container("json.debug", DEBUG)
        .docs(JSON, "8.0.0", "", "Inspects JSON documents."),
    Command::new("json.get", get, "key [INDENT indent] [NEWLINE newline] [SPACE space] [path]+", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(touched values)", "Returns a document, or the values at some paths, as JSON text."),
    Command::new("json.mget", mget, "(key)+ path", Keys::Range { first: 1, last: -2, step: 1 }, READONLY)
        .docs(JSON, "8.0.0", "O(touched values)", "Returns the values at one path in several documents."),
    Command::new("json.objkeys", objkeys, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(touched values)", "Returns the member names of the objects at a path."),
    Command::new("json.objlen", objlen, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(touched values)", "Counts the members of the objects at a path."),
    Command::new("json.resp", resp, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(touched values)", "Returns the values at a path as nested replies."),
    Command::new("json.strlen", strlen, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(touched values)", "Returns the length in bytes of the strings at a path."),
    Command::new("json.type", kind, "key [path]", Keys::FIRST, READONLY)
        .docs(JSON, "8.0.0", "O(touched values)", "Returns the JSON type of the values at a path."),
];

#[rustfmt::skip]
const DEBUG: &[Command] = &[
    Command::new("json.debug|help", |_, _, out| { help(out, DEBUG); Ok(()) }, "", Keys::NONE, LOADING | STALE)
        .docs(JSON, "8.0.0", "O(1)", "Lists the subcommands."),
    Command::new("json.debug|memory", memory, "key [path]", Keys::SECOND, READONLY)
        .docs(JSON, "8.0.0", "O(touched values)", "Returns the stored bytes of the values at a path."),
];

/// Roughly how much longer a value is in RESP than in JSON.
const VALUE_REPLY_BYTES: usize = 4;

/// Replies with the whole document, or null if the key does not exist.
fn reply_whole(ctx: &mut Ctx<'_>, key: &[u8], is_legacy: bool, out: &mut Encoder) -> Outcome {
    let Some(stored) = StoredText::read(ctx, key)? else {
        out.null();
        return Ok(());
    };
    let (open, close) = if is_legacy { ("", "") } else { ("[", "]") };
    out.bulk_in_parts(open.len() + stored.len() + close.len(), |out| {
        out.raw(open.as_bytes());
        stored.copy_to(ctx, out.buffer())?;
        out.raw(close.as_bytes());
        ctx.reserve(Use::Reply, stored.len())?.keep();
        Ok(())
    })
}

/// Appends a JSON array of the path's matches, or just the first match if `only_first` is set.
fn put_matches(document: &Document<'_, '_>, path: Path<'_>, only_first: bool, text: &mut Vec<u8>) -> Outcome {
    let matches = document.find(path)?;
    if only_first {
        return document.copy(*matches.first().ok_or(NO_PATH)?, text);
    }

    text.push(b'[');
    for (position, node) in matches.into_iter().enumerate() {
        if position > 0 {
            text.push(b',');
        }
        document.copy(node, text)?;
    }
    text.push(b']');
    Ok(())
}

/// Replies with the values at `paths` as JSON text, or null if the key does not exist.
fn reply_text(ctx: &mut Ctx<'_>, key: &[u8], paths: &[Path<'_>], spacing: Spacing<'_>, out: &mut Encoder) -> Outcome {
    let is_legacy = paths.iter().all(|path| path.is_legacy());
    let is_compact = spacing == Spacing::default();
    if is_compact && matches!(paths, [path] if path.is_root()) {
        return reply_whole(ctx, key, is_legacy, out);
    }
    let Some(document) = Document::open(ctx, key)? else {
        out.null();
        return Ok(());
    };

    let mut text = Vec::new();
    if let [path] = paths {
        put_matches(&document, *path, is_legacy, &mut text)?;
    } else {
        let mut seen = BTreeSet::new();
        for path in paths {
            if seen.insert(path.0) {
                text.push(if text.is_empty() { b'{' } else { b',' });
                token::put(&mut text, path.0);
                text.push(b':');
                put_matches(&document, *path, is_legacy, &mut text)?;
            }
        }
        text.push(b'}');
    }
    if !is_compact {
        text = spacing.apply(ctx, &text)?;
    }
    ctx.reserve(Use::Reply, text.len())?.keep();
    ctx.reserve(Use::Scratch, text.len())?;
    out.bulk(&text);
    Ok(())
}

fn get(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut spacing = Spacing::default();
    let mut paths = Vec::new();
    let mut rest = args[2..].iter().copied();
    while let Some(word) = rest.next() {
        let mut operand = || rest.next().ok_or_else(|| wrong_arity(ctx));
        match &word.to_ascii_lowercase()[..] {
            b"indent" => spacing.indent = operand()?,
            b"newline" => spacing.newline = operand()?,
            b"space" => spacing.space = operand()?,
            b"noescape" => {}
            b"format" => {
                if !operand()?.eq_ignore_ascii_case(b"string") {
                    return Err(Failure::Text("ERR wrong reply format: JSON.GET has only FORMAT STRING, its default"));
                }
            }
            _ => paths.push(Path::new(ctx, word)?),
        }
    }

    if paths.is_empty() {
        paths.push(Path("."));
    }
    reply_text(ctx, args[1], &paths, spacing, out)
}

fn mget(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let keys = &args[1..args.len() - 1];
    let path = Path::new(ctx, args[args.len() - 1])?;
    out.array(keys.len());
    for key in keys {
        ctx.reads(true);
        let is_document = ctx.header(key)?.is_some_and(|header| header.kind == Kind::Json);
        ctx.reads(false);
        if !is_document {
            out.null();
            continue;
        }
        match reply_text(ctx, key, &[path], Spacing::default(), out) {
            Err(failure) if failure.text() == NO_PATH.text() => out.null(),
            result => result?,
        }
    }
    Ok(())
}

/// The errors that a command returns when it finds no suitable value. If `key` or `path` is `None`, that case replies
/// null instead.
#[derive(Default)]
struct LookupErrors {
    /// Returned if the key is missing. Not used for legacy paths.
    key: Option<Failure>,
    /// Returned if a legacy path matches nothing.
    path: Option<Failure>,
    /// Restricts the command to the JSON type that starts with this byte. The error is for a legacy path that matches
    /// another type.
    required_type: Option<(u8, fn() -> Failure)>,
}

/// A callback that writes the reply for one match.
type ReplyFn<'a> = &'a dyn Fn(&Document<'_, '_>, JsonNode, &mut Encoder) -> Outcome;

/// Runs a read command whose arguments are `key [path]`.
fn inspect(
    ctx: &mut Ctx<'_>,
    args: &[&[u8]],
    out: &mut Encoder,
    errors: LookupErrors,
    reply_one: ReplyFn<'_>,
) -> Outcome {
    let path = Path::or_root(ctx, &args[2..])?;
    match Document::open(ctx, args[1])? {
        Some(document) => reply(&document, path, out, errors, reply_one),
        None if path.is_legacy() => error_or_null(None, out),
        None => error_or_null(errors.key, out),
    }
}

fn reply(
    document: &Document<'_, '_>,
    path: Path<'_>,
    out: &mut Encoder,
    errors: LookupErrors,
    reply_one: ReplyFn<'_>,
) -> Outcome {
    let matches = document.find(path)?;
    if path.is_legacy() {
        let Some(first) = matches.first() else { return error_or_null(errors.path, out) };
        return match errors.required_type {
            Some((byte, error)) if document.first_byte(*first)? != byte => Err(error()),
            _ => reply_one(document, *first, out),
        };
    }

    let start = out.len();
    out.array(matches.len());
    for node in matches {
        match errors.required_type {
            Some((byte, _)) if document.first_byte(node)? != byte => out.null(),
            _ => reply_one(document, node, out)?,
        }
        text::check_size(out.len() - start, 0)?;
    }
    Ok(())
}

fn error_or_null(failure: Option<Failure>, out: &mut Encoder) -> Outcome {
    failure.map_or(Ok(()), Err)?;
    out.null();
    Ok(())
}

fn kind(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if out.protocol == Protocol::Resp3 {
        out.array(1);
    }
    inspect(ctx, args, out, LookupErrors::default(), &|document, node, out| {
        out.bulk(match document.first_byte(node)? {
            b'n' => b"null",
            b't' | b'f' => b"boolean",
            b'"' => b"string",
            b'[' => b"array",
            b'{' => b"object",
            _ if matches!(Number::of(document.first_token(node)?), Some(Number::Integer(_))) => b"integer",
            _ => b"number",
        });
        Ok(())
    })
}

fn strlen(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let errors =
        LookupErrors { key: Some(NO_KEY), path: Some(NO_PATH), required_type: Some((b'"', || expected("string"))) };
    inspect(ctx, args, out, errors, &|document, string, out| {
        out.integer(token::unquote(document.first_token(string)?).len() as i64);
        Ok(())
    })
}

fn reply_len(document: &Document<'_, '_>, container: JsonNode, out: &mut Encoder) -> Outcome {
    out.integer(document.len(container)? as i64);
    Ok(())
}

fn arrlen(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let errors =
        LookupErrors { key: Some(NO_KEY), path: Some(NO_PATH), required_type: Some((b'[', || no_path_to("an array"))) };
    inspect(ctx, args, out, errors, &reply_len)
}

fn objlen(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let errors = LookupErrors {
        key: Some(no_path_to("an object")),
        path: None,
        required_type: Some((b'{', || expected("object"))),
    };
    inspect(ctx, args, out, errors, &reply_len)
}

fn objkeys(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let errors =
        LookupErrors { key: Some(NO_KEY), path: None, required_type: Some((b'{', || no_path_to("an object"))) };
    inspect(ctx, args, out, errors, &|document, object, out| {
        out.array(document.len(object)?);
        let visited = document.visit_children(object, &mut |member| {
            let name = document.name(member)?;
            document.ctx().reserve(Use::Reply, name.len() + VALUE_REPLY_BYTES)?.keep();
            out.bulk(&token::unquote(name));
            CONTINUE
        });
        visited.map(drop)
    })
}

fn arrindex(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    if args.len() > 6 {
        return Err(wrong_arity(ctx));
    }
    let path = Path::new(ctx, args[2])?;
    let needle = text::compact(args[3])?.text;
    let bound = |at: usize| args.get(at).map_or(Ok(0), |text| integer(text));
    let start = bound(4)?;
    let stop = bound(5)?;
    let document = Document::open(ctx, args[1])?.ok_or(NO_PATH)?;

    let errors = LookupErrors { key: None, path: Some(NO_PATH), required_type: Some((b'[', || expected("array"))) };
    reply(&document, path, out, errors, &|document, array, out| {
        let len = document.len(array)?;
        let first = nearest(start, len);
        // A `stop` of 0 means the end of the array.
        let end = if stop <= 0 { stop + len as i64 } else { stop }.clamp(0, len as i64) as usize;

        let mut next = document.item(array, first)?;
        for index in first..end {
            let Some(item) = next else { break };
            if document.equals(item, &needle)? {
                out.integer(index as i64);
                return Ok(());
            }
            next = document.sibling(item, 1)?;
        }
        out.integer(-1);
        Ok(())
    })
}

fn memory(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let path = Path::or_root(ctx, &args[3..])?;
    let Some(document) = Document::open(ctx, args[2])? else {
        if path.is_legacy() {
            out.integer(0)
        } else {
            out.array(0)
        }
        return Ok(());
    };

    reply(
        &document,
        path,
        out,
        LookupErrors { path: Some(NO_PATH), ..LookupErrors::default() },
        &|document, node, out| {
            out.integer(document.bytes(node)? as i64);
            Ok(())
        },
    )
}

fn resp(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    inspect(ctx, args, out, LookupErrors { path: Some(NO_PATH), ..LookupErrors::default() }, &|document, node, out| {
        let text = document.text(node)?;
        let values_max = text.iter().filter(|byte| matches!(byte, b',' | b':' | b'[' | b'{')).count();
        document.ctx().reserve(Use::Reply, text.len() + values_max * VALUE_REPLY_BYTES)?.keep();
        document.ctx().reserve(Use::Scratch, text.len())?;
        encode(&text, out);
        Ok(())
    })
}

/// Counts the names and values in each container, ordered by opening bracket.
fn count_entries(text: &[u8]) -> Vec<usize> {
    let mut counts = Vec::new();
    let mut open: Vec<usize> = Vec::new();
    for token in token::all(text) {
        match (token[0], open.last()) {
            (b']' | b'}', _) => {
                open.pop();
            }
            (b',', _) | (_, None) => {}
            (_, Some(&container)) => counts[container] += 1,
        }
        if token::is_container(token[0]) {
            open.push(counts.len());
            counts.push(0);
        }
    }
    counts
}

/// Encodes a JSON value as nested RESP replies.
pub(super) fn encode(text: &[u8], out: &mut Encoder) {
    let mut counts = count_entries(text).into_iter();
    for token in token::all(text) {
        match token[0] {
            b']' | b'}' | b',' => {}
            b'[' | b'{' => {
                out.array(1 + counts.next().unwrap_or(0));
                out.simple(if token == b"[" { "[" } else { "{" });
            }
            b'"' => out.bulk(&token::unquote(token)),
            b't' => out.simple("true"),
            b'f' => out.simple("false"),
            _ => match Number::of(token) {
                Some(number) if let Some(integer) = number.to_i64() => out.integer(integer),
                Some(number) => out.double(number.to_f64()),
                None => out.null(),
            },
        }
    }
}
