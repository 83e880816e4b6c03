//! Full integrity check for an archived object. [`verify_object`] reports the offset of each corruption.
//!
//! [`RemoteSegments`](super::remote::RemoteSegments) calls this when a store is verified. It bypasses the cache, reads
//! a few blocks at a time, and continues past corruption where possible so that one pass reports everything.
//!
//! **Single-byte corruption is reported at its exact offset.** CRC-32C is linear, so the header, trailer and index can
//! be repaired in memory and the check can continue. A corrupt byte in a block is located using the block checksum or,
//! if that is ambiguous, the object's CRC-64. Other corruption is reported at the start of the affected part.

use super::format::{self, Block, ObjectHeader, ObjectSummary, SEAL_NUMBER, SUMMARY_BYTES, TRAILER_BYTES, Trailer};
use super::object::{ObjectReader, fetch};
use super::{ArchiveStorage, format::OBJECT_BYTES_MIN, format::OBJECT_HEADER_BYTES};
use crate::aof::knobs;
use crate::aof::manifest::SegmentEntry;
use crate::base::checksum::{Crc64, locate_crc64};
use crate::base::sort::SharedSort;
use crate::base::{Error, Result};
use crate::log::KeyRing;
use crate::log::crypt::{SegmentKey, find_key};
use crate::log::format::TAG_BYTES;
use crate::log::verify::Damage;
use std::path::Path;
use std::sync::Arc;

/// Verifies the whole object for `entry`, a segment of log `log_id`. Returns all corruption, ordered by offset.
///
/// # Errors
/// [`NotFound`](crate::ErrorKind::NotFound) if the object does not exist;
/// [`EncryptionError`](crate::log::LogError::EncryptionError) if the key is missing or different; the store could not
/// be reached.
pub(super) fn verify_object(
    storage: &Arc<dyn ArchiveStorage>,
    entry: &SegmentEntry,
    log_id: &[u8; 16],
    keys: Option<&KeyRing>,
) -> Result<Vec<Damage>> {
    let path = Path::new(&entry.archived_key);
    let mut check = ObjectCheck { storage, entry, path, found: Vec::new() };
    if let Some(parts) = check.parts(log_id, keys)? {
        check.check_blocks(parts)?;
    }
    check.found.order_by_key(|damage| damage.offset);
    Ok(check.found)
}

struct ObjectCheck<'a> {
    storage: &'a Arc<dyn ArchiveStorage>,
    entry: &'a SegmentEntry,
    path: &'a Path,
    found: Vec<Damage>,
}

/// An object's decoded metadata, after any single-byte repairs, along with the raw bytes as stored.
struct Parts {
    header: ObjectHeader,
    trailer: Trailer,
    cipher: Option<SegmentKey>,
    blocks: Vec<Block>,
    summary: ObjectSummary,
    start: Vec<u8>,
    end: Vec<u8>,
    last: Vec<u8>,
}

impl ObjectCheck<'_> {
    fn damage(&mut self, offset: u64, what: impl std::fmt::Display) {
        self.found.push(Damage { file: self.path.to_path_buf(), offset, what: what.to_string() });
    }

    fn fetch(&self, range: std::ops::Range<u64>) -> Result<Vec<u8>> {
        fetch(&**self.storage, &self.entry.archived_key, range)
    }

    /// Returns `decoded`, or else falls back to `repaired` and reports the part `name` as corrupt.
    fn decode_or_repair<T>(
        &mut self,
        name: &str,
        at: u64,
        decoded: std::result::Result<T, format::Fault>,
        repaired: impl FnOnce() -> Option<(usize, T)>,
    ) -> Option<T> {
        let fault = match decoded {
            Ok(part) => return Some(part),
            Err(fault) => fault,
        };
        match repaired() {
            Some((byte, part)) => {
                self.damage(at + byte as u64, format_args!("the object's {name} {fault}; this byte was changed"));
                Some(part)
            }
            None => {
                self.damage(at, format_args!("the object's {name} {fault}"));
                None
            }
        }
    }

    /// Reads everything but the blocks. Returns `None` if corruption makes them impossible to locate.
    fn parts(&mut self, log_id: &[u8; 16], keys: Option<&KeyRing>) -> Result<Option<Parts>> {
        let key = &self.entry.archived_key;
        let bytes = self.entry.archived_bytes;
        let actual_bytes =
            self.storage.head(key)?.ok_or_else(|| Error::not_found(format_args!("there is no object {key}")))?;
        if actual_bytes != bytes || bytes < OBJECT_BYTES_MIN {
            self.damage(
                actual_bytes.min(bytes),
                format_args!("the object has {actual_bytes} bytes, the manifest says {bytes}"),
            );
            return Ok(None);
        }

        let start = self.fetch(0..OBJECT_HEADER_BYTES as u64)?;
        let header = self.decode_or_repair("header", 0, ObjectHeader::decode(&start), || ObjectHeader::repair(&start));
        let Some(header) = header else { return Ok(None) };
        if header.log_id != *log_id || header.segment_no != self.entry.number {
            let what = format_args!("the object does not hold segment {} of this log", self.entry.number);
            self.damage(0, what);
            return Ok(None);
        }

        let cipher = find_key(keys, &header.key_scope(), &header.key_check, self.path)?;
        let trailer_at = bytes - TRAILER_BYTES as u64;
        let last = self.fetch(trailer_at..bytes)?;
        let trailer = Trailer::decode(&last, &header.salt, bytes);
        let trailer =
            self.decode_or_repair("trailer", trailer_at, trailer, || Trailer::repair(&last, &header.salt, bytes));
        let Some(trailer) = trailer else { return Ok(None) };
        let expected = header.blocks().saturating_mul(format::INDEX_ENTRY_BYTES as u64);
        if u64::from(trailer.index_bytes) != expected {
            self.damage(trailer_at, format_args!("the object's trailer {}", format::Fault::Contradiction));
            return Ok(None);
        }

        let end = self.fetch(trailer.index_offset..trailer_at)?;
        let Some((blocks, summary)) = self.index(&header, &trailer, cipher.as_ref(), &end) else { return Ok(None) };
        Ok(Some(Parts { header, trailer, cipher, blocks, summary, start, end, last }))
    }

    /// Checks the index, summary and seal, whose raw bytes are in `end`.
    fn index(
        &mut self,
        header: &ObjectHeader,
        trailer: &Trailer,
        cipher: Option<&SegmentKey>,
        end: &[u8],
    ) -> Option<(Vec<Block>, ObjectSummary)> {
        let index_at = trailer.index_offset;
        let is_good = format::index_crc(&header.salt, end) == trailer.index_crc;
        let decoded = if is_good { Ok(end.to_vec()) } else { Err(format::Fault::Checksum) };
        let repaired = || format::repair_index(&header.salt, end, trailer.index_crc);
        let end = self.decode_or_repair("index", index_at, decoded, repaired)?;
        let (covered, seal) = end.split_at(end.len() - TAG_BYTES);
        let (index, summary) = covered.split_at(covered.len() - SUMMARY_BYTES);
        let sealed = format::sealed_data(&header.encode(), covered, trailer.image_crc64);
        let is_authentic = match (cipher, seal.first_chunk()) {
            (Some(cipher), Some(seal)) => cipher.open(SEAL_NUMBER, &sealed, &mut [], seal),
            _ => seal.iter().all(|byte| *byte == 0),
        };
        if !is_authentic {
            self.damage(index_at + covered.len() as u64, "the object's seal fails its authentication");
        }

        let blocks =
            self.decode_or_repair("index", index_at, format::decode_index(index, header, index_at), || None)?;
        let summary_at = index_at + index.len() as u64;
        let summary = ObjectSummary::decode(summary, header.image_bytes);
        Some((blocks, self.decode_or_repair("summary", summary_at, summary, || None)?))
    }

    /// Checks the blocks, and the checksums of the whole object.
    fn check_blocks(&mut self, parts: Parts) -> Result<()> {
        let Parts { header, trailer, cipher, blocks, summary, start, end, last } = parts;
        let entry = self.entry;
        let object = ObjectReader::assembled(self.storage.clone(), entry, header, trailer, cipher, blocks, summary);
        let mut stored_crc = Crc64::new();
        let mut image_crc = Crc64::new();
        stored_crc.update(&start);

        // The one corrupt block with several possible single-byte causes.
        let mut ambiguous = None;
        let group_blocks = knobs::OBJECT_READ_BLOCKS.get() as usize;
        for (group, blocks) in object.index().chunks(group_blocks).enumerate() {
            let (Some(first), Some(last_block)) = (blocks.first(), blocks.last()) else { break };
            let stored = self.fetch(first.offset..last_block.offset + u64::from(last_block.stored_bytes))?;
            stored_crc.update(&stored);
            for (at, block) in blocks.iter().enumerate() {
                let number = (group * group_blocks + at) as u64;
                let from = (block.offset - first.offset) as usize;
                let stored = &stored[from..from + block.stored_bytes as usize];
                if header.block_crc(number, stored) == block.crc {
                    match object.decode(number, stored) {
                        Ok(image) => image_crc.update(&image),
                        Err(error) => self.damage(block.offset, error),
                    }
                    continue;
                }

                let what = format!("block {number} fails its checksum");
                match header.locate_in_block(number, stored, block.crc)[..] {
                    [byte] => {
                        self.damage(block.offset + byte as u64, format_args!("{what}; this byte was changed"));
                    }
                    _ => {
                        ambiguous =
                            Some((self.found.len(), block.offset..block.offset + u64::from(block.stored_bytes)));
                        self.damage(block.offset, what);
                    }
                }
            }
        }

        stored_crc.update(&end);
        let covered = entry.archived_bytes - TRAILER_BYTES as u64;
        let byte = locate_crc64(trailer.stored_crc64, stored_crc.value(), covered as usize);
        if self.found.len() == 1
            && let Some((at, block)) = ambiguous
            && let Some(byte) = byte
            && block.contains(&(byte.at as u64))
        {
            self.found[at].offset = byte.at as u64;
            self.found[at].what.push_str("; this byte was changed");
        }

        if self.found.is_empty() {
            self.check_whole_object_crcs(&trailer, stored_crc, image_crc, &last);
        }
        Ok(())
    }

    /// Compares the whole-object checksums when no other corruption was found.
    fn check_whole_object_crcs(&mut self, trailer: &Trailer, mut stored: Crc64, image: Crc64, last: &[u8]) {
        let trailer_at = self.entry.archived_bytes - TRAILER_BYTES as u64;
        if stored.value() != trailer.stored_crc64 {
            self.damage(trailer_at, "the object fails the checksum in its trailer");
        } else if image.value() != trailer.image_crc64 {
            self.damage(trailer_at, "the segment image does not match the checksum stored in the object");
        }
        stored.update(last);
        // Entries rebuilt by an older release have no object checksum.
        let other_object = self.entry.archived_crc64 != 0 && stored.value() != self.entry.archived_crc64;
        if self.found.is_empty() && (other_object || trailer.image_crc64 != self.entry.original_crc64) {
            self.damage(0, "the object does not match the manifest: its checksum differs");
        }
    }
}
