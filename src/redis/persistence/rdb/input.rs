//! [`Input`] reads a snapshot sequentially, tracking its position and checksum.
//!
//! Lengths are untrusted. In a file, they are checked against the remaining size before allocating. In a stream from a
//! master, buffers only grow as bytes arrive.

use super::format::{self, COMPRESSED, INT_8, INT_16, INT_32, LenPrefix};
use super::lzf;
use crate::persistence::value::{PieceError, PieceResult};
use aidb_engine::base::checksum::Crc64;
use aidb_engine::base::coding::Decoder;
use aidb_engine::base::{Error, Result};
use std::io;
use std::path::Path;

const BUFFER_BYTES: u64 = 64 << 10;
/// A long compressed string is read this many bytes at a time, which expand to 352 KiB at most.
const COMPRESSED_PART_BYTES: u64 = 4 << 10;
/// The value of `end` for a stream of unknown length.
const UNKNOWN_END: u64 = u64::MAX;

/// A positional read function, which only returns a short read at the end of the input.
pub type ReadAt<'i> = dyn Fn(&mut [u8], u64) -> io::Result<usize> + 'i;

/// A buffered, checksumming reader over a snapshot file or a stream of unknown length.
pub struct Input<'i> {
    name: &'i Path,
    read_at: &'i ReadAt<'i>,
    end: u64,
    buffer: Vec<u8>,
    /// The offset of the buffer in the file.
    start: u64,
    /// The read position in the buffer, and how much of the buffer has been checksummed.
    at: usize,
    checksummed: usize,
    crc: Crc64,
    /// Whether to interpret types as Valkey 9 does.
    pub(super) is_valkey: bool,
    /// Whether long string values are emitted in several pieces.
    pub(super) streams_strings: bool,
}

impl<'i> Input<'i> {
    /// Reads `name` from `start` to `end`.
    pub fn new(name: &'i Path, start: u64, end: u64, read_at: &'i ReadAt<'i>) -> Input<'i> {
        Input {
            name,
            read_at,
            end,
            buffer: Vec::new(),
            start,
            at: 0,
            checksummed: 0,
            crc: Crc64::redis(),
            is_valkey: false,
            streams_strings: false,
        }
    }

    /// Reads a stream of unknown length sequentially. `read_at` must block until more bytes are available.
    pub fn streamed(name: &'i Path, read_at: &'i ReadAt<'i>) -> Input<'i> {
        Input::new(name, 0, UNKNOWN_END, read_at)
    }

    /// Returns the buffered bytes past [`offset`](Self::offset).
    pub fn read_ahead(&self) -> &[u8] {
        &self.buffer[self.at..]
    }

    /// Returns the offset of the next byte.
    pub fn offset(&self) -> u64 {
        self.start + self.at as u64
    }

    /// Returns the number of remaining bytes.
    pub fn left(&self) -> u64 {
        self.end - self.offset()
    }

    /// Returns the checksum of the bytes read so far.
    pub(super) fn checksum(&mut self) -> u64 {
        self.crc.update(&self.buffer[self.checksummed..self.at]);
        self.checksummed = self.at;
        self.crc.value()
    }

    /// Returns the error for malformed data at `offset`.
    #[cold]
    pub(super) fn wrong(&self, offset: u64, what: impl std::fmt::Display) -> Error {
        Error::persistence(self.name, offset, what)
    }

    /// Converts the consumer's result for the data at `offset`, adding the file name and offset to a rejection.
    pub(super) fn explain(&self, offset: u64, outcome: PieceResult) -> Result<()> {
        outcome.map_err(|rejection| match rejection {
            PieceError::Wrong(what) => self.wrong(offset, what),
            PieceError::Failed(error) => error,
        })
    }

    /// Fails unless at least `count` bytes remain.
    fn ensure_remaining(&self, count: u64) -> Result<()> {
        if count <= self.left() {
            return Ok(());
        }
        Err(self.wrong(self.offset(), format_args!("{count} bytes should follow, but only {} remain", self.left())))
    }

    /// Refills the buffer once it has been consumed.
    fn fill(&mut self) -> Result<()> {
        self.ensure_remaining(1)?;
        self.checksum();
        self.start = self.offset();
        self.at = 0;
        self.checksummed = 0;
        self.buffer.resize(BUFFER_BYTES.min(self.end - self.start) as usize, 0);
        let count = loop {
            match (self.read_at)(&mut self.buffer, self.start) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => break result.map_err(|error| Error::read(self.name, error))?,
            }
        };
        self.buffer.truncate(count);
        if count == 0 { Err(self.wrong(self.start, "the file was truncated while being read")) } else { Ok(()) }
    }

    /// Reads one byte.
    pub(super) fn byte(&mut self) -> Result<u8> {
        if self.at == self.buffer.len() {
            self.fill()?;
        }
        self.at += 1;
        Ok(self.buffer[self.at - 1])
    }

    /// Reads `count` bytes.
    pub(super) fn bytes(&mut self, count: u64) -> Result<Vec<u8>> {
        self.ensure_remaining(count)?;
        let count = usize::try_from(count).map_err(|_| self.wrong(self.offset(), "too long for this machine"))?;
        // A length in a stream cannot be validated up front, so allocate only as bytes arrive.
        let mut bytes =
            Vec::with_capacity(if self.end == UNKNOWN_END { count.min(BUFFER_BYTES as usize) } else { count });
        while bytes.len() < count {
            if self.at == self.buffer.len() {
                self.fill()?;
            }
            let part = (count - bytes.len()).min(self.buffer.len() - self.at);
            bytes.extend_from_slice(&self.buffer[self.at..self.at + part]);
            self.at += part;
        }
        Ok(bytes)
    }

    /// Reads exactly `N` bytes.
    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let mut bytes = [0; N];
        for byte in &mut bytes {
            *byte = self.byte()?;
        }
        Ok(bytes)
    }

    /// Reads a little-endian number.
    pub(super) fn u64(&mut self) -> Result<u64> {
        let bytes: [u8; 8] = self.array()?;
        Ok(Decoder::new(&bytes).u64().expect("eight bytes"))
    }

    fn prefix(&mut self) -> Result<LenPrefix> {
        let offset = self.offset();
        let byte = self.byte()?;
        let prefix = format::decode_prefix(byte)
            .ok_or_else(|| self.wrong(offset, format_args!("invalid length prefix {byte:#04x}")))?;
        Ok(match prefix {
            LenPrefix::Byte(high) => LenPrefix::Len(high | u64::from(self.byte()?)),
            LenPrefix::Four => LenPrefix::Len(format::big_endian(&self.array::<4>()?)),
            LenPrefix::Eight => LenPrefix::Len(format::big_endian(&self.array::<8>()?)),
            prefix => prefix,
        })
    }

    /// Reads a length.
    pub(super) fn len(&mut self) -> Result<u64> {
        let offset = self.offset();
        match self.prefix()? {
            LenPrefix::Len(len) => Ok(len),
            _ => Err(self.wrong(offset, "expected a length, found a string encoding")),
        }
    }

    /// Reads an item count, and checks that at least one byte per item remains.
    pub(super) fn count(&mut self) -> Result<u64> {
        let len = self.len()?;
        self.ensure_remaining(len)?;
        Ok(len)
    }

    /// Reads a string.
    pub(super) fn string(&mut self) -> Result<Vec<u8>> {
        let offset = self.offset();
        let prefix = self.prefix()?;
        self.string_with_prefix(offset, prefix)
    }

    /// Streams a string to `emit`, which receives the total length, the chunk offset and the chunk.
    pub(super) fn string_in_parts(&mut self, emit: &mut dyn FnMut(u64, u64, &[u8]) -> PieceResult) -> Result<()> {
        let offset = self.offset();
        let prefix = self.prefix()?;
        if matches!(prefix, LenPrefix::Special(COMPRESSED)) {
            return self.compressed_in_parts(offset, emit);
        }
        let LenPrefix::Len(len @ 1..) = prefix else {
            let decoded = self.string_with_prefix(offset, prefix)?;
            return self.explain(offset, emit(decoded.len() as u64, 0, &decoded));
        };
        self.ensure_remaining(len)?;
        for at in (0..len).step_by(BUFFER_BYTES as usize) {
            let part = self.bytes(BUFFER_BYTES.min(len - at))?;
            self.explain(offset, emit(len, at, &part))?;
        }
        Ok(())
    }

    fn compressed_in_parts(&mut self, offset: u64, emit: &mut dyn FnMut(u64, u64, &[u8]) -> PieceResult) -> Result<()> {
        let mut stored_left = self.len()?;
        let len = self.len()?;
        self.ensure_remaining(stored_left)?;

        let mut expander = lzf::Expander::with_capacity(len.min(BUFFER_BYTES) as usize);
        let mut at = 0;
        loop {
            let stored = self.bytes(stored_left.min(COMPRESSED_PART_BYTES))?;
            stored_left -= stored.len() as u64;
            let is_last = stored_left == 0;
            let fits =
                |part: &&[u8]| if is_last { at + part.len() as u64 == len } else { at + (part.len() as u64) < len };
            let part = expander.expand(stored, is_last).filter(fits);
            let part = part.ok_or_else(|| self.wrong(offset, "corrupt compressed string"))?;
            self.explain(offset, emit(len, at, part))?;
            if is_last {
                return Ok(());
            }
            at += part.len() as u64;
        }
    }

    fn string_with_prefix(&mut self, offset: u64, prefix: LenPrefix) -> Result<Vec<u8>> {
        let special = match prefix {
            LenPrefix::Len(len) => return self.bytes(len),
            LenPrefix::Special(special) => special,
            _ => unreachable!("`prefix` decodes complete lengths"),
        };
        let number = match special {
            INT_8 => i64::from(self.byte()? as i8),
            INT_16 => i64::from(Decoder::new(&self.array::<2>()?).u16().expect("two bytes") as i16),
            INT_32 => i64::from(Decoder::new(&self.array::<4>()?).u32().expect("four bytes") as i32),
            COMPRESSED => {
                let stored = self.len()?;
                let raw_len = self.len()?;
                let stored = self.bytes(stored)?;
                let expanded = usize::try_from(raw_len).ok().and_then(|raw_len| lzf::expand(&stored, raw_len));
                return expanded.ok_or_else(|| self.wrong(offset, "corrupt compressed string"));
            }
            _ => return Err(self.wrong(offset, format_args!("unknown string encoding {special}"))),
        };
        Ok(number.to_string().into_bytes())
    }
}
