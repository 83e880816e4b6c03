//! The JSON commands in the model, which edit a [tree](JsonTree) where the server splices text.

use super::json_tree::{JsonTree, PathStep, TreePath, TreePosition};
use super::model::{Call, Code, ERR, Outcome, number};
use super::reply::Reply;
use std::collections::BTreeMap;

/// The reply for one match, or `None` if its value has the wrong type for the command.
type MatchOutcome = Result<Option<Reply>, Code>;

fn text(value: &JsonTree) -> Reply {
    Reply::Bulk(value.to_string().into())
}

/// Runs a command on its keys' documents, which the caller must restore after an error. Returns `None` if the model
/// does not support the request.
pub(crate) fn run(documents: &mut BTreeMap<Vec<u8>, Option<JsonTree>>, call: Call<'_>) -> Option<Outcome> {
    match call.word(0).as_str() {
        "json.mget" => {
            let (keys, path) = call.args[1..].split_at(call.args.len() - 2);
            let value_of = |key| Some(get(documents.get_mut(key)?.as_mut(), path)?.unwrap_or(Reply::Null));
            Some(Ok(Reply::Array(keys.iter().map(value_of).collect::<Option<_>>()?)))
        }
        "json.mset" => {
            let mut reply = Reply::ok();
            for [key, path, value] in call.args[1..].as_chunks().0 {
                match set(documents.get_mut(key)?, &TreePath::parse(path)?, JsonTree::parse(value)?, call) {
                    Ok(Reply::Null) => reply = Reply::Null,
                    Ok(_) => {}
                    error => return Some(error),
                }
            }
            Some(Ok(reply))
        }
        _ => run_on(documents.get_mut(&call.args[1])?, call),
    }
}

fn run_on(document: &mut Option<JsonTree>, call: Call<'_>) -> Option<Outcome> {
    let command = call.word(0);
    let name = command.strip_prefix("json.")?;
    if name == "get" {
        return get(document.as_mut(), &call.args[2..]);
    }

    let has_path = call.args.len() > if name == "strappend" { 3 } else { 2 };
    let path = TreePath::parse(if has_path { &call.args[2] } else { b"." })?;
    let args = &call.args[2 + usize::from(has_path)..];
    match name {
        "set" | "merge" => Some(set(document, &path, JsonTree::parse(&args[0])?, call)),
        "del" | "forget" => Some(Ok(Reply::count(delete(document, &path)))),
        "clear" => Some(document.as_mut().map(|root| Reply::count(clear(root, &path))).ok_or(ERR)),
        "type" | "strlen" | "arrlen" | "objlen" | "objkeys" | "resp" => {
            inspect(document.as_mut()?, &path, |value| describe(value, name))
        }
        "arrindex" => {
            let wanted = JsonTree::parse(&args[0])?;
            let bound = |at: usize| args.get(at).map_or(Some(0), |arg| number(arg).ok());
            let range = (bound(1)?, bound(2)?);
            inspect(document.as_mut()?, &path, |value| index_of(value, &wanted, range))
        }
        "toggle" | "strappend" | "numincrby" | "nummultby" | "numpowby" | "arrappend" | "arrinsert" | "arrpop"
        | "arrtrim" => {
            let operands: Vec<JsonTree> = args.iter().map(|arg| JsonTree::parse(arg)).collect::<Option<_>>()?;
            let indexes: Vec<i64> = args.iter().map_while(|arg| number(arg).ok()).collect();
            let edit = JsonEdit { name, operands, indexes, is_legacy: path.is_legacy };
            Some(document.as_mut().ok_or(ERR).and_then(|root| edit.apply_all(root, &path)))
        }
        _ => None,
    }
}

fn get(root: Option<&mut JsonTree>, args: &[Vec<u8>]) -> Option<Outcome> {
    let paths: Vec<TreePath> = args.iter().map(|arg| TreePath::parse(arg)).collect::<Option<_>>()?;
    let Some(root) = root else { return Some(Ok(Reply::Null)) };
    let is_legacy = paths.iter().all(|path| path.is_legacy);

    let mut results: Vec<(String, JsonTree)> = Vec::new();
    for (arg, path) in args.iter().zip(&paths) {
        let mut values: Vec<JsonTree> =
            root.find(&path.steps).iter().map(|position| root.at(position).clone()).collect();
        if is_legacy && values.is_empty() {
            return Some(Err(ERR));
        }
        let name = String::from_utf8_lossy(arg).into_owned();
        if results.iter().all(|(earlier, _)| *earlier != name) {
            results.push((name, if is_legacy { values.remove(0) } else { JsonTree::Array(values) }));
        }
    }
    Some(Ok(match paths.len() {
        0 => text(root),
        1 => text(&results[0].1),
        _ => text(&JsonTree::Object(results)),
    }))
}

/// Returns the matches that do not lie within another match, last first.
fn outermost(root: &mut JsonTree, path: &TreePath) -> Vec<TreePosition> {
    let mut positions = root.find(&path.steps);
    positions.sort();
    positions.dedup_by(|inner, outer| inner.starts_with(outer));
    positions.reverse();
    positions
}

fn set(document: &mut Option<JsonTree>, path: &TreePath, value: JsonTree, call: Call<'_>) -> Outcome {
    let mut positions = document.as_mut().map(|root| root.find(&path.steps)).unwrap_or_default();
    let only_new = call.find("NX", 4).is_some();
    if positions.is_empty() && call.find("XX", 4).is_some() {
        return Ok(Reply::Null);
    }
    if document.is_none() && path.steps.is_empty() {
        *document = Some(value);
        return Ok(Reply::ok());
    }

    let root = document.as_mut().ok_or(ERR)?;
    let is_definite = !path.steps.iter().any(|step| matches!(step, PathStep::Descendants(_)));
    if !is_definite && (only_new || positions.is_empty()) {
        return Err(ERR);
    }
    if positions.is_empty() {
        let Some((PathStep::Member(name), parent)) = path.steps.split_last() else { return Err(ERR) };
        let parent = root.find(parent).pop().map(|position| root.at(&position));
        let Some(JsonTree::Object(members)) = parent else { return Ok(Reply::Null) };
        members.push((name.clone(), value));
        return Ok(Reply::ok());
    }
    if only_new {
        return Ok(Reply::Null);
    }

    positions.sort();
    for position in positions.iter().rev() {
        if call.word(0) == "json.merge" {
            root.at(position).merge(&value);
        } else {
            root.at(position).clone_from(&value);
        }
    }
    Ok(Reply::ok())
}

fn delete(document: &mut Option<JsonTree>, path: &TreePath) -> usize {
    let Some(root) = document else { return 0 };
    let positions = outermost(root, path);
    for (index, parent) in positions.iter().filter_map(|position| position.split_last()) {
        match root.at(parent) {
            JsonTree::Array(items) => drop(items.remove(*index)),
            JsonTree::Object(members) => drop(members.remove(*index)),
            _ => unreachable!("only containers have children"),
        }
    }
    if path.steps.is_empty() || (!positions.is_empty() && root.children().is_empty()) {
        *document = None;
    }
    positions.len()
}

fn clear(root: &mut JsonTree, path: &TreePath) -> usize {
    let mut cleared = 0;
    for position in outermost(root, path) {
        match root.at(&position) {
            JsonTree::Array(items) if !items.is_empty() => items.clear(),
            JsonTree::Object(members) if !members.is_empty() => members.clear(),
            value if value.as_float().is_some_and(|float| float != 0.0) => *value = JsonTree::Integer(0),
            _ => continue,
        }
        cleared += 1;
    }
    cleared
}

fn type_name(value: &JsonTree) -> &'static str {
    match value {
        JsonTree::Null => "null",
        JsonTree::Boolean(_) => "boolean",
        JsonTree::Integer(_) => "integer",
        JsonTree::Float(_) => "number",
        JsonTree::String(_) => "string",
        JsonTree::Array(_) => "array",
        JsonTree::Object(_) => "object",
    }
}

/// Returns a value as `JSON.RESP` does.
fn nested(value: &JsonTree) -> Reply {
    let container =
        |bracket: &str, parts: Vec<Reply>| Reply::Array([vec![Reply::Simple(bracket.into())], parts].concat());
    match value {
        JsonTree::Null => Reply::Null,
        JsonTree::Boolean(boolean) => Reply::Simple(boolean.to_string()),
        JsonTree::Integer(integer) => Reply::Integer(*integer),
        JsonTree::Float(float) => Reply::Bulk(float.to_string().into()),
        JsonTree::String(text) => Reply::Bulk(text.clone().into()),
        JsonTree::Array(items) => container("[", items.iter().map(nested).collect()),
        JsonTree::Object(members) => container(
            "{",
            members.iter().flat_map(|(name, value)| [Reply::Bulk(name.clone().into()), nested(value)]).collect(),
        ),
    }
}

/// Searches an array. `start` is rounded to the nearest item, and a `stop` of 0 means the end.
fn index_of(array: &JsonTree, wanted: &JsonTree, (start, stop): (i64, i64)) -> Option<Reply> {
    let JsonTree::Array(items) = array else { return None };
    let len = items.len() as i64;
    let start = if start < 0 { start + len } else { start.min(len - 1) };
    let stop = if stop <= 0 { stop + len } else { stop };
    let found = (0..).zip(items).find(|(index, item)| (start..stop).contains(index) && *item == wanted);
    Some(Reply::Integer(found.map_or(-1, |(index, _)| index)))
}

/// Returns a read command's reply for one value, or `None` if it has the wrong type.
fn describe(value: &JsonTree, name: &str) -> Option<Reply> {
    match (name, value) {
        ("resp", value) => Some(nested(value)),
        ("type", value) => Some(Reply::Bulk(type_name(value).into())),
        ("strlen", JsonTree::String(text)) => Some(Reply::count(text.len())),
        ("arrlen", JsonTree::Array(items)) => Some(Reply::count(items.len())),
        ("objlen", JsonTree::Object(members)) => Some(Reply::count(members.len())),
        ("objkeys", JsonTree::Object(members)) => Some(Reply::bulks(members.iter().map(|(name, _)| name))),
        _ => None,
    }
}

fn inspect(root: &mut JsonTree, path: &TreePath, reply: impl Fn(&JsonTree) -> Option<Reply>) -> Option<Outcome> {
    let mut replies = root.find(&path.steps).into_iter().map(|position| reply(root.at(&position)));
    if path.is_legacy {
        return Some(replies.next()?.ok_or(ERR));
    }
    Some(Ok(Reply::Array(replies.map(|reply| reply.unwrap_or(Reply::Null)).collect())))
}

/// A command that changes every match of one type.
struct JsonEdit<'a> {
    name: &'a str,
    /// The arguments after the path, and the leading integers among them.
    operands: Vec<JsonTree>,
    indexes: Vec<i64>,
    is_legacy: bool,
}

impl JsonEdit<'_> {
    fn apply_all(&self, root: &mut JsonTree, path: &TreePath) -> Outcome {
        if self.name == "strappend" && !matches!(self.operands[0], JsonTree::String(_)) {
            return Err(ERR);
        }
        let mut positions: Vec<(TreePosition, usize)> = root.find(&path.steps).into_iter().zip(0..).collect();
        positions.sort();
        let mut replies = vec![None; positions.len()];
        for (position, at) in positions.iter().rev() {
            replies[*at] = self.apply(root.at(position))?;
        }

        if self.is_legacy {
            return replies.into_iter().flatten().next_back().ok_or(ERR);
        }
        let replies: Vec<Reply> = replies.into_iter().map(|reply| reply.unwrap_or(Reply::Null)).collect();
        if self.name.starts_with("num") {
            let numbers: Vec<&[u8]> = replies.iter().map(|reply| reply.bytes().unwrap_or(b"null")).collect();
            return Ok(Reply::Bulk([b"[", &numbers.join(&b',')[..], b"]"].concat()));
        }
        Ok(Reply::Array(replies))
    }

    fn apply(&self, value: &mut JsonTree) -> MatchOutcome {
        Ok(Some(match (value, self.operands.first()) {
            (JsonTree::Boolean(boolean), _) if self.name == "toggle" => {
                *boolean = !*boolean;
                if self.is_legacy { text(&JsonTree::Boolean(*boolean)) } else { Reply::Integer((*boolean).into()) }
            }
            (JsonTree::String(text), Some(JsonTree::String(suffix))) if self.name == "strappend" => {
                text.push_str(suffix);
                Reply::count(text.len())
            }
            (JsonTree::Array(items), _) if self.name.starts_with("arr") => self.edit_array(items)?,
            (value, Some(operand)) if self.name.starts_with("num") && value.as_float().is_some() => {
                *value = self.compute(value, operand).ok_or(ERR)?;
                text(value)
            }
            _ => return Ok(None),
        }))
    }

    /// Returns `None` on overflow.
    fn compute(&self, value: &JsonTree, operand: &JsonTree) -> Option<JsonTree> {
        if let (&JsonTree::Integer(value), &JsonTree::Integer(operand)) = (value, operand) {
            return Some(JsonTree::Integer(match self.name {
                "numincrby" => value.checked_add(operand)?,
                "nummultby" => value.checked_mul(operand)?,
                _ => value.checked_pow(operand.try_into().ok()?)?,
            }));
        }
        let (value, operand) = (value.as_float()?, operand.as_float()?);
        let result = match self.name {
            "numincrby" => value + operand,
            "nummultby" => value * operand,
            _ => value.powf(operand),
        };
        result.is_finite().then_some(JsonTree::Float(result))
    }

    fn edit_array(&self, items: &mut Vec<JsonTree>) -> Outcome {
        let len = items.len() as i64;
        let from_start = |index: i64| if index < 0 { index + len } else { index };
        match (self.name, &self.indexes[..]) {
            ("arrappend", _) => items.extend_from_slice(&self.operands),
            ("arrinsert", &[index, ..]) if (0..=len).contains(&from_start(index)) => {
                let at = from_start(index) as usize;
                items.splice(at..at, self.operands[1..].iter().cloned());
            }
            ("arrpop", _) if items.is_empty() => return Ok(Reply::Null),
            ("arrpop", indexes) => {
                let at = from_start(indexes.first().copied().unwrap_or(-1)).clamp(0, len - 1);
                return Ok(text(&items.remove(at as usize)));
            }
            ("arrtrim", &[start, stop]) => {
                items.truncate(from_start(stop).max(0) as usize + 1);
                items.drain(..items.len().min(from_start(start).max(0) as usize));
            }
            _ => return Err(ERR),
        }
        Ok(Reply::count(items.len()))
    }
}
