//! Finds the matches of a path in a document, in the order of RFC 9535.
//!
//! The search is depth-first, so it buffers only the matches, and an existence test stops at the first one. Recursion
//! is bounded by the document depth and filter nesting. Every step counts against the work limit.

use super::document::{CONTINUE, Document, JsonNode, Visited};
use super::path::{Comparison, Operand, ParsedPath, Path, PathSegment, Selector, Test};
use super::pattern::{COMPILE_STEPS, Pattern};
use super::rope::STEP_BYTES;
use super::token;
use crate::command::Failure;
use crate::command::db::Use;
use aidb_engine::base::hash::Map;
use std::cell::{OnceCell, RefCell};
use std::cmp::Ordering;
use std::ops::ControlFlow;

/// Steps charged per match, which bounds the size of the result list.
const MATCH_STEPS: usize = 4;

type OnNode<'e> = &'e mut dyn FnMut(JsonNode) -> Visited;

impl Document<'_, '_> {
    /// Returns all nodes that match `path`.
    pub(super) fn find(&self, path: Path<'_>) -> Result<Vec<JsonNode>, Failure> {
        self.select(&path.parse(self.ctx())?)
    }

    /// Like [`find`](Self::find), but takes an already parsed path.
    pub(super) fn select(&self, path: &ParsedPath) -> Result<Vec<JsonNode>, Failure> {
        let absolute = vec![OnceCell::new(); path.absolute.len()];
        Search { document: self, path, absolute, patterns: RefCell::default() }.collect_matches(&path.segments)
    }
}

/// A value in a comparison.
#[derive(Clone, Copy)]
enum OperandValue<'s> {
    Scalar(&'s [u8]),
    Container(JsonNode),
}

struct Search<'s, 'c> {
    document: &'s Document<'s, 'c>,
    path: &'s ParsedPath,
    /// Cached matches for absolute paths in filters, which do not depend on the value being tested.
    absolute: Vec<OnceCell<Vec<JsonNode>>>,
    /// Compiled patterns taken from the document, keyed by their string token.
    patterns: RefCell<Map<&'s [u8], Option<Pattern>>>,
}

fn break_if(is_found: bool) -> ControlFlow<()> {
    if is_found { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
}

impl Search<'_, '_> {
    /// Evaluates `segments` from the root and collects the matches.
    fn collect_matches(&self, segments: &[PathSegment]) -> Result<Vec<JsonNode>, Failure> {
        let mut matches = Vec::new();
        let _ = self.follow(JsonNode::root(), segments, &mut |node| {
            self.document.spend(MATCH_STEPS)?;
            self.document.ctx().reserve(Use::Element, size_of::<JsonNode>())?.keep();
            matches.push(node);
            CONTINUE
        })?;
        Ok(matches)
    }

    /// Evaluates `segments` from `node`, calling `on_match` for each match.
    fn follow(&self, node: JsonNode, segments: &[PathSegment], on_match: OnNode<'_>) -> Visited {
        let Some((segment, rest)) = segments.split_first() else { return on_match(node) };
        let mut select_in = |parent| {
            for selector in &segment.selectors {
                if self.apply(selector, parent, &mut |child| self.follow(child, rest, on_match))?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            CONTINUE
        };
        if segment.descends { self.document.visit_containers(node, &mut select_in) } else { select_in(node) }
    }

    /// Visits the children of `parent` that match `selector`.
    fn apply(&self, selector: &Selector, parent: JsonNode, on_match: OnNode<'_>) -> Visited {
        let document = self.document;
        document.spend(1)?;
        match selector {
            Selector::Name(name) => document.member(parent, name)?.map_or(CONTINUE, on_match),
            Selector::Wildcard => document.visit_children(parent, on_match),
            Selector::Filter(test) => document.visit_children(parent, &mut |child| {
                if self.evaluate(test, child)? { on_match(child) } else { CONTINUE }
            }),
            _ if document.first_byte(parent)? != b'[' => CONTINUE,
            Selector::Index(index) => {
                let index = if *index < 0 { index + document.len(parent)? as i64 } else { *index };
                let Ok(index) = usize::try_from(index) else { return CONTINUE };
                document.item(parent, index)?.map_or(CONTINUE, on_match)
            }
            Selector::Slice { start, end, step } => self.slice(parent, *start, *end, *step, on_match),
        }
    }

    /// Visits the elements in an array slice, as defined in RFC 9535, section 2.3.4.2.2.
    fn slice(&self, array: JsonNode, start: Option<i64>, end: Option<i64>, step: i64, on_match: OnNode<'_>) -> Visited {
        let len = self.document.len(array)? as i64;
        let from_start = |bound: i64| if bound < 0 { bound + len } else { bound };
        let (start, end) = (start.map(from_start), end.map(from_start));
        let stride = step.abs();
        match step.cmp(&0) {
            Ordering::Equal => CONTINUE,
            Ordering::Greater => {
                let low = start.unwrap_or(0).clamp(0, len);
                let high = end.unwrap_or(len).clamp(0, len);
                self.visit_items(array, low, high, stride, on_match)
            }
            Ordering::Less => {
                let last = start.unwrap_or(len).clamp(-1, len - 1);
                let below = end.unwrap_or(-1).clamp(-1, len - 1);
                if last <= below {
                    return CONTINUE;
                }

                // The text can only be scanned forward, so collect the elements and then visit them in reverse.
                let mut items = Vec::new();
                let first = last - (last - below - 1) / stride * stride;
                let _ = self.visit_items(array, first, last + 1, stride, &mut |item| {
                    items.push(item);
                    CONTINUE
                })?;
                for item in items.into_iter().rev() {
                    if on_match(item)?.is_break() {
                        return Ok(ControlFlow::Break(()));
                    }
                }
                CONTINUE
            }
        }
    }

    /// Visits every `stride`-th array element in `low..high`.
    fn visit_items(&self, array: JsonNode, low: i64, high: i64, stride: i64, on_match: OnNode<'_>) -> Visited {
        let mut index = low;
        let mut previous = None;
        while index < high {
            let next = match previous {
                None => self.document.item(array, low as usize)?,
                Some(previous) => self.document.sibling(previous, stride as usize)?,
            };
            let Some(item) = next else { break };
            if on_match(item)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
            previous = next;
            index += stride;
        }
        CONTINUE
    }

    /// Evaluates a filter test with `current` as `@`.
    fn evaluate(&self, test: &Test, current: JsonNode) -> Result<bool, Failure> {
        self.document.spend(1)?;
        match test {
            Test::Any(tests) | Test::All(tests) => {
                let short_circuit_on = matches!(test, Test::Any(_));
                for test in tests {
                    if self.evaluate(test, current)? == short_circuit_on {
                        return Ok(short_circuit_on);
                    }
                }
                Ok(!short_circuit_on)
            }
            Test::Not(test) => Ok(!self.evaluate(test, current)?),
            Test::Constant(truth) => Ok(*truth),
            Test::Exists(operand) => self.any_node(operand, current, &mut |_| Ok(ControlFlow::Break(()))),
            Test::Compare(left, comparison, right) => self.any_value(left, current, &mut |left| {
                self.any_value(right, current, &mut |right| self.compare(left, *comparison, right))
            }),
            Test::Matches(left, pattern) => self.any_value(left, current, &mut |left| self.matches(left, pattern)),
            Test::MatchesValue(left, right) => self.any_node(right, current, &mut |right| {
                let Some(pattern) = self.pattern_at(right)? else { return CONTINUE };
                self.any_value(left, current, &mut |left| self.matches(left, &pattern)).map(break_if)
            }),
        }
    }

    /// Visits an operand's matches, and returns whether `predicate` stopped early. A literal has no matches.
    fn any_node(&self, operand: &Operand, current: JsonNode, predicate: OnNode<'_>) -> Result<bool, Failure> {
        match operand {
            Operand::Literal(_) => Ok(false),
            Operand::Relative(segments) => Ok(self.follow(current, segments, predicate)?.is_break()),
            Operand::Absolute(index) => {
                let cached = &self.absolute[*index];
                let nodes = match cached.get() {
                    Some(nodes) => nodes,
                    None => {
                        let nodes = self.collect_matches(&self.path.absolute[*index])?;
                        cached.get_or_init(|| nodes)
                    }
                };

                for node in nodes {
                    if predicate(*node)?.is_break() {
                        return Ok(true);
                    }
                }
                Ok(false)
            }
        }
    }

    /// Returns whether `predicate` holds for any value of an operand.
    fn any_value(
        &self,
        operand: &Operand,
        current: JsonNode,
        predicate: &mut dyn FnMut(OperandValue<'_>) -> Result<bool, Failure>,
    ) -> Result<bool, Failure> {
        if let Operand::Literal(token) = operand {
            return predicate(OperandValue::Scalar(token));
        }
        self.any_node(operand, current, &mut |node| {
            let first = self.document.first_token(node)?;
            let side =
                if token::is_container(first[0]) { OperandValue::Container(node) } else { OperandValue::Scalar(first) };
            predicate(side).map(break_if)
        })
    }

    fn compare(
        &self,
        left: OperandValue<'_>,
        comparison: Comparison,
        right: OperandValue<'_>,
    ) -> Result<bool, Failure> {
        let document = self.document;
        let order = match (left, right) {
            (OperandValue::Scalar(left), OperandValue::Scalar(right)) => {
                document.spend(1 + (left.len() + right.len()) / STEP_BYTES)?;
                token::order(left, right)
            }
            (OperandValue::Container(left), OperandValue::Container(right)) if comparison.equal => {
                let is_equal = left == right || document.equals(left, &document.text(right)?)?;
                is_equal.then_some(Ordering::Equal)
            }
            _ => None,
        };

        Ok(match order {
            Some(Ordering::Less) => comparison.less,
            Some(Ordering::Equal) => comparison.equal,
            Some(Ordering::Greater) => comparison.greater,
            None => false,
        })
    }

    fn matches(&self, value: OperandValue<'_>, pattern: &Pattern) -> Result<bool, Failure> {
        let OperandValue::Scalar(string @ [b'"', ..]) = value else { return Ok(false) };
        let text = token::unquote(string);
        self.document.spend(pattern.steps(&text))?;
        Ok(pattern.is_match(&text))
    }

    /// Compiles the string at `node` as a regular expression; `None` if it is not a string or not a valid pattern.
    fn pattern_at(&self, node: JsonNode) -> Result<Option<Pattern>, Failure> {
        let document = self.document;
        let string @ [b'"', ..] = document.first_token(node)? else { return Ok(None) };
        if let Some(cached) = self.patterns.borrow().get(string) {
            return Ok(cached.clone());
        }
        document.spend(COMPILE_STEPS)?;
        let pattern = Pattern::new(&String::from_utf8_lossy(&token::unquote(string)));
        self.patterns.borrow_mut().insert(string, pattern.clone());
        Ok(pattern)
    }
}
