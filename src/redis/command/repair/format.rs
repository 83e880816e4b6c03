//! Format of the repair journal: any number of losses, followed by their `hash64`. Integers are little-endian.
//!
//! | size | field of a loss |
//! |---|---|
//! | 13 + 13 | first and last key prefix |
//! | 8 + 8 | first and last sequence number |
//!
//! The file is replaced atomically. It holds no user keys, so it needs no encryption.

use super::losses::{Loss, Prefix};
use aidb_engine::base::coding::{Decoder, put_u64};
use aidb_engine::base::hash::hash64;
use aidb_engine::base::key::SeqNum;

/// Returns the contents of the file.
pub fn encode(losses: &[Loss]) -> Vec<u8> {
    let mut out = Vec::new();
    for loss in losses {
        out.extend_from_slice(&loss.first);
        out.extend_from_slice(&loss.last);
        put_u64(&mut out, loss.oldest.0);
        put_u64(&mut out, loss.newest.0);
    }
    let checksum = hash64(&out, 0);
    put_u64(&mut out, checksum);
    out
}

/// Returns `None` if the journal is corrupt.
pub fn decode(bytes: &[u8]) -> Option<Vec<Loss>> {
    let (body, checksum) = bytes.split_last_chunk::<8>()?;
    if hash64(body, 0) != Decoder::new(checksum).u64()? {
        return None;
    }

    let mut decoder = Decoder::new(body);
    let mut losses = Vec::new();
    while !decoder.is_empty() {
        let first = decoder.take(size_of::<Prefix>())?.try_into().ok()?;
        let last = decoder.take(size_of::<Prefix>())?.try_into().ok()?;
        losses.push(Loss { first, last, oldest: SeqNum(decoder.u64()?), newest: SeqNum(decoder.u64()?) });
    }
    Some(losses)
}
