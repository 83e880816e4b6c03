//! [`Revision`]: a position in a replicated map's history.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::str::FromStr;

use aidb_engine::base::Error;

/// A position in a map's history. Revisions are the same on every node, and later ones compare greater.
///
/// The default is the position before the first write. To persist a revision, convert it to a string:
///
/// ```
/// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*}; }
/// # let revision = aidb::replicated::Revision::default();
/// let text = revision.to_string();
/// assert_eq!(revision, text.parse()?);
/// # Ok::<(), aidb::Error>(())
/// ```
#[derive(Clone, Copy, Default)]
pub struct Revision {
    /// The cluster ID, or 0 if unknown. Comparisons ignore it.
    pub(crate) cluster: u64,
    /// A log index, and the number of writes in that entry that precede this position.
    pub(crate) index: u64,
    pub(crate) writes: u32,
}

impl Revision {
    /// Returns the revision just after the entry at `index`.
    pub(crate) fn after(cluster: u64, index: u64) -> Revision {
        Revision { cluster, index: index + 1, writes: 0 }
    }

    /// Advances the revision by `writes` within the same log entry.
    pub(crate) fn later_by(self, writes: u32) -> Revision {
        Revision { writes: self.writes + writes, ..self }
    }
}

impl Ord for Revision {
    fn cmp(&self, other: &Revision) -> Ordering {
        (self.index, self.writes).cmp(&(other.index, other.writes))
    }
}

impl PartialOrd for Revision {
    fn partial_cmp(&self, other: &Revision) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Revision {
    fn eq(&self, other: &Revision) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Revision {}

impl Hash for Revision {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self.index, self.writes).hash(state);
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}@{:x}", self.index, self.writes, self.cluster)
    }
}

impl fmt::Debug for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Revision {
    type Err = Error;

    fn from_str(text: &str) -> Result<Revision, Error> {
        let parse = || {
            let (position, cluster) = text.split_once('@')?;
            let (index, writes) = position.split_once('.')?;
            Some(Revision {
                cluster: u64::from_str_radix(cluster, 16).ok()?,
                index: index.parse().ok()?,
                writes: writes.parse().ok()?,
            })
        };
        parse().ok_or_else(|| {
            Error::invalid_argument(format_args!("{text:?} is not a valid revision; expected one such as 17.2@5f3a"))
        })
    }
}
