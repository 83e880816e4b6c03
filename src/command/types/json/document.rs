//! [`Document`]: a parsed document, from its record to the next one.
//!
//! A path yields references, and a change needs the values mutable. So a command notes the addresses of its [`Targets`], and finds them
//! again in one pass. A value never moves before that pass has reached it.

use super::path::{Path, Translated, scan_cost};
use super::text::{self, Extent};
use crate::base::hash::Map;
use crate::command::model::format::{Header, Kind};
use crate::command::types::string::Text;
use crate::command::{Class, Ctx, Failure, Outcome};
use serde_json::Value;
use serde_json_path::JsonPath;
use std::cell::Cell;

/// The paths of a command may visit this many values, and besides pass the document [`SCANS_MAX`] times.
const COST_MAX: f64 = 32e6;
const SCANS_MAX: f64 = 32.0;

/// Reads the header of a key that must have a document or not exist.
pub(super) fn header(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Option<Header>, Failure> {
    let header = ctx.header(key)?;
    if header.is_some_and(|header| header.kind != Kind::Json) { Err(Failure::WRONG_TYPE) } else { Ok(header) }
}

/// Reads the text of a document.
pub(super) fn load(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
    let Some(object) = ctx.get(key)? else { return Ok(None) };
    match Text::of_kind(&object, Kind::Json)? {
        Text::Whole(bytes) => Ok(Some(bytes.to_vec())),
        Text::Pieces(pieces) => pieces.to_vec(ctx).map(Some),
    }
}

/// Sets a key to a document. The key keeps its expiry.
pub(super) fn put(ctx: &mut Ctx<'_>, key: &[u8], root: &Value) -> Outcome {
    let (old, text) = (header(ctx, key)?, text::compact(root)?);
    Extent::of(&text).check()?;
    if old.is_none() {
        super::FEATURE.mark(ctx)?;
    }
    ctx.put(key, Header { expiry: old.and_then(|old| old.expiry), ..Header::new(Kind::Json) }, &[&text])
}

/// As [`put`], with the event of the running command.
pub(super) fn store(ctx: &mut Ctx<'_>, key: &[u8], root: &Value) -> Outcome {
    put(ctx, key, root)?;
    ctx.note(key, Class::Module, ctx.command);
    Ok(())
}

/// See the module.
pub(super) struct Document {
    pub(super) root: Box<Value>,
    extent: Extent,
    /// The cost that further paths may have.
    budget: Cell<f64>,
}

impl Document {
    pub(super) fn open(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Option<Document>, Failure> {
        let Some(text) = load(ctx, key)? else { return Ok(None) };
        let (root, extent) = text::parse(ctx, &text)?;
        // A replica has to apply what its master has executed.
        let budget = if ctx.is_replayed() { f64::MAX } else { COST_MAX + SCANS_MAX * scan_cost(extent) };
        Ok(Some(Document { root: Box::new(root), extent, budget: budget.into() }))
    }

    /// Translates a path, and takes its cost from the budget.
    pub(super) fn translate(&self, path: Path<'_>) -> Result<Translated, Failure> {
        let translated = path.translate(self.extent)?;
        self.budget.set(self.budget.get() - translated.cost);
        if self.budget.get() >= 0.0 {
            return Ok(translated);
        }
        Err(Failure::Text("ERR this JSON path may take too long in this document: use fewer '..', lists and filters"))
    }

    /// Lists the matches of a translated path, or of its beginning.
    pub(super) fn query(&self, translated: &str) -> Result<Vec<&Value>, Failure> {
        let path = JsonPath::parse(translated)
            .map_err(|error| Failure::Message(format!("ERR invalid JSON path: {}", error.message())))?;
        Ok(path.query(&self.root).all())
    }

    /// Lists the matches of a path.
    pub(super) fn find(&self, path: Path<'_>) -> Result<Vec<&Value>, Failure> {
        self.query(&self.translate(path)?.text)
    }
}

/// The values that a command changes, each with its places in the list of matches.
pub(super) struct Targets {
    places: Map<usize, Vec<usize>>,
    pub(super) count: usize,
}

fn address(value: &Value) -> usize {
    std::ptr::from_ref(value).addr()
}

fn children(value: &mut Value) -> impl Iterator<Item = &mut Value> {
    let (items, members) = match value {
        Value::Array(items) => (&mut items[..], None),
        Value::Object(members) => (&mut [][..], Some(members.values_mut())),
        _ => (&mut [][..], None),
    };
    items.iter_mut().chain(members.into_iter().flatten())
}

impl Targets {
    pub(super) fn new(matches: &[&Value]) -> Targets {
        let mut places = Map::<usize, Vec<usize>>::default();
        matches.iter().enumerate().for_each(|(place, value)| places.entry(address(value)).or_default().push(place));
        Targets { places, count: matches.len() }
    }

    fn has(&self, value: &Value) -> bool {
        self.places.contains_key(&address(value))
    }

    /// Changes each target within `value`, the inner ones first. `change` gets its place among the matches.
    pub(super) fn change_each(
        &self,
        value: &mut Value,
        change: &mut dyn FnMut(usize, &mut Value) -> Outcome,
    ) -> Outcome {
        children(value).try_for_each(|child| self.change_each(child, change))?;
        self.places.get(&address(value)).into_iter().flatten().try_for_each(|place| change(*place, value))
    }

    /// Changes the targets that lie within no other one.
    pub(super) fn change_outermost(&self, value: &mut Value, change: &mut dyn FnMut(&mut Value)) {
        if self.has(value) {
            change(value)
        } else {
            children(value).for_each(|child| self.change_outermost(child, change))
        }
    }

    /// Removes the targets within `value`. Returns the number of the outermost ones.
    pub(super) fn remove(&self, value: &mut Value) -> usize {
        let stays: Vec<bool> = children(value).map(|child| !self.has(child)).collect();
        let removed =
            children(value).zip(&stays).map(|(child, stays)| if *stays { self.remove(child) } else { 1 }).sum();
        let mut stays = stays.into_iter();
        match value {
            Value::Array(items) => items.retain(|_| stays.next() == Some(true)),
            Value::Object(members) => members.retain(|_, _| stays.next() == Some(true)),
            _ => {}
        }
        removed
    }
}
