//! Format of a JSON document.
//!
//! **As a string.** A document of up to 16 KiB is stored as compact text in the
//! [string format](crate::command::string::format). So is a longer one that was written by, or must stay readable by,
//! release 0.1.1. With the `patched-strings` feature, a short document moves into one wide chunk when it is renamed or
//! its expiry changes again.
//!
//! **In leaves,** with the `json-leaves` feature. The text is split at token boundaries into leaves of about 8 KiB, so
//! a long string gets its own leaf. A page lists up to 64 leaves and the record lists the pages, both in text order.
//! Leaves and pages are elements that are keyed like string chunks and share one number space.
//!
//! | location | content |
//! |---|---|
//! | record size | 4,096 times a bound on the element numbers, so it can be deleted like a string of that length |
//! | record payload | the byte `ff`, then a link for each page |
//! | a page | a link for each leaf |
//! | a leaf | its text |
//!
//! **A link** summarizes a span of text so that a search can skip it without reading it. Nesting depth is relative to
//! the start of the span, and the *floor* is the lowest depth reached. All commas and member names on the floor belong
//! to the same array or object. The fields are varints:
//!
//! | field | |
//! |---|---|
//! | number | element number |
//! | bytes | text length |
//! | values | number of commas and opening brackets |
//! | closed | the levels from its beginning down to the floor |
//! | opened | the levels from the floor up to its end |
//! | commas, names | number of each on the floor |
//! | length, then bytes | leaves: a Bloom filter of the names on the floor, two bytes per name; pages: empty |
//!
//! The filter takes `h = hash64(name with its quotes and colon, 0)`. Probe `i` of 8 is bit
//! `(h + i * (h >> 32)) mod 2^32 * bits >> 32`.
//!
//! **Validity:** no leaf or page is empty, each element has one link, and each link has the summary of its text.
//!
//! Example: the leaf `2],"b":[3` with number 5 has the link `05 09 02 01 01 01 01 02 07 f8`.

use super::text::{BYTES_MAX, DEPTH_MAX};
use super::token;
use aidb_engine::base::coding::{Decoder, put_slice, put_varint};
use aidb_engine::base::hash::hash64;
use bytes::Bytes;

/// Maximum size of a new multi-token leaf. Tests use a small value so that short documents have many leaves and pages.
pub(super) const LEAF_BYTES: usize = if cfg!(test) { 32 } else { 8 << 10 };
/// Number of leaves in a new page. A page is split once it has more than twice as many.
pub(super) const PAGE_LEAVES: usize = if cfg!(test) { 3 } else { 32 };
/// First payload byte of a document that is stored in leaves.
pub(super) const IN_LEAVES: u8 = 0xff;
const FILTER_BYTES_PER_NAME: usize = 2;
const PROBES: u32 = 8;
/// Number of varints that precede the filter in an encoded link.
const LINK_FIELDS: usize = 7;

/// The structure of a span of text, in enough detail for a search to skip it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) bytes: usize,
    pub(super) values: usize,
    pub(super) closed: usize,
    pub(super) opened: usize,
    pub(super) commas: usize,
    pub(super) names: usize,
}

impl Summary {
    /// Combines this summary with the one for the span immediately after it.
    pub(super) fn then(self, next: Summary) -> Summary {
        let mut combined = Summary { bytes: self.bytes + next.bytes, values: self.values + next.values, ..self };
        if next.closed > self.opened {
            return Summary {
                bytes: combined.bytes,
                values: combined.values,
                closed: self.closed + next.closed - self.opened,
                ..next
            };
        }

        if next.closed == self.opened {
            combined.commas += next.commas;
            combined.names += next.names;
        }
        combined.opened = self.opened - next.closed + next.opened;
        combined
    }

    /// Combines the summaries of consecutive links.
    pub(super) fn of_all(links: &[Link]) -> Summary {
        links.iter().fold(Summary::default(), |all, link| all.then(link.summary))
    }
}

/// A member name token and its hash.
#[derive(Debug)]
pub(super) struct MemberName {
    pub(super) token: Vec<u8>,
    pub(super) hash: u64,
}

impl MemberName {
    pub(super) fn new(token: Vec<u8>) -> MemberName {
        MemberName { hash: hash64(&token, 0), token }
    }
}

/// Returns the `(byte offset, bit mask)` probes for `hash` in a filter that is `bytes` long.
fn probes(hash: u64, bytes: usize) -> impl Iterator<Item = (usize, u8)> {
    (0..PROBES).map(move |probe| {
        let mixed = (hash as u32).wrapping_add(probe.wrapping_mul((hash >> 32) as u32));
        let bit = (u64::from(mixed) * (8 * bytes as u64)) >> 32;
        ((bit / 8) as usize, 1 << (bit % 8))
    })
}

/// Probes a non-empty Bloom filter. Returns false if the name is definitely absent.
#[inline]
fn filter_may_have(filter: &[u8], name: &MemberName) -> bool {
    probes(name.hash, filter.len()).all(|(at, mask)| filter[at] & mask != 0)
}

/// Returns whether any leaf in an encoded page may have `name` on its floor, decoding only the filters. Returns `None`
/// if the page is malformed.
pub(super) fn page_may_have(mut page: &[u8], name: &MemberName) -> Option<bool> {
    while !page.is_empty() {
        let mut at = 0;
        let mut fields = 0;
        while fields < LINK_FIELDS {
            fields += usize::from(*page.get(at)? < 0x80);
            at += 1;
        }

        let mut decoder = Decoder::new(&page[at..]);
        let filter = decoder.slice()?;
        if !filter.is_empty() && filter_may_have(filter, name) {
            return Some(true);
        }
        page = decoder.rest();
    }
    Some(false)
}

/// A reference to a leaf or page, with a summary of its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    pub(super) number: u32,
    pub(super) summary: Summary,
    filter: Bytes,
}

impl Link {
    /// Summarizes a leaf.
    pub(super) fn to_leaf(number: u32, text: &[u8]) -> Link {
        let mut summary = Summary { bytes: text.len(), ..Summary::default() };
        let mut names = Vec::new();
        let mut at = 0;
        while at < text.len() {
            match text[at] {
                b'"' => {
                    let end = token::end(text, at);
                    if summary.opened == 0 && text[end - 1] == b':' {
                        names.push(&text[at..end]);
                    }
                    at = end;
                    continue;
                }
                b'[' | b'{' => {
                    summary.values += 1;
                    summary.opened += 1;
                }
                b']' | b'}' if summary.opened > 0 => summary.opened -= 1,
                b']' | b'}' => {
                    // The floor drops a level, so the commas and names seen so far are no longer on it.
                    summary.closed += 1;
                    summary.commas = 0;
                    names.clear();
                }
                b',' => {
                    summary.values += 1;
                    summary.commas += usize::from(summary.opened == 0);
                }
                _ => {}
            }
            at += 1;
        }

        summary.names = names.len();

        let mut filter = vec![0; names.len() * FILTER_BYTES_PER_NAME];
        for name in names {
            for (at, mask) in probes(hash64(name, 0), filter.len()) {
                filter[at] |= mask;
            }
        }
        Link { number, summary, filter: filter.into() }
    }

    /// Summarizes a page.
    pub(super) fn to_page(number: u32, leaves: &[Link]) -> Link {
        Link { number, summary: Summary::of_all(leaves), filter: Bytes::new() }
    }

    /// Returns `false` if `name` is definitely not on this span's floor.
    pub(super) fn may_have(&self, name: &MemberName) -> bool {
        if self.filter.is_empty() {
            return self.summary.names > 0;
        }
        filter_may_have(&self.filter, name)
    }

    /// Returns a page's link as seen by a search for a name that the page does not contain.
    pub(super) fn without_names(&self) -> Link {
        Link { summary: Summary { names: 0, ..self.summary }, ..self.clone() }
    }

    /// Returns a leaf's link after scalar-only changes have made it `bytes` long.
    pub(super) fn resized(self, bytes: usize) -> Link {
        Link { summary: Summary { bytes, ..self.summary }, ..self }
    }

    /// Encodes links, as stored in a page or after the first byte of a record payload.
    pub fn encode_all(links: &[Link]) -> Vec<u8> {
        let mut out = Vec::with_capacity(links.iter().map(|link| 16 + link.filter.len()).sum());
        for link in links {
            let Summary { bytes, values, closed, opened, commas, names } = link.summary;
            for field in [link.number as usize, bytes, values, closed, opened, commas, names] {
                put_varint(&mut out, field as u64);
            }
            put_slice(&mut out, &link.filter);
        }
        out
    }

    /// Decodes one or more links. Returns `None` if the input is malformed.
    pub fn decode_all(encoded: &Bytes) -> Option<Vec<Link>> {
        let mut decoder = Decoder::new(encoded);
        let mut links = Vec::with_capacity(PAGE_LEAVES);
        while links.is_empty() || !decoder.is_empty() {
            let number = decoder.varint()?.try_into().ok()?;
            let mut field = |max: usize| usize::try_from(decoder.varint()?).ok().filter(|field| *field <= max);
            let bytes = field(BYTES_MAX).filter(|bytes| *bytes > 0)?;
            let summary = Summary {
                bytes,
                values: field(bytes)?,
                closed: field(DEPTH_MAX)?,
                opened: field(DEPTH_MAX)?,
                commas: field(bytes)?,
                names: field(bytes)?,
            };
            links.push(Link { number, summary, filter: encoded.slice_ref(decoder.slice()?) });
        }
        Some(links)
    }
}

/// Splits `text` into leaves of about `leaf_bytes`. It must start at a token boundary.
pub(super) fn cut(mut text: &[u8], leaf_bytes: usize) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        if text.is_empty() {
            return None;
        }
        let mut len = token::end(text, 0);
        while len < leaf_bytes.min(text.len()) {
            let end = token::end(text, len);
            // Keep the leaf within its allocator size class. This also gives a long string its own leaf, so that nearby
            // edits do not rewrite it.
            if end > leaf_bytes {
                break;
            }
            len = end;
        }
        text.split_off(..len)
    })
}
