//! [`Reader`]: reads the commands of a log file in order. The file may have any length.
//!
//! It buffers at least 256 KiB, or the longest command if that is larger. The file must not change while it is being
//! read.
//!
//! **Torn tail or corruption?** An incomplete last command normally means a crash during the write, and is truncated. A
//! corrupt length in the middle of the file looks the same, because the command then appears to run past the end. The
//! reader therefore searches past the start of the incomplete command for a complete one that is followed by another
//! command or the end of the file. If it finds one, it reports corruption and nothing is truncated. An argument that
//! itself contains log data can cause a false positive, but never data loss.
//!
//! **Checksums** follow the commands that they cover, which the caller has already received. A mismatch is therefore
//! always an error, and never a tail that the caller could discard.
//!
//! **Zeros at the end** are a torn tail too, because a file system may persist the length of a file before its data.
//! Every item ends with a line feed, so trailing zeros are never part of a complete one, whatever its arguments hold.
//! The reader treats the file as if it ended before them. Zeros that are followed by data are corruption, because
//! nothing in the file tells whether that data had been synced.

use super::format::{CHECKSUM_PREFIX, CHECKSUM_START, Found, checksum_line, parse};
use aidb_engine::base::{Error, Result};
use aidb_env::{Disk, File, OpenMode};
use std::ops::Range;
use std::path::Path;

/// The number of bytes in each read.
const CHUNK_BYTES: usize = 256 << 10;
/// The overlap between chunks when searching for a valid command after a torn one.
const OVERLAP_BYTES: usize = 64 << 10;
/// The smallest unit that a disk can lose.
const SECTOR_BYTES: usize = 512;

/// The outcome of advancing a [`Reader`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A command: see [`Reader::args`].
    Command,
    /// The file ended cleanly at a command boundary.
    End,
    /// The file ends with an incomplete command or with zeros, starting at [`Reader::offset`].
    Torn,
}

/// Bytes that are neither a command nor a torn tail. The item that contains them starts at [`Reader::offset`].
#[derive(Debug)]
pub(super) struct Malformed {
    /// The offset of the first invalid byte.
    pub(super) at: u64,
    pub(super) what: String,
}

/// A buffered, sequential reader for the commands in one log file.
#[derive(Debug)]
pub struct Reader<'p> {
    file: File,
    path: &'p Path,
    /// The length of the file, less any trailing zeros that have been found.
    file_bytes: u64,
    /// The number of zeros at the end of the file. They are counted only once an item fails to parse.
    zero_bytes: Option<u64>,
    /// The offset of `buffer` in the file.
    buffer_offset: u64,
    buffer: Vec<u8>,
    /// The offset of the next command in `buffer`.
    next: usize,
    /// The offset in `buffer` of the command just read. The ranges in `args` are relative to it.
    last: usize,
    args: Vec<Range<usize>>,
    /// The offset after the last checksum annotation, and the checksum of the items since.
    unverified: Option<(u64, crc32fast::Hasher)>,
}

impl<'p> Reader<'p> {
    /// Opens the log at `path`, whose commands begin at `offset`.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open(disk: &dyn Disk, path: &'p Path, offset: u64) -> Result<Reader<'p>> {
        let opened = disk.open(path, OpenMode::Read).and_then(|file| Ok((file.len()?, file)));
        let (file_bytes, file) = opened.map_err(|error| Error::io("open", path, error))?;
        let buffer = Vec::new();
        let args = Vec::new();
        Ok(Reader {
            file,
            path,
            file_bytes,
            zero_bytes: None,
            buffer_offset: offset,
            buffer,
            next: 0,
            last: 0,
            args,
            unverified: None,
        })
    }

    /// Reads the next command.
    ///
    /// # Errors
    /// [`Persistence`](aidb_engine::ErrorKind::Persistence) if the log is corrupt, or an I/O error.
    pub fn step(&mut self) -> Result<Step> {
        self.step_with(&mut |_| ())?.map_err(|Malformed { at, what }| {
            let end = self.offset();
            let remedy =
                format_args!("to load the preceding commands, back up the file and truncate it to {end} bytes");
            Error::persistence(self.path, at, format_args!("{what}; {remedy}"))
        })
    }

    /// Like [`step`](Self::step), but passes each annotation that precedes the command to `on_annotation`. The outer
    /// error is an I/O error or a wrong checksum.
    pub(super) fn step_with(&mut self, on_annotation: &mut dyn FnMut(&[u8])) -> Result<Result<Step, Malformed>> {
        loop {
            self.last = self.next;
            let left = self.file_bytes.saturating_sub(self.offset());
            match parse(&self.buffer[self.next..], &mut self.args) {
                Ok(Found::Command(bytes)) => {
                    self.consume(bytes);
                    return Ok(Ok(Step::Command));
                }
                // Such a line ends in a later command, so skipping it would hide the commands that the sector held.
                Ok(Found::Remark(bytes)) if has_zeroed_sector(&self.buffer[self.next..][..bytes]) => {
                    return Ok(Err(self.malformed(0, "the end of an annotation")));
                }
                Ok(Found::Remark(bytes)) if self.buffer[self.next..].starts_with(CHECKSUM_PREFIX) => {
                    self.next += bytes;
                    self.verify()?;
                }
                Ok(Found::Remark(bytes)) => {
                    self.consume(bytes);
                    on_annotation(&self.buffer[self.last..self.next]);
                }
                Ok(Found::Part(_)) if left == 0 => {
                    return Ok(Ok(if self.has_zeros() { Step::Torn } else { Step::End }));
                }
                Ok(Found::Part(min_len)) if min_len <= left => self.fill(min_len as usize)?,
                _ if self.zero_bytes.is_none() => self.exclude_zeros()?,
                Ok(Found::Part(_)) => return self.classify_tail(),
                Err(error) => return Ok(Err(self.malformed(error.at, error.expected))),
            }
        }
    }

    /// Moves past an item of this length.
    fn consume(&mut self, bytes: usize) {
        if let Some((_, hasher)) = &mut self.unverified {
            hasher.update(&self.buffer[self.next..][..bytes]);
        }
        self.next += bytes;
    }

    /// Checks the checksum annotation just read.
    fn verify(&mut self) -> Result<()> {
        let unverified = self.unverified.replace((self.end(), crc32fast::Hasher::new()));
        let line = &self.buffer[self.last..self.next];
        let Some((start, hasher)) = unverified else { return Ok(()) };
        if line == CHECKSUM_START || line == checksum_line(hasher.finalize()) {
            return Ok(());
        }

        let what = format_args!(
            "corrupt log: wrong checksum at offset {}; restore a backup, or give up the commands from here on: copy \
             the file, then truncate it to {start} bytes. If you have edited it, remove its #CRC lines",
            self.offset()
        );
        Err(Error::persistence(self.path, start, what))
    }

    /// Returns whether the torn tail or corruption just found is in a file that ends with zeros.
    pub(super) fn has_zeros(&self) -> bool {
        self.zero_bytes.is_some_and(|bytes| bytes > 0)
    }

    fn malformed(&self, at: usize, expected: &str) -> Malformed {
        Malformed { at: self.offset() + at as u64, what: format!("corrupt log: expected {expected}") }
    }

    /// Returns the file offset of the item just read.
    pub fn offset(&self) -> u64 {
        self.buffer_offset + self.last as u64
    }

    /// Returns the offset of the next command in the file.
    pub fn end(&self) -> u64 {
        self.buffer_offset + self.next as u64
    }

    /// Returns the name and arguments of the command just read.
    pub fn args(&self) -> impl Iterator<Item = &[u8]> {
        let command = &self.buffer[self.last..];
        self.args.iter().map(|arg| &command[arg.clone()])
    }

    /// Buffers at least `bytes` bytes, starting at the next command. The file must be long enough.
    fn fill(&mut self, bytes: usize) -> Result<()> {
        self.buffer.drain(..self.next);
        self.buffer_offset += self.next as u64;
        self.next = 0;
        self.last = 0;
        let filled = self.buffer.len();
        // Double the buffer, since a command with many arguments is parsed again after each read.
        let target_len = bytes.max(filled * 2).max(CHUNK_BYTES) as u64;
        self.buffer.resize(target_len.min(self.file_bytes - self.buffer_offset) as usize, 0);
        self.read(filled)
    }

    /// Fills the rest of the buffer, after its first `filled` bytes.
    fn read(&mut self, filled: usize) -> Result<()> {
        let read = self.file.read_exact_at(&mut self.buffer[filled..], self.buffer_offset + filled as u64);
        read.map_err(|error| Error::read(self.path, error))
    }

    /// Moves the end of the file to just before its trailing zeros, but not before the current item.
    fn exclude_zeros(&mut self) -> Result<()> {
        let mut chunk = Vec::new();
        let mut end = self.file_bytes;
        while end > self.offset() {
            let start = end.saturating_sub(CHUNK_BYTES as u64).max(self.offset());
            chunk.resize((end - start) as usize, 0);
            self.file.read_exact_at(&mut chunk, start).map_err(|error| Error::read(self.path, error))?;
            if let Some(last) = chunk.iter().rposition(|byte| *byte != 0) {
                end = start + last as u64 + 1;
                break;
            }
            end = start;
        }

        self.zero_bytes = Some(self.file_bytes - end);
        self.file_bytes = end;
        self.buffer.truncate((end - self.buffer_offset).min(self.buffer.len() as u64) as usize);
        Ok(())
    }

    /// Distinguishes a torn tail from corruption.
    fn classify_tail(&mut self) -> Result<Result<Step, Malformed>> {
        let torn = self.offset();
        let next = self.find_command_after(torn);

        // The search reused the buffer, so discard it and rewind to the torn command.
        self.buffer_offset = torn;
        self.next = 0;
        self.last = 0;
        self.buffer.clear();

        let Some(next) = next? else { return Ok(Ok(Step::Torn)) };
        let what = format!(
            "corrupt log: this command has a wrong length, unless the command at offset {next} is part of its value"
        );
        Ok(Err(Malformed { at: torn, what }))
    }

    /// Finds a complete command after `from`. Returns its offset.
    fn find_command_after(&mut self, from: u64) -> Result<Option<u64>> {
        let mut args = Vec::new();
        self.buffer_offset = from + 1;
        while self.buffer_offset < self.file_bytes {
            let bytes = (self.file_bytes - self.buffer_offset).min((CHUNK_BYTES + OVERLAP_BYTES) as u64) as usize;
            self.buffer.resize(bytes, 0);
            self.read(0)?;
            let is_last = self.buffer_offset + bytes as u64 == self.file_bytes;
            let mut at = 0;
            while let Some(found) = self.buffer[at..].windows(3).position(|window| window == b"\r\n*") {
                at += found + 2;
                let rest = &self.buffer[at..];
                if let Ok(Found::Command(len)) = parse(rest, &mut args)
                    && is_command_name(&rest[args[0].clone()])
                    && rest.get(len).map_or(is_last, |next| b"*#".contains(next))
                {
                    return Ok(Some(self.buffer_offset + at as u64));
                }
            }

            if is_last {
                break;
            }
            self.buffer_offset += CHUNK_BYTES as u64;
        }
        Ok(None)
    }
}

fn has_zeroed_sector(line: &[u8]) -> bool {
    line.len() > SECTOR_BYTES && line.split(|byte| *byte != 0).any(|zeros| zeros.len() >= SECTOR_BYTES)
}

fn is_command_name(word: &[u8]) -> bool {
    (1..=32).contains(&word.len()) && word.iter().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(byte))
}
