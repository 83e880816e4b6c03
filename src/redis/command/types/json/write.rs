//! The commands that create documents, and replace or remove their values.

use super::document::{CONTINUE, Document, JsonNode};
use super::format::{LEAF_BYTES, MemberName};
use super::path::{ParsedPath, Path, Selector};
use super::rope::STEP_BYTES;
use super::text::{self, Compact};
use super::token::{self, Number};
use super::{NO_KEY, stored, wrong_arity};
use crate::command::model::data_errors;
use crate::command::registry::tags::{REENCODES, tagged};
use crate::command::registry::{DENYOOM, JSON, Keys, WRITE};
use crate::command::{Class, Command, Ctx, Failure, Outcome};
use crate::resp::Encoder;
use aidb_engine::base::hash::Map;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("json.clear", clear, "key [path]", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(touched values)", "Empties the arrays and objects at a path, and sets the numbers to 0.").key_flags(&["RW access update"]),
    Command::new("json.del", del, "key [path]", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(touched values)", "Deletes the values at a path, and the key if nothing remains.").key_flags(&["RW access delete"]),
    Command::new("json.forget", del, "key [path]", Keys::FIRST, WRITE)
        .docs(JSON, "8.0.0", "O(touched values)", "Deletes values, as JSON.DEL does.").key_flags(&["RW access delete"]),
    Command::new("json.merge", merge, "key path json [FORMAT JSON|STRING]", Keys::FIRST, WRITE | DENYOOM)
        .docs(JSON, "8.0.0", "O(touched values)", "Applies a merge patch to the values at a path.").key_flags(&["RW access update"]),
    Command::new("json.mset", mset, "(key path json)+", Keys::Range { first: 1, last: -1, step: 3 }, WRITE | DENYOOM)
        .docs(JSON, "8.0.0", "O(touched values)", "Sets values in several documents at once.").key_flags(&["RW access update"]),
    tagged(REENCODES,
        Command::new("json.set", set, "key path json [NX|XX] [FPHA BF16|FP16|FP32|FP64]", Keys::FIRST, WRITE | DENYOOM))
        .docs(JSON, "8.0.0", "O(touched values)", "Sets a document, or the values at a path.").key_flags(&["RW access update"]),
];

/// How a write treats an existing value at its path.
#[derive(Clone, Copy, PartialEq)]
enum Mode {
    Replace,
    OnlyNew,
    OnlyExisting,
    Merge,
}

/// Writes a value at `path`. Returns whether anything was written.
fn put(ctx: &mut Ctx<'_>, key: &[u8], path: &[u8], json: &[u8], mode: Mode) -> Result<bool, Failure> {
    let path = Path::new(ctx, path)?;
    let mut exists = stored::header(ctx, key)?.is_some();
    let value = text::compact(json)?;

    // A replicated `NX` write must have succeeded on the master. If we still hold an empty document, the master deleted
    // it when it became empty, so do the same.
    if exists && mode == Mode::OnlyNew && path.is_root() && ctx.source().is_replayed() && is_empty(ctx, key)? {
        ctx.remove(key)?;
        exists = false;
    }

    let written = match mode {
        Mode::OnlyExisting if !exists => false,
        Mode::OnlyNew if exists && path.is_root() => false,
        Mode::Merge if exists => put_in_document(ctx, key, path, &value, mode)?,
        _ if path.is_root() => {
            value.reserve(ctx, 1)?;
            stored::put(ctx, key, &value.text)?;
            true
        }
        _ => put_in_document(ctx, key, path, &value, mode)?,
    };
    if written {
        ctx.count_changes(1);
        ctx.notify(key, Class::Module, ctx.command);
    }
    Ok(written)
}

fn is_empty(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<bool, Failure> {
    Document::open(ctx, key)?.map_or(Ok(false), |document| document.is_empty())
}

/// Like [`put`], but requires the document to exist.
fn put_in_document(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    path: Path<'_>,
    value: &Compact,
    mode: Mode,
) -> Result<bool, Failure> {
    let path = path.parse(ctx);
    let mut document = Document::open(ctx, key)?.ok_or(data_errors::JSON_NO_ROOT)?;
    let path = path?;
    let mut targets = document.select(&path)?;
    value.reserve(document.ctx(), targets.len().max(1))?;

    match (targets.len(), mode) {
        (0, Mode::OnlyExisting) => return Ok(false),
        (0, _) | (_, Mode::OnlyNew) if !path.is_definite() => {
            return Err(data_errors::JSON_INDEFINITE_PATH);
        }
        (0, _) => {
            if !add_member(&mut document, path, value)? {
                return Ok(false);
            }
        }
        (_, Mode::OnlyNew) => return Ok(false),
        (_, Mode::Merge) => {
            targets.sort_unstable();
            for target in targets.into_iter().rev() {
                target.check_room(0, value)?;
                let target = document.locate_again(target)?;
                apply_patch(&mut document, target, &value.text)?;
            }
        }
        _ => {
            for target in document.outermost(targets)? {
                target.check_room(0, value)?;
                document.replace(target, &value.text)?;
            }
        }
    }
    document.finish()?.put(ctx, key)?;
    Ok(true)
}

/// Adds the member that a definite path refers to. Returns `false` if its parent is missing or not an object.
fn add_member(document: &mut Document<'_, '_>, mut path: ParsedPath, value: &Compact) -> Result<bool, Failure> {
    let last = path.segments.pop().and_then(|mut segment| segment.selectors.pop());
    let Some(Selector::Name(name)) = last else { return Err(data_errors::JSON_SET_OUT_OF_RANGE) };
    let [parent] = document.select(&path)?[..] else { return Ok(false) };
    if document.first_byte(parent)? != b'{' {
        return Ok(false);
    }
    parent.check_room(1, value)?;
    document.append(parent, &[&name.token[..], &value.text].concat())?;
    Ok(true)
}

/// Applies a JSON merge patch (RFC 7396) to `target`.
fn apply_patch(document: &mut Document<'_, '_>, target: JsonNode, patch: &[u8]) -> Outcome {
    document.spend(patch.len() / STEP_BYTES)?;
    if !patch.starts_with(b"{") || document.first_byte(target)? != b'{' {
        let mut value = Vec::new();
        put_without_nulls(patch, &mut value);
        return document.replace(target, &value);
    }

    let changes: Vec<_> = token::entries(patch).collect();
    let mut added = Vec::new();
    let mut changed = Vec::new();
    for ((name, patch), member) in changes.iter().copied().zip(find_members(document, target, &changes)?) {
        match member {
            Some(member) => changed.push((member, patch)),
            None if patch == b"null" => {}
            None => {
                added.extend_from_slice(name);
                put_without_nulls(patch, &mut added);
                added.push(b',');
            }
        }
    }

    // Apply changes back to front, so that earlier positions stay valid.
    if let Some((_, added)) = added.split_last() {
        document.append(target, added)?;
    }
    changed.sort_unstable();
    for (member, patch) in changed.into_iter().rev() {
        if patch == b"null" {
            document.remove(member, member)?;
        } else {
            apply_patch(document, member, patch)?;
        }
    }
    Ok(())
}

/// Looks up the member of `object` that each change refers to.
fn find_members(
    document: &Document<'_, '_>,
    object: JsonNode,
    changes: &[(&[u8], &[u8])],
) -> Result<Vec<Option<JsonNode>>, Failure> {
    // A lookup by name scans about one leaf, so a few lookups are cheaper than scanning the whole object.
    if changes.len() < 2 || changes.len() < document.bytes(object)? / LEAF_BYTES {
        return changes.iter().map(|(name, _)| document.member(object, &MemberName::new(name.to_vec()))).collect();
    }

    let index_by_name: Map<&[u8], usize> =
        changes.iter().enumerate().map(|(index, (name, _))| (*name, index)).collect();
    let mut members = vec![None; changes.len()];
    let _ = document.visit_children(object, &mut |member| {
        if let Some(index) = index_by_name.get(document.name(member)?) {
            members[*index] = Some(member);
        }
        CONTINUE
    })?;
    Ok(members)
}

/// Appends the result of patching a non-object value.
fn put_without_nulls(patch: &[u8], out: &mut Vec<u8>) {
    if !patch.starts_with(b"{") {
        return out.extend_from_slice(patch);
    }
    out.push(b'{');
    let start = out.len();
    for (name, value) in token::entries(patch).filter(|(_, value)| *value != b"null") {
        if out.len() > start {
            out.push(b',');
        }
        out.extend_from_slice(name);
        put_without_nulls(value, out);
    }
    out.push(b'}');
}

fn reply_ok_or_null(written: bool, out: &mut Encoder) {
    if written { out.ok() } else { out.null() }
}

/// Returns whether a `FORMAT` argument selects JSON text.
fn is_text_format(format: &[u8]) -> bool {
    format.eq_ignore_ascii_case(b"json") || format.eq_ignore_ascii_case(b"string")
}

fn set(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let mut mode = Mode::Replace;
    let mut options = args[4..].iter().map(|word| word.to_ascii_lowercase());
    while let Some(option) = options.next() {
        match (&option[..], mode) {
            (b"nx", Mode::Replace) => mode = Mode::OnlyNew,
            (b"xx", Mode::Replace) => mode = Mode::OnlyExisting,
            // `FPHA` lets Redis store floats at reduced precision. We accept it but keep full precision.
            (b"fpha", _) if matches!(options.next().as_deref(), Some(b"bf16" | b"fp16" | b"fp32" | b"fp64")) => {}
            (b"format", _) if options.next().is_some_and(|format| is_text_format(&format)) => {}
            _ => return Err(Failure::SYNTAX),
        }
    }
    reply_ok_or_null(put(ctx, args[1], args[2], args[3], mode)?, out);
    Ok(())
}

fn merge(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    match &args[4..] {
        [] => {}
        [option, format] if option.eq_ignore_ascii_case(b"format") && is_text_format(format) => {}
        _ => return Err(Failure::SYNTAX),
    }
    reply_ok_or_null(put(ctx, args[1], args[2], args[3], Mode::Merge)?, out);
    Ok(())
}

fn mset(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let (triples, []) = args[1..].as_chunks() else { return Err(wrong_arity(ctx)) };
    let mut all_written = true;
    for [key, path, json] in triples {
        all_written &= put(ctx, key, path, json, Mode::Replace)?;
    }
    reply_ok_or_null(all_written, out);
    Ok(())
}

fn del(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let path = Path::or_root(ctx, &args[2..])?;
    let removed = if !path.is_root() {
        remove_matches(ctx, key, path)?
    } else if stored::header(ctx, key)?.is_some() {
        remove_key(ctx, key)?;
        1
    } else {
        0
    };
    if removed > 0 {
        ctx.notify(key, Class::Module, "json.del");
    }
    out.integer(removed as i64);
    Ok(())
}

fn remove_key(ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
    ctx.remove(key)?;
    // Propagate an explicit delete, because servers differ on whether they keep an emptied document.
    ctx.propagate_as(&[b"JSON.DEL", key]);
    Ok(())
}

/// Removes the values that match a non-root path. Returns their count, excluding matches nested in other matches.
fn remove_matches(ctx: &mut Ctx<'_>, key: &[u8], path: Path<'_>) -> Result<usize, Failure> {
    let Some(mut document) = Document::open(ctx, key)? else { return Ok(0) };
    let targets = document.outermost(document.find(path)?)?;
    if targets.is_empty() {
        return Ok(0);
    }

    for target in &targets {
        document.remove(*target, *target)?;
    }

    // Servers other than Redis 8 keep an empty document, and their later commands rely on it.
    let source = document.ctx().source();
    if document.is_empty()? && (!source.is_replayed() || source.is_from_redis_8()?) {
        remove_key(ctx, key)?;
    } else {
        document.finish()?.put(ctx, key)?;
    }
    Ok(targets.len())
}

fn clear(ctx: &mut Ctx<'_>, args: &[&[u8]], out: &mut Encoder) -> Outcome {
    let key = args[1];
    let path = Path::or_root(ctx, &args[2..])?;
    let mut document = Document::open(ctx, key)?.ok_or(NO_KEY)?;

    let mut cleared = 0;
    for target in document.outermost(document.find(path)?)? {
        let empty: &[u8] = match document.first_token(target)? {
            b"[" if document.first_child(target)?.is_some() => b"[]",
            b"{" if document.first_child(target)?.is_some() => b"{}",
            scalar if Number::of(scalar).is_some_and(|number| number.to_f64() != 0.0) => b"0",
            _ => continue,
        };
        document.replace(target, empty)?;
        cleared += 1;
    }

    if cleared > 0 {
        document.finish()?.put(ctx, key)?;
        ctx.notify(key, Class::Module, ctx.command);
    }
    out.integer(cleared);
    Ok(())
}
