//! Builds the archived object of a sealed segment: [`archive_segment`].
//!
//! The object stores the segment's *image*: its header and frames in plaintext. It is built on the store's background
//! thread. Every frame is read, verified and, if necessary, decrypted, so corruption is detected before the archived
//! copy becomes the only one.
//!
//! **Invariants:** the image of an unencrypted segment equals the file up to the end of its last frame, byte for byte.
//! The image of an encrypted one has every frame at the same offset. It differs in the key fields of its header, in
//! payloads, tags and checksums of its frames, and in the CRC-64 of its footer, which covers the image. **Checked by**
//! `an_archived_segment_reads_as_the_local_one` and `sealed_segments_leave_the_disk_and_are_read_as_before`.

use super::format::ObjectSummary;
use super::object::{ObjectFile, ObjectSpec, ObjectWriter};
use crate::base::checksum::{Crc64, crc32c};
use crate::base::{Error, Result};
use crate::log::FrameKind;
use crate::log::crypt::KeyRing;
use crate::log::format::{ALIGN, FrameHeader, HEADER_BYTES, KEY_CHECK_BYTES, SegmentHeader, TAG_BYTES};
use crate::log::index::format::Footer;
use crate::log::read::{ReadAt, SegmentReader};
use crate::log::segment::frame_location;
use aidb_env::Env;
use std::path::Path;
use std::sync::Arc;

/// Builds the archive object for a sealed `segment` in a temporary file at `path`. The object is compressed if a zstd
/// `compression_level` (1 to 22) is given, and encrypted if `keys` has a current key.
///
/// # Errors
/// [`Corruption`](crate::ErrorKind::Corruption) with the file and offset of a bad frame,
/// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if the segment is still active, or an I/O error. The
/// temporary file is removed on failure.
pub fn archive_segment(
    env: &Env,
    segment: &Arc<SegmentReader>,
    path: &Path,
    compression_level: Option<i32>,
    keys: Option<&KeyRing>,
) -> Result<ObjectFile> {
    let header = segment.header();
    let Some(end) = segment.end_lsn() else {
        return Err(Error::invalid_argument("segment is still being written"));
    };
    let image_bytes = HEADER_BYTES as u64 + (end.0 - header.base_lsn);
    let spec = ObjectSpec {
        log_id: header.log_id,
        segment_no: header.segment_no,
        epoch: header.epoch,
        image_bytes,
        compression_level,
        keys,
    };
    let mut writer = ObjectWriter::create(env, path, &spec)?;
    match push_image(segment, end.0, &mut writer) {
        Ok(summary) => writer.finish(summary),
        Err(error) => {
            writer.abandon(env);
            Err(error)
        }
    }
}

/// Forwards image bytes to the object writer while computing the footer checksum.
struct ChecksumWriter<'w> {
    writer: &'w mut ObjectWriter,
    crc: Crc64,
}

impl ChecksumWriter<'_> {
    fn push(&mut self, bytes: &[u8]) -> Result<()> {
        self.crc.update(bytes);
        self.writer.push(bytes)
    }
}

/// Pushes the image of `segment`, which ends at `end`.
fn push_image(segment: &Arc<SegmentReader>, end: u64, writer: &mut ObjectWriter) -> Result<ObjectSummary> {
    let mut writer = ChecksumWriter { writer, crc: Crc64::new() };
    let header = *segment.header();
    let mut page = vec![0; HEADER_BYTES];
    if segment.read_at(&mut page, 0)? < HEADER_BYTES {
        return Err(Error::corruption(segment.name(), 0, "segment header ends early"));
    }

    let image = SegmentHeader { key_id: 0, key_check: [0; KEY_CHECK_BYTES], ..header };
    if image != header {
        page = image.encode();
    }

    writer.push(&page)?;
    let mut summary = ObjectSummary {
        base_lsn: header.base_lsn,
        end_lsn: end,
        base_id: header.base_id,
        next_id: header.base_id,
        base_ts: header.base_ts,
        max_ts: header.base_ts,
        records: 0,
    };

    let mut frames = segment.frames(header.base_lsn, end);
    loop {
        let lsn = frames.lsn();
        let frame = match frames.advance()? {
            None => return Ok(summary),
            Some(Ok(frame)) => frame,
            Some(Err(fault)) => return Err(frames.damage(lsn, format_args!("frame {fault}"))),
        };
        if frame.kind == FrameKind::Data {
            summary.next_id = frame.first_id.saturating_add(u64::from(frame.count));
            summary.records += u64::from(frame.count);
        }

        summary.max_ts = summary.max_ts.max(frame.ts);
        let footer = match frame.kind {
            FrameKind::Footer if image != header => {
                let footer = Footer::decode(frames.payload(), header.base_lsn);
                let footer = footer.map_err(|fault| frames.damage(lsn, format_args!("footer {fault}")))?;
                Some(Footer { crc64: writer.crc.value(), ..footer }.encode(header.base_lsn))
            }
            _ => None,
        };
        let payload = footer.as_deref().unwrap_or(frames.payload());
        let tag: &[u8] = if frame.tagged { &[0; TAG_BYTES] } else { &[] };
        let frame = FrameHeader { payload_crc: crc32c(&[], &[payload, tag]), ..frame };
        writer.push(&frame.encode(&frame_location(&image, lsn)))?;
        writer.push(payload)?;
        writer.push(tag)?;
        let padding = (frame.stored_bytes().next_multiple_of(ALIGN) - frame.stored_bytes()) as usize;
        writer.push(&[0; ALIGN as usize][..padding])?;
    }
}
