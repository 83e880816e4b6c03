//! [`Document`]: finds and changes values in the text of an open document.
//!
//! Every search is a single [`pass`](Document::pass) over an array or object, and scans only its first and last leaf. A
//! *leaf* is a chunk of the text, a *page* lists leaves, and a *link* summarizes either. The leaves and pages in
//! between are skipped when their links show that they contain neither the target nor the closing bracket.

use super::format::{Link, MemberName};
use super::rope::{Rewrite, Rope, STEP_BYTES, TextPosition};
use super::shortcuts::Shortcuts;
use super::stored::StoredText;
use super::text::{self, Compact};
use super::token;
use crate::command::db::Use;
use crate::command::{Ctx, Failure, Outcome};
use std::borrow::Cow;
use std::ops::ControlFlow;

/// A reference to a value in a document. Nodes sort in text order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct JsonNode {
    /// Where the value starts.
    pub(super) at: TextPosition,
    /// Where the name starts, for an object member. Otherwise equal to `at`.
    entry: TextPosition,
    /// The number of enclosing arrays and objects.
    depth: u32,
}

impl JsonNode {
    pub(super) fn root() -> JsonNode {
        JsonNode::default()
    }

    /// Fails if `value` would be nested too deeply when placed `levels` below this node.
    pub(super) fn check_room(self, levels: usize, value: &Compact) -> Outcome {
        text::check_depth(self.depth as usize + levels + value.depth)
    }
}

/// Whether a traversal should continue.
pub(super) type Visited = Result<ControlFlow<()>, Failure>;
pub(super) const CONTINUE: Visited = Ok(ControlFlow::Continue(()));

/// What a pass is searching for. Every pass also stops at the container's closing bracket.
#[derive(Clone, Copy)]
enum Target<'n> {
    /// Stop after this many commas.
    Commas(usize),
    /// Stop at the member with this name.
    Name(&'n MemberName),
    None,
}

/// Where a pass stopped.
struct PassResult {
    at: TextPosition,
    /// How many commas the pass crossed, excluding those in nested containers.
    commas: usize,
    /// `false` if the pass reached the closing bracket instead.
    found_target: bool,
}

/// Why a scan stopped before the end of its text.
#[derive(Clone, Copy, PartialEq)]
enum ScanEnd {
    Target,
    ClosingBracket,
    /// The scan reached a nested container, which the pass may be able to skip.
    Nested,
}

/// The state of a pass.
struct Pass<'n> {
    target: Target<'n>,
    /// Nesting depth relative to the container being scanned.
    depth: usize,
    commas: usize,
    stops_at_nested: bool,
}

impl Pass<'_> {
    /// Advances past a link's text and returns `true`, or returns `false` if the pass might end inside it.
    fn try_skip(&mut self, link: &Link) -> bool {
        let summary = &link.summary;
        if summary.closed > self.depth {
            return false;
        }

        if summary.closed == self.depth {
            // The span reaches our container's depth, so the commas and names in its summary belong to our container.
            match self.target {
                Target::Commas(count) if self.commas + summary.commas >= count => return false,
                Target::Name(name) if link.may_have(name) => return false,
                _ => self.commas += summary.commas,
            }
        }
        self.depth = self.depth - summary.closed + summary.opened;
        true
    }

    /// Scans a span of text. If the scan ends early, returns the offset and the reason.
    fn scan(&mut self, text: &[u8]) -> Option<(usize, ScanEnd)> {
        let mut at = 0;
        while at < text.len() {
            match text[at] {
                b'"' => {
                    if self.depth == 0
                        && let Target::Name(name) = self.target
                        && text.get(at + name.token.len() - 1) == Some(&b':')
                        && text[at..].starts_with(&name.token)
                    {
                        return Some((at, ScanEnd::Target));
                    }
                    at = token::string_end(text, at);
                    continue;
                }
                b'[' | b'{' if self.stops_at_nested && self.depth == 0 => return Some((at, ScanEnd::Nested)),
                b'[' | b'{' => self.depth += 1,
                b']' | b'}' if self.depth == 0 => return Some((at, ScanEnd::ClosingBracket)),
                b']' | b'}' => self.depth -= 1,
                b',' if self.depth == 0 => {
                    self.commas += 1;
                    if matches!(self.target, Target::Commas(count) if count == self.commas) {
                        return Some((at + 1, ScanEnd::Target));
                    }
                }
                _ => {}
            }
            at += 1;
        }
        None
    }
}

/// An open document whose values can be located and modified.
pub(super) struct Document<'d, 'c> {
    pub(super) rope: Rope<'d, 'c>,
    pub(super) shortcuts: Shortcuts,
}

impl<'d, 'c> Document<'d, 'c> {
    /// Opens the document at `key`, or returns `None` if the key does not exist.
    pub(super) fn open(ctx: &'d mut Ctx<'c>, key: &[u8]) -> Result<Option<Document<'d, 'c>>, Failure> {
        let Some(stored) = StoredText::read(ctx, key)? else { return Ok(None) };
        Ok(Some(Document { rope: Rope::new(ctx, stored)?, shortcuts: Shortcuts::default() }))
    }

    pub(super) fn ctx(&self) -> &'d Ctx<'c> {
        self.rope.ctx
    }

    /// Charges work to the command's step budget, and fails once that is exhausted.
    pub(super) fn spend(&self, steps: usize) -> Outcome {
        self.rope.spend(steps)
    }

    /// Returns whether the document is an empty array or object.
    pub(super) fn is_empty(&self) -> Result<bool, Failure> {
        Ok(self.rope.len() == 2 && token::is_container(self.first_byte(JsonNode::root())?))
    }

    /// Scans a container from the token boundary `at` until it reaches `target` or the closing bracket.
    fn pass(&self, mut at: TextPosition, target: Target<'_>) -> Result<PassResult, Failure> {
        let steps_left = self.rope.steps_left();
        let name = if let Target::Name(name) = target { Some(name) } else { None };
        let ends = self.listed_ends();
        let mut pass = Pass { target, depth: 0, commas: 0, stops_at_nested: ends.is_some() };
        loop {
            at = self.rope.skip(at, name, |link| pass.try_skip(link))?;
            let text = self.rope.rest(at)?;
            let end = pass.scan(text);

            let scanned = end.map_or(text.len(), |(offset, _)| offset);
            self.spend(1 + scanned / STEP_BYTES)?;
            at = at.plus(scanned);
            match end {
                None => {}
                Some((_, ScanEnd::Nested)) => match ends.and_then(|ends| ends.get(&at)) {
                    Some(after) => at = *after,
                    None => {
                        pass.depth = 1;
                        at = at.plus(1);
                    }
                },
                Some((_, end)) => {
                    self.count_pass(steps_left - self.rope.steps_left())?;
                    let found_target = end == ScanEnd::Target;
                    return Ok(PassResult { at: self.rope.normal(at)?, commas: pass.commas, found_target });
                }
            }
        }
    }

    /// Runs a search in `container` and records its cost, which determines when [`Shortcuts`] builds an index.
    #[inline]
    fn search<R>(&self, container: JsonNode, search: impl FnOnce() -> Result<R, Failure>) -> Result<R, Failure> {
        let steps_left = self.rope.steps_left();
        let found = search()?;
        self.count_search(container, steps_left - self.rope.steps_left())?;
        Ok(found)
    }

    #[inline]
    fn token(&self, at: TextPosition) -> Result<&[u8], Failure> {
        let rest = self.rope.rest(at)?;
        let len = token::end(rest, 0);
        self.spend(1 + len / STEP_BYTES)?;
        Ok(&rest[..len])
    }

    /// Returns the first byte of a value, which identifies its type.
    pub(super) fn first_byte(&self, node: JsonNode) -> Result<u8, Failure> {
        Ok(self.rope.rest(node.at)?[0])
    }

    /// Returns a scalar's text, or a container's opening bracket.
    pub(super) fn first_token(&self, node: JsonNode) -> Result<&[u8], Failure> {
        self.token(node.at)
    }

    /// Returns an object member's name token.
    pub(super) fn name(&self, member: JsonNode) -> Result<&[u8], Failure> {
        self.token(member.entry)
    }

    /// Returns the position just past a value.
    fn end(&self, node: JsonNode) -> Result<TextPosition, Failure> {
        let first = self.first_token(node)?;
        if !token::is_container(first[0]) {
            return self.rope.normal(node.at.plus(first.len()));
        }
        self.rope.normal(self.pass(node.at.plus(1), Target::None)?.at.plus(1))
    }

    /// Returns the length of a value's text.
    pub(super) fn bytes(&self, node: JsonNode) -> Result<usize, Failure> {
        self.rope.distance(node.at, self.end(node)?)
    }

    /// Appends a value's JSON text to `out`.
    pub(super) fn copy(&self, node: JsonNode, out: &mut Vec<u8>) -> Outcome {
        let first = self.first_token(node)?;
        if token::is_container(first[0]) {
            return self.rope.copy(node.at, self.end(node)?, out);
        }
        text::check_size(out.len() + first.len(), 0)?;
        self.ctx().reserve(Use::Scratch, out.len() + first.len())?;
        out.extend_from_slice(first);
        Ok(())
    }

    /// Returns a value's JSON text.
    pub(super) fn text(&self, node: JsonNode) -> Result<Cow<'_, [u8]>, Failure> {
        if !token::is_container(self.first_byte(node)?) {
            return self.first_token(node).map(Cow::Borrowed);
        }
        let mut text = Vec::new();
        self.copy(node, &mut text)?;
        self.spend(text.len() / STEP_BYTES)?;
        Ok(text.into())
    }

    /// Compares a value with the compact JSON in `other`, using [`token::equal`].
    pub(super) fn equals(&self, node: JsonNode, other: &[u8]) -> Result<bool, Failure> {
        let mut scanned = 0;
        let first = self.first_token(node)?;
        if !token::is_container(first[0]) {
            return Ok(token::equal(first, other, &mut scanned));
        }
        if first[0] != other[0] {
            return Ok(false);
        }

        let is_equal = token::equal(&self.text(node)?, other, &mut scanned);
        self.spend(scanned / STEP_BYTES)?;
        Ok(is_equal)
    }

    /// Returns the number of values in an array or object, and the position of its closing bracket.
    pub(super) fn extent(&self, container: JsonNode) -> Result<(usize, TextPosition), Failure> {
        let first = self.rope.normal(container.at.plus(1))?;
        let stop = self.pass(first, Target::None)?;
        Ok((stop.commas + usize::from(stop.at != first), stop.at))
    }

    /// Returns the number of values in an array or object.
    pub(super) fn len(&self, container: JsonNode) -> Result<usize, Failure> {
        if let Some(children) = self.listed_children(container) {
            return Ok(children.len());
        }
        Ok(self.search(container, || self.extent(container))?.0)
    }

    /// Returns the node for the array element or object member at a normalized position.
    #[inline]
    fn entry(&self, entry: TextPosition, depth: u32, is_member: bool) -> Result<JsonNode, Failure> {
        let at = if is_member { self.rope.normal(entry.plus(self.token(entry)?.len()))? } else { entry };
        Ok(JsonNode { at, entry, depth })
    }

    /// Returns a container's first child, or `None` for an empty container or a scalar.
    pub(super) fn first_child(&self, node: JsonNode) -> Result<Option<JsonNode>, Failure> {
        let bracket = self.first_byte(node)?;
        if !token::is_container(bracket) {
            return Ok(None);
        }
        let first = self.rope.normal(node.at.plus(1))?;
        if matches!(self.rope.rest(first)?[0], b']' | b'}') {
            return Ok(None);
        }
        self.entry(first, node.depth + 1, bracket == b'{').map(Some)
    }

    /// Returns the sibling `count` positions after `node`.
    pub(super) fn sibling(&self, node: JsonNode, count: usize) -> Result<Option<JsonNode>, Failure> {
        if count == 0 {
            return Ok(Some(node));
        }
        let is_member = node.entry != node.at;

        // Fast path: a scalar's next sibling is usually in the same leaf.
        let rest = self.rope.rest(node.at)?;
        if count == 1 && !token::is_container(rest[0]) {
            let comma = token::end(rest, 0);
            if comma + 1 < rest.len() && rest[comma] == b',' {
                self.spend(1 + comma / STEP_BYTES)?;
                return self.entry(node.at.plus(comma + 1), node.depth, is_member).map(Some);
            }
        }

        let stop = self.pass(node.at, Target::Commas(count))?;
        if !stop.found_target {
            return Ok(None);
        }
        self.entry(stop.at, node.depth, is_member).map(Some)
    }

    /// Returns the array element at `index`.
    pub(super) fn item(&self, array: JsonNode, index: usize) -> Result<Option<JsonNode>, Failure> {
        if let Some(children) = self.listed_children(array) {
            return Ok(children.item(index));
        }
        match self.first_child(array)? {
            Some(first) => self.search(array, || self.sibling(first, index)),
            None => Ok(None),
        }
    }

    /// Looks up a member by name; `None` if it is missing or the node is not an object.
    pub(super) fn member(&self, node: JsonNode, name: &MemberName) -> Result<Option<JsonNode>, Failure> {
        if self.first_byte(node)? != b'{' {
            return Ok(None);
        }
        if let Some(children) = self.listed_children(node) {
            return children.member(self, name);
        }

        let stop = self.search(node, || self.pass(node.at.plus(1), Target::Name(name)))?;
        if !stop.found_target {
            return Ok(None);
        }
        let at = self.rope.normal(stop.at.plus(name.token.len()))?;
        Ok(Some(JsonNode { at, entry: stop.at, depth: node.depth + 1 }))
    }

    /// Visits a container's direct children. Does nothing for a scalar.
    pub(super) fn visit_children(&self, node: JsonNode, visitor: &mut dyn FnMut(JsonNode) -> Visited) -> Visited {
        let mut next = self.first_child(node)?;
        while let Some(child) = next {
            if visitor(child)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            next = self.sibling(child, 1)?;
        }
        CONTINUE
    }

    /// Visits every array and object at or below `node`, in text order. The visited nodes do not carry member names.
    pub(super) fn visit_containers(&self, node: JsonNode, visitor: &mut dyn FnMut(JsonNode) -> Visited) -> Visited {
        if !token::is_container(self.first_byte(node)?) {
            return CONTINUE;
        }
        let mut at = node.at;
        let mut depth = node.depth;
        loop {
            let text = self.rope.rest(at)?;
            let offset = token::next_bracket(text, 0);
            self.spend(1 + offset / STEP_BYTES)?;
            at = at.plus(offset);

            if let Some(bracket) = text.get(offset) {
                if token::is_container(*bracket) {
                    if visitor(JsonNode { at, entry: at, depth })?.is_break() {
                        return Ok(ControlFlow::Break(()));
                    }
                    depth += 1;
                } else {
                    depth -= 1;
                }
                if depth == node.depth {
                    return CONTINUE;
                }
                at = at.plus(1);
            }
            at = self.rope.normal(at)?;
        }
    }

    /// Returns the nodes that are not nested in another, deduplicated and in reverse order.
    pub(super) fn outermost(&self, mut nodes: Vec<JsonNode>) -> Result<Vec<JsonNode>, Failure> {
        if nodes.len() < 2 {
            return Ok(nodes);
        }
        nodes.sort_unstable();
        let mut kept = Vec::new();
        let mut end = TextPosition::default();
        for node in nodes {
            if node.at >= end {
                end = self.end(node)?;
                kept.push(node);
            }
        }
        kept.reverse();
        Ok(kept)
    }

    // --- mutations: nodes that start before the modified node stay valid ---

    /// Renormalizes a node whose value may have been replaced, because the new text can start in the next leaf.
    pub(super) fn locate_again(&self, node: JsonNode) -> Result<JsonNode, Failure> {
        Ok(JsonNode { at: self.rope.normal(node.at)?, entry: self.rope.normal(node.entry)?, ..node })
    }

    fn splice(&mut self, from: TextPosition, to: TextPosition, new: &[u8]) -> Outcome {
        self.shortcuts = Shortcuts::default();
        self.rope.splice(from, to, new)
    }

    /// Replaces a value with the compact JSON in `text`.
    pub(super) fn replace(&mut self, node: JsonNode, text: &[u8]) -> Outcome {
        let old = self.first_token(node)?;
        if token::is_container(old[0]) || token::is_container(text[0]) {
            return self.splice(node.at, self.end(node)?, text);
        }
        let len = old.len();
        self.shortcuts = Shortcuts::default();
        self.rope.replace_scalar(node.at, len, text)
    }

    /// Appends comma-separated `entries` to an array or object. Returns its previous length.
    pub(super) fn append(&mut self, container: JsonNode, entries: &[u8]) -> Result<usize, Failure> {
        let (len, close) = self.extent(container)?;
        let comma: &[u8] = if len > 0 { b"," } else { b"" };
        self.splice(close, close, &[comma, entries].concat())?;
        Ok(len)
    }

    /// Inserts comma-separated `entries` before `node` in its container.
    pub(super) fn insert_before(&mut self, node: JsonNode, entries: &[u8]) -> Outcome {
        self.splice(node.entry, node.entry, &[entries, b","].concat())
    }

    /// Removes the siblings from `first` to `last` inclusive.
    pub(super) fn remove(&mut self, first: JsonNode, last: JsonNode) -> Outcome {
        let end = self.end(last)?;
        if self.rope.rest(end)?[0] == b',' {
            return self.splice(first.entry, end.plus(1), b"");
        }
        let before = self.rope.before(first.entry)?;
        let start = if self.rope.rest(before)?[0] == b',' { before } else { first.entry };
        self.splice(start, end, b"")
    }

    /// Returns the writes that store the changes.
    pub(super) fn finish(self) -> Result<Rewrite, Failure> {
        self.rope.finish()
    }
}
