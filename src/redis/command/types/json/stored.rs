//! Reads, writes and checks stored documents in each [format](super::format).

use super::format::{IN_LEAVES, Link, MemberName, PAGE_LEAVES, Summary, cut, page_may_have};
use super::sizes::PartSizes;
use super::text;
use crate::command::db::features::Feature;
use crate::command::db::{Report, StoredValue, Upkeep, Use, damaged};
use crate::command::model::format::{Header, Kind};
use crate::command::types::SizeQuery;
use crate::command::types::string::format::{CHUNK_BYTES, parse_number, put_number};
use crate::command::types::string::{self, Text};
use crate::command::{Ctx, Failure, Outcome};
use aidb_engine::base::Result;
use aidb_engine::lsm::Value;
use aidb_env::{hooks, planted};
use bytes::Bytes;
use std::collections::BTreeMap;

/// Up to this many consecutive leaves are read with point lookups. Longer runs use a range scan.
const SINGLE_READS_MAX: usize = 4;
/// Up to this many elements are deleted individually. Larger counts use a range delete.
const SINGLE_DELETES_MAX: u32 = 64;

pub(super) const UPKEEP: Upkeep = Upkeep {
    feature: Some(super::FEATURE),
    put: |ctx, key, header, payload| match header.split {
        // A split record's payload is metadata, so it stays inline at any length.
        Some(_) => ctx.put_record(key, header, payload),
        None => (string::UPKEEP.put)(ctx, key, header, payload),
    },
    may_be_sparse: |value| Parts::of(value.header, value.payload).is_none(),
    check,
    ..string::UPKEEP
};

pub(super) fn malformed() -> Failure {
    damaged("inconsistent JSON document structure").into()
}

/// A handle to a document's stored leaves and pages.
#[derive(Clone, Copy)]
pub(super) struct Parts {
    id: u64,
    /// Exclusive upper bound on the element numbers in use.
    pub(super) numbers: u32,
}

impl Parts {
    /// Allocates the id for a new document at `key`.
    pub(super) fn new(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Parts, Failure> {
        Feature::JSON_LEAVES.require(ctx)?;
        Ok(Parts { id: ctx.new_id(key)?, numbers: 0 })
    }

    /// Returns `None` for a document that is stored as a string.
    fn of(header: &Header, payload: &[u8]) -> Option<Parts> {
        let (id, size) = header.split?;
        payload.starts_with(&[IN_LEAVES]).then_some(Parts { id, numbers: (size / CHUNK_BYTES as u64) as u32 })
    }

    fn key(self, ctx: &Ctx<'_>, number: u32) -> Vec<u8> {
        let mut raw = ctx.element_key(self.id);
        put_number(&mut raw, number);
        raw
    }

    /// Allocates an unused element number.
    pub(super) fn new_number(&mut self) -> u32 {
        self.numbers += 1;
        self.numbers - 1
    }

    pub(super) fn read_page(self, ctx: &Ctx<'_>, page: &Link) -> Result<Vec<Link>, Failure> {
        let encoded = ctx.element(&self.key(ctx, page.number))?.ok_or_else(malformed)?;
        let leaves = Link::decode_all(&encoded.into_bytes());
        leaves.filter(|leaves| Summary::of_all(leaves) == page.summary).ok_or_else(malformed)
    }

    /// Returns false if no leaf of a page has the name on its floor.
    pub(super) fn page_may_have(self, ctx: &Ctx<'_>, page: &Link, name: &MemberName) -> Result<bool, Failure> {
        let encoded = ctx.element(&self.key(ctx, page.number))?.ok_or_else(malformed)?;
        page_may_have(&encoded, name).ok_or_else(malformed)
    }

    pub(super) fn read_leaf(self, ctx: &Ctx<'_>, leaf: &Link) -> Result<Value, Failure> {
        let text = ctx.element(&self.key(ctx, leaf.number))?;
        text.filter(|text| text.len() == leaf.summary.bytes).ok_or_else(malformed)
    }

    /// Appends the text of a page to `out`.
    pub(super) fn copy_page(self, ctx: &Ctx<'_>, page: &Link, out: &mut Vec<u8>) -> Outcome {
        let leaves = self.read_page(ctx, page)?;
        for run in leaves.chunk_by(|leaf, next| leaf.number.checked_add(1) == Some(next.number)) {
            self.read_run(ctx, run, out)?;
        }
        Ok(())
    }

    /// Appends the text of consecutively numbered leaves to `out`.
    fn read_run(self, ctx: &Ctx<'_>, run: &[Link], out: &mut Vec<u8>) -> Outcome {
        if run.len() <= SINGLE_READS_MAX {
            for leaf in run {
                out.extend_from_slice(&self.read_leaf(ctx, leaf)?);
            }
            return Ok(());
        }

        let first = run[0].number;
        let mut walk = ctx.elements(&self.key(ctx, first), &self.key(ctx, first + run.len() as u32), false)?;
        for leaf in run {
            match walk.next()? {
                Some((_, text)) if text.len() == leaf.summary.bytes => out.extend_from_slice(text),
                _ => return Err(malformed()),
            }
        }
        Ok(())
    }

    /// Writes an element, or deletes it if `content` is `None`.
    pub(super) fn set(self, ctx: &mut Ctx<'_>, number: u32, content: Option<impl AsRef<[u8]> + Into<Vec<u8>>>) {
        let raw = self.key(ctx, number);
        ctx.set_element(&raw, content);
    }

    /// Writes the whole tokens in `text` as new pages, and adds their links to `pages`.
    pub(super) fn append(&mut self, ctx: &mut Ctx<'_>, text: &[u8], pages: &mut Vec<Link>) -> Outcome {
        let sizes = PartSizes::of();
        let mut texts = cut(text, sizes.leaf_bytes).peekable();
        while texts.peek().is_some() {
            let mut leaves = Vec::with_capacity(sizes.page_leaves);
            for leaf in texts.by_ref().take(sizes.page_leaves) {
                let number = self.new_number();
                leaves.push(Link::to_leaf(number, leaf));
                self.set(ctx, number, Some(leaf));
            }
            let number = self.new_number();
            pages.push(Link::to_page(number, &leaves));
            self.set(ctx, number, Some(Link::encode_all(&leaves)));
        }

        let total = Summary::of_all(pages);
        text::check_size(total.bytes, 1 + total.values)
    }

    /// Writes the record that lists these `pages`.
    pub(super) fn put_record(self, ctx: &mut Ctx<'_>, key: &[u8], expiry: Option<u64>, pages: &[Link]) -> Outcome {
        let split = Some((self.id, u64::from(self.numbers) * CHUNK_BYTES as u64));
        let header = Header { expiry, split, ..Header::new(Kind::Json) };
        ctx.put_record(key, header, &[&[IN_LEAVES], &Link::encode_all(pages)])
    }
}

/// A document as stored in its record.
pub(super) enum StoredText {
    Whole(Vec<u8>),
    /// A document stored in leaves, with the links to its pages.
    Leaves(Parts, Vec<Link>),
}

impl StoredText {
    /// Returns `None` if there is no such key.
    pub(super) fn read(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Option<StoredText>, Failure> {
        let Some(object) = ctx.get(key)? else { return Ok(None) };
        if object.header().kind == Kind::Json
            && let Some(parts) = Parts::of(object.header(), object.payload())
        {
            let pages = Link::decode_all(&Bytes::copy_from_slice(&object.payload()[1..])).ok_or_else(malformed)?;
            return Ok(Some(StoredText::Leaves(parts, pages)));
        }
        let text = match Text::of_kind(&object, Kind::Json)? {
            Text::Whole(bytes) => bytes.to_vec(),
            Text::Chunks(chunks) => chunks.to_vec(ctx)?,
        };
        Ok(Some(StoredText::Whole(text)))
    }

    pub(super) fn len(&self) -> usize {
        match self {
            StoredText::Whole(text) => text.len(),
            StoredText::Leaves(_, pages) => Summary::of_all(pages).bytes,
        }
    }

    /// Appends the whole text, of [`len`](Self::len) bytes.
    pub(super) fn copy_to(&self, ctx: &Ctx<'_>, out: &mut Vec<u8>) -> Outcome {
        match self {
            StoredText::Whole(text) => out.extend_from_slice(text),
            StoredText::Leaves(parts, pages) => {
                ctx.reserve(Use::Scratch, self.len())?;
                out.reserve(self.len());
                for page in pages {
                    parts.copy_page(ctx, page, out)?;
                }
            }
        }
        Ok(())
    }
}

/// Reads a key's header. Fails with `WRONGTYPE` if the key exists and is not JSON.
pub(super) fn header(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Option<Header>, Failure> {
    let header = ctx.header(key)?;
    if header.is_some_and(|header| header.kind != Kind::Json) { Err(Failure::WRONG_TYPE) } else { Ok(header) }
}

/// Reads the text of a document.
pub(super) fn load(ctx: &mut Ctx<'_>, key: &[u8]) -> Result<Option<Vec<u8>>, Failure> {
    match StoredText::read(ctx, key)? {
        None => Ok(None),
        Some(StoredText::Whole(text)) => Ok(Some(text)),
        Some(leaves) => {
            let mut text = Vec::new();
            leaves.copy_to(ctx, &mut text)?;
            Ok(Some(text))
        }
    }
}

/// Stores compact JSON text at `key`, preserving the key's expiry.
pub(super) fn put(ctx: &mut Ctx<'_>, key: &[u8], text: &[u8]) -> Outcome {
    let (expiry, is_split, old_parts) = match ctx.get(key)? {
        Some(old) if old.header().kind != Kind::Json => return Err(Failure::WRONG_TYPE),
        Some(old) => (old.header().expiry, old.header().split.is_some(), Parts::of(old.header(), old.payload())),
        None => {
            super::FEATURE.require(ctx)?;
            (None, false, None)
        }
    };
    planted!("cmd_json_edit_drops_expiry" => let expiry = None);

    let sizes = PartSizes::of();
    if text.len() <= sizes.record_bytes_max() {
        // Every value takes at least one byte, so shorter text cannot exceed the value limit.
        if text.len() >= text::VALUES_MAX {
            text::check_size(text.len(), 1 + Link::to_leaf(0, text).summary.values)?;
        }
        let header = Header { expiry, ..Header::new(Kind::Json) };
        // Keep a document with a sliding expiry out of its record, or the next renewal would write it again.
        return if is_split && expiry.is_some() {
            string::put_detached(ctx, key, header, text)
        } else {
            ctx.put(key, header, &[text])
        };
    }

    // Reuse the old id and element numbers, so that old elements are overwritten without tombstones.
    let old_parts = match old_parts {
        Some(parts) => parts,
        None => Parts::new(ctx, key)?,
    };
    let mut parts = Parts { numbers: 0, ..old_parts };
    let mut pages = Vec::new();
    parts.append(ctx, text, &mut pages)?;

    if old_parts.numbers > parts.numbers + hooks::limit("cmd.json_parts_deleted", SINGLE_DELETES_MAX.into()) as u32 {
        let low = parts.key(ctx, parts.numbers);
        let high = parts.key(ctx, old_parts.numbers);
        ctx.delete_elements(&low, &high);
    } else {
        for number in parts.numbers..old_parts.numbers {
            parts.set(ctx, number, None::<&[u8]>);
        }
    }
    parts.put_record(ctx, key, expiry, &pages)
}

/// Returns how many bytes of a document are stored outside its record.
pub(super) fn element_bytes(ctx: &mut Ctx<'_>, query: SizeQuery<'_>) -> Result<u64, Failure> {
    let has_leaves = ctx.get(query.key)?.is_some_and(|object| Parts::of(object.header(), object.payload()).is_some());
    if !has_leaves {
        return Ok(query.len);
    }
    Ok(StoredText::read(ctx, query.key)?.map_or(0, |stored| stored.len() as u64))
}

fn check(value: &StoredValue<'_>, report: &mut Report<'_>) -> Result<()> {
    let Some(parts) = Parts::of(value.header, value.payload) else { return (string::UPKEEP.check)(value, report) };
    let mut elements = BTreeMap::new();
    value.visit_elements(|raw, content| match parse_number(raw) {
        Some(number) if number < parts.numbers => {
            elements.insert(number, Bytes::copy_from_slice(content));
        }
        _ => report(format!("an element beyond the numbers of its document: {raw:?}")),
    })?;
    if let Err(violation) = check_leaves(&value.payload[1..], elements) {
        report(violation.to_owned());
    }
    Ok(())
}

/// Checks that each element has exactly one link with a correct summary, and that the leaves form compact JSON.
fn check_leaves(links: &[u8], mut elements: BTreeMap<u32, Bytes>) -> Result<(), &'static str> {
    let pages = Link::decode_all(&Bytes::copy_from_slice(links)).ok_or("a record with malformed links")?;
    let mut text = Vec::new();
    for page in &pages {
        let encoded = elements.remove(&page.number).ok_or("a link to a missing page")?;
        let leaves = Link::decode_all(&encoded).ok_or("a malformed page")?;
        if Link::to_page(page.number, &leaves) != *page || leaves.len() > 2 * PAGE_LEAVES {
            return Err("a page that is too long, or differs from its link");
        }
        for leaf in leaves {
            let part = elements.remove(&leaf.number).ok_or("a link to a missing leaf")?;
            if Link::to_leaf(leaf.number, &part) != leaf {
                return Err("a leaf that differs from its link");
            }
            text.extend_from_slice(&part);
        }
    }

    if !elements.is_empty() {
        return Err("an element without a link");
    }
    if Link::to_leaf(0, &text).summary != Summary::of_all(&pages) {
        return Err("a leaf that ends within a token");
    }
    if text::compact(&text).is_ok_and(|compact| compact.text == text) {
        Ok(())
    } else {
        Err("document is not compact JSON")
    }
}
