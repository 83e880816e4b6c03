//! Exports documents in module encoding version 3, and imports all the versions below.
//!
//! | version | written by | fields |
//! |---|---|---|
//! | 0 | RedisJSON 1 | a tree: each node is the number of its type, then its scalar, or its length and its children |
//! | 2 | previews of RedisJSON 2 | the text, then a flag and the names of a search index, which are left out |
//! | 3 | Redis Stack, Redis up to 8.6 | the text |
//! | 4 | Redis 8.8 | [CBOR](super::cbor) |
//!
//! Long text is imported in chunks. The other encodings are converted in memory.

use super::format::Link;
use super::incremental::IncrementalParser;
use super::stored::{Parts, StoredText};
use super::{cbor, stored, text, token};
use crate::command::db::Use;
use crate::command::types::transfer::{Emit, GATHERED_BYTES_MAX, Importer, NewImporter, Receiver};
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::rdb::module::{Field, ModuleId};

const NAME: &[u8; 9] = b"ReJSON-RL";
pub(super) const ID: ModuleId = ModuleId::new(NAME, 3);
pub(super) const OTHER_VERSIONS: &[(ModuleId, NewImporter)] = &[
    (ModuleId::new(NAME, 0), || Box::<TreeImporter>::default()),
    (ModuleId::new(NAME, 2), || StringImporter::boxed(Content::TextAndIndex)),
    (ModuleId::new(NAME, 4), || StringImporter::boxed(Content::Cbor)),
];
/// Documents up to this size are exported whole, so that they can be compressed. Longer ones go page by page.
const WHOLE_BYTES_MAX: u64 = if cfg!(test) { 4 << 10 } else { 16 << 20 };
const MALFORMED: Failure = Failure::Text("ERR the fields of a JSON document do not match its encoding version");

pub(super) fn export(ctx: &mut Ctx<'_>, key: &[u8], receiver: &mut dyn Receiver) -> Outcome {
    let Some(stored) = StoredText::read(ctx, key)? else { return Ok(()) };
    let len = stored.len() as u64;
    receiver.field(Field::Begin(ID))?;

    let mut part = Vec::new();
    match &stored {
        StoredText::Whole(text) => receiver.field(Field::Bytes { len, at: 0, part: text })?,
        StoredText::Leaves(parts, pages) if len > WHOLE_BYTES_MAX => {
            // `DUMP` holds the text twice. Snapshots are not charged.
            ctx.reserve(Use::Scratch, 2 * stored.len())?;
            let mut at = 0;
            for page in pages {
                part.clear();
                parts.copy_page(ctx, page, &mut part)?;
                receiver.field(Field::Bytes { len, at, part: &part })?;
                at += part.len() as u64;
            }
        }
        StoredText::Leaves(..) => {
            stored.copy_to(ctx, &mut part)?;
            receiver.field(Field::Bytes { len, at: 0, part: &part })?;
        }
    }
    Ok(receiver.field(Field::End)?)
}

pub(super) fn rewrite(ctx: &mut Ctx<'_>, key: &[u8], emit: Emit<'_>) -> Outcome {
    stored::load(ctx, key)?.map_or(Ok(()), |text| Ok(emit(&[b"JSON.SET", key, b"$", &text])?))
}

pub(super) fn text_importer() -> Box<dyn Importer> {
    StringImporter::boxed(Content::Text)
}

fn put_json(ctx: &mut Ctx<'_>, key: &[u8], json: Vec<u8>) -> Outcome {
    let document = text::compact(&json)?;
    drop(json);
    document.reserve(ctx, 1)?;
    stored::put(ctx, key, &document.text)
}

/// Appends a string field's next chunk to `bytes`. Returns whether the string is complete.
fn append_chunk(bytes: &mut Vec<u8>, len: u64, part: &[u8]) -> Result<bool, Failure> {
    text::check_size(usize::try_from(len).unwrap_or(usize::MAX), 0)?;
    bytes.extend_from_slice(part);
    Ok(bytes.len() as u64 >= len)
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Content {
    #[default]
    Text,
    TextAndIndex,
    Cbor,
}

/// Imports a document that is serialized as one string.
#[derive(Default)]
struct StringImporter {
    content: Content,
    /// The bytes that are not stored yet.
    bytes: Vec<u8>,
    held_bytes_max: Option<usize>,
    /// How many bytes the last chunk left over, as the start of a token.
    leftover_bytes: usize,
    is_complete: bool,
    parser: IncrementalParser,
    /// Set once a chunk has been stored.
    parts: Option<Parts>,
    pages: Vec<Link>,
}

impl StringImporter {
    fn boxed(content: Content) -> Box<dyn Importer> {
        Box::new(StringImporter { content, ..StringImporter::default() })
    }

    /// Stores the complete tokens that have arrived.
    fn put_chunk(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        let parts = match &mut self.parts {
            Some(parts) => parts,
            None => {
                super::FEATURE.require(ctx)?;
                self.parts.insert(Parts::new(ctx, key)?)
            }
        };
        let text = self.parser.parse(&mut self.bytes, self.is_complete)?;
        parts.append(ctx, &text, &mut self.pages)?;
        parts.put_record(ctx, key, None, &self.pages)
    }
}

impl Importer for StringImporter {
    fn limit_memory(&mut self, bytes_max: Option<usize>) {
        self.held_bytes_max = bytes_max;
    }

    fn gather_field(&mut self, field: Field<'_>) -> Result<bool, Failure> {
        match field {
            Field::Begin(_) => {}
            Field::Bytes { len: len @ 1.., at, part } if !self.is_complete => {
                text::check_size(usize::try_from(len).unwrap_or(usize::MAX), 0)?;
                text::check_held(self.bytes.len() + part.len(), self.held_bytes_max)?;
                self.bytes.extend_from_slice(part);
                self.is_complete = at + part.len() as u64 >= len;
            }
            Field::End if self.is_complete => {}
            _ if self.is_complete && self.content == Content::TextAndIndex => {}
            _ => return Err(MALFORMED),
        }
        // Chunks grow with a long token, because each one scans it from its start.
        Ok(!self.is_complete && self.bytes.len() > GATHERED_BYTES_MAX + self.leftover_bytes + self.leftover_bytes / 2)
    }

    fn gathered(&self) -> usize {
        self.bytes.len()
    }

    fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        if self.is_complete && self.parts.is_none() {
            let mut bytes = std::mem::take(&mut self.bytes);
            if self.content == Content::Cbor {
                bytes = cbor::to_json(&bytes, self.held_bytes_max)?;
            }
            return put_json(ctx, key, bytes);
        }

        ctx.reserve(Use::Scratch, 3 * self.bytes.len())?;
        if self.parts.is_some() || self.content != Content::Cbor {
            self.put_chunk(ctx, key)?;
        }
        self.leftover_bytes = self.bytes.len();
        Ok(())
    }
}

/// Node type tags in encoding version 0.
mod node {
    pub(super) const NULL: u64 = 0x1;
    pub(super) const STRING: u64 = 0x2;
    pub(super) const FLOAT: u64 = 0x4;
    pub(super) const INTEGER: u64 = 0x8;
    pub(super) const BOOLEAN: u64 = 0x10;
    pub(super) const OBJECT: u64 = 0x20;
    pub(super) const ARRAY: u64 = 0x40;
    /// A member name, followed by its value node.
    pub(super) const MEMBER: u64 = 0x80;
}

/// Imports encoding version 0. The tree is converted to text without checks, because parsing that text later catches
/// misplaced nodes.
#[derive(Default)]
struct TreeImporter {
    json: Vec<u8>,
    /// Stack of open containers, as `(closing bracket, values remaining)`.
    open: Vec<(u8, u64)>,
    /// The type of the node whose content comes next.
    node: Option<u64>,
    /// The bytes received so far for the current string.
    string: Vec<u8>,
    held_bytes_max: Option<usize>,
    is_complete: bool,
}

impl TreeImporter {
    /// Finishes a value, and closes every container that it completes.
    fn end_value(&mut self) {
        while let Some((bracket, remaining)) = self.open.last_mut() {
            *remaining -= 1;
            if *remaining > 0 {
                return self.json.push(b',');
            }
            self.json.push(*bracket);
            self.open.pop();
        }
        self.is_complete = true;
    }

    /// Converts the `field` that follows the type tag `node` to JSON text.
    fn content(&mut self, node: u64, field: Field<'_>) -> Outcome {
        match (node, field) {
            (node::INTEGER, Field::Integer(bits)) => token::put(&mut self.json, &(bits as i64)),
            (node::FLOAT, Field::Double(float)) => token::put(&mut self.json, &float),
            (node::BOOLEAN, Field::Bytes { len: 1, part, .. }) => token::put(&mut self.json, &(part == b"1")),
            (node::STRING | node::MEMBER, Field::Bytes { len, part, .. }) => {
                if !append_chunk(&mut self.string, len, part)? {
                    self.node = Some(node);
                    return Ok(());
                }
                token::put(&mut self.json, std::str::from_utf8(&self.string).map_err(|_| MALFORMED)?);
                self.string.clear();
                if node == node::MEMBER {
                    self.json.push(b':');
                    return Ok(());
                }
            }
            (node::OBJECT | node::ARRAY, Field::Integer(len)) => {
                let [open, close] = if node == node::OBJECT { *b"{}" } else { *b"[]" };
                self.json.push(open);
                if len > 0 {
                    self.open.push((close, len));
                    return text::check_depth(self.open.len());
                }
                self.json.push(close);
            }
            _ => return Err(MALFORMED),
        }
        self.end_value();
        Ok(())
    }
}

impl Importer for TreeImporter {
    fn limit_memory(&mut self, bytes_max: Option<usize>) {
        self.held_bytes_max = bytes_max;
    }

    fn gather_field(&mut self, field: Field<'_>) -> Result<bool, Failure> {
        match (self.node.take(), field) {
            (_, Field::Begin(_)) => {}
            (_, Field::End) if self.is_complete => {}
            _ if self.is_complete => return Err(MALFORMED),
            (Some(node), field) => self.content(node, field)?,
            (None, Field::Integer(node::NULL)) => {
                self.json.extend_from_slice(b"null");
                self.end_value();
            }
            (None, Field::Integer(node)) => self.node = Some(node),
            (None, _) => return Err(MALFORMED),
        }
        text::check_size(self.json.len(), 0)?;
        text::check_held(self.json.len() + self.string.len(), self.held_bytes_max)?;
        Ok(false)
    }

    fn gathered(&self) -> usize {
        self.json.len()
    }

    fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        put_json(ctx, key, std::mem::take(&mut self.json))
    }
}
