//! [`Body`]: partial reads and writes of the string at a key.
//!
//! A short string is read whole from its record, while a long one is accessed only in the chunks needed. A command
//! validates its arguments first, and calls [`save`](Body::save) after its changes. On disk, a small change moves a
//! string of several kilobytes out of its record, so that further changes can be stored as patches.
//!
//! **Invariant:** a string is split into chunks before it outgrows its record. **Checked by**
//! `long_string_commands_cost_what_they_return_or_change` and `strings_agree_with_a_vector`.

use super::chunks::{Chunks, OnPart, Text};
use super::format::{CHUNK_BYTES, PATCH_HEADER_BYTES, WHOLE_BYTES_MAX};
use super::patches::PATCH_BYTES_MAX;
use super::stored::put_detached;
use crate::command::db::{Ctx, RecordPayload};
use crate::command::model::format::{Encoding, Header};
use crate::command::{Failure, Outcome};
use std::borrow::Cow;
use std::ops::{ControlFlow, Range};

static ZEROS: [u8; WHOLE_BYTES_MAX] = [0; WHOLE_BYTES_MAX];

/// A handle for partial reads and writes of a string. Changes must be saved with `save`.
pub(in crate::command) struct Body<'k> {
    key: &'k [u8],
    /// The key's header, or `None` if the key does not exist.
    stored: Option<Header>,
    repr: Repr,
    /// Whether the record came from the store. If not, the batch writes all of it anyway.
    is_committed: bool,
    /// The number of bytes that the command has written.
    written_bytes: usize,
}

enum Repr {
    Whole(RecordPayload),
    Chunks(Chunks),
}

impl<'k> Body<'k> {
    /// Opens the string at `key`. Returns `None` if the key does not exist.
    ///
    /// # Errors
    /// `WRONGTYPE`, or any storage error.
    pub(in crate::command) fn open(ctx: &mut Ctx<'_>, key: &'k [u8]) -> Result<Option<Body<'k>>, Failure> {
        let Some(object) = ctx.get(key)? else { return Ok(None) };
        let stored = Some(*object.header());
        let is_committed = object.is_stored();
        let repr = match Text::of(&object)? {
            Text::Whole(_) => Repr::Whole(object.into_payload()),
            Text::Chunks(mut chunks) => {
                chunks.load(ctx)?;
                Repr::Chunks(chunks)
            }
        };
        Ok(Some(Body { key, stored, repr, is_committed, written_bytes: 0 }))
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
        Body { key, stored: None, repr: Repr::Whole(Vec::new().into()), is_committed: false, written_bytes: 0 }
    }

    /// Appends to a [new](Self::new) string, and takes a step.
    pub(in crate::command) fn push_step(&mut self, ctx: &mut Ctx<'_>, part: &[u8]) -> Outcome {
        assert!(self.stored.is_none(), "readers must not see the steps");
        self.write(ctx, self.len(), part)?;
        if let Repr::Chunks(chunks) = &self.repr { chunks.step(ctx, self.key) } else { Ok(()) }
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
            Repr::Chunks(chunks) => chunks.len(),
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
            Repr::Chunks(chunks) => chunks.visit(ctx, from, to, each),
        }
    }

    /// Returns up to `len` bytes from the start of the string, without copying them if they are inline.
    ///
    /// # Errors
    /// Any storage error.
    pub(in crate::command) fn prefix(&self, ctx: &Ctx<'_>, len: usize) -> Result<Cow<'_, [u8]>, Failure> {
        let len = self.len().min(len as u64);
        Ok(match &self.repr {
            Repr::Whole(bytes) => Cow::Borrowed(&bytes[..len as usize]),
            Repr::Chunks(chunks) => Cow::Owned(chunks.copy(ctx, 0, len)?),
        })
    }

    /// Returns the bytes to parse as a number, which are empty if the string is far too long to be one.
    pub(super) fn digits(&self, ctx: &Ctx<'_>) -> Result<Cow<'_, [u8]>, Failure> {
        self.prefix(ctx, if self.len() > WHOLE_BYTES_MAX as u64 { 0 } else { WHOLE_BYTES_MAX })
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
                let old_len = bytes.len();
                if len as usize > old_len {
                    bytes.splice(old_len..old_len, &ZEROS[old_len..len as usize]);
                }
                return Ok(());
            }
            self.move_to_chunks(ctx)?;
        }

        if let Repr::Chunks(chunks) = &mut self.repr {
            chunks.reach(ctx, len)?;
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
        self.written_bytes += part.len();
        if end.max(self.len()) > WHOLE_BYTES_MAX as u64 {
            self.move_to_chunks(ctx)?;
        } else {
            self.reach(ctx, at)?;
        }

        match &mut self.repr {
            Repr::Whole(bytes) => bytes.splice(at as usize..bytes.len().min(end as usize), part),
            Repr::Chunks(chunks) => {
                // If a detached string's first edit is too long for a patch, later ones probably are too.
                let is_first_edit = self.stored.is_some_and(|stored| stored.encoding != Encoding::Raw);
                if is_first_edit && part.len() > PATCH_BYTES_MAX && chunks.is_detached() {
                    chunks.split_wide_chunks(ctx)?;
                }
                chunks.write(ctx, at, part)?;
            }
        }
        Ok(())
    }

    fn move_to_chunks(&mut self, ctx: &mut Ctx<'_>) -> Outcome {
        if let Repr::Whole(bytes) = &self.repr {
            let mut chunks = Chunks::new(ctx, self.key)?;
            chunks.push(ctx, bytes)?;
            self.repr = Repr::Chunks(chunks);
        }
        Ok(())
    }

    /// Saves the string, preserving the key's expiry.
    ///
    /// # Errors
    /// Fails if the key is too long, or on a storage error.
    pub(in crate::command) fn save(self, ctx: &mut Ctx<'_>) -> Outcome {
        let header = Header::string(Encoding::Raw, self.expiry());
        let is_small_change = self.is_committed && self.written_bytes <= PATCH_BYTES_MAX;
        match self.repr {
            Repr::Whole(bytes) if bytes.len() > WHOLE_BYTES_MAX => ctx.put(self.key, header, &[&bytes]),
            Repr::Whole(bytes) if is_small_change && ctx.tuning().is_worth_detaching(bytes.len()) => {
                put_detached(ctx, self.key, header, &bytes)
            }
            Repr::Whole(bytes) => ctx.put_changed_record(self.key, header, &[], bytes),
            Repr::Chunks(chunks) => chunks.store(ctx, self.key, header),
        }
    }

    /// Saves `new` in place of a short string. If only a few bytes differ, they are written as patches.
    ///
    /// # Errors
    /// Same as [`save`](Self::save).
    pub(in crate::command) fn save_as(mut self, ctx: &mut Ctx<'_>, new: &[u8]) -> Outcome {
        let header = Header::string(Encoding::Raw, self.expiry());
        // Shorter values, such as sparse HyperLogLogs, change their length too often to leave their record.
        let may_patch =
            new.len() > CHUNK_BYTES && self.len() == new.len() as u64 && ctx.tuning().is_worth_detaching(new.len());
        if !may_patch {
            return ctx.put(self.key, header, &[new]);
        }

        let Some(changes) = few_differences(&self.prefix(ctx, new.len())?, new) else {
            return match self.repr {
                Repr::Whole(_) => ctx.put(self.key, header, &[new]),
                Repr::Chunks(_) => put_detached(ctx, self.key, header, new),
            };
        };
        for range in changes {
            self.write(ctx, range.start as u64, &new[range])?;
        }
        self.save(ctx)
    }

    /// Saves the string if its `OBJECT ENCODING` has changed. Redis updates the encoding before it changes a string.
    ///
    /// # Errors
    /// Same as [`save`](Self::save).
    pub(in crate::command) fn save_encoding(self, ctx: &mut Ctx<'_>) -> Outcome {
        let is_raw = self.stored.is_some_and(|stored| stored.encoding == Encoding::Raw || stored.split.is_some());
        if is_raw { Ok(()) } else { self.save(ctx) }
    }
}

/// Returns the ranges in which two equally long strings differ, or `None` if there are too many for patches.
fn few_differences(old: &[u8], new: &[u8]) -> Option<Vec<Range<usize>>> {
    const BLOCK_BYTES: usize = 128;
    const DIFFERENCES_MAX: usize = 48;

    let blocks = old.chunks(BLOCK_BYTES).zip(new.chunks(BLOCK_BYTES)).enumerate();
    let offsets = blocks
        .filter(|(_, (old, new))| old != new)
        .flat_map(|(block, (old, _))| block * BLOCK_BYTES..block * BLOCK_BYTES + old.len());

    let mut ranges: Vec<Range<usize>> = Vec::new();
    for (count, at) in offsets.filter(|at| old[*at] != new[*at]).enumerate() {
        match ranges.last_mut() {
            _ if count == DIFFERENCES_MAX => return None,
            Some(last) if at <= last.end + PATCH_HEADER_BYTES => last.end = at + 1,
            _ => ranges.push(at..at + 1),
        }
    }
    Some(ranges)
}
