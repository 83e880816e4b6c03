//! [`Input`]: reads a snapshot in order, and keeps its position and checksum.
//!
//! Lengths are not trusted. Those of a file are checked against the rest of the file before memory is allocated. For a
//! stream from a master, memory grows with the bytes that arrive.

use super::format::{self, COMPRESSED, First, INT_8, INT_16, INT_32};
use super::lzf;
use crate::base::checksum::Crc64;
use crate::base::coding::Decoder;
use crate::base::{Error, Result};
use crate::persistence::value::{PieceError, PieceResult};
use std::io;
use std::path::Path;

const BUFFER_BYTES: u64 = 64 << 10;
/// The end of an input whose length is not known.
const UNKNOWN: u64 = u64::MAX;

/// Reads bytes at an offset. It returns fewer than requested only at the end.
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
    summed: usize,
    sum: Crc64,
    /// Whether to interpret types as Valkey 9 does.
    pub(super) is_valkey: bool,
}

impl<'i> Input<'i> {
    /// Reads `name` from `start` to `end`.
    pub fn new(name: &'i Path, start: u64, end: u64, read_at: &'i ReadAt<'i>) -> Input<'i> {
        Input { name, read_at, end, buffer: Vec::new(), start, at: 0, summed: 0, sum: Crc64::redis(), is_valkey: false }
    }

    /// Reads a stream from its start, in order. Its end is not known, and `read_at` waits until there are more bytes.
    pub fn streamed(name: &'i Path, read_at: &'i ReadAt<'i>) -> Input<'i> {
        Input::new(name, 0, UNKNOWN, read_at)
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
        self.sum.update(&self.buffer[self.summed..self.at]);
        self.summed = self.at;
        self.sum.value()
    }

    /// Returns the error for malformed data at `offset`.
    #[cold]
    pub(super) fn wrong(&self, offset: u64, what: impl std::fmt::Display) -> Error {
        Error::persistence(self.name, offset, what)
    }

    /// Returns the error if the data at `offset` was refused.
    pub(super) fn explain(&self, offset: u64, taken: PieceResult) -> Result<()> {
        taken.map_err(|refusal| match refusal {
            PieceError::Wrong(what) => self.wrong(offset, what),
            PieceError::Failed(error) => error,
        })
    }

    /// Fails unless at least `count` bytes remain.
    fn need(&self, count: u64) -> Result<()> {
        if count <= self.left() {
            return Ok(());
        }
        Err(self.wrong(self.offset(), format_args!("{count} bytes should follow, but only {} remain", self.left())))
    }

    /// Reads more data after the content of the buffer.
    fn fill(&mut self) -> Result<()> {
        self.need(1)?;
        self.checksum();
        self.start = self.offset();
        self.at = 0;
        self.summed = 0;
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
        self.need(count)?;
        let count = usize::try_from(count).map_err(|_| self.wrong(self.offset(), "too long for this machine"))?;
        // A stream may announce more than it has, so memory grows with the bytes that arrive.
        let mut bytes = Vec::with_capacity(if self.end == UNKNOWN { count.min(BUFFER_BYTES as usize) } else { count });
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

    /// Reads a few bytes.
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

    fn first(&mut self) -> Result<First> {
        let offset = self.offset();
        let byte = self.byte()?;
        let first =
            format::first(byte).ok_or_else(|| self.wrong(offset, format_args!("invalid length prefix {byte:#04x}")))?;
        Ok(match first {
            First::Byte(high) => First::Len(high | u64::from(self.byte()?)),
            First::Four => First::Len(format::big_endian(&self.array::<4>()?)),
            First::Eight => First::Len(format::big_endian(&self.array::<8>()?)),
            first => first,
        })
    }

    /// Reads a length.
    pub(super) fn len(&mut self) -> Result<u64> {
        let offset = self.offset();
        match self.first()? {
            First::Len(len) => Ok(len),
            _ => Err(self.wrong(offset, "expected a length, found a string encoding")),
        }
    }

    /// Reads the number of items that follow. Each takes at least one byte.
    pub(super) fn count(&mut self) -> Result<u64> {
        let len = self.len()?;
        self.need(len)?;
        Ok(len)
    }

    /// Reads a string.
    pub(super) fn string(&mut self) -> Result<Vec<u8>> {
        let offset = self.offset();
        let first = self.first()?;
        self.string_after(offset, first)
    }

    /// Reads a string in parts, unless it is compressed. `give` gets its length, and each part with its offset.
    pub(super) fn string_in_parts(&mut self, give: &mut dyn FnMut(u64, u64, &[u8]) -> PieceResult) -> Result<()> {
        let offset = self.offset();
        let first = self.first()?;
        let First::Len(len @ 1..) = first else {
            let whole = self.string_after(offset, first)?;
            return self.explain(offset, give(whole.len() as u64, 0, &whole));
        };
        for at in (0..len).step_by(BUFFER_BYTES as usize) {
            let part = self.bytes(BUFFER_BYTES.min(len - at))?;
            self.explain(offset, give(len, at, &part))?;
        }
        Ok(())
    }

    fn string_after(&mut self, offset: u64, first: First) -> Result<Vec<u8>> {
        let special = match first {
            First::Len(len) => return self.bytes(len),
            First::Special(special) => special,
            _ => unreachable!("`first` decodes complete lengths"),
        };
        let number = match special {
            INT_8 => i64::from(self.byte()? as i8),
            INT_16 => i64::from(Decoder::new(&self.array::<2>()?).u16().expect("two bytes") as i16),
            INT_32 => i64::from(Decoder::new(&self.array::<4>()?).u32().expect("four bytes") as i32),
            COMPRESSED => {
                let stored = self.len()?;
                let real = self.len()?;
                let stored = self.bytes(stored)?;
                let expanded = usize::try_from(real).ok().and_then(|real| lzf::expand(&stored, real));
                return expanded.ok_or_else(|| self.wrong(offset, "corrupt compressed string"));
            }
            _ => return Err(self.wrong(offset, format_args!("unknown string encoding {special}"))),
        };
        Ok(number.to_string().into_bytes())
    }
}
