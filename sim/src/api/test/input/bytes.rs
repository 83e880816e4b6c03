//! [`InputType`]: generates the bytes behind an `Arbitrary` value, and finds the list elements in them.
//!
//! `Arbitrary` puts a flag before each element of a list and stops at the first even one, so random bytes make lists of
//! one element on average. It reveals no structure, but it does reveal how much it reads. The *slack* of a prefix is
//! the number of zeros that complete the value. An element begins at a flag that adds slack, and ends where the slack
//! is back at its previous level.
//!
//! `Arbitrary` takes the length of a string or slice from the end of its data, where removing an element would pair
//! the others with the wrong lengths. The first byte of an input is therefore the length limit for all of them, and is
//! repeated at the end. A string still ends early at a byte that is not valid UTF-8.
//!
//! A type that encodes its lists differently still works, but it shrinks byte by byte.

use crate::base::chooser::{Salted, roll};
use arbitrary::{Arbitrary, Unstructured};
use std::fmt::Debug;
use std::ops::Range;

/// The number of zeros that follow an input, and the size of the lengths after them.
const PADDING_BYTES: usize = 1024;
const GENERATED_BYTES_MAX: usize = 2048;
/// A type that takes this many zeros reads for as long as there is data.
const PROBE_BYTES: usize = 1 << 20;
/// One seed in this many gets the smallest input, whose lists are empty.
const SMALLEST_ONE_IN: u64 = 64;
/// How many inputs a type may reject before the test gives up.
const ATTEMPTS_MAX: u64 = 1000;

type Decode = fn(&mut Unstructured<'_>) -> Option<Box<dyn Debug>>;

/// The type of a test's input.
#[derive(Clone, Copy)]
pub(in crate::api::test) struct InputType {
    decode: Decode,
    /// Whether the type reads for as long as there is data, in which case it gets no padding.
    reads_everything: bool,
}

impl InputType {
    pub(super) fn of<I: for<'a> Arbitrary<'a> + Debug + 'static>() -> InputType {
        InputType::new(|data| Some(Box::new(I::arbitrary(data).ok()?)))
    }

    fn new(decode: Decode) -> InputType {
        let zeros = vec![0; PROBE_BYTES];
        let mut data = Unstructured::new(&zeros);
        decode(&mut data);
        let smallest = PROBE_BYTES - data.len();
        assert!(
            smallest < PADDING_BYTES || data.is_empty(),
            "the smallest value of this input type takes {smallest} bytes, so its lists could not be generated. Keep it \
             below {PADDING_BYTES} bytes: generate a number instead of a large array, and derive the data from that."
        );
        InputType { decode, reads_everything: data.is_empty() }
    }

    /// Returns the data from which `Arbitrary` builds the input.
    pub(super) fn pad(self, bytes: &[u8]) -> Vec<u8> {
        let (&length, content) = bytes.split_first().unwrap_or((&0, &[]));
        if self.reads_everything {
            return content.to_vec();
        }
        [content, &[0; PADDING_BYTES], &[0, length].repeat(PADDING_BYTES / 2)].concat()
    }

    /// Returns the input's `Debug` text, or `None` if the type rejects the bytes.
    pub(in crate::api::test) fn describe(self, bytes: &[u8]) -> Option<String> {
        (self.decode)(&mut Unstructured::new(&self.pad(bytes))).map(|value| format!("{value:?}"))
    }

    /// Returns exactly the bytes that the input is built from, or `None` if the type rejects them.
    pub(in crate::api::test) fn trim(self, bytes: &[u8]) -> Option<Vec<u8>> {
        let mut trimmed = bytes.to_vec();
        trimmed.resize(self.used(bytes), 0);
        (self.decode)(&mut Unstructured::new(&self.pad(&trimmed))).map(|_| trimmed)
    }

    /// Returns how many bytes the value takes, including the first and any zeros that complete it.
    fn used(self, bytes: &[u8]) -> usize {
        let buffer = self.pad(bytes);
        let mut data = Unstructured::new(&buffer);
        (self.decode)(&mut data);
        let rest = data.take_rest();
        1 + if rest.is_empty() { buffer.len() } else { rest.as_ptr().addr() - buffer.as_ptr().addr() }
    }

    fn slack(self, prefix: &[u8]) -> usize {
        self.used(prefix).saturating_sub(prefix.len())
    }

    /// Returns whether the byte after `prefix` is the flag of a list, which unlike that of an `Option` comes again.
    fn is_at_list(self, prefix: &[u8]) -> bool {
        let empty = self.used(prefix);
        let mut bytes = [prefix, &[1]].concat();
        let element_bytes = self.used(&bytes).saturating_sub(empty);
        bytes.resize(prefix.len() + element_bytes, 0);
        bytes.push(1);
        element_bytes > 0 && self.used(&bytes) == empty + 2 * element_bytes
    }

    /// Returns the input of a seed.
    ///
    /// # Panics
    /// Panics if the type rejects every attempt.
    pub(in crate::api::test) fn generate(self, seed: u64) -> Vec<u8> {
        let attempt = |attempt| self.trim(&self.attempt(&mut Salted::new(roll(seed, "input", attempt))));
        let smallest = if seed % SMALLEST_ONE_IN == SMALLEST_ONE_IN - 1 { self.trim(&[0]) } else { None };
        let bytes = smallest.or_else(|| (0..ATTEMPTS_MAX).find_map(attempt));
        bytes.unwrap_or_else(|| panic!("`Arbitrary` rejected {ATTEMPTS_MAX} inputs in a row for seed {seed}"))
    }

    fn attempt(self, random: &mut Salted) -> Vec<u8> {
        let alphabet = alphabet(random);
        let mut bytes = vec![random.pick(&[1, 2, 3, 8, 20])];
        if self.reads_everything {
            let length = 8 * list_length(random);
            bytes.extend((0..length).map(|_| random.pick(&alphabet)));
        }

        while self.slack(&bytes) > 0 && bytes.len() < GENERATED_BYTES_MAX {
            if self.is_at_list(&bytes) {
                self.append_list(&mut bytes, &alphabet, random);
            } else {
                bytes.push(random.pick(&alphabet));
            }
        }
        bytes
    }

    /// Appends a list of a chosen length. The lengths of the lists inside its elements are left to chance.
    fn append_list(self, bytes: &mut Vec<u8>, alphabet: &[u8], random: &mut Salted) {
        // An alphabet of odd values would never end an inner list, so a long element continues without it.
        const ALPHABET_BYTES_MAX: usize = 64;
        let level = self.slack(bytes);
        for _ in 0..list_length(random) {
            let start = bytes.len();
            bytes.push(1);
            while self.slack(bytes) > level && bytes.len() < GENERATED_BYTES_MAX {
                let is_long = bytes.len() - start >= ALPHABET_BYTES_MAX;
                bytes.push(if is_long { random.bits() as u8 } else { random.pick(alphabet) });
            }

            // The byte that cuts a string short is not part of it, and may have become the next flag.
            if self.slack(bytes) < level {
                bytes.pop();
                bytes.push(0x81);
                bytes.resize(bytes.len() + self.slack(bytes).saturating_sub(level), 0);
            }
        }
        bytes.push(0);
    }

    /// Returns the elements of all lists in the order of their flags, so that each precedes those inside it.
    pub(super) fn elements(self, bytes: &[u8]) -> Vec<Range<usize>> {
        let slack: Vec<usize> = (0..=bytes.len()).map(|end| self.slack(&bytes[..end])).collect();
        let element = |start: usize| {
            let end = (start + 1..=bytes.len()).find(|end| slack[*end] <= slack[start])?;
            (bytes[start] % 2 == 1 && slack[start + 1] >= slack[start]).then_some(start..end)
        };
        (1..bytes.len()).filter_map(element).collect()
    }
}

fn list_length(random: &mut Salted) -> u64 {
    let length_max = random.pick(&[4, 8, 16, 32]);
    1 + random.below(length_max)
}

/// Returns the byte values of one input. With few of them, operations meet on the same keys, and some variants of an
/// enum are left out, which lets the others reach deeper states.
fn alphabet(random: &mut Salted) -> Vec<u8> {
    let size = random.pick(&[3, 5, 8, 16, 256]);
    let value = |_| match random.below(8) {
        0 => random.below(4) as u8,
        1 => random.pick(&[0, 0x7f, 0x80, 0xff]),
        _ => random.bits() as u8,
    };
    (0..size).map(value).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[derive(Debug, PartialEq, Arbitrary)]
    enum Op {
        Put(String, Vec<u8>),
        Add(u8, Option<u16>),
        Flush,
    }

    #[derive(Debug, Arbitrary)]
    struct Workload {
        _limit: Option<u8>,
        first: Vec<Op>,
        second: Vec<u16>,
    }

    fn decode<I: for<'a> Arbitrary<'a> + Debug + 'static>(bytes: &[u8]) -> I {
        I::arbitrary(&mut Unstructured::new(&InputType::of::<I>().pad(bytes))).unwrap()
    }

    fn generated<I: for<'a> Arbitrary<'a> + Debug + 'static>() -> Vec<I> {
        (0..60).map(|seed| decode(&InputType::of::<I>().generate(seed))).collect()
    }

    #[test]
    fn every_list_of_a_struct_gets_long_and_varied() {
        let workloads = generated::<Workload>();
        let first: Vec<&Op> = workloads.iter().flat_map(|workload| &workload.first).collect();
        let second: usize = workloads.iter().map(|workload| workload.second.len()).sum();
        assert!(first.len() > 5 * workloads.len() && second > 5 * workloads.len(), "{} and {second}", first.len());

        let key_length = |op: &&Op| if let Op::Put(key, _) = op { Some(key.len()) } else { None };
        assert!(first.iter().filter_map(key_length).collect::<BTreeSet<_>>().len() > 3);
        assert!(first.contains(&&Op::Flush) && first.iter().any(|op| matches!(op, Op::Add(_, Some(_)))));
    }

    #[test]
    fn removing_an_element_leaves_the_others_unchanged() {
        type Ops = Vec<(u8, Option<u32>, bool)>;
        let input = InputType::of::<Ops>();
        for seed in 0..20 {
            let bytes = input.generate(seed);
            let mut elements = input.elements(&bytes);
            elements.dedup_by(|inner, outer| inner.start < outer.end);
            assert_eq!(elements.len(), decode::<Ops>(&bytes).len());

            let middle = elements.len() / 2;
            let mut expected = decode::<Ops>(&bytes);
            expected.remove(middle);
            let Range { start, end } = elements[middle];
            assert_eq!(decode::<Ops>(&[&bytes[..start], &bytes[end..]].concat()), expected);
        }
    }

    #[test]
    fn a_list_after_an_array_is_generated_too() {
        let inputs = (0..5).map(|seed| InputType::of::<Vec<([u8; 70], Vec<u8>)>>().generate(seed));
        assert!(inputs.flat_map(|bytes| decode::<Vec<([u8; 70], Vec<u8>)>>(&bytes)).any(|(_, list)| !list.is_empty()));
    }

    #[test]
    #[should_panic = "takes 1025 bytes"]
    fn a_type_that_is_too_large_is_rejected() {
        InputType::of::<([u8; 1024], Vec<u8>)>();
    }

    #[test]
    fn some_seeds_get_an_empty_list() {
        let input = InputType::of::<Vec<u8>>();
        assert_eq!((0..100).filter(|seed| decode::<Vec<u8>>(&input.generate(*seed)).is_empty()).count(), 1);
    }

    #[test]
    fn a_type_that_reads_everything_sees_no_padding() {
        #[derive(Debug)]
        struct Greedy(usize);

        impl Arbitrary<'_> for Greedy {
            fn arbitrary(data: &mut Unstructured<'_>) -> arbitrary::Result<Greedy> {
                Ok(Greedy(data.bytes(data.len())?.len()))
            }
        }

        assert_eq!(decode::<Greedy>(&[9, 1, 2]).0, 2);
        assert!(generated::<Greedy>().iter().all(|Greedy(length)| (8..=256).contains(length)));
    }
}
