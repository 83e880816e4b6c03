//! Searches a packed set of integers without decoding its items.
//!
//! An integer has at most 20 characters, so its length byte is never a digit or a sign. Wherever the bytes of an encoded
//! item occur, they are therefore that item, and a vectorized substring search finds it.

const INTEGER_BYTES_MAX: usize = 20;
/// The number of offsets that are tested at once.
const BLOCK: usize = 32;

/// Returns the offset of `member` in `items`, which must all be integers.
pub(super) fn find_integer(items: &[u8], member: &[u8]) -> Option<usize> {
    let len = member.len();
    if !(1..=INTEGER_BYTES_MAX).contains(&len) || items.len() <= len {
        return None;
    }
    let is_match = |at: &usize| {
        usize::from(items[*at]) == len && items[at + len] == member[len - 1] && items[at + 1..][..len] == *member
    };

    // Skip the blocks in which no offset matches at four characters. The last ones usually vary the most.
    let probes = [len - 1, len.saturating_sub(2), len.saturating_sub(3), len / 3];
    let wanted = probes.map(|probe| member[probe]);
    let [first, second, third, fourth] = probes.map(|probe| items[1 + probe..].as_chunks::<BLOCK>().0);
    let lengths = items.as_chunks::<BLOCK>().0;

    let mut start = 0;
    for ((((lengths, first), second), third), fourth) in lengths.iter().zip(first).zip(second).zip(third).zip(fourth) {
        let mut has_candidate = false;
        for at in 0..BLOCK {
            has_candidate |= (lengths[at] == len as u8)
                & (first[at] == wanted[0])
                & (second[at] == wanted[1])
                & (third[at] == wanted[2])
                & (fourth[at] == wanted[3]);
        }
        if has_candidate && let Some(at) = (start..start + BLOCK).find(is_match) {
            return Some(at);
        }
        start += BLOCK;
    }
    (start..items.len() - len).find(is_match)
}

#[cfg(test)]
mod tests {
    use super::super::{put, search};
    use super::*;
    use aidb_engine::base::hash::scatter;

    #[test]
    fn substring_search_matches_a_scan_of_the_items() {
        let numbers: Vec<_> = (0..64).map(|shift| (scatter(shift) as i64 >> (shift * 7 % 64)).to_string()).collect();
        let mut items = Vec::new();
        for added in &numbers {
            for number in numbers.iter().map(String::as_bytes) {
                for member in [number, &number[1..]] {
                    assert_eq!(find_integer(&items, member), search(&items, 0, Some(member)).unwrap().ok());
                }
            }
            put(&mut items, added.as_bytes());
        }

        // A digit must not be mistaken for the length of a long member.
        assert_eq!(find_integer(&items, &items[3..][..items[2].into()]), None);
    }
}
