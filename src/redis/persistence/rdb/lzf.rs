//! LZF string compression for RDB files. A back-reference copies up to 264 bytes from up to 8 KiB earlier.
//!
//! ```text
//! 000LLLLL                     L + 1 bytes follow as they are
//! LLLooooo oooooooo            copy L + 2 bytes (L = 1 to 6) from offset o + 1 before
//! 111ooooo LLLLLLLL oooooooo   copy L + 9 bytes from there
//! ```
//!
//! A copy may overlap with its own output. Malformed input gives `None`, and never allocates more memory than valid
//! input could.

/// Maximum length of a back-reference, which takes three bytes to encode.
const COPY_MAX: usize = 264;
const DISTANCE_MAX: usize = 1 << 13;
const LITERALS_MAX: usize = 32;
/// Bounds on the size of the match table, which otherwise has one entry per input byte.
const TABLE_BITS_MIN: u32 = 6;
const TABLE_BITS_MAX: u32 = 14;

/// Decompresses `input`. Returns `None` unless it is valid and yields exactly `len` bytes.
pub(super) fn expand(input: &[u8], len: usize) -> Option<Vec<u8>> {
    if len / COPY_MAX > input.len() / 3 {
        return None;
    }
    let mut out = Vec::with_capacity(len);
    expand_into(&mut out, input, 0, len)?;
    (out.len() == len).then_some(out)
}

/// Decompresses a string that arrives in parts, keeping only as much output as a back-reference can reach.
pub(super) struct Expander {
    /// The end of the last part, which may hold an incomplete instruction.
    unread: Vec<u8>,
    out: Vec<u8>,
}

impl Expander {
    pub(super) fn with_capacity(bytes: usize) -> Expander {
        Expander { unread: Vec::new(), out: Vec::with_capacity(bytes) }
    }

    /// Returns the output for the next part of the input, or `None` if it is malformed.
    pub(super) fn expand(&mut self, mut part: Vec<u8>, is_last: bool) -> Option<&[u8]> {
        part.splice(..0, self.unread.drain(..));
        self.out.drain(..self.out.len().saturating_sub(DISTANCE_MAX));

        let start = self.out.len();
        let unread = expand_into(&mut self.out, &part, if is_last { 0 } else { LITERALS_MAX }, usize::MAX)?;
        self.unread.extend_from_slice(unread);
        Some(&self.out[start..])
    }
}

/// Decompresses `rest` until at most `unread_max` bytes remain, and returns those. Fails if `out` outgrows `len`.
pub(super) fn expand_into<'i>(
    out: &mut Vec<u8>,
    mut rest: &'i [u8],
    unread_max: usize,
    len: usize,
) -> Option<&'i [u8]> {
    while rest.len() > unread_max
        && let Some((&control, tail)) = rest.split_first()
    {
        rest = tail;
        if control < 32 {
            let (literals, tail) = rest.split_at_checked(usize::from(control) + 1)?;
            out.extend_from_slice(literals);
            rest = tail;
        } else {
            let mut count = usize::from(control >> 5) + 2;
            if control >> 5 == 7 {
                let (&extra, tail) = rest.split_first()?;
                count += usize::from(extra);
                rest = tail;
            }

            let (&low, tail) = rest.split_first()?;
            rest = tail;
            let distance = (usize::from(control & 31) << 8 | usize::from(low)) + 1;
            let from = out.len().checked_sub(distance)?;

            // Copy byte by byte, since the copy may read its own output.
            for at in from..from + count {
                out.push(out[at]);
            }
        }

        if out.len() > len {
            return None;
        }
    }
    Some(rest)
}

/// Compresses `input`. Returns `None` if that would not make it shorter.
pub(super) fn compress(input: &[u8]) -> Option<Vec<u8>> {
    let bits = (usize::BITS - input.len().leading_zeros()).clamp(TABLE_BITS_MIN, TABLE_BITS_MAX);
    let mut table = vec![0u32; 1 << bits];
    let mut out = Vec::with_capacity(input.len() / 2);
    let mut at = 0;
    let mut literal_start = 0;
    while at + 3 <= input.len() {
        let head = u32::from(input[at]) << 16 | u32::from(input[at + 1]) << 8 | u32::from(input[at + 2]);
        let slot = (head.wrapping_mul(0x9e37_79b1) >> (32 - bits)) as usize;
        // Positions are stored plus 1, so that zero means none.
        let candidate = std::mem::replace(&mut table[slot], u32::try_from(at + 1).ok()?) as usize;
        let distance = (at + 1).wrapping_sub(candidate);
        if candidate == 0 || distance > DISTANCE_MAX || input[candidate - 1..candidate + 2] != input[at..at + 3] {
            at += 1;
            continue;
        }

        put_literals(&mut out, &input[literal_start..at]);
        let longest = COPY_MAX.min(input.len() - at);
        let count = (3..longest).find(|&extra| input[candidate - 1 + extra] != input[at + extra]).unwrap_or(longest);
        put_copy(&mut out, distance - 1, count - 2);
        at += count;
        literal_start = at;
        if out.len() >= input.len() {
            return None;
        }
    }
    put_literals(&mut out, &input[literal_start..]);
    (out.len() < input.len()).then_some(out)
}

/// Appends `bytes` without compressing them.
pub(super) fn put_literals(out: &mut Vec<u8>, bytes: &[u8]) {
    for run in bytes.chunks(LITERALS_MAX) {
        out.push(run.len() as u8 - 1);
        out.extend_from_slice(run);
    }
}

fn put_copy(out: &mut Vec<u8>, offset: usize, count: usize) {
    let high = (offset >> 8) as u8;
    if count < 7 {
        out.push((count as u8) << 5 | high);
    } else {
        out.extend_from_slice(&[7 << 5 | high, (count - 7) as u8]);
    }
    out.push(offset as u8);
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn known_bytes() {
        assert_eq!(expand(b"\x01ab\x20\x01", 5), Some(b"ababa".to_vec()));
        assert_eq!(expand(b"\x00a\xe0\xff\x00", 265), Some(vec![b'a'; 265]));
        for (input, len) in
            [(&b"\x05ab"[..], 6), (b"\x00a\x20\x01", 4), (b"\x00a\xe0", 10), (b"\x00a", 2), (b"\x00a", 1 << 40)]
        {
            assert_eq!(expand(input, len), None, "{input:?}");
        }
        assert_eq!(compress(b"abcdefgh"), None);
    }

    proptest! {
        #[test]
        fn compression_round_trips(input in prop::collection::vec(0u8..3, 0..3000), tail: Vec<u8>) {
            let input = [input, tail].concat();
            if let Some(compressed) = compress(&input) {
                prop_assert!(compressed.len() < input.len());
                prop_assert_eq!(expand(&compressed, input.len()), Some(input));
            }
        }

        #[test]
        fn arbitrary_input_does_not_panic(input: Vec<u8>, len in 0usize..5000) {
            if let Some(out) = expand(&input, len) {
                prop_assert_eq!(out.len(), len);
            }
        }
    }
}
