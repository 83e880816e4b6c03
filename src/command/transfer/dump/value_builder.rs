//! [`ValueBuilder`]: imports a value piece by piece.
//!
//! Pieces are collected in [`Parts`] of a few thousand. Each of these opens the value, adds to it and saves it. So a value of any size
//! needs little memory, and a small one is written once.

use crate::command::model::format::Encoding;
use crate::command::types::{hash, list, set, stream, zset};
use crate::command::{Ctx, Failure, Outcome};
use crate::persistence::value::{Kind, Piece};

/// The limits at which collected pieces are written.
const PARTS_MAX: usize = if cfg!(test) { 100 } else { 4096 };
const BYTES_MAX: usize = if cfg!(test) { 4 << 10 } else { 1 << 20 };

/// Collected pieces of one value, except text.
#[derive(Debug, Default)]
pub(in crate::command) struct Parts {
    bytes: Vec<u8>,
    parts: Vec<Part>,
}

/// The end of a piece in the bytes, and its other data.
#[derive(Clone, Copy, Debug)]
struct Part {
    name_end: usize,
    value_end: usize,
    score: f64,
    expiry: Option<u64>,
}

impl Parts {
    fn push(&mut self, name: &[u8], value: &[u8], score: f64, expiry: Option<u64>) {
        self.bytes.extend_from_slice(name);
        let name_end = self.bytes.len();
        self.bytes.extend_from_slice(value);
        self.parts.push(Part { name_end, value_end: self.bytes.len(), score, expiry });
    }

    /// Lists names with values. Elements and members are names with an empty value.
    fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8], &Part)> {
        let mut start = 0;
        self.parts.iter().map(move |part| {
            let name = &self.bytes[std::mem::replace(&mut start, part.value_end)..part.name_end];
            (name, &self.bytes[part.name_end..part.value_end], part)
        })
    }

    /// Lists elements or members.
    pub(in crate::command) fn items(&self) -> impl Iterator<Item = &[u8]> {
        self.iter().map(|(name, ..)| name)
    }

    /// Lists members with their scores.
    pub(in crate::command) fn scored(&self) -> impl Iterator<Item = (f64, &[u8])> {
        self.iter().map(|(name, _, part)| (part.score, name))
    }

    /// Lists fields: name, value and expiry.
    pub(in crate::command) fn fields(&self) -> impl Iterator<Item = (&[u8], &[u8], Option<u64>)> {
        self.iter().map(|(name, value, part)| (name, value, part.expiry))
    }

    fn is_full(&self) -> bool {
        self.parts.len() >= PARTS_MAX || self.bytes.len() >= BYTES_MAX
    }
}

/// Imports a value into a database; see the module.
pub(in crate::command) struct ValueBuilder {
    kind: Kind,
    expiry: Option<u64>,
    parts: Parts,
    stream: stream::Parts,
    text: Vec<u8>,
    /// Whether a part of the value is in the database.
    begun: bool,
}

impl ValueBuilder {
    /// Starts a value for a key that does not exist.
    pub(in crate::command) fn new(kind: Kind, expiry: Option<u64>) -> ValueBuilder {
        ValueBuilder {
            kind,
            expiry,
            parts: Parts::default(),
            stream: stream::Parts::default(),
            text: Vec::new(),
            begun: false,
        }
    }

    /// Returns the size of the collected data.
    pub(in crate::command) fn gathered(&self) -> usize {
        self.text.len() + self.parts.bytes.len() + size_of::<Part>() * self.parts.parts.len() + self.stream.bytes()
    }

    /// Adds a piece. Returns whether the caller should now [`put`](Self::put) the collected pieces.
    pub(in crate::command) fn gather(&mut self, piece: Piece<'_>) -> bool {
        match piece {
            Piece::Text(text) => {
                self.text.extend_from_slice(text);
                return false;
            }
            Piece::Item(item) => self.parts.push(item, &[], 0.0, None),
            Piece::Scored(score, member) => self.parts.push(member, &[], score, None),
            Piece::Field { name, value, expiry } => self.parts.push(name, value, 0.0, expiry),
            piece => self.stream.push(piece),
        }
        self.parts.is_full() || self.stream.bytes() >= BYTES_MAX
    }

    /// Writes the collected pieces to the database.
    ///
    /// # Errors
    /// The store fails, or the value has a duplicate.
    pub(in crate::command) fn put(&mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Outcome {
        if self.gathered() == 0 {
            return Ok(());
        }
        let parts = std::mem::take(&mut self.parts);
        if !self.begun {
            ctx.expect_absent(key)?;
        }
        match self.kind {
            Kind::List => list::take(ctx, key, &parts)?,
            Kind::Set => set::take(ctx, key, &parts)?,
            Kind::Zset => zset::take(ctx, key, &parts)?,
            Kind::Hash => hash::take(ctx, key, &parts)?,
            Kind::Stream => self.stream.put(ctx, key)?,
            Kind::String => return Err(Failure::Text("ERR a value has pieces of another one")),
        }
        self.begun = true;
        Ok(())
    }

    /// Ends the value. Returns whether the key exists: it does not if a collection is empty, or all its fields have expired.
    ///
    /// # Errors
    /// As [`put`](Self::put).
    pub(in crate::command) fn end(mut self, ctx: &mut Ctx<'_>, key: &[u8]) -> Result<bool, Failure> {
        if self.kind == Kind::String {
            ctx.expect_absent(key)?;
            ctx.put_string(key, Encoding::ByValue, self.expiry, &[&self.text])?;
            return Ok(true);
        }
        self.put(ctx, key)?;
        let exists = self.begun && ctx.header(key)?.is_some();
        if exists && self.expiry.is_some() {
            ctx.set_expiry(key, self.expiry)?;
        }
        Ok(exists)
    }
}
