//! [`MergeOperator`]: computes a key's value from operands that were written without reading it first.
//!
//! A merge only writes its operand. The value is computed on read (`iterator`), and during flushes and compactions when
//! that cannot change any read result (`compaction`). The operator's name is durably recorded in the MANIFEST before a
//! keyspace's first operand, because a different operator could not interpret the operands.
//!
//! - The result of a read does not depend on earlier partial merges. The operator must guarantee this: see
//!   [`MergeOperator`].
//! - Operators run on reader and background threads with no lock held, and cannot write to the engine from a background
//!   thread. A panic is caught and treated as a failed merge. The operator must keep its own state consistent after
//!   one.
//! - Operands that cannot be merged are kept, and reads of their key fail.
//!
//! Predefined operators: [`AddI64`], [`Append`], [`Max`], [`Min`].

use crate::base::coding::{get_u64, put_u64};
use crate::base::key::Tag;
use crate::base::limits::VALUE_BYTES_MAX;
use crate::base::logging;
use crate::base::{Error, Result};
use crate::lsm::reads::value::Value;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

/// The limit for a combined operand, which may be stored together with a commit time.
const OPERAND_BYTES_MAX: usize = VALUE_BYTES_MAX - size_of::<u64>();

/// Maximum length of an operator's name in bytes.
pub const OPERATOR_NAME_BYTES_MAX: usize = 255;

/// Computes a value from a base and operands.
///
/// The result must depend only on the arguments, regardless of how operands are grouped. If
/// [`partial`](MergeOperator::partial) combines two adjacent operands, [`full`](MergeOperator::full) must return the
/// same value when given the combined operand instead. Applying operands in several steps must be equivalent to
/// applying them all at once.
///
/// ```
/// # use aidb_engine as aidb;
/// struct Largest;
///
/// impl aidb::MergeOperator for Largest {
///     fn name(&self) -> &str {
///         "example.largest"
///     }
///     fn full(&self, _key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
///         operands.iter().copied().chain(base).max().map(<[u8]>::to_vec)
///     }
/// }
///
/// # let dir = tempfile::tempdir()?;
/// let merge_operator = Some(std::sync::Arc::new(Largest) as std::sync::Arc<dyn aidb::MergeOperator>);
/// let db = aidb::DB::open(dir.path(), aidb::Options { merge_operator, ..aidb::Options::default() })?;
/// db.merge("peak", "17")?;
/// db.merge("peak", "12")?;
/// assert_eq!(db.get("peak")?.unwrap(), b"17");
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub trait MergeOperator: Send + Sync + 'static {
    /// Returns the operator's name (1 to 255 bytes), which is stored with the data. Change it whenever the operator's
    /// behavior changes.
    fn name(&self) -> &str;

    /// Applies `operands` (at least one, oldest first) to `base`, the key's previous value if it had one.
    ///
    /// `None` means that they cannot be merged: reads of the key then fail, and the operands are kept.
    fn full(&self, key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>>;

    /// Combines two adjacent operands into one. The default returns `None`, which keeps them separate.
    fn partial(&self, _key: &[u8], _older: &[u8], _newer: &[u8]) -> Option<Vec<u8>> {
        None
    }
}

impl fmt::Debug for dyn MergeOperator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Operators with the same name are equal.
impl PartialEq for dyn MergeOperator {
    fn eq(&self, other: &dyn MergeOperator) -> bool {
        self.name() == other.name()
    }
}

impl Eq for dyn MergeOperator {}

/// Calls application code, treating a panic as `None`.
pub(in crate::lsm) fn catch_callback_panic<T>(callback_name: &str, call: impl FnOnce() -> Option<T>) -> Option<T> {
    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|_| {
        logging::warn!(operator = callback_name, "a user-supplied callback panicked");
        None
    })
}

/// A keyspace's merge operator.
#[derive(Clone, Default)]
pub(in crate::lsm) struct Merger {
    /// The operator, or `None` if the options do not provide it.
    pub(in crate::lsm) operator: Option<Arc<dyn MergeOperator>>,
    /// The operator's name, or `None` if no merge has ever been written to the keyspace.
    pub(in crate::lsm) name: Option<Arc<str>>,
}

impl Merger {
    /// Applies `operands`, oldest first, to `base`. Returns `None` if the merge fails.
    pub(in crate::lsm) fn try_full(&self, key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
        assert!(!operands.is_empty(), "nothing to merge");
        let operator = self.operator.as_deref()?;
        let merged = catch_callback_panic(operator.name(), || operator.full(key, base, operands));
        merged.filter(|merged| merged.len() <= VALUE_BYTES_MAX)
    }

    /// Combines two adjacent operands, or returns `None` if they cannot be combined.
    pub(in crate::lsm) fn partial(&self, key: &[u8], older: &[u8], newer: &[u8]) -> Option<Vec<u8>> {
        let operator = self.operator.as_deref()?;
        let merged = catch_callback_panic(operator.name(), || operator.partial(key, older, newer));
        merged.filter(|merged| merged.len() <= OPERAND_BYTES_MAX)
    }

    /// Combines adjacent `operands`, given oldest first, wherever the operator allows. Each result takes the tag from
    /// its newest input.
    ///
    /// Operands of similar length are combined first, so that even if results grow, each byte is copied at most log2(n)
    /// times for n operands.
    pub(in crate::lsm) fn join(&self, key: &[u8], operands: impl Iterator<Item = (Tag, Value)>) -> Vec<(Tag, Value)> {
        // The flag is false once a part has failed to combine with its predecessor.
        let mut parts: Vec<(Tag, Value, bool)> = Vec::new();
        let join_last = |parts: &mut Vec<(Tag, Value, bool)>| {
            let (tag, newer, _) = parts.pop().expect("there are at least two parts");
            let last = parts.last_mut().expect("there are at least two parts");
            match self.partial(key, &last.1, &newer) {
                Some(combined) => {
                    last.0 = tag;
                    last.1 = combined.into();
                }
                None => parts.push((tag, newer, false)),
            }
        };

        for (tag, operand) in operands {
            parts.push((tag, operand, true));
            while let [.., (_, older, _), (_, newer, true)] = &parts[..]
                && older.len() <= 2 * newer.len()
            {
                join_last(&mut parts);
            }
        }

        let mut joined = Vec::new();
        while let Some((.., can_join)) = parts.last() {
            if *can_join && parts.len() > 1 {
                join_last(&mut parts);
            } else {
                joined.extend(parts.pop().map(|(tag, part, _)| (tag, part)));
            }
        }
        joined.reverse();
        joined
    }

    /// Like [`try_full`](Self::try_full), but returns an error for the reader if the merge fails.
    ///
    /// # Errors
    /// There is no operator, it cannot merge them, or the value would exceed 1 GiB.
    pub(in crate::lsm) fn full(&self, key: &[u8], base: Option<&[u8]>, operands: &[Value]) -> Result<Value> {
        let operands: Vec<&[u8]> = operands.iter().map(|operand| &operand[..]).collect();
        match self.try_full(key, base, &operands) {
            Some(merged) => Ok(merged.into()),
            None => Err(self.merge_error(key, operands.len())),
        }
    }

    #[cold]
    fn merge_error(&self, key: &[u8], count: usize) -> Error {
        let key = key[..key.len().min(40)].escape_ascii();
        let name = self.name.as_deref().unwrap_or_default();
        match &self.operator {
            None => Error::invalid_argument(format_args!(
                "the value of key \"{key}\" has to be merged by operator {name:?}, which was not given: set \
                 Options::merge_operator or KeyspaceOptions::merge_operator"
            )),
            Some(_) => Error::invalid_argument(format_args!(
                "merge operator {name:?} cannot merge the {count} operands of key \"{key}\" to a value of at most \
                 {VALUE_BYTES_MAX} bytes: put or delete the key, or correct the operator"
            )),
        }
    }
}

/// Adds numbers: values and operands are `i64`, 8 bytes little-endian; a missing value counts as 0.
///
/// Overflow is checked on the final sum only. If that does not fit in an `i64`, reads fail until further operands bring
/// it back into range. A value or operand that is not 8 bytes long also makes the key unreadable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddI64;

fn number(bytes: &[u8]) -> Option<i128> {
    if bytes.len() != size_of::<i64>() {
        return None;
    }
    get_u64(bytes, 0).map(|number| (number as i64).into())
}

fn sum<'a>(mut numbers: impl Iterator<Item = &'a [u8]>) -> Option<Vec<u8>> {
    let sum = numbers.try_fold(0i128, |sum, bytes| Some(sum + number(bytes)?))?;
    let mut bytes = Vec::with_capacity(size_of::<i64>());
    put_u64(&mut bytes, i64::try_from(sum).ok()? as u64);
    Some(bytes)
}

impl MergeOperator for AddI64 {
    fn name(&self) -> &str {
        "aidb.add_i64"
    }

    fn full(&self, _key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
        sum(base.into_iter().chain(operands.iter().copied()))
    }

    fn partial(&self, _key: &[u8], older: &[u8], newer: &[u8]) -> Option<Vec<u8>> {
        sum([older, newer].into_iter())
    }
}

/// Appends operands to the value, with a separator between them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    separator: Vec<u8>,
    name: String,
}

impl Append {
    /// Creates the operator. The separator becomes part of its name.
    ///
    /// # Panics
    /// If `separator` is longer than 32 bytes.
    pub fn new(separator: impl AsRef<[u8]>) -> Append {
        let separator = separator.as_ref().to_vec();
        assert!(separator.len() <= 32, "separator too long: {} bytes", separator.len());
        let name = format!("aidb.append \"{}\"", separator.escape_ascii());
        Append { separator, name }
    }
}

impl MergeOperator for Append {
    fn name(&self) -> &str {
        &self.name
    }

    fn full(&self, _key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
        let parts = || base.into_iter().chain(operands.iter().copied());
        let bytes = parts().map(|part| part.len() + self.separator.len()).sum::<usize>();
        if bytes - self.separator.len() > VALUE_BYTES_MAX {
            return None;
        }

        let mut all = Vec::with_capacity(bytes);
        for (at, part) in parts().enumerate() {
            if at > 0 {
                all.extend_from_slice(&self.separator);
            }
            all.extend_from_slice(part);
        }
        Some(all)
    }

    fn partial(&self, key: &[u8], older: &[u8], newer: &[u8]) -> Option<Vec<u8>> {
        self.full(key, Some(older), &[newer])
    }
}

/// Keeps the bytewise largest value. Use big-endian encoding for numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Max;

impl MergeOperator for Max {
    fn name(&self) -> &str {
        "aidb.max"
    }

    fn full(&self, _key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
        base.into_iter().chain(operands.iter().copied()).max().map(<[u8]>::to_vec)
    }

    fn partial(&self, _key: &[u8], older: &[u8], newer: &[u8]) -> Option<Vec<u8>> {
        Some(older.max(newer).to_vec())
    }
}

/// Keeps the bytewise smallest value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Min;

impl MergeOperator for Min {
    fn name(&self) -> &str {
        "aidb.min"
    }

    fn full(&self, _key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
        base.into_iter().chain(operands.iter().copied()).min().map(<[u8]>::to_vec)
    }

    fn partial(&self, _key: &[u8], older: &[u8], newer: &[u8]) -> Option<Vec<u8>> {
        Some(older.min(newer).to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::{SeqNum, ValueKind};
    use proptest::prelude::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    fn operators() -> Vec<Arc<dyn MergeOperator>> {
        vec![Arc::new(AddI64), Arc::new(Append::new(", ")), Arc::new(Append::new("")), Arc::new(Max), Arc::new(Min)]
    }

    proptest! {
        #[test]
        fn grouping_does_not_matter(
            base in prop::option::of(any::<i64>()),
            operands in prop::collection::vec(any::<i64>(), 1..6),
            cut in 0usize..6,
        ) {
            let bytes = |number: &i64| number.to_le_bytes().to_vec();
            let base = base.as_ref().map(bytes);
            let operands = operands.iter().map(bytes).collect::<Vec<_>>();
            let slices: Vec<&[u8]> = operands.iter().map(|operand| &operand[..]).collect();
            let cut = cut.min(slices.len());
            for operator in operators() {
                let all = operator.full(b"k", base.as_deref(), &slices);
                let (first, last) = slices.split_at(cut);
                if !first.is_empty() && !last.is_empty() {
                    // Skip cases where the intermediate sum overflows.
                    if let Some(intermediate) = operator.full(b"k", base.as_deref(), first) {
                        prop_assert_eq!(&operator.full(b"k", Some(&intermediate), last), &all);
                    }
                }
                if let [first, second, rest @ ..] = &slices[..]
                    && let Some(combined) = operator.partial(b"k", first, second)
                {
                    let grouped: Vec<&[u8]> = [&combined[..]].into_iter().chain(rest.iter().copied()).collect();
                    prop_assert_eq!(&operator.full(b"k", base.as_deref(), &grouped), &all);
                }
            }
        }
    }

    #[test]
    fn sums_are_checked_and_appends_are_separated() {
        let max = i64::MAX.to_le_bytes();
        let one = 1i64.to_le_bytes();
        let minus_one = (-1i64).to_le_bytes();
        assert_eq!(AddI64.full(b"k", Some(&max), &[&one]), None);
        assert_eq!(AddI64.full(b"k", Some(&max), &[&one, &minus_one]), Some(max.to_vec()));
        assert_eq!(AddI64.full(b"k", None, &[b"1"]), None);
        let append = Append::new(",");
        assert_eq!(append.full(b"k", None, &[b"a", b"b"]), Some(b"a,b".to_vec()));
        assert_eq!(append.full(b"k", Some(b""), &[b"a"]), Some(b",a".to_vec()));
        assert_eq!(append.name(), "aidb.append \",\"");
    }

    #[test]
    fn a_panicking_operator_fails_the_merge() {
        struct Panics;
        impl MergeOperator for Panics {
            fn name(&self) -> &str {
                "panics"
            }
            fn full(&self, _: &[u8], _: Option<&[u8]>, _: &[&[u8]]) -> Option<Vec<u8>> {
                panic!("injected panic")
            }
        }
        let merger = Merger { operator: Some(Arc::new(Panics)), name: Some("panics".into()) };
        let error = merger.full(b"key", None, &[Value::from(&b"operand"[..])]).unwrap_err();
        assert!(error.to_string().contains("\"panics\" cannot merge the 1 operands of key \"key\""), "{error}");
    }

    /// An append operator that counts the bytes it copies, and refuses a partial merge after an operand ending in "!".
    #[derive(Default)]
    struct CountingAppend(AtomicUsize);

    impl MergeOperator for CountingAppend {
        fn name(&self) -> &str {
            "counts"
        }
        fn full(&self, _key: &[u8], base: Option<&[u8]>, operands: &[&[u8]]) -> Option<Vec<u8>> {
            Some([base.unwrap_or_default(), &operands.concat()].concat())
        }
        fn partial(&self, _key: &[u8], older: &[u8], newer: &[u8]) -> Option<Vec<u8>> {
            self.0.fetch_add(older.len() + newer.len(), Ordering::Relaxed);
            (!older.ends_with(b"!")).then(|| [older, newer].concat())
        }
    }

    fn joined(operands: &[Vec<u8>]) -> (Vec<(u64, Vec<u8>)>, usize) {
        let operator = Arc::new(CountingAppend::default());
        let merger = Merger { operator: Some(Arc::clone(&operator) as Arc<dyn MergeOperator>), name: None };
        let tagged = (1..).zip(operands);
        let tagged = tagged.map(|(seq, one)| (Tag::new(SeqNum(seq), ValueKind::Merge), Value::from(&one[..])));
        let joined = merger.join(b"key", tagged).into_iter();
        (joined.map(|(tag, part)| (tag.seq().0, part.to_vec())).collect(), operator.0.load(Ordering::Relaxed))
    }

    /// Combines any two operands into this many zeros.
    struct Zeros(usize);

    impl MergeOperator for Zeros {
        fn name(&self) -> &str {
            "zeros"
        }

        fn full(&self, _key: &[u8], _base: Option<&[u8]>, _operands: &[&[u8]]) -> Option<Vec<u8>> {
            None
        }

        fn partial(&self, _key: &[u8], _older: &[u8], _newer: &[u8]) -> Option<Vec<u8>> {
            Some(vec![0; self.0])
        }
    }

    #[test]
    fn a_combined_operand_leaves_room_for_its_commit_time() {
        use crate::lsm::data::ttl::format::EXPIRY_BYTES;

        let combines = |bytes: usize| {
            let merger = Merger { operator: Some(Arc::new(Zeros(bytes))), name: None };
            merger.partial(b"key", b"older", b"newer").is_some()
        };
        assert!(combines(VALUE_BYTES_MAX - EXPIRY_BYTES));
        assert!(!combines(VALUE_BYTES_MAX - EXPIRY_BYTES + 1));
    }

    #[test]
    fn joining_many_operands_writes_each_byte_a_few_times() {
        let operands = vec![vec![b'x'; 10]; 20_000];
        let (parts, written) = joined(&operands);
        assert_eq!(parts, [(20_000, operands.concat())]);
        assert!(written < 20 * 200_000, "{written} bytes for 200,000");
    }

    proptest! {
        #[test]
        fn joining_operands_preserves_their_content(operands in prop::collection::vec("[a-z]{0,9}!?", 1..60)) {
            let operands: Vec<Vec<u8>> = operands.into_iter().map(String::into_bytes).collect();
            let (parts, _) = joined(&operands);
            let all: Vec<u8> = parts.iter().flat_map(|(_, part)| part.clone()).collect();
            prop_assert_eq!(all, operands.concat());
            let ends = operands.iter().rev().skip(1).filter(|one| one.ends_with(b"!")).count();
            prop_assert_eq!(parts.len(), 1 + ends);
            prop_assert!(parts.is_sorted_by_key(|(seq, _)| *seq) && parts[parts.len() - 1].0 == operands.len() as u64);
        }
    }
}
