//! [`Rope`]: an open document's text, loaded on demand in chunks (*leaves*), which are grouped into *pages*.
//!
//! Changes stay in the rope until [`finish`](Rope::finish) lists the elements to write. A document that is stored as a
//! string is a rope too, with all its leaves in memory.
//!
//! **Invariants** (verified on the stored document by the database consistency check)
//! - No leaf and no page is empty, and no token spans two leaves.
//! - A [`splice`](Rope::splice) keeps all positions up to its start valid, so commands modify their targets in reverse
//!   order.
//!
//! **Checked by** `edits_apply_in_every_encoding` and
//! `duplicate_match_is_edited_twice_across_leaf_split`.
//!
//! **Work limit.** The rope counts its command's steps and fails at the limit. A step is one visited value or
//! [`STEP_BYTES`] of text.

use super::format::{Link, MemberName, PAGE_LEAVES, Summary, cut};
use super::sizes::PartSizes;
use super::stored::{self, Parts, StoredText, malformed};
use super::text;
use crate::command::db::Use;
use crate::command::{Ctx, Failure, Outcome};
use aidb_engine::lsm::Value;
use aidb_env::planted;
use std::cell::{Cell, OnceCell};
use std::ops::Range;

/// A document is rewritten once it has used this many element numbers, so that they never overflow.
const ELEMENT_NUMBERS_MAX: u32 = 1 << 30;

/// Step budget per command, in addition to [`PASSES_MAX`] passes over the document.
const STEPS_MAX: usize = if cfg!(test) { 200_000 } else { 16_000_000 };
const PASSES_MAX: usize = 16;
pub(super) const STEP_BYTES: usize = 16;
const STEP_LIMIT_EXCEEDED: Failure =
    Failure::Text("ERR this JSON path may take too long in this document: use fewer '..', lists and filters");

/// A position in the text. Only [normalized](Rope::normal) positions are unique and compare in text order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TextPosition {
    page: u32,
    leaf: u32,
    offset: u32,
}

impl TextPosition {
    /// Advances by `bytes`, which must not go past the end of the leaf.
    pub(super) fn plus(self, bytes: usize) -> TextPosition {
        TextPosition { offset: self.offset + bytes as u32, ..self }
    }

    fn next_leaf(self) -> TextPosition {
        TextPosition { leaf: self.leaf + 1, offset: 0, ..self }
    }

    fn next_page(self) -> TextPosition {
        TextPosition { page: self.page + 1, leaf: 0, offset: 0 }
    }

    fn shares_leaf(self, other: TextPosition) -> bool {
        (self.page, self.leaf) == (other.page, other.leaf)
    }
}

/// A leaf or page whose content is loaded lazily.
struct Part<Content> {
    /// The element number; `None` if the part has not been stored.
    number: Option<u32>,
    /// `None` once the part is modified, in which case `content` is loaded.
    link: Option<Link>,
    /// The leaf's previous link, kept if only scalars were replaced. It is still valid except for the length.
    previous_link: Option<Box<Link>>,
    content: OnceCell<Content>,
}

type Page = Part<Vec<Leaf>>;
type Leaf = Part<LeafText>;

enum LeafText {
    Shared(Value),
    Owned(Vec<u8>),
}

impl LeafText {
    fn bytes(&self) -> &[u8] {
        match self {
            LeafText::Shared(text) => text,
            LeafText::Owned(text) => text,
        }
    }
}

impl<Content> Part<Content> {
    fn stored(link: Link) -> Part<Content> {
        Part { number: Some(link.number), link: Some(link), previous_link: None, content: OnceCell::new() }
    }

    fn new(content: Content) -> Part<Content> {
        Part { number: None, link: None, previous_link: None, content: content.into() }
    }

    /// Marks the part as modified and returns its content, which must be loaded.
    fn content_mut(&mut self) -> &mut Content {
        self.link = None;
        self.previous_link = None;
        self.content.get_mut().expect("a part must be loaded before it is modified")
    }
}

impl Leaf {
    fn len(&self) -> usize {
        match &self.link {
            Some(link) => link.summary.bytes,
            None => self.content.get().map_or(0, |text| text.bytes().len()),
        }
    }

    /// Like [`content_mut`](Part::change), but first copies the text if it is shared.
    fn text_mut(&mut self) -> &mut Vec<u8> {
        let text = self.content_mut();
        if let LeafText::Shared(shared) = text {
            *text = LeafText::Owned(shared.to_vec());
        }
        let LeafText::Owned(text) = text else { unreachable!("the text was made owned above") };
        text
    }

    fn has_shrunk(&self, sizes: PartSizes) -> bool {
        self.link.is_none() && self.len() < sizes.leaf_bytes_min()
    }
}

/// Groups leaves into new pages.
fn paginate(leaves: impl IntoIterator<Item = Leaf>, sizes: PartSizes) -> Vec<Page> {
    let mut leaves = leaves.into_iter().peekable();
    let mut pages = Vec::new();
    while leaves.peek().is_some() {
        pages.push(Page::new(leaves.by_ref().take(sizes.page_leaves).collect()));
    }
    pages
}

/// A document's lazily loaded text, with pending changes.
pub(super) struct Rope<'r, 'c> {
    pub(super) ctx: &'r Ctx<'c>,
    /// `None` if the document is stored as a string.
    parts: Option<Parts>,
    pages: Vec<Page>,
    sizes: PartSizes,
    bytes: usize,
    /// Element numbers to delete when the changes are stored.
    removed: Vec<u32>,
    steps_left: Cell<usize>,
}

impl<'r, 'c> Rope<'r, 'c> {
    pub(super) fn new(ctx: &'r Ctx<'c>, stored: StoredText) -> Result<Rope<'r, 'c>, Failure> {
        let sizes = PartSizes::of();
        let mut parts = None;
        let mut total = Summary::default();
        let pages = match stored {
            StoredText::Leaves(stored_parts, links) => {
                parts = Some(stored_parts);
                total = Summary::of_all(&links);
                links.into_iter().map(Page::stored).collect()
            }
            StoredText::Whole(text) if text.len() <= sizes.record_bytes_max() => {
                total.bytes = text.len();
                vec![Page::new(vec![Leaf::new(LeafText::Owned(text))])]
            }
            StoredText::Whole(text) => {
                ctx.reserve(Use::Element, text.len())?.keep();
                let leaves = cut(&text, sizes.leaf_bytes).map(|text| {
                    let link = Link::to_leaf(0, text);
                    total = total.then(link.summary);
                    Leaf { link: Some(link), ..Leaf::new(LeafText::Owned(text.to_vec())) }
                });
                paginate(leaves, sizes)
            }
        };

        // Replayed commands have no step limit, because a replica must apply whatever its master executed.
        let steps_per_pass = total.values + total.bytes / STEP_BYTES;
        let steps = if ctx.source().is_replayed() { usize::MAX } else { STEPS_MAX + PASSES_MAX * steps_per_pass };
        Ok(Rope { ctx, parts, pages, sizes, bytes: total.bytes, removed: Vec::new(), steps_left: steps.into() })
    }

    /// Charges work to the command's step budget, and fails once that is exhausted.
    #[inline]
    pub(super) fn spend(&self, steps: usize) -> Outcome {
        let Some(left) = self.steps_left.get().checked_sub(steps) else { return Err(STEP_LIMIT_EXCEEDED) };
        self.steps_left.set(left);
        Ok(())
    }

    /// Returns the remaining step budget.
    pub(super) fn steps_left(&self) -> usize {
        self.steps_left.get()
    }

    /// Returns the length of the text.
    pub(super) fn len(&self) -> usize {
        self.bytes
    }

    #[inline]
    fn leaves(&self, page: u32) -> Result<&[Leaf], Failure> {
        let page = self.pages.get(page as usize).ok_or_else(malformed)?;
        match page.content.get() {
            Some(leaves) => Ok(leaves),
            None => self.read_page(page),
        }
    }

    fn read_page<'p>(&self, page: &'p Page) -> Result<&'p [Leaf], Failure> {
        let (parts, link) = self.parts.zip(page.link.as_ref()).expect("a page without content is stored");
        let links = parts.read_page(self.ctx, link)?;
        Ok(page.content.get_or_init(|| links.into_iter().map(Leaf::stored).collect()))
    }

    #[inline]
    fn text<'l>(&self, leaf: &'l Leaf) -> Result<&'l [u8], Failure> {
        match leaf.content.get() {
            Some(text) => Ok(text.bytes()),
            None => self.read_leaf(leaf),
        }
    }

    fn read_leaf<'l>(&self, leaf: &'l Leaf) -> Result<&'l [u8], Failure> {
        let (parts, link) = self.parts.zip(leaf.link.as_ref()).expect("a leaf without content is stored");
        self.ctx.reserve(Use::Element, link.summary.bytes)?.keep();
        let text = parts.read_leaf(self.ctx, link)?;
        Ok(leaf.content.get_or_init(|| LeafText::Shared(text)).bytes())
    }

    /// Normalizes a position by moving it from the end of a leaf or page to the start of the next. Does not load any
    /// leaf.
    #[inline]
    pub(super) fn normal(&self, mut at: TextPosition) -> Result<TextPosition, Failure> {
        if at.leaf == 0 && at.offset == 0 {
            return Ok(at);
        }
        let leaves = self.leaves(at.page)?;
        if leaves.get(at.leaf as usize).is_some_and(|leaf| at.offset as usize >= leaf.len()) {
            at = at.next_leaf();
        }
        Ok(if at.leaf as usize >= leaves.len() { at.next_page() } else { at })
    }

    /// Returns the rest of the leaf from a normalized position. The result is never empty.
    #[inline]
    pub(super) fn rest(&self, at: TextPosition) -> Result<&[u8], Failure> {
        let leaf = self.leaves(at.page)?.get(at.leaf as usize).ok_or_else(malformed)?;
        self.text(leaf)?.get(at.offset as usize..).filter(|rest| !rest.is_empty()).ok_or_else(malformed)
    }

    /// Returns the position one byte before `at`, which must be normalized and not at the start of the document.
    pub(super) fn before(&self, at: TextPosition) -> Result<TextPosition, Failure> {
        if at.offset > 0 {
            return Ok(TextPosition { offset: at.offset - 1, ..at });
        }
        let page = if at.leaf > 0 { at.page } else { at.page - 1 };
        let leaves = self.leaves(page)?;
        let leaf = if at.leaf > 0 { at.leaf } else { leaves.len() as u32 } - 1;
        Ok(TextPosition { page, leaf, offset: leaves[leaf as usize].len() as u32 - 1 })
    }

    /// Skips whole pages and leaves while `try_skip` accepts their links. Returns a normalized position. `name` is the
    /// member being searched for, if any.
    #[inline]
    pub(super) fn skip(
        &self,
        at: TextPosition,
        name: Option<&MemberName>,
        mut try_skip: impl FnMut(&Link) -> bool,
    ) -> Result<TextPosition, Failure> {
        let mut at = self.normal(at)?;
        while at.offset == 0 {
            self.spend(1)?;
            let page = self.pages.get(at.page as usize).ok_or_else(malformed)?;
            if at.leaf == 0 && self.try_skip_page(page, name, &mut try_skip)? {
                at = at.next_page();
            } else if self.leaves(at.page)?[at.leaf as usize].link.as_ref().is_some_and(&mut try_skip) {
                at = self.normal(at.next_leaf())?;
            } else {
                break;
            }
        }
        Ok(at)
    }

    fn try_skip_page(
        &self,
        page: &Page,
        name: Option<&MemberName>,
        mut try_skip: impl FnMut(&Link) -> bool,
    ) -> Result<bool, Failure> {
        let Some(link) = &page.link else { return Ok(false) };
        if try_skip(link) {
            return Ok(true);
        }

        // Most pages in a large object do not contain the name, and probing their filters is much cheaper than decoding
        // them.
        let (Some(name), Some(parts), None) = (name, self.parts, page.content.get()) else { return Ok(false) };
        self.spend(PAGE_LEAVES)?;
        Ok(!parts.page_may_have(self.ctx, link, name)? && try_skip(&link.without_names()))
    }

    /// Visits each leaf that overlaps `from..to`, with the overlapping range.
    fn visit(
        &self,
        from: TextPosition,
        to: TextPosition,
        mut visitor: impl FnMut(&Leaf, Range<usize>) -> Outcome,
    ) -> Outcome {
        let mut at = self.normal(from)?;
        let to = self.normal(to)?;
        while at < to {
            self.spend(1)?;
            let leaf = &self.leaves(at.page)?[at.leaf as usize];
            let end = if at.shares_leaf(to) { to.offset as usize } else { leaf.len() };
            visitor(leaf, at.offset as usize..end)?;
            at = self.normal(at.next_leaf())?;
        }
        Ok(())
    }

    /// Returns the length of `from..to` in bytes, without reading any leaf.
    pub(super) fn distance(&self, from: TextPosition, to: TextPosition) -> Result<usize, Failure> {
        let mut bytes = 0;
        self.visit(from, to, |_, range| {
            bytes += range.len();
            Ok(())
        })?;
        Ok(bytes)
    }

    /// Appends the text in `from..to`. Fails if `out` becomes too long for a reply.
    pub(super) fn copy(&self, from: TextPosition, to: TextPosition, out: &mut Vec<u8>) -> Outcome {
        self.visit(from, to, |leaf, range| {
            text::check_size(out.len() + range.len(), 0)?;
            self.ctx.reserve(Use::Scratch, out.len() + range.len())?;
            out.extend_from_slice(&self.text(leaf)?[range]);
            Ok(())
        })
    }

    /// Loads a page, marks it as modified and returns its leaves.
    fn page_mut(&mut self, page: u32) -> Result<&mut Vec<Leaf>, Failure> {
        self.leaves(page)?;
        Ok(self.pages[page as usize].content_mut())
    }

    /// Loads the leaf at a normalized position, marks it as modified and returns its text.
    fn leaf_mut(&mut self, at: TextPosition) -> Result<&mut Vec<u8>, Failure> {
        self.rest(at)?;
        Ok(self.page_mut(at.page)?[at.leaf as usize].text_mut())
    }

    /// Replaces the tokens in `from..to` with `new`.
    pub(super) fn splice(&mut self, from: TextPosition, to: TextPosition, new: &[u8]) -> Outcome {
        let from = self.normal(from)?;
        let to = self.normal(to)?;
        self.bytes = self.bytes + new.len() - self.distance(from, to)?;
        text::check_size(self.bytes, 0)?;

        let end = if from.shares_leaf(to) { Some(to.offset as usize) } else { None };
        if end.is_none() {
            self.remove_after_leaf(from, to)?;
        }

        let text = self.leaf_mut(from)?;
        let range = from.offset as usize..end.unwrap_or(text.len());
        text.splice(range, new.iter().copied());

        // A leaf from a writer with larger sizes can be oversized although nothing follows `from`.
        let has_tail = text.len() > from.offset as usize;
        if text.is_empty() {
            self.remove_leaves(from.page, from.leaf as usize..from.leaf as usize + 1)?;
            self.remove_empty_pages(from.page..from.page + 1);
        } else if has_tail && text.len() > self.sizes.leaf_bytes_max() && self.bytes > self.sizes.record_bytes_max() {
            self.split_leaf(from)?;
        }
        Ok(())
    }

    /// Replaces the `len`-byte scalar at a normalized position with another scalar. Unlike a plain splice, this avoids
    /// recomputing the leaf's summary.
    pub(super) fn replace_scalar(&mut self, at: TextPosition, len: usize, new: &[u8]) -> Outcome {
        let leaf = &mut self.page_mut(at.page)?[at.leaf as usize];
        let previous_link = leaf.previous_link.take().or_else(|| leaf.link.clone().map(Box::new));
        let fits_in_leaf = leaf.len() + new.len() - len <= self.sizes.leaf_bytes_max();

        self.splice(at, at.plus(len), new)?;
        if fits_in_leaf {
            self.page_mut(at.page)?[at.leaf as usize].previous_link = previous_link;
        }
        Ok(())
    }

    /// Removes the text from the end of the leaf containing `from` up to, but excluding, `to`.
    fn remove_after_leaf(&mut self, from: TextPosition, to: TextPosition) -> Outcome {
        if to.offset > 0 {
            self.leaf_mut(to)?.drain(..to.offset as usize);
        }
        for page in from.page..=to.page {
            let first = if page == from.page { from.leaf as usize + 1 } else { 0 };
            let end = if page == to.page { to.leaf as usize } else { self.leaves(page)?.len() };
            if first < end {
                self.remove_leaves(page, first..end)?;
            }
        }

        if from.page < to.page {
            self.remove_empty_pages(from.page + 1..to.page);
        }
        Ok(())
    }

    fn remove_leaves(&mut self, page: u32, range: Range<usize>) -> Outcome {
        let numbers: Vec<u32> = self.page_mut(page)?.drain(range).filter_map(|leaf| leaf.number).collect();
        self.removed.extend(numbers);
        Ok(())
    }

    fn remove_empty_pages(&mut self, range: Range<u32>) {
        let range = range.start as usize..range.end as usize;
        let empty = self.pages.extract_if(range, |page| page.content.get().is_some_and(Vec::is_empty));
        self.removed.extend(empty.filter_map(|page| page.number));
    }

    /// Splits an oversized leaf, and its page too if necessary. Positions before `at` remain valid.
    fn split_leaf(&mut self, at: TextPosition) -> Outcome {
        let sizes = self.sizes;
        let text = self.leaf_mut(at)?;
        let tail = text.split_off(at.offset as usize);
        let mut parts = cut(&tail, sizes.leaf_bytes);
        if text.len() < sizes.leaf_bytes_min()
            && let Some(first) = cut(&tail, sizes.leaf_bytes).next()
            && (text.is_empty() || text.len() + first.len() <= sizes.leaf_bytes_max())
        {
            text.extend_from_slice(first);
            parts.next();
        }

        text.shrink_to(sizes.leaf_bytes_max());

        let leaves = self.page_mut(at.page)?;
        let next = at.leaf as usize + 1;
        leaves.splice(next..next, parts.map(|text| Leaf::new(LeafText::Owned(text.to_vec()))));
        if leaves.len() > 2 * sizes.page_leaves {
            let pages = paginate(leaves.split_off(next.max(sizes.page_leaves)), sizes);
            let next = at.page as usize + 1;
            planted!("cmd_json_split_page_misplaced" => let next = self.pages.len());
            self.pages.splice(next..next, pages);
        }
        Ok(())
    }

    /// Merges a page's undersized leaves with their neighbors.
    fn merge_small_leaves(&mut self, page: u32) -> Outcome {
        let mut at = TextPosition { page, leaf: 0, offset: 0 };
        while let [leaf, next, ..] = &self.leaves(page)?[at.leaf as usize..] {
            let is_short = leaf.has_shrunk(self.sizes) || next.has_shrunk(self.sizes);
            if !is_short || leaf.len() + next.len() > self.sizes.leaf_bytes_max() {
                at = at.next_leaf();
                continue;
            }
            let text = self.text(next)?.to_vec();
            self.leaf_mut(at)?.extend_from_slice(&text);
            self.remove_leaves(page, at.leaf as usize + 1..at.leaf as usize + 2)?;
        }
        Ok(())
    }

    /// Returns the writes that store the changed text.
    pub(super) fn finish(mut self) -> Result<Rewrite, Failure> {
        // This threshold is lower than for a new document, so that documents do not flip between formats.
        let stays_in_leaves = self.bytes > self.sizes.leaf_bytes;
        let mut parts = match self.parts {
            Some(parts) if stays_in_leaves && parts.numbers < ELEMENT_NUMBERS_MAX => parts,
            _ => {
                self.steps_left.set(usize::MAX);
                let mut text = Vec::with_capacity(self.bytes);
                let end = TextPosition { page: self.pages.len() as u32, leaf: 0, offset: 0 };
                self.copy(TextPosition::default(), end, &mut text)?;
                return Ok(Rewrite::Whole(text));
            }
        };

        for page in 0..self.pages.len() {
            if self.pages[page].link.is_none() {
                self.merge_small_leaves(page as u32)?;
            }
        }

        let mut elements = Vec::new();
        let mut pages = Vec::with_capacity(self.pages.len());
        for mut page in self.pages {
            if let Some(link) = page.link {
                pages.push(link);
                continue;
            }

            let mut leaves = Vec::new();
            for mut leaf in page.content_mut().drain(..) {
                if let Some(link) = leaf.link {
                    leaves.push(link);
                    continue;
                }
                let number = leaf.number.unwrap_or_else(|| parts.new_number());
                let previous_link = leaf.previous_link.take();
                let text = std::mem::take(leaf.text_mut());
                leaves
                    .push(previous_link.map_or_else(|| Link::to_leaf(number, &text), |link| link.resized(text.len())));
                elements.push((number, text));
            }

            let number = page.number.unwrap_or_else(|| parts.new_number());
            pages.push(Link::to_page(number, &leaves));
            elements.push((number, Link::encode_all(&leaves)));
        }
        text::check_size(self.bytes, 1 + Summary::of_all(&pages).values)?;
        Ok(Rewrite::Leaves { parts, pages, elements, removed: self.removed })
    }
}

/// The writes needed to store a modified document.
pub(super) enum Rewrite {
    Whole(Vec<u8>),
    Leaves { parts: Parts, pages: Vec<Link>, elements: Vec<(u32, Vec<u8>)>, removed: Vec<u32> },
}

impl Rewrite {
    /// Stores the document at `key`, preserving its expiry.
    pub(super) fn put(self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        match self {
            Rewrite::Whole(text) => stored::put(ctx, key, &text),
            Rewrite::Leaves { parts, pages, elements, removed } => {
                for number in removed {
                    parts.set(ctx, number, None::<&[u8]>);
                }
                for (number, content) in elements {
                    parts.set(ctx, number, Some(content));
                }
                let expiry = ctx.header(key)?.and_then(|header| header.expiry);
                parts.put_record(ctx, key, expiry, &pages)
            }
        }
    }
}
