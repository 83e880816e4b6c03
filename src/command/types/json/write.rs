//! The commands that create documents, and replace or remove their values.

use super::document::{self, Document, Targets};
use super::path::Path;
use super::{NO_KEY, text, wrong_arity};
use crate::command::registry::{DENYOOM, JSON, Keys, WRITE};
use crate::command::{Class, Command, Ctx, Failure, Outcome};
use crate::resp::Encoder;
use serde_json::{Map, Value};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("json.clear", clear, "key [path]", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(document)", "Empties the arrays and objects at a path, and sets the numbers to 0.").key_flags(&["RW access update"]),
    Command::new("json.del", del, "key [path]", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(document)", "Deletes the values at a path, and the key if nothing remains.").key_flags(&["RW access delete"]),
    Command::new("json.forget", del, "key [path]", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(document)", "Deletes values, as JSON.DEL does.").key_flags(&["RW access delete"]),
    Command::new("json.merge", merge, "key path json", Keys::FIRST, WRITE | DENYOOM)
        .docs(JSON, "8.0.0", "O(document)", "Applies a merge patch to the values at a path.").key_flags(&["RW access update"]),
    Command::new("json.mset", mset, "(key path json)+", Keys::Range { first: 1, last: -1, step: 3 }, WRITE | DENYOOM)
        .docs(JSON, "8.0.0", "O(documents)", "Sets values in several documents at once.").key_flags(&["RW access update"]),
    Command::new("json.set", set, "key path json [NX|XX] [FPHA BF16|FP16|FP32|FP64]", Keys::FIRST, WRITE | DENYOOM)
        .docs(JSON, "8.0.0", "O(document)", "Sets a document, or the values at a path.").key_flags(&["RW access update"]),
];

/// The effect of a new value on an existing one.
#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Replace,
    OnlyNew,
    OnlyExisting,
    Merge,
}

/// Puts a value at a path. Returns whether it did.
fn put(ctx: &mut Ctx<'_>, key: &[u8], path: &[u8], json: &[u8], mode: Mode) -> Result<bool, Failure> {
    let (path, exists) = (Path::new(path)?, document::header(ctx, key)?.is_some());
    let (value, extent) = text::parse(ctx, json)?;
    match mode {
        Mode::OnlyExisting if !exists => return Ok(false),
        Mode::OnlyNew if exists && path.is_root() => return Ok(false),
        Mode::Merge if exists => {}
        _ if path.is_root() => return document::store(ctx, key, &value).map(|()| true),
        _ => {}
    }
    let mut document = Document::open(ctx, key)?.ok_or(Failure::Text("ERR new objects must be created at the root"))?;
    let path = document.translate(path)?;
    let targets = Targets::new(&document.query(&path.text)?);
    extent.reserve(ctx, targets.count)?;
    match (targets.count, mode) {
        (0, Mode::OnlyExisting) => return Ok(false),
        (0, _) | (_, Mode::OnlyNew) if !path.is_definite => {
            return Err(Failure::Text("ERR wrong static path: a new member needs a path of single names and indexes"));
        }
        (0, _) => {
            let (parent_end, name) = path.last_name.ok_or(Failure::Text("ERR array index out of range"))?;
            let parents = document.query(&path.text[..parent_end])?;
            if !matches!(parents[..], [Value::Object(_)]) {
                return Ok(false);
            }
            Targets::new(&parents).change_outermost(&mut document.root, &mut |parent| parent[&name] = value.clone());
        }
        (_, Mode::OnlyNew) => return Ok(false),
        (_, Mode::Merge) => targets.change_each(&mut document.root, &mut |_, old| {
            apply_patch(old, &value);
            Ok(())
        })?,
        _ => targets.change_outermost(&mut document.root, &mut |old| old.clone_from(&value)),
    }
    document::store(ctx, key, &document.root).map(|()| true)
}

/// Source: RFC 7396.
fn apply_patch(value: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else { return value.clone_from(patch) };
    let mut members = if let Value::Object(members) = value.take() { members } else { Map::new() };
    members.retain(|name, _| patch.get(name) != Some(&Value::Null));
    for (name, patch) in patch.iter().filter(|(_, patch)| !patch.is_null()) {
        apply_patch(members.entry(name).or_insert(Value::Null), patch);
    }
    *value = members.into();
}

fn confirm(is_set: bool, out: &mut Encoder) {
    if is_set { out.ok() } else { out.null() }
}

fn set(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (mut mode, mut options) = (Mode::Replace, args[4..].iter().map(|word| word.to_ascii_lowercase()));
    while let Some(option) = options.next() {
        match (&option[..], mode) {
            (b"nx", Mode::Replace) => mode = Mode::OnlyNew,
            (b"xx", Mode::Replace) => mode = Mode::OnlyExisting,
            // It lets Redis store floats with fewer bits. Here they keep all of them.
            (b"fpha", _) if matches!(options.next().as_deref(), Some(b"bf16" | b"fp16" | b"fp32" | b"fp64")) => {}
            _ => return Err(Failure::SYNTAX),
        }
    }
    put(ctx, args[1], args[2], args[3], mode).map(|is_set| confirm(is_set, out))
}

fn merge(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    put(ctx, args[1], args[2], args[3], Mode::Merge).map(|is_set| confirm(is_set, out))
}

fn mset(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let ((triples, []), mut are_set) = (args[1..].as_chunks(), true) else { return Err(wrong_arity(ctx)) };
    for [key, path, json] in triples {
        are_set &= put(ctx, key, path, json, Mode::Replace)?;
    }
    confirm(are_set, out);
    Ok(())
}

fn is_empty(value: &Value) -> bool {
    value.as_array().is_some_and(Vec::is_empty) || value.as_object().is_some_and(Map::is_empty)
}

fn del(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (key, path) = (args[1], Path::or_root(&args[2..])?);
    let (removed, rest) = if path.is_root() {
        (usize::from(document::header(ctx, key)?.is_some()), None)
    } else if let Some(mut document) = Document::open(ctx, key)? {
        (Targets::new(&document.find(path)?).remove(&mut document.root), Some(document.root))
    } else {
        (0, None)
    };
    if removed > 0 {
        // Other programs than Redis 8 keep an empty document, and their later commands need it.
        let keeps_empty = ctx.is_replayed() && !ctx.is_from_redis_8()?;
        match rest.filter(|root| keeps_empty || !is_empty(root)) {
            Some(root) => document::put(ctx, key, &root)?,
            None => {
                ctx.remove(key)?;
                // Earlier releases of Redis keep an empty document.
                ctx.instead(&[b"JSON.DEL", key]);
            }
        }
        ctx.note(key, Class::Module, "json.del");
    }
    out.integer(removed as i64);
    Ok(())
}

fn clear(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (path, mut cleared) = (Path::or_root(&args[2..])?, 0);
    let mut document = Document::open(ctx, args[1])?.ok_or(NO_KEY)?;
    Targets::new(&document.find(path)?).change_outermost(&mut document.root, &mut |value| {
        match value {
            Value::Array(items) if !items.is_empty() => items.clear(),
            Value::Object(members) if !members.is_empty() => members.clear(),
            Value::Number(number) if number.as_f64() != Some(0.0) => *number = 0.into(),
            _ => return,
        }
        cleared += 1;
    });
    if cleared > 0 {
        document::store(ctx, args[1], &document.root)?;
    }
    out.integer(cleared);
    Ok(())
}
