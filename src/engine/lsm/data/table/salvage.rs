//! [`Salvage`] reads the intact parts of a corrupt table.
//!
//! It is used by repair and by the CLI's table dump. The only error is failing to open the file. A part that is still
//! unreadable after a retry counts as corrupt.
//!
//! - With a valid footer and index, every intact block is recovered.
//! - If a partition is corrupt, its blocks are scanned sequentially up to the first corrupt one.
//! - Otherwise the file is scanned from the start, using the block trailers to find boundaries. Everything after the
//!   first corrupt block is lost, because the next boundary is unknown.
//! - Properties and range tombstones are found in both cases.
//! - If more than one byte of an encrypted table's key header is corrupt, nothing in the table is readable.

use super::TableInfo;
use super::block::Block;
use super::format::{BlockHandle, Damage, FOOTER_BYTES, Footer, Properties, Seal};
use super::index::Index;
use super::lost::{self, LostRange};
use super::partition::TopIndex;
use crate::base::key::{Tag, compare};
use crate::base::{Error, Result};
use crate::lsm::data::ranges::format::Fragment;
use crate::lsm::data::ranges::set_of;
use crate::lsm::files::crypt::{FileKey, FileKind, KEY_HEADER_BYTES, KeyHeader, KeyRing};
use aidb_env::{Env, File, OpenMode, insist};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// An unreadable range of the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// Offset of the first unreadable byte.
    pub offset: u64,
    /// Length in bytes, or 0 if unknown.
    pub bytes: u64,
    /// A description of the corruption.
    pub what: String,
    /// The last readable key before lost entries, if there is one.
    pub after: Option<Vec<u8>>,
    /// The first readable key after lost entries, if there is one.
    pub before: Option<Vec<u8>>,
    /// True if entries were lost, as opposed to metadata such as the index or filter.
    pub loses_entries: bool,
}

/// A table file that may be corrupt.
pub struct Salvage {
    file: File,
    path: PathBuf,
    file_no: u64,
    file_bytes: u64,
    key: Option<FileKey>,
    footer: Option<Footer>,
    is_partitioned: bool,
    /// The positions of the data blocks, if the index is readable.
    index: Option<Vec<BlockHandle>>,
    properties: Option<Properties>,
    ranges: Vec<Fragment>,
    lost: Vec<LostRange>,
    problems: Vec<Problem>,
}

impl Salvage {
    /// Opens the table at `path`, which was written as number `file_no`. `keys` must contain the key of an encrypted
    /// table.
    ///
    /// # Errors
    /// The file cannot be opened; [`Key`](crate::ErrorKind::Key) if its key is missing or wrong.
    pub fn open(env: &Env, path: &Path, file_no: u64, keys: Option<&KeyRing>) -> Result<Salvage> {
        let file = env.disk().open(path, OpenMode::Read).map_err(|error| Error::io("open", path, error))?;
        let file_bytes = file.len().map_err(|error| Error::io("read the length of", path, error))?;
        let mut salvage = Salvage {
            file,
            path: path.to_path_buf(),
            file_no,
            file_bytes,
            key: None,
            footer: None,
            is_partitioned: false,
            index: None,
            properties: None,
            ranges: Vec::new(),
            lost: Vec::new(),
            problems: Vec::new(),
        };
        salvage.read_footer();
        salvage.read_key(keys)?;
        salvage.read_metadata();
        Ok(salvage)
    }

    /// Returns the footer, if it is readable.
    pub fn footer(&self) -> Option<&Footer> {
        self.footer.as_ref()
    }

    /// Returns the properties, if they are readable. Without a valid footer they are known only after the blocks were
    /// read.
    pub fn properties(&self) -> Option<&Properties> {
        self.properties.as_ref()
    }

    /// Returns the table's metadata, if the footer and properties are readable.
    pub fn info(&self) -> Option<TableInfo> {
        let ranges = lost::summary(set_of(&self.ranges).map(|set| set.info()), &self.lost);
        let key_id = self.key.as_ref().map_or(0, |key| key.header().key_id);
        Some(self.footer.as_ref()?.info(self.file_bytes, key_id, self.properties.clone()?, ranges))
    }

    /// Returns the range tombstones, if they are readable. Without a valid footer they are known only after the blocks
    /// were read.
    pub fn ranges(&self) -> &[Fragment] {
        &self.ranges
    }

    /// Returns true if the table has lost ranges, in which case an entry with sequence number 0 is a placeholder.
    pub(in crate::lsm) fn has_lost_ranges(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Returns the corruption found so far.
    pub fn problems(&self) -> &[Problem] {
        &self.problems
    }

    /// Returns the file's length.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// Calls `visit` with each readable block and its position, in order.
    ///
    /// # Errors
    /// Propagates any error from `visit`.
    pub fn blocks(&mut self, visit: &mut dyn FnMut(BlockHandle, &Block<'_>) -> Result<()>) -> Result<()> {
        let mut walk = Walk::default();
        let Some(index) = self.index.take() else { return self.scan_without_index(&mut walk, visit) };
        for handle in index.iter().copied() {
            match self.unsealed(handle) {
                Ok(payload) => walk.block(&mut self.problems, handle, &payload, visit)?,
                Err(what) => walk.lost(&mut self.problems, handle, &what),
            }
        }
        self.index = Some(index);
        Ok(())
    }

    fn problem(&mut self, handle: BlockHandle, what: impl Into<String>) {
        let BlockHandle { offset, bytes } = handle;
        let what = what.into();
        self.problems.push(Problem { offset, bytes, what, after: None, before: None, loses_entries: false });
    }

    fn read(&self, handle: BlockHandle) -> std::result::Result<Vec<u8>, String> {
        let inside = handle.offset.checked_add(handle.bytes).is_some_and(|end| end <= self.file_bytes);
        let len = match usize::try_from(handle.bytes) {
            Ok(len) if inside => len,
            _ => return Err("the file ends within this block".to_owned()),
        };

        let mut bytes = vec![0; len];
        match insist(|| self.file.read_exact_at(&mut bytes, handle.offset)) {
            Ok(()) => Ok(bytes),
            Err(error) => Err(Error::read(&self.path, error).to_string()),
        }
    }

    fn seal(&self) -> Seal<'_> {
        Seal::new(self.file_no, self.key.as_ref())
    }

    fn unsealed(&self, handle: BlockHandle) -> std::result::Result<bytes::Bytes, String> {
        self.seal().unseal_owned(self.read(handle)?, handle.offset).map_err(str::to_owned)
    }

    fn read_footer(&mut self) {
        let bytes = FOOTER_BYTES as u64;
        let Some(offset) = self.file_bytes.checked_sub(bytes) else {
            return self
                .problem(BlockHandle { offset: 0, bytes: self.file_bytes }, "the file is shorter than a footer");
        };
        let handle = BlockHandle { offset, bytes };
        let decode = |stored: Vec<u8>| Ok(Footer::decode_with_version(&stored, self.file_no, self.file_bytes)?);
        match self.read(handle).and_then(decode) {
            Ok((footer, version)) => {
                self.footer = Some(footer);
                self.is_partitioned = version.is_partitioned();
            }
            Err(what) => self.problem(handle, format!("footer: {what}")),
        }
    }

    /// Reads an encrypted table's key header, even if the footer is corrupt.
    fn read_key(&mut self, keys: Option<&KeyRing>) -> Result<()> {
        let bytes = KEY_HEADER_BYTES as u64;
        let Some(offset) = self.file_bytes.checked_sub(FOOTER_BYTES as u64 + bytes) else { return Ok(()) };
        if self.footer.as_ref().is_some_and(|footer| !footer.encrypted) {
            return Ok(());
        }

        let handle = BlockHandle { offset, bytes };
        let stored = self.read(handle);
        let decoded = stored.clone().and_then(|stored| Ok(KeyHeader::decode(&stored, self.file_no)?));
        let header = match (decoded, &self.footer) {
            (Ok(header), _) => header,
            // Without a footer or a readable key header, treat the table as plain.
            (Err(_), None) => return Ok(()),
            (Err(what), Some(_)) => match stored.and_then(|stored| Ok(KeyHeader::repair(&stored, self.file_no)?)) {
                Ok(header) => {
                    self.problem(handle, "key header: one corrupt byte, which is recoverable");
                    header
                }
                Err(_) => {
                    self.problem(handle, format!("key header (the whole table is unreadable): {what}"));
                    return Ok(());
                }
            },
        };
        self.key = Some(FileKey::open(keys, FileKind::Table, self.file_no, header, &self.path)?);
        Ok(())
    }

    /// Reads whichever metadata blocks are intact, and records a problem for each of the others.
    fn read_metadata(&mut self) {
        let Some(footer) = self.footer.clone() else { return };
        let index = if self.is_partitioned { self.read_partitions(&footer) } else { self.read_index(&footer) };
        let part = |handle: BlockHandle| self.unsealed(handle);
        let properties = part(footer.properties).and_then(|bytes| Ok(Properties::decode(&bytes)?));
        let ranges = match footer.range_tombstones.bytes {
            0 => Ok((Vec::new(), Vec::new())),
            _ => part(footer.range_tombstones).and_then(|bytes| Ok(lost::decode_block(&bytes)?)),
        };
        let has_filter = footer.filter.bytes > 0 && !self.is_partitioned;
        let filter = if has_filter { part(footer.filter).map(|_| ()) } else { Ok(()) };
        match properties {
            Ok(properties) => self.properties = Some(properties),
            Err(what) => self.problem(footer.properties, format!("properties: {what}")),
        }

        match ranges {
            Ok(ranges) => self.set_ranges(ranges),
            Err(what) => {
                self.problem(footer.range_tombstones, format!("range tombstones (deleted keys may reappear): {what}"))
            }
        }

        match index {
            Ok(index) => self.index = Some(index),
            Err(what) => self.problem(footer.index, format!("index: {what}")),
        }

        if let Err(what) = filter {
            self.problem(footer.filter, format!("filter: {what}"));
        }
    }

    /// Keeps the table's range tombstones, and reports its lost ranges as problems.
    fn set_ranges(&mut self, (lost, fragments): (Vec<LostRange>, Vec<Fragment>)) {
        self.ranges = fragments;
        if !self.lost.is_empty() {
            return;
        }
        self.problems.extend(lost.iter().map(|range| Problem {
            offset: range.origin.1,
            bytes: 0,
            what: format!("table {} had a corrupt block at this offset", range.origin.0),
            after: Some(range.begin.strip_suffix(&[0]).unwrap_or(&range.begin).to_vec()),
            before: Some(range.end.clone()).filter(|end| !end.is_empty()),
            loses_entries: true,
        }));
        self.lost = lost;
    }

    /// Returns the data block positions for an unpartitioned table.
    fn read_index(&self, footer: &Footer) -> std::result::Result<Vec<BlockHandle>, String> {
        let index = Index::decode(self.unsealed(footer.index)?, footer.data_bytes)?;
        Ok((0..index.len()).map(|at| index.block(at)).collect())
    }

    /// Returns the data block positions of a partitioned table, unless its top index is corrupt.
    fn read_partitions(&mut self, footer: &Footer) -> std::result::Result<Vec<BlockHandle>, String> {
        let top = TopIndex::decode(&self.unsealed(footer.index)?, footer)?;
        let mut blocks = Vec::new();
        for number in 0..top.len() {
            let handle = top.index.block(number);
            match self.unsealed(handle).and_then(|bytes| Ok(top.decode_partition(number, &bytes)?)) {
                Ok(partition) => blocks.extend(partition.blocks().map(|at| partition.block(at))),
                Err(what) => {
                    self.problem(handle, format!("index partition: {what}"));
                    blocks.extend(self.find_blocks(top.data(number)));
                }
            }
        }
        Ok(blocks)
    }

    /// Finds blocks in a file range by their trailers. Everything from the first corrupt block on counts as one block.
    fn find_blocks(&self, data: Range<u64>) -> Vec<BlockHandle> {
        let bytes = self.read(BlockHandle { offset: data.start, bytes: data.end - data.start }).unwrap_or_default();
        let mut blocks = Vec::new();
        let mut offset = data.start;
        while offset < data.end {
            let found = self.seal().find_end(&bytes[(offset - data.start) as usize..], offset);
            let block = BlockHandle { offset, bytes: found.map_or(data.end - offset, |len| len as u64) };
            blocks.push(block);
            offset = block.end();
        }
        blocks
    }

    /// Finds blocks without an index.
    fn scan_without_index(
        &mut self,
        walk: &mut Walk,
        visit: &mut dyn FnMut(BlockHandle, &Block<'_>) -> Result<()>,
    ) -> Result<()> {
        let bytes = match self.read(BlockHandle { offset: 0, bytes: self.file_bytes }) {
            Ok(bytes) => bytes,
            Err(what) => {
                walk.lost(&mut self.problems, BlockHandle { offset: 0, bytes: self.file_bytes }, &what);
                return Ok(());
            }
        };

        let known_end = self.footer.as_ref().map(|footer| footer.data_bytes);
        let mut at = 0;
        let mut in_data = true;
        while let Some(len) = self.seal().find_end(&bytes[at..], at as u64) {
            let handle = BlockHandle { offset: at as u64, bytes: len as u64 };
            in_data &= known_end.is_none_or(|end| handle.offset < end);
            let payload = self.seal().unseal(&bytes[at..at + len], handle.offset);
            let is_data = |payload: &&[u8]| Block::decode(payload).is_ok_and(|block| block.check().is_ok());
            match payload.as_deref().ok().filter(|payload| in_data && is_data(payload)) {
                Some(payload) => walk.block(&mut self.problems, handle, payload, visit)?,
                // The data blocks have ended, so this is a metadata block.
                None => {
                    in_data = false;
                    let payload = payload.unwrap_or_default();
                    self.properties = self.properties.take().or(Properties::decode(&payload).ok());
                    // No other metadata block can be mistaken for range tombstones. The filter, index and properties
                    // would decode to a fragment whose sequence number is missing or 0, and partitions and the top
                    // index start with an index.
                    if let Ok(ranges) = lost::decode_block(&payload) {
                        self.set_ranges(ranges);
                    }
                }
            }
            at += len;
        }

        // Without a footer, only finding a metadata block proves that no data blocks were lost.
        let end = known_end.unwrap_or(self.file_bytes);
        if in_data && (known_end.is_none() || (at as u64) < end) {
            let lost = BlockHandle { offset: at as u64, bytes: end - at as u64 };
            walk.lost(
                &mut self.problems,
                lost,
                "no valid block starts here, and there is no index to locate later blocks",
            );
        }
        Ok(())
    }
}

/// The state of a walk over the blocks.
#[derive(Default)]
struct Walk {
    last: Option<(Vec<u8>, Tag)>,
    /// The first problem whose `before` key is still unknown.
    open: Option<usize>,
}

impl Walk {
    fn block(
        &mut self,
        problems: &mut Vec<Problem>,
        handle: BlockHandle,
        payload: &[u8],
        visit: &mut dyn FnMut(BlockHandle, &Block<'_>) -> Result<()>,
    ) -> Result<()> {
        let block = match self.decode_checked(payload) {
            Ok(block) => block,
            Err(what) => {
                self.lost(problems, handle, what);
                return Ok(());
            }
        };

        let mut first = Vec::new();
        if let (Some(open), Ok(_)) = (self.open.take(), block.read(0, &mut first)) {
            for problem in &mut problems[open..] {
                problem.before = Some(first.clone());
            }
        }

        let mut last = Vec::new();
        if let Ok((tag, _)) = block.read(block.len() - 1, &mut last) {
            self.last = Some((last, tag));
        }
        visit(handle, &block)
    }

    /// Decodes a block, and checks that its entries are in order and follow the previous block.
    fn decode_checked<'a>(&self, payload: &'a [u8]) -> std::result::Result<Block<'a>, Damage> {
        let block = Block::decode(payload)?;
        block.check()?;
        let mut key = Vec::new();
        let (tag, _) = block.read(0, &mut key)?;
        match &self.last {
            Some((last, last_tag)) if compare((last, *last_tag), (&key, tag)).is_ge() => {
                Err("the block's entries do not sort after the previous block")
            }
            _ => Ok(block),
        }
    }

    fn lost(&mut self, problems: &mut Vec<Problem>, handle: BlockHandle, what: &str) {
        let BlockHandle { offset, bytes } = handle;
        let after = self.last.as_ref().map(|(key, _)| key.clone());
        self.open.get_or_insert(problems.len());
        problems.push(Problem { offset, bytes, what: what.to_owned(), after, before: None, loses_entries: true });
    }
}
