//! [`Separator`] diverts large values to blob files as a table is written, and relocates values out of blob files that
//! are being garbage collected.
//!
//! Flushes, compactions and ingests pass each entry through [`Separator::place`] just before adding it to the table,
//! after merging, filtering and expiry. Unchanged values are not rewritten.

use super::compaction::Read;
use super::state::Core;
use crate::base::key::{SeqNum, Tag, ValueKind};
use crate::base::sorted_map::SortedSet;
use crate::base::{Error, Result};
use crate::lsm::config::knobs;
use crate::lsm::config::options::Options;
use crate::lsm::data::ttl::format::EXPIRY_BYTES;
use crate::lsm::data::values::format::Reference;
use crate::lsm::data::values::{ValueFile, ValueFileWriter};
use crate::lsm::data::values::{ValueFiles, reference_of};
use crate::lsm::files::file_names::value_path;
use aidb_env::hooks;
use aidb_env::planted;
use std::sync::Arc;

/// Maximum blob file size as a multiple of the table size. References are small, so one table covers many values.
const FILE_SIZE_FACTOR: u64 = 4;

/// Writes the blob files for a job's output tables.
pub(in crate::lsm) struct Separator<'a> {
    core: &'a Core,
    options: Arc<Options>,
    /// The blob files that input entries reference.
    sources: Arc<ValueFiles>,
    /// The blob files being garbage collected, whose live values must be relocated.
    collected: SortedSet<u64>,
    file_bytes_max: u64,
    writer: Option<ValueFileWriter>,
    finished: Vec<Arc<ValueFile>>,
    finished_bytes: u64,
    numbers: Vec<u64>,
    /// Scratch buffer for the value or reference to store in the table.
    stored: Vec<u8>,
    last: Option<Reference>,
    /// The size of values that are separated when they were written in bulk.
    chunk_bytes: Option<usize>,
    /// The last chunk's sequence number, and the length of the run that it ends.
    chunk_seq: SeqNum,
    chunk_run: usize,
}

impl<'a> Separator<'a> {
    /// Creates a separator for entries that reference `sources`. Values in the `collected` files are relocated.
    pub(in crate::lsm) fn new(
        core: &'a Core,
        options: Arc<Options>,
        sources: Arc<ValueFiles>,
        collected: SortedSet<u64>,
    ) -> Separator<'a> {
        let writer = None;
        let finished = Vec::new();
        let numbers = Vec::new();
        let stored = Vec::new();
        let last = None;
        let file_bytes_max = options.table_bytes.saturating_mul(FILE_SIZE_FACTOR).min(core.room().file_bytes_max);
        Separator {
            chunk_bytes: options.separated_value_bytes_min.and(core.chunk_bytes.get().copied()),
            chunk_seq: SeqNum(0),
            chunk_run: 0,
            core,
            options,
            sources,
            collected,
            file_bytes_max,
            writer,
            finished,
            finished_bytes: 0,
            numbers,
            stored,
            last,
        }
    }

    /// Writes the value to a blob file if necessary, and returns the entry to store in the table.
    ///
    /// # Errors
    /// A blob file cannot be written, or one that is being collected cannot be read.
    #[inline]
    pub(in crate::lsm) fn place<'b>(&'b mut self, entry: Read<'b>) -> Result<Read<'b>> {
        let (key, tag, value) = entry;
        let bytes_min = self.options.separated_value_bytes_min.unwrap_or(usize::MAX);
        match tag.kind() {
            ValueKind::Put if value.len() >= bytes_min || self.is_bulk_chunk(tag.seq(), value) => {
                self.separate(key, tag, &[], value)
            }
            ValueKind::PutTtl if value.len() - EXPIRY_BYTES >= bytes_min => {
                let (expiry, value) = value.split_at(EXPIRY_BYTES);
                self.separate(key, tag, expiry, value)
            }
            kind if kind.is_ref() && !self.collected.is_empty() => self.collect(entry),
            _ => Ok(entry),
        }
    }

    /// Returns whether `value` continues a run of chunks that were written together.
    #[inline]
    fn is_bulk_chunk(&mut self, seq: SeqNum, value: &[u8]) -> bool {
        if self.chunk_bytes != Some(value.len()) {
            return false;
        }
        self.chunk_run = if seq.0 == self.chunk_seq.0 + 1 { self.chunk_run + 1 } else { 1 };
        self.chunk_seq = seq;
        knobs::CHUNK_RUN_MIN.is_reached(self.chunk_run as u64)
    }

    /// Relocates the value if its blob file is being garbage collected. A corrupt value stays where it is.
    #[cold]
    fn collect<'b>(&'b mut self, entry: Read<'b>) -> Result<Read<'b>> {
        let (key, tag, stored) = entry;
        let (expiry, reference) = self.sources.split(tag, stored)?;
        if !self.collected.contains(&reference.file_no) {
            return Ok(entry);
        }

        hooks::reached("lsm.value_collected");
        let Some(value) = self.sources.get_unless_corrupt(key, reference)? else { return Ok(entry) };
        let tag = Tag::new(tag.seq(), if expiry.is_empty() { ValueKind::Put } else { ValueKind::PutTtl });
        let is_large = self.options.separated_value_bytes_min.is_some_and(|bytes_min| value.len() >= bytes_min);
        if is_large || self.chunk_bytes == Some(value.len()) {
            planted!("value_chunk_truncated" => if !is_large { return self.separate(key, tag, expiry, &value[1..]) });
            return self.separate(key, tag, expiry, &value);
        }

        self.stored.clear();
        self.stored.extend_from_slice(expiry);
        self.stored.extend_from_slice(&value);
        Ok((key, tag, &self.stored))
    }

    #[cold]
    fn separate<'b>(&'b mut self, key: &'b [u8], tag: Tag, expiry: &[u8], value: &[u8]) -> Result<Read<'b>> {
        if self.writer.as_ref().is_some_and(|writer| writer.bytes() >= self.file_bytes_max) {
            self.finish()?;
        }
        let reference = self.writer()?.add(key, value)?;
        planted!("value_of_another_key" => let reference = {
            self.last.replace(reference).filter(|last| last.file_no == reference.file_no).unwrap_or(reference)
        });
        self.stored.clear();
        self.stored.extend_from_slice(expiry);
        reference.encode(&mut self.stored);
        let kind = if expiry.is_empty() { ValueKind::PutRef } else { ValueKind::PutTtlRef };
        let tag = Tag::new(tag.seq(), kind);
        assert_eq!(reference_of(tag, &self.stored), Ok(reference), "a blob reference round-trips");
        Ok((key, tag, &self.stored))
    }

    fn writer(&mut self) -> Result<&mut ValueFileWriter> {
        if self.writer.is_none() {
            let core = self.core;
            let number = core.new_file_number();
            self.numbers.push(number);
            let path = value_path(&core.dir, number);
            let compression = self.options.compression;
            let keys = core.options.encryption.as_ref();
            self.writer = Some(ValueFileWriter::create(&core.env, &path, number, compression, keys)?);
        }
        Ok(self.writer.as_mut().expect("created above"))
    }

    /// Finishes the current file. Its contents are then durable, and its name is durable once the directory is synced.
    ///
    /// # Errors
    /// The file could not be written or synced.
    pub(in crate::lsm) fn finish(&mut self) -> Result<()> {
        let Some(writer) = self.writer.take() else { return Ok(()) };
        let written = writer.finish()?;
        let core = self.core;
        let path = value_path(&core.dir, written.file_no);
        let keys = core.options.encryption.as_ref();
        let file = ValueFile::open(&core.env, &path, written.file_no, keys, core.cache.clone())?;
        if *file.info() != written {
            return Err(Error::corruption(&path, 0, "the reopened blob file differs from the one written"));
        }

        hooks::reached("lsm.value_separated");
        self.finished_bytes += written.file_bytes;
        self.finished.push(Arc::new(file));
        Ok(())
    }

    /// Returns the written files. [`finish`](Self::finish) must have been called.
    pub(in crate::lsm) fn into_files(self) -> Vec<Arc<ValueFile>> {
        assert!(self.writer.is_none(), "a blob file was not finished");
        self.finished
    }

    /// Returns the number of bytes written to blob files so far.
    #[inline]
    pub(in crate::lsm) fn bytes(&self) -> u64 {
        self.finished_bytes + self.writer.as_ref().map_or(0, ValueFileWriter::bytes)
    }

    /// Returns whether the values in a blob file are being relocated.
    pub(in crate::lsm) fn collects(&self, file_no: u64) -> bool {
        self.collected.contains(&file_no)
    }

    /// Returns the file numbers allocated so far.
    pub(in crate::lsm) fn numbers(&self) -> &[u64] {
        &self.numbers
    }

    /// Closes all files and returns their numbers, so that the caller can delete them.
    pub(in crate::lsm) fn abandon(self) -> Vec<u64> {
        self.numbers
    }
}
