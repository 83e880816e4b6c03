//! The positions of a command's keys, for dispatch, and the key specs for `COMMAND INFO`.
//!
//! Each command definition has [`Keys`] and access flags (`"RW access delete"`). Key positions are computed per
//! request, while key specs are derived only when a client asks for them.
//!
//! **Invariant:** every reported position lies within the request, whatever the client has sent. **Checked by**
//! `positions_stay_within_any_request`.

/// Receives a key's position in the request and its access flags.
pub type OnKey<'a> = &'a mut dyn FnMut(usize, &'static str);

/// Returns the key spec access flags for a request.
pub type KeyUse = fn(&[&[u8]]) -> &'static str;

/// Where a request's keys are. Position 0 is the command name, and 1 is its first argument or subcommand.
#[derive(Clone, Copy, Debug)]
pub enum Keys {
    /// The command takes no keys.
    None,
    /// Every `step`th argument from `first` to `last`. A negative `last` counts from the end: -1 is the last argument.
    Range {
        /// Position of the first key.
        first: usize,
        /// Position of the last key.
        last: isize,
        /// Distance between keys.
        step: usize,
    },
    /// The keys follow a key count at this position.
    Counted(usize),
    /// The first argument, plus the keys that follow a key count at this position.
    FirstAndCounted(usize),
    /// A custom function locates the keys. Use [`Command::key_specs`](super::Command::key_specs) to describe them to
    /// clients.
    Found(fn(&[&[u8]], OnKey<'_>)),
}

impl Keys {
    /// Returns the position of the key count argument, if there is one.
    pub(in crate::command) const fn count_at(self) -> Option<usize> {
        match self {
            Keys::Counted(at) | Keys::FirstAndCounted(at) => Some(at),
            _ => None,
        }
    }

    /// No keys.
    pub const NONE: Keys = Keys::None;
    /// The first argument.
    pub const FIRST: Keys = Keys::Range { first: 1, last: 1, step: 1 };
    /// The first argument after a subcommand.
    pub const SECOND: Keys = Keys::Range { first: 2, last: 2, step: 1 };
    /// Every argument.
    pub const ALL: Keys = Keys::Range { first: 1, last: -1, step: 1 };

    /// Calls `found` with each key's position and key spec index.
    #[inline]
    pub(super) fn with_specs(self, args: &[&[u8]], specs: usize, found: &mut impl FnMut(usize, usize)) {
        match self {
            Keys::None | Keys::Found(_) => {}
            Keys::Range { first, last, step } => {
                let end =
                    if last < 0 { (args.len() + 1).saturating_sub(last.unsigned_abs()) } else { last as usize + 1 };
                // `step_by` would cost every request a division.
                let mut at = first;
                let mut number = 0;
                while at < end.min(args.len()) {
                    found(at, number.min(specs.saturating_sub(1)));
                    at = at.saturating_add(step.max(1));
                    number += 1;
                }
            }
            Keys::Counted(count) => {
                for at in counted(args, count) {
                    found(at, 0);
                }
            }
            Keys::FirstAndCounted(count) => {
                let keys = counted(args, count);
                if !keys.is_empty() {
                    found(1, 0);
                }
                for at in keys {
                    found(at, 1);
                }
            }
        }
    }

    /// Returns first key, last key and step for `COMMAND`; zeros if they depend on the arguments.
    pub(super) fn legacy(self, specs: &[KeySpec]) -> (i64, i64, i64) {
        let to_i64 = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
        match self {
            Keys::None | Keys::Counted(_) => (0, 0, 0),
            Keys::Range { first, last, step } => (to_i64(first), last as i64, to_i64(step)),
            Keys::FirstAndCounted(_) => (1, 1, 1),
            Keys::Found(_) => match specs.first() {
                Some(KeySpec { begin: Begin::Index(first), find: Find::Range { last, step, .. }, .. }) => {
                    let last = *last as i64;
                    (to_i64(*first), if last < 0 { last } else { to_i64(*first) + last }, to_i64(*step))
                }
                _ => (0, 0, 0),
            },
        }
    }

    /// Returns true if the positions depend on the arguments.
    pub(super) const fn are_movable(self) -> bool {
        matches!(self, Keys::Counted(_) | Keys::FirstAndCounted(_) | Keys::Found(_))
    }

    /// Derives one key spec per entry in `uses`. All but the last describe a single key.
    pub(super) fn specs(self, uses: &[&'static str]) -> Vec<KeySpec> {
        let spec = |begin, find, uses| KeySpec { uses, begin: Begin::Index(begin), find };
        let single_key = Find::Range { last: 0, step: 1, limit: 0 };
        let counted = Find::Counted { count: 0, first: 1, step: 1 };
        match self {
            Keys::None | Keys::Found(_) => Vec::new(),
            Keys::Counted(at) => vec![spec(at, counted, uses[0])],
            Keys::FirstAndCounted(at) => vec![spec(1, single_key, uses[0]), spec(at, counted, uses[uses.len() - 1])],
            Keys::Range { first, last, step } => {
                let mut specs = Vec::new();
                for (number, access_flags) in uses.iter().enumerate() {
                    let begin = first + number * step;
                    let is_last = number + 1 == uses.len();
                    let last = if last < 0 { last } else { last - begin as isize };
                    specs.push(spec(
                        begin,
                        if is_last { Find::Range { last, step, limit: 0 } } else { single_key },
                        access_flags,
                    ));
                }
                specs
            }
        }
    }
}

/// Returns the positions of the keys whose count is at position `count`, or none if that count is invalid.
fn counted(args: &[&[u8]], count: usize) -> std::ops::Range<usize> {
    let first = count + 1;
    let number = args.get(count).and_then(|text| std::str::from_utf8(text).ok()?.parse::<usize>().ok());
    match number.and_then(|number| first.checked_add(number)) {
        Some(end) if end <= args.len() => first..end,
        _ => first..first,
    }
}

/// A key spec as reported by `COMMAND INFO`, which tells clients how to locate a request's keys.
#[derive(Clone, Copy, Debug)]
pub struct KeySpec {
    /// Access flags: `RW`, `RO`, `OW` or `RM`, followed by any of `access`, `update`, `insert` and `delete`.
    pub uses: &'static str,
    /// Where the search starts.
    pub begin: Begin,
    /// How to find the keys from that point.
    pub find: Find,
}

/// Where the search for keys starts.
#[derive(Clone, Copy, Debug)]
pub enum Begin {
    /// At a fixed position.
    Index(usize),
    /// After a keyword, which is searched for starting at the given position. A negative position counts from the end
    /// and searches backward.
    Keyword(&'static str, isize),
    /// The start cannot be expressed in a key spec.
    Unknown,
}

/// How to find the keys, relative to where the search starts.
#[derive(Clone, Copy, Debug)]
pub enum Find {
    /// Every `step`th argument up to `last`. If `last` is -1 and `limit` is 2 or more, the range covers only the first
    /// 1 / `limit` of the remaining arguments.
    Range {
        /// The last key, relative to the first one. A negative number counts from the end.
        last: isize,
        /// Distance between keys.
        step: usize,
        /// The divisor for the remaining arguments, or 0.
        limit: usize,
    },
    /// An argument specifies the number of keys.
    Counted {
        /// Position of the key count.
        count: usize,
        /// Position of the first key.
        first: usize,
        /// Distance between keys.
        step: usize,
    },
    /// The positions cannot be expressed in a key spec.
    Unknown,
}
