//! Format of a small encrypted file, which is always written whole. Numbers are little-endian.
//!
//! | size | field |
//! |---|---|
//! | 8 | `AIDBSEAL` |
//! | 4 | number of the master key |
//! | 8 | key check |
//! | 16 | salt, fresh for each write |
//! | ... | the contents, encrypted by AES-256-GCM as message 0 |
//! | 16 | the tag, which also covers the first 36 bytes |
//!
//! The key is derived as described in [`crypt`](crate::log::crypt). A file without the magic prefix is plaintext.

use crate::base::coding::{Decoder, put_u32};
use crate::base::{Error, Result};
use crate::log::KeyRing;
use crate::log::crypt::{KeyScope, Purpose, current_key, find_key};
use aidb_env::Env;
use std::path::Path;

const MAGIC: &[u8] = b"AIDBSEAL";
const HEADER_BYTES: usize = 36;

fn scope(key_id: u32, salt: [u8; 16]) -> KeyScope {
    KeyScope { purpose: Purpose::Other("aidb node file"), key_id, log_id: [0; 16], segment_no: 0, epoch: 0, salt }
}

/// Encrypts `contents` with the current key, or returns them unchanged if there is none.
pub fn seal(env: &Env, keys: Option<&KeyRing>, mut contents: Vec<u8>) -> Vec<u8> {
    let Some(keys) = keys else { return contents };
    let scope = scope(keys.current(), crate::log::random_bytes(env));
    let Some(key) = current_key(keys, &scope) else { return contents };
    let mut header = MAGIC.to_vec();
    put_u32(&mut header, scope.key_id);
    header.extend(key.check().iter().chain(&scope.salt));
    let tag = key.seal(0, &header, &mut contents);
    [&header[..], &contents, &tag].concat()
}

/// Decrypts `bytes`, which were read from `path`. Plaintext files are returned unchanged.
///
/// # Errors
/// Fails if the key is missing or the file is corrupt.
pub fn unseal(keys: Option<&KeyRing>, path: &Path, bytes: &[u8]) -> Result<Vec<u8>> {
    let Some(rest) = bytes.strip_prefix(MAGIC) else { return Ok(bytes.to_vec()) };
    let corrupt = || Error::corruption(path, 0, "decryption failed");
    let mut decoder = Decoder::new(rest);
    let mut read = || Some((decoder.u32()?, decoder.take(8)?.try_into().ok()?, decoder.take(16)?.try_into().ok()?));
    let (key_id, check, salt) = read().ok_or_else(corrupt)?;
    let key = find_key(keys, &scope(key_id, salt), &check, path)?.ok_or_else(corrupt)?;
    let (contents, tag) = decoder.rest().split_last_chunk().ok_or_else(corrupt)?;
    let mut contents = contents.to_vec();
    if key.open(0, &bytes[..HEADER_BYTES], &mut contents, tag) { Ok(contents) } else { Err(corrupt()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsealing_requires_the_key() {
        let keys = KeyRing::new(1, [(1, [7; 32])]).unwrap();
        let path = Path::new("USERS");
        let sealed = seal(&Env::current(), Some(&keys), b"user bookkeeper".to_vec());
        assert!(!sealed.windows(4).any(|window| window == b"book"));
        assert_eq!(unseal(Some(&keys), path, &sealed).unwrap(), b"user bookkeeper");
        assert!(unseal(None, path, &sealed).is_err());
        assert!((MAGIC.len()..sealed.len()).all(|len| unseal(Some(&keys), path, &sealed[..len]).is_err()));
        let retired = KeyRing::new(0, [(1, [7; 32])]).unwrap();
        assert_eq!(
            unseal(Some(&keys), path, &seal(&Env::current(), Some(&retired), b"clear".to_vec())).unwrap(),
            b"clear"
        );
    }
}
