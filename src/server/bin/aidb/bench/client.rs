//! [`Client`]: runs one thread's operations against any [`Store`] and verifies every result.
//!
//! Each operation returns the number of key and value bytes that it wrote or read.

use super::data::{Batch, Key, Ledger, Values, number_of};
use super::meter::{Meter, Outcome};
use super::store::{Reader, Scan, Store};
use std::ops::Range;

/// State shared by a workload's threads.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub store: &'a dyn Store,
    pub key_bytes: u32,
    pub values: &'a Values,
    pub ledger: &'a Ledger,
    /// The generation that this workload writes, or 0 if it is read-only.
    pub generation: u8,
}

pub(super) struct Client<'a> {
    target: Target<'a>,
    reader: LazyReader<'a>,
    key: Key,
    value: Vec<u8>,
}

/// A reader that is opened on first use. In some engines a reader holds a snapshot, which would slow down a write-only
/// thread.
struct LazyReader<'a>(&'a dyn Store, Option<Box<dyn Reader + 'a>>);

impl LazyReader<'_> {
    fn open(&mut self) -> Result<&mut dyn Reader, String> {
        let reader = self.1.take().map_or_else(|| self.0.reader(), Ok)?;
        Ok(&mut **self.1.insert(reader))
    }
}

impl<'a> Target<'a> {
    pub(super) fn client(self) -> Client<'a> {
        Client { target: self, reader: LazyReader(self.store, None), key: Key::new(self.key_bytes), value: Vec::new() }
    }

    /// Runs and times `operation` for each key in `numbers`.
    pub(super) fn each(
        self,
        mut meter: Meter<'_>,
        numbers: impl Iterator<Item = u64>,
        mut operation: impl FnMut(&mut Client<'a>, u64) -> Result<u64, String>,
    ) -> Result<Outcome, String> {
        let mut client = self.client();
        for number in numbers {
            if !meter.tick(1, operation(&mut client, number)?) {
                break;
            }
        }
        Ok(meter.finish())
    }

    /// Writes the keys in `numbers` in batches of `size`, and times the writes.
    pub(super) fn batches(
        self,
        mut meter: Meter<'_>,
        mut numbers: impl Iterator<Item = u64>,
        size: u32,
    ) -> Result<Outcome, String> {
        let mut key = Key::new(self.key_bytes);
        let mut value = Vec::new();
        let mut batch = Batch::default();
        while let Some(first) = numbers.next() {
            let batch_numbers: Vec<u64> =
                std::iter::once(first).chain(numbers.by_ref().take(size as usize - 1)).collect();
            batch.clear();
            for number in &batch_numbers {
                self.values.write(*number, self.generation, &mut value);
                batch.push(key.set(*number), &value);
            }

            self.store.write(&batch)?;
            for number in &batch_numbers {
                self.ledger.set(*number, self.generation);
            }

            if !meter.tick(batch_numbers.len() as u64, batch_numbers.len() as u64 * self.entry_bytes()) {
                break;
            }
        }
        Ok(meter.finish())
    }

    /// Times a scan of up to `entries_max` entries, starting at the first or last key.
    pub(super) fn scan(self, mut meter: Meter<'_>, scan: Scan<'_>, entries_max: u64) -> Result<Outcome, String> {
        let first =
            if let Scan::Back = scan { self.ledger.before(self.ledger.keys()) } else { self.ledger.at_or_after(0) };
        self.verify_scan(&mut *self.store.reader()?, (scan, first), entries_max, || meter.tick(1, self.entry_bytes()))?;
        Ok(meter.finish())
    }

    /// Verifies up to `entries_max` entries from a scan that must start at key `expected`, stopping early if
    /// `should_continue` returns false. Returns the number of entries seen.
    fn verify_scan(
        &self,
        reader: &mut dyn Reader,
        (scan, mut expected): (Scan<'_>, Option<u64>),
        entries_max: u64,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<u64, String> {
        let mut seen = 0;
        let mut wants_more = entries_max > 0;
        let mut result = Ok(());
        reader.scan(scan, &mut |key, value| {
            let found = number_of(key, self.key_bytes)
                .ok_or_else(|| "wrong answer: found a key that was never written".to_string());
            result = found.and_then(|found| {
                check_position(Some(found), expected)?;
                expected =
                    if let Scan::Back = scan { self.ledger.before(found) } else { self.ledger.at_or_after(found + 1) };
                self.check(found, self.ledger.get(found), Some(value))
            });
            seen += 1;
            wants_more = wants_more && result.is_ok() && should_continue() && seen < entries_max;
            wants_more
        })?;
        if wants_more { check_position(None, expected) } else { result }.map(|()| seen)
    }

    pub(super) fn entry_bytes(&self) -> u64 {
        u64::from(self.key_bytes) + self.values.value_bytes as u64
    }

    /// Checks the value read for `number`, whose generation was `before` when the read began.
    pub(super) fn check(&self, number: u64, before: u8, value: Option<&[u8]>) -> Result<(), String> {
        let found = match value {
            None => 0,
            Some(value) => self.values.generation_of(number, value).ok_or_else(|| {
                format!("wrong answer: key {number} has an unexpected value of {} bytes", value.len())
            })?,
        };

        // With a concurrent writer, either the old or the new generation is valid. Read-only workloads have
        // `self.generation == 0`.
        if found == before || found != 0 && found == self.generation {
            return Ok(());
        }

        Err(match (found, before) {
            (0, _) => format!("wrong answer: key {number} was written but is missing"),
            (_, 0) => format!("wrong answer: key {number} was deleted or never written, but exists"),
            _ => format!("wrong answer: key {number} has a value from generation {found} instead of {before}"),
        })
    }
}

impl Client<'_> {
    pub(super) fn put(&mut self, number: u64) -> Result<u64, String> {
        let Target { store, values, ledger, generation, .. } = self.target;
        values.write(number, generation, &mut self.value);
        store.put(self.key.set(number), &self.value)?;
        ledger.set(number, generation);
        Ok(self.target.entry_bytes())
    }

    pub(super) fn delete(&mut self, number: u64) -> Result<u64, String> {
        self.target.store.delete(self.key.set(number))?;
        self.target.ledger.set(number, 0);
        Ok(self.target.key_bytes.into())
    }

    pub(super) fn get(&mut self, number: u64) -> Result<u64, String> {
        let target = &self.target;
        let before = self.target.ledger.get(number);
        let mut result = Ok(());
        match self
            .reader
            .open()?
            .get(self.key.set(number), &mut |value| result = target.check(number, before, Some(value)))?
        {
            Some(()) => result.map(|()| target.entry_bytes()),
            None => target.check(number, before, None).map(|()| 0),
        }
    }

    /// Looks up a nonexistent key that sorts directly after key `number`.
    pub(super) fn get_missing(&mut self, number: u64) -> Result<u64, String> {
        match self.reader.open()?.get(self.key.set_missing(number), &mut |_| {})? {
            Some(()) => Err(format!("wrong answer: key {number} with a dot was never written, but exists")),
            None => Ok(0),
        }
    }

    /// Seeks to key `number` and reads up to `entries` entries.
    pub(super) fn seek(&mut self, number: u64, entries: u64) -> Result<u64, String> {
        let start = (Scan::From(self.key.set(number)), self.target.ledger.at_or_after(number));
        Ok(self.target.verify_scan(self.reader.open()?, start, entries, || true)? * self.target.entry_bytes())
    }
}

/// Checks that a cursor is at the expected key. `None` means that the cursor is exhausted.
fn check_position(found: Option<u64>, expected: Option<u64>) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    let name = |number: Option<u64>| number.map_or("the end".to_string(), |number| format!("key {number}"));
    Err(format!("wrong answer: the cursor is at {} and should be at {}", name(found), name(expected)))
}

/// Splits `operations` into one contiguous range per thread.
pub(super) fn shares(operations: u64, threads: u32) -> impl Iterator<Item = Range<u64>> {
    let range_start = move |thread: u32| (u128::from(operations) * u128::from(thread) / u128::from(threads)) as u64;
    (0..threads).map(move |thread| range_start(thread)..range_start(thread + 1))
}
