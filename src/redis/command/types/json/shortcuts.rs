//! [`Shortcuts`]: temporary indexes that a command builds when it scans the same text repeatedly.
//!
//! A scan is cheapest for a single search. However, thousands of paths into one object would each scan its text, and
//! `..` would scan a value once per enclosing level. The document therefore tracks its scan cost, and builds a table
//! once the scans have cost about as much as building it would.
//!
//! | table | after | saves |
//! |---|---|---|
//! | the values of one array or object | many searches in it | every further search |
//! | the ends of all long arrays and objects | eight passes over the document | scanning values that a pass skips |
//!
//! **Invariant:** tables never affect results, and any change to the document drops them all. A table is not built if
//! it would exhaust the command's memory budget. **Checked by** `repeated_searches_stay_within_work_limit` and
//! `recursive_descent_works_with_end_index`.

use super::document::{CONTINUE, Document, JsonNode};
use super::format::MemberName;
use super::rope::{STEP_BYTES, TextPosition};
use super::token;
use crate::command::db::Use;
use crate::command::{Failure, Outcome};
use aidb_engine::base::hash::hash64;
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

// Tests use low thresholds so that even short documents build indexes.
/// Number of passes over the document after which searches are counted, and after which ends are indexed.
const COUNTED_AFTER_PASSES: usize = if cfg!(test) { 1 } else { 2 };
const ENDS_AFTER_PASSES: usize = if cfg!(test) { 2 } else { 8 };
/// Minimum assumed cost of a full pass, so that cheap commands never build a table.
const PASS_STEPS_MIN: usize = if cfg!(test) { 1 } else { 64 };
/// Searches cheaper than this are not tracked, and containers cheaper to scan do not have their end indexed.
const LONG_STEPS_MIN: usize = if cfg!(test) { 1 } else { 16 };
/// Minimum number of searches in a container before its children are indexed.
const SEARCHES_MIN: usize = if cfg!(test) { 2 } else { 4 };
/// Steps needed to index one child, in addition to scanning its text.
const STEPS_PER_CHILD: usize = if cfg!(test) { 0 } else { 3 };
/// Estimated memory per index entry.
const ENTRY_BYTES: usize = 64;

/// An index of a container's children: array elements in order, or object members sorted by name hash.
pub(super) struct Children(Vec<(u64, JsonNode)>);

impl Children {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn item(&self, index: usize) -> Option<JsonNode> {
        self.0.get(index).map(|(_, item)| *item)
    }

    pub(super) fn member(&self, document: &Document<'_, '_>, name: &MemberName) -> Result<Option<JsonNode>, Failure> {
        let first = self.0.partition_point(|(hash, _)| *hash < name.hash);
        for (_, member) in self.0[first..].iter().take_while(|(hash, _)| *hash == name.hash) {
            if document.name(*member)? == name.token {
                return Ok(Some(*member));
            }
        }
        Ok(None)
    }
}

/// Statistics on the expensive searches in one container.
#[derive(Default)]
struct SearchStats {
    count: usize,
    steps: usize,
    /// The total search cost at which to index the children; `None` until the container has been measured.
    index_threshold: Option<usize>,
    children: Option<Rc<Children>>,
}

/// Per-command indexes that avoid rescanning the same text.
#[derive(Default)]
pub(super) struct Shortcuts {
    /// Total steps spent on passes since the document last changed.
    steps: Cell<usize>,
    searches: RefCell<BTreeMap<TextPosition, SearchStats>>,
    /// Maps an opening bracket to the position after its closing one.
    ends: OnceCell<BTreeMap<TextPosition, TextPosition>>,
}

impl Document<'_, '_> {
    fn has_spent_passes(&self, passes: usize) -> bool {
        self.shortcuts.steps.get() >= passes * (self.rope.len() / STEP_BYTES).max(PASS_STEPS_MIN)
    }

    /// Returns the index of container ends, if it has been built.
    #[inline]
    pub(super) fn listed_ends(&self) -> Option<&BTreeMap<TextPosition, TextPosition>> {
        self.shortcuts.ends.get().filter(|ends| !ends.is_empty())
    }

    /// Returns a container's child index, if it has been built.
    #[inline]
    pub(super) fn listed_children(&self, container: JsonNode) -> Option<Rc<Children>> {
        self.shortcuts.searches.borrow().get(&container.at)?.children.clone()
    }

    /// Records a pass that took `steps`.
    #[inline]
    pub(super) fn count_pass(&self, steps: usize) -> Outcome {
        self.shortcuts.steps.update(|sum| sum + steps);
        if steps >= LONG_STEPS_MIN && self.shortcuts.ends.get().is_none() && self.has_spent_passes(ENDS_AFTER_PASSES) {
            let ends = self.build_end_index()?;
            self.shortcuts.ends.get_or_init(|| ends);
        }
        Ok(())
    }

    /// Records that a search in `container` took `steps`.
    #[inline]
    pub(super) fn count_search(&self, container: JsonNode, steps: usize) -> Outcome {
        if steps < LONG_STEPS_MIN || !self.has_spent_passes(COUNTED_AFTER_PASSES) {
            return Ok(());
        }
        self.count_long_search(container, steps)
    }

    fn count_long_search(&self, container: JsonNode, steps: usize) -> Outcome {
        let memory = self.ctx().memory();
        let mut by_container = self.shortcuts.searches.borrow_mut();
        if !by_container.contains_key(&container.at) && !memory.can_spare((by_container.len() + 1) * ENTRY_BYTES) {
            return Ok(());
        }

        let searches = by_container.entry(container.at).or_default();
        searches.count += 1;
        searches.steps += steps;
        if searches.count < SEARCHES_MIN || searches.index_threshold.is_some_and(|max| searches.steps < max) {
            return Ok(());
        }

        // The calls below never re-enter `count_search`, so holding the borrow is safe.
        let (len, close) = self.extent(container)?;
        let bytes = self.rope.distance(container.at, close)?;
        let fits = memory.can_spare(bytes + len * ENTRY_BYTES);
        let index_threshold = if fits { bytes / STEP_BYTES + len * STEPS_PER_CHILD } else { usize::MAX };
        searches.index_threshold = Some(index_threshold);
        if searches.steps >= index_threshold {
            self.ctx().reserve(Use::Element, len * ENTRY_BYTES)?.keep();
            searches.children = Some(Rc::new(self.build_child_index(container, len)?));
        }
        Ok(())
    }

    fn build_child_index(&self, container: JsonNode, len: usize) -> Result<Children, Failure> {
        let is_object = self.first_byte(container)? == b'{';
        let mut children = Vec::with_capacity(len);
        let _ = self.visit_children(container, &mut |child| {
            let hash = if is_object { hash64(self.name(child)?, 0) } else { 0 };
            children.push((hash, child));
            CONTINUE
        })?;

        if is_object {
            children.sort_unstable_by_key(|(hash, _)| *hash);
        }
        Ok(Children(children))
    }

    /// Builds the index of container ends. The root must be a container. Entries that might exceed the memory budget
    /// are omitted.
    fn build_end_index(&self) -> Result<BTreeMap<TextPosition, TextPosition>, Failure> {
        let memory = self.ctx().memory();
        let mut ends = BTreeMap::new();
        if !memory.can_spare(self.rope.len()) {
            return Ok(ends);
        }

        // Stack of unclosed brackets, with their byte offsets in the document.
        let mut open = Vec::new();
        let mut leaf = TextPosition::default();
        let mut leaf_start = 0;
        while leaf_start < self.rope.len() {
            let text = self.rope.rest(leaf)?;
            self.spend(1 + text.len() / STEP_BYTES)?;

            let mut offset = token::next_bracket(text, 0);
            while let Some(bracket) = text.get(offset) {
                if token::is_container(*bracket) {
                    open.push((leaf.plus(offset), leaf_start + offset));
                } else if let Some((start, start_offset)) = open.pop()
                    && leaf_start + offset - start_offset >= LONG_STEPS_MIN * STEP_BYTES
                    && memory.can_spare(self.rope.len() + ends.len() * ENTRY_BYTES)
                {
                    ends.insert(start, leaf.plus(offset + 1));
                }
                offset = token::next_bracket(text, offset + 1);
            }

            leaf_start += text.len();
            leaf = self.rope.normal(leaf.plus(text.len()))?;
        }
        Ok(ends)
    }
}
