//! Encryption for segments and archived objects. The caller supplies a [`KeyRing`], from which a [`SegmentKey`] is
//! derived for each segment or object.
//!
//! Called by the append path under the append lock, by recovery and by readers; keys are immutable and shared freely.
//!
//! ```text
//! key | check = HKDF-SHA256(ikm = master key, salt = 16 random bytes, info = purpose | log id | segment no | epoch)  (40 bytes)
//! frame        AES-256-GCM, nonce 00000000 | LSN (8 bytes),          associated data: bytes 8..40 of the frame's header
//! block        AES-256-GCM, nonce 00000000 | block number (8 bytes), associated data: the object's header
//! ```
//!
//! **Nonce uniqueness.** Each segment has its own key. The log ID, segment number and epoch distinguish it from the
//! log's other segments, and a fresh salt distinguishes it from segments in a diverged copy of the directory. The nonce
//! is the LSN, and a segment never holds two different frames at one LSN. Frames are encrypted under the append lock
//! when their position is assigned, a recovered file is never appended to (rule R1 in `log`), and a failed write
//! poisons the log in this process (R7). A tail copied by recovery keeps its LSNs but is encrypted with the new
//! segment's key. If the copy is retried in a file reserved for a full disk, both attempts write identical bytes. An
//! archived object gets a fresh salt every time it is built, because the same block may compress differently.
//!
//! **Protected:** payload confidentiality and integrity. A frame fails to decrypt if it is moved to another position or
//! segment or its header is altered, and a plaintext frame in an encrypted segment is rejected. **Not protected:**
//! lengths, timestamps, IDs, tags and counts are readable in frame headers and the segment index. An attacker with
//! write access to the directory can remove whole segments from either end of the log, or append an unencrypted
//! segment.
//!
//! **The key check value** in the segment or object header distinguishes a wrong master key from corruption. It is HKDF
//! output, so it reveals nothing about the key.
//!
//! **Rotation:** an existing segment keeps its key, and the next one uses the ring's current key, if any. Old keys must
//! stay in the ring while segments or objects need them. Once a log is encrypted, it recycles only segment files that
//! have the current key, so that no spare keeps frames that are plaintext or that a retired key can read.
//!
//! **Limits:** the segment size limits one key to 2^32 frames or blocks. GCM allows 2^61 messages with a 96-bit counter
//! nonce, and 2^36 bytes per message. Sources: RFC 5869, NIST SP 800-38D section 8.2.1 (deterministic nonces).

use super::error::LogError;
use super::format::{FormatVersion, FrameHeader, KEY_CHECK_BYTES, SegmentHeader, TAG_BYTES, nonce};
use crate::base::coding::put_u64;
use crate::base::sort::SharedSort;
use crate::base::{Error, Result};
use aes_gcm::{AeadInOut, Aes256Gcm, KeyInit};
use hkdf::Hkdf;
use sha2::Sha256;
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use zeroize::Zeroizing;

const KEY_BYTES: usize = 32;

/// A set of master keys indexed by ID, along with the ID of the key used for new segments.
///
/// Cloning is cheap. The keys are zeroized when the last clone is dropped, and [`Debug`](fmt::Debug) prints only their
/// IDs.
#[derive(Clone)]
pub struct KeyRing(Arc<Keys>);

struct Keys {
    current: u32,
    /// Sorted by key ID.
    keys: Vec<(u32, Zeroizing<[u8; KEY_BYTES]>)>,
}

impl KeyRing {
    /// Creates a ring from `keys`, given as ID and key pairs. New files are encrypted with key `current`. If that is 0,
    /// new files are unencrypted and the keys are only used to read existing ones.
    ///
    /// Each key must be 32 random bytes, because no password stretching is applied. IDs start at 1 and are stored in
    /// the files. To rotate, add a key with a new ID and make it current.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) if an ID is 0 or duplicated, or if `current` is not among
    /// the keys.
    pub fn new(current: u32, keys: impl IntoIterator<Item = (u32, [u8; KEY_BYTES])>) -> Result<KeyRing> {
        let mut keys: Vec<_> = keys.into_iter().map(|(id, key)| (id, Zeroizing::new(key))).collect();
        keys.order_by_key(|(id, _)| *id);
        if let Some(pair) = keys.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            return Err(Error::invalid_argument(format_args!("key number {} is given twice", pair[0].0)));
        }
        if keys.first().is_some_and(|(id, _)| *id == 0) {
            return Err(Error::invalid_argument("key number 0 means not encrypted; numbers begin at 1"));
        }
        if current != 0 && !keys.iter().any(|(id, _)| *id == current) {
            return Err(Error::invalid_argument(format_args!("current key {current} is not among the keys")));
        }
        Ok(KeyRing(Arc::new(Keys { current, keys })))
    }

    /// Parses a key file. Each line holds a key ID and 64 hexadecimal digits, and the last line is the current key. If
    /// the last line is just `0`, new files are not encrypted.
    ///
    /// ```
    /// # use aidb_engine as aidb;
    /// let text = format!("1 {}\n2 {}\n", "0f".repeat(32), "a7".repeat(32));
    /// assert_eq!(aidb::KeyRing::parse(&text)?.current(), 2);
    /// assert_eq!(aidb::KeyRing::parse(&(text + "0\n"))?.current(), 0);
    /// # Ok::<(), aidb::Error>(())
    /// ```
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) for a malformed line, giving its line number but not its
    /// contents. Otherwise the same as [`new`](KeyRing::new).
    pub fn parse(text: &str) -> Result<KeyRing> {
        let mut current = None;
        let mut keys = Vec::new();
        for (number, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
            let invalid = || {
                let number = number + 1;
                Error::invalid_argument(format_args!(
                    "line {number} must be a key ID followed by 64 hexadecimal digits"
                ))
            };
            if current == Some(0) {
                return Err(Error::invalid_argument(
                    "key number 0 means no encryption, and is allowed only in the last line",
                ));
            }
            if line.trim() == "0" {
                current = Some(0);
                continue;
            }

            let key = parse_key_line(line).ok_or_else(invalid)?;
            current = Some(key.0);
            keys.push(key);
        }
        KeyRing::new(current.ok_or_else(|| Error::invalid_argument("it contains no key"))?, keys)
    }

    /// Returns the ID of the key used for new files, or 0 if they are not encrypted.
    pub fn current(&self) -> u32 {
        self.0.current
    }

    fn master(&self, key_id: u32) -> Option<&[u8; KEY_BYTES]> {
        self.0.keys.iter().find(|(id, _)| *id == key_id).map(|(_, key)| &**key)
    }
}

impl PartialEq for KeyRing {
    fn eq(&self, other: &KeyRing) -> bool {
        let same = |a: &[u8; 32], b: &[u8; 32]| a.iter().zip(b).fold(0, |sum, (a, b)| sum | (a ^ b)) == 0;
        let keys_a = &self.0.keys;
        let keys_b = &other.0.keys;
        let all_same =
            keys_a.iter().zip(keys_b).all(|((id, key), (other_id, other))| id == other_id && same(key, other));
        self.0.current == other.0.current && keys_a.len() == keys_b.len() && all_same
    }
}

impl Eq for KeyRing {}

impl fmt::Debug for KeyRing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids: Vec<u32> = self.0.keys.iter().map(|(id, _)| *id).collect();
        f.debug_struct("KeyRing").field("current", &self.0.current).field("ids", &ids).finish_non_exhaustive()
    }
}

/// Parses a key ID followed by 64 hex digits.
fn parse_key_line(line: &str) -> Option<(u32, [u8; KEY_BYTES])> {
    let (number, digits) = line.trim().split_once(char::is_whitespace)?;
    let mut key = [0; KEY_BYTES];
    hex::decode_to_slice(digits.trim_start(), &mut key).ok()?;
    Some((number.parse().ok()?, key))
}

/// What a derived key encrypts. Each purpose yields an independent key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Segment frames.
    Segment,
    /// Blocks in an archived object.
    Object,
    /// Files in another store that shares the master keys. The string is that store's name for the file type.
    Other(&'static str),
}

impl Purpose {
    fn label(self) -> &'static [u8] {
        match self {
            Purpose::Segment => b"aidb aof segment",
            Purpose::Object => b"aidb aof object",
            Purpose::Other(label) => label.as_bytes(),
        }
    }
}

/// The segment, object or file that a derived key belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyScope {
    /// The purpose of the key.
    pub purpose: Purpose,
    /// Master key ID, or 0 for none.
    pub key_id: u32,
    /// ID of the log.
    pub log_id: [u8; 16],
    /// The segment number, or the file number for other file types.
    pub segment_no: u64,
    /// The log's epoch when the segment was created.
    pub epoch: u64,
    /// A random salt, generated for this segment or object.
    pub salt: [u8; 16],
}

impl KeyScope {
    /// Returns the key scope for the segment that `header` describes.
    pub fn of_segment(header: &SegmentHeader) -> KeyScope {
        KeyScope {
            purpose: Purpose::Segment,
            key_id: header.key_id,
            log_id: header.log_id,
            segment_no: header.segment_no,
            epoch: header.epoch,
            salt: header.salt,
        }
    }
}

/// The derived key for one segment or archived object. It is zeroized on drop and omitted from [`Debug`](fmt::Debug)
/// output.
pub struct SegmentKey {
    cipher: Aes256Gcm,
    check: [u8; KEY_CHECK_BYTES],
}

impl fmt::Debug for SegmentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SegmentKey").finish_non_exhaustive()
    }
}

impl SegmentKey {
    fn derive(master: &[u8; KEY_BYTES], scope: &KeyScope) -> SegmentKey {
        let mut info = scope.purpose.label().to_vec();
        info.extend_from_slice(&scope.log_id);
        put_u64(&mut info, scope.segment_no);
        put_u64(&mut info, scope.epoch);
        let mut out = Zeroizing::new([0; KEY_BYTES + KEY_CHECK_BYTES]);
        expand(&scope.salt, master, &info, &mut *out);
        let (key, check) = out.split_at(KEY_BYTES);
        let cipher = Aes256Gcm::new_from_slice(key).unwrap_or_else(|_| unreachable!("a key of 32 bytes"));
        SegmentKey { cipher, check: check.try_into().unwrap_or_else(|_| unreachable!("a check of 8 bytes")) }
    }

    /// Returns the key check value, which is used to detect a wrong master key.
    pub fn check(&self) -> [u8; KEY_CHECK_BYTES] {
        self.check
    }

    /// Encrypts `bytes` in place as message `number` and returns the tag, which also authenticates `associated`. A
    /// `number` must never be reused with the same key.
    pub fn seal(&self, number: u64, associated: &[u8], bytes: &mut [u8]) -> [u8; TAG_BYTES] {
        let sealed = self.cipher.encrypt_inout_detached(&nonce(number).into(), associated, bytes.into());
        sealed.unwrap_or_else(|_| unreachable!("a message is shorter than 64 GiB")).into()
    }

    /// Decrypts `bytes` in place and returns true if the tag matches them and `associated`. Otherwise returns false,
    /// and the content of `bytes` is meaningless.
    #[must_use]
    pub fn open(&self, number: u64, associated: &[u8], bytes: &mut [u8], tag: &[u8; TAG_BYTES]) -> bool {
        self.cipher.decrypt_inout_detached(&nonce(number).into(), associated, bytes.into(), &(*tag).into()).is_ok()
    }

    /// Encrypts `payload` in place for the frame at `lsn` and returns the authentication tag.
    pub fn seal_frame(&self, header: &FrameHeader, lsn: u64, payload: &mut [u8]) -> [u8; TAG_BYTES] {
        assert!(header.tagged && header.len as usize == payload.len(), "the header says how the payload is stored");
        self.seal(lsn, &header.associated_data(), payload)
    }

    /// Decrypts the frame at `lsn` in place. `stored` is the payload followed by its tag of [`TAG_BYTES`] bytes.
    /// Returns false if authentication fails.
    #[must_use]
    pub fn open_frame(&self, header: &FrameHeader, lsn: u64, stored: &mut [u8]) -> bool {
        match stored.split_last_chunk_mut::<TAG_BYTES>() {
            Some((payload, tag)) if header.tagged => self.open(lsn, &header.associated_data(), payload, tag),
            _ => false,
        }
    }
}

/// Fills `out` with HKDF-SHA256 output. `out` must not exceed 8160 bytes.
fn expand(salt: &[u8], ikm: &[u8], info: &[u8], out: &mut [u8]) {
    let derived = Hkdf::<Sha256>::new(Some(salt), ikm).expand(info, out);
    derived.unwrap_or_else(|_| unreachable!("a few bytes"));
}

/// Derives the key for `scope` and verifies it against `check`, the check value from `file`'s header. Returns `None` if
/// the file is not encrypted.
///
/// # Errors
/// [`EncryptionError`](LogError::EncryptionError) if `keys` lacks the key, or has a different key with its number.
pub fn find_key(
    keys: Option<&KeyRing>,
    scope: &KeyScope,
    check: &[u8; KEY_CHECK_BYTES],
    file: &Path,
) -> Result<Option<SegmentKey>> {
    if scope.key_id == 0 {
        return Ok(None);
    }
    let fail = |what| Error::from(LogError::EncryptionError { file: file.to_path_buf(), key_id: scope.key_id, what });
    let ring = keys.ok_or_else(|| fail("is needed to read it, but no keys were given: supply that key"))?;
    let master = ring.master(scope.key_id).ok_or_else(|| {
        fail("is not among the given keys: add it, and keep it for as long as any file is encrypted with it")
    })?;
    let key = SegmentKey::derive(master, scope);
    if key.check != *check {
        return Err(fail("is not the key this file was written with: a different key was given with that number"));
    }
    Ok(Some(key))
}

/// Derives a segment's key from its header. Returns `None` if the segment is not encrypted.
///
/// # Errors
/// Same as [`find_key`].
pub fn segment_key(keys: Option<&KeyRing>, header: &SegmentHeader, file: &Path) -> Result<Option<SegmentKey>> {
    find_key(keys, &KeyScope::of_segment(header), &header.key_check, file)
}

/// Derives a new segment's key from the ring's current key, if any. This sets the key ID, check value and version in
/// `header`, whose other fields must already be final.
pub fn assign_key(keys: Option<&KeyRing>, header: &mut SegmentHeader) -> Option<SegmentKey> {
    assign_key_by_id(keys, keys.map_or(0, KeyRing::current), header)
}

/// Like [`assign_key`], but uses master key `key_id`, which must be in the ring. An ID of 0 disables encryption.
pub(super) fn assign_key_by_id(keys: Option<&KeyRing>, key_id: u32, header: &mut SegmentHeader) -> Option<SegmentKey> {
    header.key_id = 0;
    header.key_check = [0; KEY_CHECK_BYTES];
    // The caller chooses the layout after the key, because only plain segments can be compact.
    if header.is_compact() {
        header.version = FormatVersion::V1;
    }
    if key_id == 0 {
        return None;
    }
    let master = keys.and_then(|ring| ring.master(key_id));
    header.key_id = key_id;
    header.version = FormatVersion::V2;
    let key = SegmentKey::derive(master.expect("a segment under this key was read"), &KeyScope::of_segment(header));
    header.key_check = key.check;
    Some(key)
}

/// Derives the key for `scope`, which must use the ring's current key ID. Returns `None` if new files are not
/// encrypted.
pub fn current_key(ring: &KeyRing, scope: &KeyScope) -> Option<SegmentKey> {
    assert_eq!(scope.key_id, ring.current(), "new files use the current key");
    ring.master(scope.key_id).map(|master| SegmentKey::derive(master, scope))
}

#[cfg(test)]
mod tests {
    use super::super::format::FrameKind;
    use super::*;
    use crate::base::ErrorKind;
    use proptest::prelude::*;

    fn bytes(hex: &str) -> Vec<u8> {
        hex::decode(hex).unwrap()
    }

    fn ring() -> KeyRing {
        KeyRing::new(2, [(1, [1; 32]), (2, [2; 32])]).unwrap()
    }

    fn header() -> SegmentHeader {
        SegmentHeader {
            log_id: [7; 16],
            segment_no: 3,
            first_no: 1,
            epoch: 2,
            salt: [9; 16],
            ..SegmentHeader::default()
        }
    }

    fn frame() -> FrameHeader {
        FrameHeader {
            payload_crc: 0,
            len: 5,
            count: 1,
            kind: FrameKind::Data,
            tagged: true,
            first_id: 7,
            ts: 1_000_000,
            durable_back: 0,
            tag: 3,
        }
    }

    #[test]
    fn derivation_matches_rfc_5869_test_vectors() {
        // RFC 5869, appendix A.1.
        let ikm = bytes(&"0b".repeat(22));
        let salt = bytes("000102030405060708090a0b0c");
        let mut out = [0; 42];
        expand(&salt, &ikm, &bytes("f0f1f2f3f4f5f6f7f8f9"), &mut out);
        let expected = "3cb25f25faacd57a90434f64d0362f2a2d2d0a90cf1a5a4c5db02d56ecc4c5bf34007208d5b887185865";
        assert_eq!(out.to_vec(), bytes(expected));
    }

    #[test]
    fn cipher_matches_gcm_test_vectors() {
        // Test cases 13, 14 and 16 from the GCM specification (256-bit keys). Case 16 has associated data.
        let seal = |key: &[u8], iv: &[u8], associated: &[u8], text: &[u8]| {
            let mut out = text.to_vec();
            let nonce: [u8; 12] = iv.try_into().unwrap();
            let cipher = Aes256Gcm::new_from_slice(key).unwrap();
            let tag = cipher.encrypt_inout_detached(&nonce.into(), associated, out.as_mut_slice().into()).unwrap();
            (out, tag.to_vec())
        };

        let zeros = [0; 32];
        let iv = [0; 12];
        assert_eq!(seal(&zeros, &iv, &[], &[]), (vec![], bytes("530f8afbc74536b9a963b4f1c4cb738b")));
        let expected = (bytes("cea7403d4d606b6e074ec5d3baf39d18"), bytes("d0d1c8a799996bf0265b98b5d48ab919"));
        assert_eq!(seal(&zeros, &iv, &[], &[0; 16]), expected);

        // Message 0 has an all-zero nonce, so this vector also applies to `SegmentKey`.
        let key = SegmentKey { cipher: Aes256Gcm::new_from_slice(&zeros).unwrap(), check: [0; 8] };
        let mut text = [0; 16];
        assert_eq!(key.seal(0, &[], &mut text).to_vec(), expected.1);
        assert_eq!(text.to_vec(), expected.0);
        let key = bytes("feffe9928665731c6d6a8f9467308308feffe9928665731c6d6a8f9467308308");
        let text = bytes(concat!(
            "d9313225f88406e5a55909c5aff5269a86a7a9531534f7da2e4c303d8a318a721c3c0c95956809532fcf0e2449a6b525",
            "b16aedf5aa0de657ba637b39"
        ));
        let associated = bytes("feedfacedeadbeeffeedfacedeadbeefabaddad2");
        let sealed = bytes(concat!(
            "522dc1f099567d07f47f37a32a84427d643a8cdcbfe5c0c97598a2bd2555d1aa8cb08e48590dbb3da7b08b1056828838",
            "c5f61e6393ba7a0abcc9f662"
        ));
        let tag = bytes("76fc6ece0f4e1768cddf8853bb2d551b");
        assert_eq!(seal(&key, &bytes("cafebabefacedbaddecaf888"), &associated, &text), (sealed, tag));
    }

    #[test]
    fn frames_decrypt_only_at_their_original_position() {
        let mut header = header();
        let key = assign_key(Some(&ring()), &mut header).unwrap();
        let mut stored = b"hello".to_vec();
        let tag = key.seal_frame(&frame(), 48, &mut stored);
        assert_ne!(stored, b"hello");
        stored.extend_from_slice(&tag);
        let open = |key: &SegmentKey, frame: &FrameHeader, lsn, stored: &[u8]| {
            let mut stored = stored.to_vec();
            key.open_frame(frame, lsn, &mut stored).then(|| stored[..5].to_vec())
        };
        assert_eq!(open(&key, &frame(), 48, &stored).unwrap(), b"hello");
        assert_eq!(open(&key, &frame(), 56, &stored), None);

        for changed in [
            FrameHeader { first_id: 8, ..frame() },
            FrameHeader { ts: 1, ..frame() },
            FrameHeader { count: 2, ..frame() },
            FrameHeader { kind: FrameKind::Rewrite, ..frame() },
            FrameHeader { tag: 4, ..frame() },
            FrameHeader { durable_back: 1, ..frame() },
            FrameHeader { tagged: false, ..frame() },
        ] {
            assert_eq!(open(&key, &changed, 48, &stored), None, "{changed:?}");
        }

        assert_eq!(open(&key, &frame(), 48, &stored[..15]), None, "no room for a tag");
        for other in [
            SegmentHeader { salt: [8; 16], ..header },
            SegmentHeader { epoch: 3, ..header },
            SegmentHeader { segment_no: 4, ..header },
            SegmentHeader { log_id: [8; 16], ..header },
        ] {
            let key = assign_key(Some(&ring()), &mut { other }).unwrap();
            assert_eq!(open(&key, &frame(), 48, &stored), None, "{other:?}");
        }
        let object = KeyScope { purpose: Purpose::Object, ..KeyScope::of_segment(&header) };
        assert_eq!(open(&current_key(&ring(), &object).unwrap(), &frame(), 48, &stored), None);
    }

    #[test]
    fn missing_and_wrong_keys_are_distinguished() {
        let mut header = header();
        let file = Path::new("dir/x.log");
        assert!(segment_key(None, &header, file).unwrap().is_none(), "not encrypted");
        assert!(assign_key(None, &mut header).is_none());
        assert_eq!((header.version, header.key_id), (FormatVersion::V1, 0));
        let key = assign_key(Some(&ring()), &mut header).unwrap();
        assert_eq!((header.version, header.key_id, header.key_check), (FormatVersion::V2, 2, key.check()));
        assert!(segment_key(Some(&ring()), &header, file).unwrap().is_some());
        let rotated = KeyRing::new(3, [(2, [2; 32]), (3, [3; 32])]).unwrap();
        assert!(segment_key(Some(&rotated), &header, file).unwrap().is_some(), "old keys remain usable");
        let without = KeyRing::new(1, [(1, [1; 32])]).unwrap();
        let invalid = KeyRing::new(2, [(2, [3; 32])]).unwrap();

        for (keys, expected) in [
            (None, "dir/x.log: encryption key 2 is needed to read it, but no keys were given: supply that key"),
            (
                Some(&without),
                "dir/x.log: encryption key 2 is not among the given keys: add it, and keep it for as long as any file is encrypted with it",
            ),
            (
                Some(&invalid),
                "dir/x.log: encryption key 2 is not the key this file was written with: a different key was given with that number",
            ),
        ] {
            let error = segment_key(keys, &header, file).unwrap_err();
            assert_eq!((error.kind(), error.to_string().as_str()), (&ErrorKind::Key, expected));
        }
    }

    #[test]
    fn key_ring_validates_ids_and_redacts_keys() {
        for (current, keys) in [(1, vec![]), (2, vec![(1, [1; 32])]), (0, vec![(0, [1; 32])])] {
            assert_eq!(KeyRing::new(current, keys).unwrap_err().kind(), &ErrorKind::InvalidArgument);
        }
        assert!(KeyRing::new(1, [(1, [1; 32]), (1, [2; 32])]).is_err());
        let plain = KeyRing::new(0, [(2, [2; 32])]).unwrap();
        assert!(assign_key(Some(&plain), &mut header()).is_none(), "key ID 0 disables encryption");
        assert_eq!(format!("{:?}", ring()), "KeyRing { current: 2, ids: [1, 2], .. }");
        let key = assign_key(Some(&ring()), &mut header()).unwrap();
        assert_eq!(format!("{key:?}"), "SegmentKey { .. }");
        assert_eq!(ring(), KeyRing::new(2, [(2, [2; 32]), (1, [1; 32])]).unwrap());
        assert_ne!(ring(), KeyRing::new(1, [(1, [1; 32]), (2, [2; 32])]).unwrap());
        assert_ne!(ring(), KeyRing::new(2, [(1, [1; 32]), (2, [3; 32])]).unwrap());
    }

    #[test]
    fn key_file_errors_do_not_leak_keys() {
        let digits = "0f".repeat(32);
        let one = KeyRing::new(7, [(7, [15; 32])]).unwrap();
        assert_eq!(KeyRing::parse(&format!(" 7\t{digits} \n\n")).unwrap(), one);
        for invalid in
            [digits.clone(), format!("x {digits}"), format!("1 {}", "0g".repeat(32)), format!("1 {}", "é".repeat(32))]
        {
            let error = KeyRing::parse(&format!("7 {digits}\n{invalid}")).unwrap_err().to_string();
            assert!(error.contains("line 2") && !error.contains("0f0f") && !error.contains("0g"), "{error}");
        }
        for invalid in ["".to_owned(), format!("0\n7 {digits}"), format!("0 {digits}")] {
            assert_eq!(KeyRing::parse(&invalid).unwrap_err().kind(), &ErrorKind::InvalidArgument);
        }
    }

    proptest! {
        #[test]
        fn messages_round_trip_and_one_flipped_bit_fails(text: Vec<u8>, associated: Vec<u8>, number: u64, at: usize, bit in 0..8u8) {
            let key = assign_key(Some(&ring()), &mut header()).unwrap();
            let mut sealed = text.clone();
            let tag = key.seal(number, &associated, &mut sealed);
            let mut opened = sealed.clone();
            prop_assert!(key.open(number, &associated, &mut opened, &tag));
            prop_assert_eq!(&opened, &text);
            let mut all = [&sealed[..], &tag, &associated].concat();
            let at = at % all.len();
            all[at] ^= 1 << bit;
            let (sealed, rest) = all.split_at_mut(text.len());
            let (tag, associated) = rest.split_first_chunk::<TAG_BYTES>().unwrap();
            prop_assert!(!key.open(number, associated, sealed, tag));
        }
    }
}
