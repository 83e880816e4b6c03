//! The log's on-disk format: little-endian, checksummed segment and frame headers. All functions are pure and operate
//! on slices.
//!
//! The writer and recovery use the encoders. Recovery, tools and fuzz targets use the decoders, which accept any input
//! on any thread and never panic or allocate.
//!
//! # A segment file
//!
//! | offset | what |
//! |---|---|
//! | 0 | header, 4096 bytes |
//! | 4096 | frames, each at a multiple of 8, back to back |
//! | after the last frame | zeros, or what a recycled file held before |
//!
//! # Segment header
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | CRC-32C of bytes 4..256 |
//! | 4 | 7 | magic `AiDbLog` |
//! | 11 | 1 | [`FormatVersion`] |
//! | 12 | 4 | flags, 0 |
//! | 16 | 16 | log id: random, the same in every segment of a log |
//! | 32 | 8 | segment number, 1 for the first, the file's name |
//! | 40 | 8 | base LSN: of the first frame, and the end of the segment before |
//! | 48 | 8 | base id: the first record number expected |
//! | 56 | 8 | base time: microseconds since 1970, no later than the first frame's |
//! | 64 | 8 | epoch: increases by 1 on every open that creates a segment |
//! | 72 | 4 | key id, 0 = not encrypted; from version 2 |
//! | 76 | 1 | codec, 0 = not compressed |
//! | 77 | 3 | 0 |
//! | 80 | 16 | salt: random, new each time the file is reused |
//! | 96 | 8 | oldest retained segment number when this one was created; lower-numbered files are stale |
//! | 104 | 8 | key check: derived from the segment's key, 0 if there is none; from version 2 |
//! | 112 | 144 | 0 |
//! | 256 | 3840 | ignored |
//!
//! # Frame header, then the payload, then 16 bytes more if tagged, then zeros up to a multiple of 8
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | CRC-32C of log id, salt, **LSN** (8 bytes, not stored), bytes 4..40 |
//! | 4 | 4 | CRC-32C of the payload as stored, and of the 16 bytes of a tagged frame |
//! | 8 | 4 | payload length, never 0; without those 16 bytes |
//! | 12 | 2 | record count |
//! | 14 | 1 | [`FrameKind`] |
//! | 15 | 1 | flags: 2 = tagged, from version 2; 1 = compressed is reserved |
//! | 16 | 8 | id of the first record |
//! | 24 | 8 | time: microseconds since 1970, never less than the frame before |
//! | 32 | 4 | durable back: distance back to the durable LSN when the frame was created, in units of 8 |
//! | 36 | 4 | tag |
//!
//! The frame at file offset `o` has LSN `base LSN + o - 4096`. The checksum covers the LSN, so it rejects a frame that
//! is misplaced or belongs to another log or an earlier use of a recycled file. The salt catches one case that the LSN
//! cannot: a tail that an interrupted recovery copied into a file that is later reused.
//!
//! **Torn tail or corruption.** Reading stops at the first invalid header or payload. In any segment but the last, that
//! is corruption. In the last segment it is a torn tail, unless a valid frame header at any later multiple of 8 shows
//! that the log was durable past that offset.
//!
//! **Tagged frames.** In a segment with a key ID, every DATA, META and REWRITE payload is AES-256-GCM ciphertext
//! followed by a 16-byte authentication tag (`crypt` defines the nonce and associated data). Such a frame without the
//! flag is treated as corrupt, which prevents injecting plaintext frames. MARK and FOOTER frames are never tagged. The
//! archive stores a decrypted image of the segment with the key ID, key check and tags set to 0, so positions are
//! preserved.
//!
//! **Version 3** is version 1 with compact frames, which `compact/format.rs` specifies. Only the engine's WAL uses it.
//!
//! **Evolution.** Readers reject unknown versions. Only a new version may assign meaning to kinds 6 and up, flags,
//! codecs or zero bytes. Each segment uses the lowest version that supports its features, so a version 1 reader can
//! read any log that has no index or encryption.
//!
//! **Worked example.** Payload `hello`, kind 1, count 1, id 7, time 1,000,000 us, tag 3, at LSN 48 of a log whose id is sixteen
//! bytes 1 and whose segment's salt is sixteen bytes 2, all before it durable:
//! `2633610b 4cbb719a 05000000 0100 01 00 0700000000000000 40420f0000000000 00000000 03000000 68656c6c6f 000000`.

use crate::base::checksum::{crc32c, locate_crc32c};
use crate::base::coding::{get_u16, get_u32, get_u64};
use std::fmt;

/// Size of a segment header in bytes.
pub const HEADER_BYTES: usize = 4096;
/// Size of the checksummed part of the segment header, including the checksum.
pub const HEADER_CHECKED_BYTES: usize = 256;
/// Size of a frame header in bytes.
pub const FRAME_BYTES: usize = 40;
/// Frame alignment in bytes.
pub const ALIGN: u64 = 8;
/// Size of the authentication tag that follows a tagged frame's payload.
pub const TAG_BYTES: usize = 16;
/// Size of a segment's key check value.
pub const KEY_CHECK_BYTES: usize = 8;
/// Flag bit that indicates an authentication tag after the payload.
const FLAG_TAGGED: u8 = 2;
/// The magic number, which follows the segment header checksum.
pub const MAGIC: [u8; 7] = *b"AiDbLog";

const _: () = assert!(4 + MAGIC.len() + 1 + 4 + 16 + 5 * 8 + 4 + 1 + 3 + 16 + 8 + KEY_CHECK_BYTES == 112);
const _: () = assert!(112 + 144 == HEADER_CHECKED_BYTES && HEADER_CHECKED_BYTES < HEADER_BYTES);
const _: () = assert!(4 + 4 + 4 + 2 + 1 + 1 + 8 + 8 + 4 + 4 == FRAME_BYTES);
const _: () = assert!((FRAME_BYTES as u64).is_multiple_of(ALIGN) && (HEADER_BYTES as u64).is_multiple_of(ALIGN));

/// The on-disk format version. Versions are only ever added, and all remain readable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum FormatVersion {
    /// The original format, without flags, codecs, footers or encryption.
    #[default]
    V1 = 1,
    /// Adds encryption (tagged frames, the key ID and the key check value) and segment footers.
    V2 = 2,
    /// Version 1 with compact frames, for the engine's WAL. It has no encryption.
    V3 = 3,
}

impl FormatVersion {
    /// Returns the lowest version that has the features a segment needs.
    pub fn lowest(footer: bool, encrypted: bool) -> FormatVersion {
        if footer || encrypted { FormatVersion::V2 } else { FormatVersion::V1 }
    }

    fn decode(byte: u8) -> Option<FormatVersion> {
        [FormatVersion::V1, FormatVersion::V2, FormatVersion::V3].into_iter().find(|version| *version as u8 == byte)
    }
}

/// The frame type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// User records.
    Data = 1,
    /// A durability marker with an ignored 8-byte payload. The count is 1 if recovery wrote it after a copied tail, and
    /// 0 otherwise.
    Mark = 2,
    /// The segment index, written as the last frame when a segment is sealed. Not used in version 1.
    Footer = 3,
    /// User metadata.
    Meta = 4,
    /// Records that replace earlier records with the same IDs.
    Rewrite = 5,
}

impl FrameKind {
    fn decode(byte: u8) -> Option<FrameKind> {
        [FrameKind::Data, FrameKind::Mark, FrameKind::Footer, FrameKind::Meta, FrameKind::Rewrite]
            .into_iter()
            .find(|kind| *kind as u8 == byte)
    }

    /// Returns true for user frames and false for the log's internal frames.
    pub fn is_callers(self) -> bool {
        matches!(self, FrameKind::Data | FrameKind::Meta | FrameKind::Rewrite)
    }
}

/// The reason a segment header or frame failed to decode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The input is shorter than a header.
    Short,
    /// All zeros: this range was never written.
    Blank,
    /// The header's checksum fails. It also covers the frame's position.
    HeaderChecksum,
    /// The header is valid, but the payload checksum does not match.
    PayloadChecksum,
    /// The header is valid, but the payload extends past the segment.
    Overrun,
    /// The checksum matches, but the magic number is wrong.
    Magic,
    /// The checksum matches, but the version is unsupported.
    Version(u8),
    /// The checksum matches, but a reserved field, flag or kind is used.
    Reserved,
    /// The checksum matches, but the fields are inconsistent.
    Contradiction,
    /// The checksum matches, but this is a plaintext frame in an encrypted segment.
    NotEncrypted,
    /// The checksums match, but the payload fails authentication.
    Authentication,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Fault::Short => "ends early",
            Fault::Blank => "is blank",
            Fault::HeaderChecksum => "fails its header checksum",
            Fault::PayloadChecksum => "fails its payload checksum",
            Fault::Overrun => "ends beyond its segment",
            Fault::Magic => "does not belong to a log",
            Fault::Version(version) => return write!(f, "has format version {version}, newer than this program"),
            Fault::Reserved => "uses a feature newer than this program",
            Fault::Contradiction => "contradicts itself",
            Fault::NotEncrypted => "is not encrypted, but its segment is",
            Fault::Authentication => "fails its authentication",
        })
    }
}

impl Fault {
    /// Returns true if the checksum matched, which rules out a torn write.
    pub fn is_never_torn(self) -> bool {
        match self {
            Fault::Short | Fault::Blank | Fault::HeaderChecksum | Fault::PayloadChecksum | Fault::Overrun => false,
            Fault::Magic | Fault::Version(_) | Fault::Reserved | Fault::Contradiction => true,
            Fault::NotEncrypted | Fault::Authentication => true,
        }
    }
}

/// A decoded segment header.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SegmentHeader {
    /// The format version, which determines the frames that are allowed.
    pub version: FormatVersion,
    /// The log's identity.
    pub log_id: [u8; 16],
    /// The segment number, starting at 1.
    pub segment_no: u64,
    /// LSN of the first frame.
    pub base_lsn: u64,
    /// Expected ID of the first record.
    pub base_id: u64,
    /// Lower bound on the first frame's timestamp, in microseconds since 1970.
    pub base_ts: u64,
    /// Which open of the log created this segment, counting from 1.
    pub epoch: u64,
    /// A random salt that identifies this generation of the file.
    pub salt: [u8; 16],
    /// Number of the oldest retained segment when this one was created.
    pub first_no: u64,
    /// The master key that the segment's key is derived from, 0 = not encrypted.
    pub key_id: u32,
    /// Distinguishes the right master key from a wrong one. Without a key, it is 0 except in version 3.
    pub key_check: [u8; KEY_CHECK_BYTES],
}

impl SegmentHeader {
    /// Encodes the header, including its padding.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = vec![0; HEADER_BYTES];
        out[4..11].copy_from_slice(&MAGIC);
        let is_plain = self.key_id == 0 && self.key_check == [0; KEY_CHECK_BYTES];
        assert!(is_plain || self.version == FormatVersion::V2, "only version 2 has keys");
        out[11] = self.version as u8;
        out[16..32].copy_from_slice(&self.log_id);
        let numbers = [self.segment_no, self.base_lsn, self.base_id, self.base_ts, self.epoch];
        for (field, number) in out[32..72].as_chunks_mut().0.iter_mut().zip(numbers) {
            *field = number.to_le_bytes();
        }

        out[72..76].copy_from_slice(&self.key_id.to_le_bytes());
        out[80..96].copy_from_slice(&self.salt);
        out[96..104].copy_from_slice(&self.first_no.to_le_bytes());
        out[104..112].copy_from_slice(&self.key_check);
        let crc = crc32c(&[], &[&out[4..HEADER_CHECKED_BYTES]]);
        out[..4].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Reads a header from the start of `bytes`.
    ///
    /// # Errors
    /// Returns a [`Fault`] if `bytes` is invalid. Any input is safe to pass.
    pub fn decode(bytes: &[u8]) -> Result<SegmentHeader, Fault> {
        let checked = bytes.get(..HEADER_CHECKED_BYTES).ok_or(Fault::Short)?;
        if checked.iter().all(|byte| *byte == 0) {
            return Err(Fault::Blank);
        }
        if get_u32(checked, 0) != Some(crc32c(&[], &[&checked[4..]])) {
            return Err(Fault::HeaderChecksum);
        }
        if checked[4..11] != MAGIC {
            return Err(Fault::Magic);
        }

        let version = FormatVersion::decode(checked[11]).ok_or(Fault::Version(checked[11]))?;
        let mut key_fields = checked[72..76].iter().chain(&checked[104..112]);
        let mut unused = checked[12..16].iter().chain(&checked[76..80]).chain(&checked[112..]);
        let is_set = |byte: &u8| *byte != 0;
        if unused.any(is_set) || (version != FormatVersion::V2 && key_fields.any(is_set)) {
            return Err(Fault::Reserved);
        }

        let number = |at| get_u64(checked, at).ok_or(Fault::Short);
        let bytes16 = |at: usize| checked[at..].first_chunk().copied().ok_or(Fault::Short);
        let header = SegmentHeader {
            version,
            log_id: bytes16(16)?,
            segment_no: number(32)?,
            base_lsn: number(40)?,
            base_id: number(48)?,
            base_ts: number(56)?,
            epoch: number(64)?,
            salt: bytes16(80)?,
            first_no: number(96)?,
            key_id: get_u32(checked, 72).ok_or(Fault::Short)?,
            key_check: checked[104..].first_chunk().copied().ok_or(Fault::Short)?,
        };

        // No real log gets halfway to `u64::MAX`. Rejecting such values keeps later arithmetic from overflowing.
        let is_too_large = header.base_lsn.max(header.segment_no).max(header.epoch) > u64::MAX / 2;
        let in_order = 0 < header.first_no && header.first_no <= header.segment_no;
        let check_without_key = header.key_id == 0 && header.key_check != [0; KEY_CHECK_BYTES];
        if !in_order || check_without_key || !header.base_lsn.is_multiple_of(ALIGN) || is_too_large {
            return Err(Fault::Contradiction);
        }
        Ok(header)
    }

    /// Returns true if the segment may hold compact frames.
    #[inline]
    pub(crate) fn is_compact(&self) -> bool {
        self.version == FormatVersion::V3
    }

    /// Returns this header in version 3, or unchanged if the segment is encrypted.
    pub(super) fn with_compact_frames(self) -> SegmentHeader {
        match self.key_id {
            0 => SegmentHeader { version: FormatVersion::V3, ..self },
            _ => self,
        }
    }

    /// Attempts a single-byte repair, for diagnosing corruption. If exactly one such change to `bytes` passes the
    /// checksum, returns its offset and the repaired header.
    pub fn repair(bytes: &[u8]) -> Option<(usize, SegmentHeader)> {
        let checked = bytes.get(..HEADER_CHECKED_BYTES)?;
        let stored = get_u32(checked, 0)?;
        let found = crc32c(&[], &[&checked[4..]]);
        let changed = (stored ^ found).to_le_bytes();
        let in_checksum = changed.iter().enumerate().filter(|(_, mask)| **mask != 0).map(|(at, mask)| (at, *mask));
        let in_checksum = if in_checksum.clone().count() == 1 { in_checksum.collect() } else { Vec::new() };
        let in_fields = locate_crc32c(stored, found, HEADER_CHECKED_BYTES - 4);
        let candidates = in_checksum.into_iter().chain(in_fields.into_iter().map(|flip| (flip.at + 4, flip.mask)));
        let mut repaired = candidates.filter_map(|(at, mask)| {
            let mut bytes = checked.to_vec();
            bytes[at] ^= mask;
            Some((at, SegmentHeader::decode(&bytes).ok()?))
        });

        let first = repaired.next()?;
        let is_unique = repaired.next().is_none();
        is_unique.then_some(first)
    }

    /// Checks that a decoded frame is allowed in this segment.
    ///
    /// # Errors
    /// Returns a [`Fault`] if the frame is tagged in version 1, is tagged although its kind never is, or is a plaintext
    /// user frame in an encrypted segment.
    pub fn admit(&self, frame: &FrameHeader) -> Result<(), Fault> {
        match frame.tagged {
            true if self.version != FormatVersion::V2 => Err(Fault::Reserved),
            true if !frame.kind.is_callers() => Err(Fault::Contradiction),
            false if self.key_id != 0 && frame.kind.is_callers() => Err(Fault::NotEncrypted),
            _ => Ok(()),
        }
    }

    /// Returns how much space a `len`-byte user payload occupies in this segment, including header, tag and padding.
    pub fn frame_bytes(&self, len: u64) -> u64 {
        frame_bytes(if self.key_id == 0 { len } else { len + TAG_BYTES as u64 })
    }

    /// Returns the location of the frame at `lsn` of this segment.
    pub fn location(&self, lsn: u64) -> FrameLocation {
        FrameLocation { log_id: self.log_id, salt: self.salt, lsn }
    }
}

/// The location of a frame, which its checksum covers along with the frame's bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameLocation {
    /// ID of the log.
    pub log_id: [u8; 16],
    /// Salt of the segment.
    pub salt: [u8; 16],
    /// LSN of the frame.
    pub lsn: u64,
}

impl FrameLocation {
    /// Size of the encoded location, which is checksummed ahead of the frame header.
    const BYTES: usize = 40;

    /// Returns the checksum of a frame `header` at this location.
    #[inline]
    pub(super) fn crc(&self, header: &[u8]) -> u32 {
        let mut covered = [0; FrameLocation::BYTES + FRAME_BYTES - 4];
        let covered = &mut covered[..FrameLocation::BYTES + header.len() - 4];
        covered[..16].copy_from_slice(&self.log_id);
        covered[16..32].copy_from_slice(&self.salt);
        covered[32..40].copy_from_slice(&self.lsn.to_le_bytes());
        covered[40..].copy_from_slice(&header[4..]);
        crc32c(&[], &[covered])
    }

    /// Returns every change of one byte that makes `header` pass its checksum at this location, as the byte's offset
    /// and the changed header.
    pub(super) fn repairs<const BYTES: usize>(&self, header: &[u8; BYTES]) -> Vec<(usize, [u8; BYTES])> {
        let stored = get_u32(header, 0).unwrap_or(0);
        let found = self.crc(header);
        let mut repaired = Vec::new();
        let mut flip_byte = |at: usize, mask: u8| {
            let mut bytes = *header;
            bytes[at] ^= mask;
            repaired.push((at, bytes));
        };

        let changed = (stored ^ found).to_le_bytes();
        let mut changed_bytes = changed.into_iter().enumerate().filter(|(_, mask)| *mask != 0);
        if let (Some((at, mask)), None) = (changed_bytes.next(), changed_bytes.next()) {
            flip_byte(at, mask);
        }

        for flip in locate_crc32c(stored, found, FrameLocation::BYTES + BYTES - 4) {
            if let Some(at) = flip.at.checked_sub(FrameLocation::BYTES) {
                flip_byte(at + 4, flip.mask);
            }
        }
        repaired
    }
}

/// A decoded frame header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// CRC-32C of the payload as stored, tag included.
    pub payload_crc: u32,
    /// Payload length, without the tag.
    pub len: u32,
    /// Record count.
    pub count: u16,
    /// The kind of the frame.
    pub kind: FrameKind,
    /// Whether [`TAG_BYTES`] follow the payload.
    pub tagged: bool,
    /// ID of the first record.
    pub first_id: u64,
    /// Microseconds since 1970.
    pub ts: u64,
    /// Distance back to the durable end of the log, in units of [`ALIGN`].
    pub durable_back: u32,
    /// The caller-defined tag.
    pub tag: u32,
}

impl FrameHeader {
    /// Returns the header's bytes for a frame at `location`.
    pub fn encode(&self, location: &FrameLocation) -> [u8; FRAME_BYTES] {
        let mut out = self.fields();
        let crc = location.crc(&out);
        out[..4].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Returns header bytes 8..40, which an encrypted frame authenticates along with its payload.
    pub fn associated_data(&self) -> [u8; FRAME_BYTES - 8] {
        let mut out = [0; FRAME_BYTES - 8];
        out.copy_from_slice(&self.fields()[8..]);
        out
    }

    /// Encodes every field except the header checksum.
    fn fields(&self) -> [u8; FRAME_BYTES] {
        let mut out = [0; FRAME_BYTES];
        out[4..8].copy_from_slice(&self.payload_crc.to_le_bytes());
        out[8..12].copy_from_slice(&self.len.to_le_bytes());
        out[12..14].copy_from_slice(&self.count.to_le_bytes());
        out[14] = self.kind as u8;
        out[15] = if self.tagged { FLAG_TAGGED } else { 0 };
        out[16..24].copy_from_slice(&self.first_id.to_le_bytes());
        out[24..32].copy_from_slice(&self.ts.to_le_bytes());
        out[32..36].copy_from_slice(&self.durable_back.to_le_bytes());
        out[36..40].copy_from_slice(&self.tag.to_le_bytes());
        out
    }

    /// Reads the header of a frame at `location` from the start of `bytes`. The payload is checked by
    /// [`payload_is_good`](Self::payload_is_good).
    ///
    /// # Errors
    /// Returns a [`Fault`] if `bytes` is invalid. Any input is safe to pass.
    pub fn decode(bytes: &[u8], location: &FrameLocation) -> Result<FrameHeader, Fault> {
        let header: &[u8; FRAME_BYTES] = bytes.first_chunk().ok_or(Fault::Short)?;
        if header.iter().all(|byte| *byte == 0) {
            return Err(Fault::Blank);
        }
        if get_u32(header, 0) != Some(location.crc(header)) {
            return Err(Fault::HeaderChecksum);
        }
        FrameHeader::decode_unchecked(header)
    }

    /// Returns every single-byte repair of `bytes` that passes the checksum at `location`, as the byte's offset and the
    /// repaired header. Used to diagnose corruption.
    pub fn repairs(bytes: &[u8], location: &FrameLocation) -> Vec<(usize, FrameHeader)> {
        let Some(header) = bytes.first_chunk::<FRAME_BYTES>() else { return Vec::new() };
        let repairs = location.repairs(header).into_iter();
        repairs.filter_map(|(at, bytes)| Some((at, FrameHeader::decode(&bytes, location).ok()?))).collect()
    }

    /// Decodes a header without verifying its checksum. Used to diagnose corruption.
    ///
    /// # Errors
    /// Returns a [`Fault`] if `bytes` is invalid. Any input is safe to pass.
    pub fn decode_unchecked(bytes: &[u8]) -> Result<FrameHeader, Fault> {
        let header: &[u8; FRAME_BYTES] = bytes.first_chunk().ok_or(Fault::Short)?;
        let word = |at| get_u32(header, at).ok_or(Fault::Short);
        let decoded = FrameHeader {
            payload_crc: word(4)?,
            len: word(8)?,
            count: get_u16(header, 12).ok_or(Fault::Short)?,
            kind: FrameKind::decode(header[14]).ok_or(Fault::Reserved)?,
            tagged: header[15] == FLAG_TAGGED,
            first_id: get_u64(header, 16).ok_or(Fault::Short)?,
            ts: get_u64(header, 24).ok_or(Fault::Short)?,
            durable_back: word(32)?,
            tag: word(36)?,
        };

        match decoded.len {
            0 => Err(Fault::Contradiction),
            _ if header[15] & !FLAG_TAGGED != 0 => Err(Fault::Reserved),
            _ => Ok(decoded),
        }
    }

    /// Returns true if `stored` matches the header's checksum. `stored` is the payload, followed by its tag if there is
    /// one.
    pub fn payload_is_good(&self, stored: &[u8]) -> bool {
        stored.len() as u64 == self.stored_bytes() && crc32c(&[], &[stored]) == self.payload_crc
    }

    /// Returns the combined size of the payload and tag.
    pub fn stored_bytes(&self) -> u64 {
        u64::from(self.len) + if self.tagged { TAG_BYTES as u64 } else { 0 }
    }

    /// Returns the total frame size, including header and padding.
    pub fn frame_bytes(&self) -> u64 {
        frame_bytes(self.stored_bytes())
    }

    /// Returns the durable LSN at the time the frame at `lsn` was created, or `None` if it would precede the start of
    /// the log.
    pub fn durable(&self, lsn: u64) -> Option<u64> {
        lsn.checked_sub(u64::from(self.durable_back) * ALIGN)
    }
}

/// Returns the GCM nonce for a frame LSN or an archive block number: four zero bytes followed by the 8-byte `number`.
pub fn nonce(number: u64) -> [u8; 12] {
    let mut out = [0; 12];
    out[4..].copy_from_slice(&number.to_le_bytes());
    out
}

/// Returns the frame size, including header and padding, for `stored` bytes of payload and tag.
pub const fn frame_bytes(stored: u64) -> u64 {
    (FRAME_BYTES as u64 + stored).next_multiple_of(ALIGN)
}

/// Maps payload offset `at` in the frame at `lsn` to a log position. Offset 0 maps to `lsn` itself.
#[inline]
pub const fn position_in(lsn: u64, at: usize) -> u64 {
    if at == 0 { lsn } else { lsn + (FRAME_BYTES + at) as u64 }
}

/// Returns false if `bytes` cannot be a frame header. This is a cheap prefilter, used when scanning past a bad frame.
#[inline]
pub fn may_be_frame(bytes: &[u8]) -> bool {
    match (get_u32(bytes, 8), get_u32(bytes, 12)) {
        // The third byte holds the kind and the fourth holds the flags.
        (Some(len), Some(word)) => {
            let flags = (word >> 24) as u8;
            len != 0 && flags & !FLAG_TAGGED == 0 && FrameKind::decode((word >> 16) as u8).is_some()
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn hex(bytes: &[u8]) -> String {
        hex::encode(bytes)
    }

    #[test]
    fn header_with_overflowing_counters_is_rejected() {
        let first = SegmentHeader { segment_no: 1, first_no: 1, ..SegmentHeader::default() };
        for last in [SegmentHeader { segment_no: u64::MAX, ..first }, SegmentHeader { epoch: u64::MAX, ..first }] {
            assert_eq!(SegmentHeader::decode(&last.encode()), Err(Fault::Contradiction));
        }
    }

    fn example() -> (FrameHeader, FrameLocation) {
        let header = FrameHeader {
            payload_crc: crc32c(&[], &[b"hello"]),
            len: 5,
            count: 1,
            kind: FrameKind::Data,
            tagged: false,
            first_id: 7,
            ts: 1_000_000,
            durable_back: 0,
            tag: 3,
        };
        (header, FrameLocation { log_id: [1; 16], salt: [2; 16], lsn: 48 })
    }

    #[test]
    fn worked_example_is_in_the_documentation() {
        let (header, location) = example();
        let mut frame = header.encode(&location).to_vec();
        frame.extend_from_slice(b"hello\0\0\0");
        assert_eq!(frame.len() as u64, header.frame_bytes());
        let source = include_str!("format.rs");
        let documented = source.lines().find_map(|line| line.strip_prefix("//! `")).unwrap_or_default();
        let documented: String = documented.chars().filter(char::is_ascii_hexdigit).collect();
        assert_eq!(documented, hex(&frame));
        assert!(may_be_frame(&frame));
    }

    #[test]
    fn frame_fails_in_another_position() {
        let (header, location) = example();
        let bytes = header.encode(&location);
        assert_eq!(FrameHeader::decode(&bytes, &location), Ok(header));
        for elsewhere in [
            FrameLocation { lsn: 56, ..location },
            FrameLocation { log_id: [9; 16], ..location },
            FrameLocation { salt: [9; 16], ..location },
        ] {
            assert_eq!(FrameHeader::decode(&bytes, &elsewhere), Err(Fault::HeaderChecksum));
        }
    }

    #[test]
    fn unknown_versions_kinds_and_flags_are_rejected() {
        let (header, location) = example();
        let reseal = |mut bytes: [u8; FRAME_BYTES], at: usize, value: u8| {
            bytes[at] = value;
            let crc = location.crc(&bytes);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            FrameHeader::decode(&bytes, &location)
        };

        let bytes = header.encode(&location);
        assert_eq!(reseal(bytes, 14, 6), Err(Fault::Reserved));
        for flags in [1, 3, 4, 255] {
            assert_eq!(reseal(bytes, 15, flags), Err(Fault::Reserved));
        }

        assert_eq!(reseal(bytes, 15, 2), Ok(FrameHeader { tagged: true, ..header }));
        assert_eq!(reseal(bytes, 8, 0), Err(Fault::Contradiction));
        let mut segment = SegmentHeader { segment_no: 1, first_no: 1, ..SegmentHeader::default() }.encode();
        segment[11] = 4;
        let crc = crc32c(&[], &[&segment[4..HEADER_CHECKED_BYTES]]);
        segment[..4].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(SegmentHeader::decode(&segment), Err(Fault::Version(4)));
    }

    #[test]
    fn frames_are_admitted_by_version_kind_and_key() {
        let header = example().0;
        let v1 = SegmentHeader::default();
        let v2 = SegmentHeader { version: FormatVersion::V2, ..Default::default() };
        let keyed = SegmentHeader { key_id: 1, ..v2 };
        let tagged = FrameHeader { tagged: true, ..header };
        let mark = FrameHeader { kind: FrameKind::Mark, ..header };
        let footer = FrameHeader { kind: FrameKind::Footer, ..header };
        assert_eq!((v1.admit(&header), v1.admit(&tagged)), (Ok(()), Err(Fault::Reserved)));
        assert_eq!((v2.admit(&header), v2.admit(&tagged)), (Ok(()), Ok(())), "images hold tagged frames");
        assert_eq!((keyed.admit(&header), keyed.admit(&tagged)), (Err(Fault::NotEncrypted), Ok(())));
        assert_eq!((keyed.admit(&mark), keyed.admit(&footer)), (Ok(()), Ok(())));
        assert_eq!(keyed.admit(&FrameHeader { tagged: true, ..mark }), Err(Fault::Contradiction));
        assert_eq!((header.frame_bytes(), tagged.frame_bytes()), (48, 64));
        assert_eq!((v2.frame_bytes(5), keyed.frame_bytes(5)), (48, 64));
    }

    #[test]
    fn version_one_has_no_keys() {
        let keyed = SegmentHeader {
            version: FormatVersion::V2,
            segment_no: 1,
            first_no: 1,
            key_id: 9,
            ..SegmentHeader::default()
        };

        let reseal = |at: usize, value: u8| {
            let mut bytes = keyed.encode();
            bytes[at] = value;
            let crc = crc32c(&[], &[&bytes[4..HEADER_CHECKED_BYTES]]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            SegmentHeader::decode(&bytes)
        };
        assert_eq!(reseal(72, 9), Ok(keyed));
        assert_eq!(reseal(11, 1), Err(Fault::Reserved));
        assert_eq!(reseal(76, 1), Err(Fault::Reserved));
        assert_eq!(reseal(112, 1), Err(Fault::Reserved));
        assert_eq!(reseal(72, 0), Ok(SegmentHeader { key_id: 0, ..keyed }));
    }

    proptest! {
        #[test]
        fn any_bytes_decode_without_panic(bytes: Vec<u8>, lsn: u64) {
            let _ = SegmentHeader::decode(&bytes);
            let location = FrameLocation { lsn, ..FrameLocation::default() };
            if let Ok(header) = FrameHeader::decode(&bytes, &location) {
                let _ = header.payload_is_good(&bytes);
            }
            if let Ok(header) = FrameHeader::decode_unchecked(&bytes) {
                prop_assert!(may_be_frame(&bytes));
                prop_assert!(header.frame_bytes() > FRAME_BYTES as u64);
            }
        }

        #[test]
        fn segment_header_round_trips(log_id: [u8; 16], segment_no in 1..u64::MAX / 2, base in 0..u64::MAX / 16, base_id: u64, base_ts: u64, epoch in 0..u64::MAX / 2, salt: [u8; 16], back: u64, key_id: u32, key_check: [u8; 8]) {
            let plain = SegmentHeader { log_id, segment_no, base_lsn: base * ALIGN, base_id, base_ts, epoch, salt, first_no: segment_no - back % segment_no, ..SegmentHeader::default() };
            prop_assert_eq!(SegmentHeader::decode(&plain.encode()), Ok(plain));
            let keyed = SegmentHeader { version: FormatVersion::V2, key_id: key_id.max(1), key_check, ..plain };
            prop_assert_eq!(SegmentHeader::decode(&keyed.encode()), Ok(keyed));
        }

        #[test]
        fn one_flipped_bit_is_detected(at in 0..HEADER_CHECKED_BYTES * 8, frame_at in 0..FRAME_BYTES * 8) {
            let mut bytes = SegmentHeader { segment_no: 1, first_no: 1, ..SegmentHeader::default() }.encode();
            bytes[at / 8] ^= 1 << (at % 8);
            prop_assert!(SegmentHeader::decode(&bytes).is_err());
            let (header, location) = example();
            let mut bytes = header.encode(&location);
            bytes[frame_at / 8] ^= 1 << (frame_at % 8);
            prop_assert!(FrameHeader::decode(&bytes, &location).is_err());
        }
    }
}
