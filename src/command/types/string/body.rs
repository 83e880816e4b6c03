//! [`Body`]: partial reads and writes of the string at a key.
//!
//! A short string is read whole from its record, while a long one is accessed only in the chunks needed. A command
//! validates its arguments first, and calls [`save`](Body::save) after its changes.
//!
//! **Invariant:** a string is split into chunks before it outgrows its record. **Checked by**
//! `long_string_commands_cost_what_they_return_or_change` and `strings_agree_with_a_vector`.

use super::format::WHOLE_BYTES_MAX;
use super::pieces::{OnPart, Pieces, Text};
use crate::command::db::Ctx;
use crate::command::model::format::{Encoding, Header};
use crate::command::{Failure, Outcome};
use std::ops::ControlFlow;

/// A handle for partial reads and writes of a string. Changes must be saved with `save`.
pub(in crate::command) struct Body<'k> {
    key: &'k [u8],
    /// The key's header, or `None` if the key does not exist.
    stored: Option<Header>,
    repr: Repr,
}

enum Repr {
    Whole(Vec<u8>),
    Pieces(Pieces),
}

impl<'k> Body<'k> {
    /// Opens the string at `key`. Returns `None` if the key does not exist.
    ///
    /// # Errors
    /// `WRONGTYPE`, or any storage error.
    pub(in crate::command) fn open(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Option<Body<'k>>, Failure> {
        let Some(object) = ctx.get(key)? else { return Ok(None) };
        let repr = match Text::of(&object)? {
            Text::Whole(bytes) => Repr::Whole(bytes.to_vec()),
            Text::Pieces(pieces) => Repr::Pieces(pieces),
        };
        Ok(Some(Body { key, stored: Some(*object.header()), repr }))
    }

    /// Opens the string at a key, or an empty one if there is no such key.
    ///
    /// # Errors
    /// Same as [`open`](Self::open).
    pub(in crate::command) fn open_or_new(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Body<'k>, Failure> {
        Ok(Body::open(ctx, key)?.unwrap_or_else(|| Body::new(key)))
    }

    /// Creates an empty string. Saving it replaces any value of the key.
    pub(in crate::command) fn new(key: &'k [u8]) -> Body<'k> {
        Body { key, stored: None, repr: Repr::Whole(Vec::new()) }
    }

    /// Appends to a [new](Self::new) string, and takes a [step](Ctx::step).
    pub(in crate::command) fn push_step(&mut self, ctx: &mut Ctx<'_>, part: &[u8]) -> Outcome {
        assert!(self.stored.is_none(), "readers must not see the steps");
        self.write(ctx, self.len(), part)?;
        if let Repr::Pieces(pieces) = &self.repr { pieces.step(ctx, self.key) } else { Ok(()) }
    }

    /// Returns whether the key exists.
    pub(in crate::command) fn exists(&self) -> bool {
        self.stored.is_some()
    }

    /// Returns the key's expiry time.
    pub(in crate::command) fn expiry(&self) -> Option<u64> {
        self.stored.and_then(|stored| stored.expiry)
    }

    /// Returns the number of bytes.
    pub(in crate::command) fn len(&self) -> u64 {
        match &self.repr {
            Repr::Whole(bytes) => bytes.len() as u64,
            Repr::Pieces(pieces) => pieces.len(),
        }
    }

    /// Visits the existing bytes in `from..to`, chunk by chunk, until `each` breaks.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn visit(&self, ctx: &Ctx<'_>, from: u64, to: u64, each: OnPart<'_>) -> Outcome {
        let to = to.min(self.len());
        match &self.repr {
            Repr::Whole(bytes) => {
                if from < to {
                    let _ = each(&bytes[from as usize..to as usize]);
                }
                Ok(())
            }
            Repr::Pieces(pieces) => pieces.visit(ctx, from, to, each),
        }
    }

    /// Reads the bytes at a position. Bytes beyond the end are zeros.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn read(&self, ctx: &Ctx<'_>, at: u64, into: &mut [u8]) -> Outcome {
        into.fill(0);
        let mut filled = 0;
        self.visit(ctx, at, at + into.len() as u64, &mut |part| {
            into[filled..filled + part.len()].copy_from_slice(part);
            filled += part.len();
            ControlFlow::Continue(())
        })
    }

    /// Extends the string to at least `len` bytes, filled with zeros.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn reach(&mut self, ctx: &mut Ctx<'_>, len: u64) -> Outcome {
        if let Repr::Whole(bytes) = &mut self.repr {
            if len.max(bytes.len() as u64) <= WHOLE_BYTES_MAX as u64 {
                bytes.resize(bytes.len().max(len as usize), 0);
                return Ok(());
            }
            let mut pieces = Pieces::new(ctx, self.key)?;
            pieces.write(ctx, 0, bytes)?;
            self.repr = Repr::Pieces(pieces);
        }

        if let Repr::Pieces(pieces) = &mut self.repr {
            pieces.reach(ctx, len)?;
        }
        Ok(())
    }

    /// Writes bytes at a position, which may lie beyond the end. The caller must [`save`](Self::save), since the
    /// encoding may change.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn write(&mut self, ctx: &mut Ctx<'_>, at: u64, part: &[u8]) -> Outcome {
        let end = at + part.len() as u64;
        if matches!(self.repr, Repr::Whole(_)) {
            self.reach(ctx, end)?;
        }
        match &mut self.repr {
            Repr::Whole(bytes) => bytes[at as usize..end as usize].copy_from_slice(part),
            Repr::Pieces(pieces) => pieces.write(ctx, at, part)?,
        }
        Ok(())
    }

    /// Saves the string, preserving the key's expiry.
    ///
    /// # Errors
    /// Fails if the key is too long, or on a storage error.
    pub(in crate::command) fn save(&self, ctx: &mut Ctx<'_>) -> Outcome {
        let header = Header::string(Encoding::Raw, self.expiry());
        match &self.repr {
            Repr::Whole(bytes) => ctx.put(self.key, header, &[bytes]),
            Repr::Pieces(pieces) => pieces.store(ctx, self.key, header),
        }
    }

    /// Saves the string if its `OBJECT ENCODING` has changed. Redis updates the encoding before it changes a string.
    ///
    /// # Errors
    /// Same as [`save`](Self::save).
    pub(in crate::command) fn save_encoding(&self, ctx: &mut Ctx<'_>) -> Outcome {
        let is_raw = self.stored.is_some_and(|stored| stored.encoding == Encoding::Raw || stored.split.is_some());
        if is_raw { Ok(()) } else { self.save(ctx) }
    }
}
