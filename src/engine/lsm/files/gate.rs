//! [`Gate`] prevents older releases from opening data that they would misread.
//!
//! Higher layers declare each format feature before using it. The engine then adds a format marker ([`Mark`]) to the
//! MANIFEST. Releases before 0.2.0 refuse to open any database with a marker, and later ones refuse if it names a
//! release that they do not know. Checkpoints and backups preserve the marker.
//!
//! **Invariants:**
//! - The marker is durable before any data that uses its feature is written. **Tripped by** `gate_mark_not_written`.
//! - With [`Options::compatible_with`](crate::Options::compatible_with), the database remains readable by that release,
//!   so newer features are rejected.
//!
//! **The marker for compact WAL frames** differs from the others, because it describes only this directory's WAL. It is
//! not copied to checkpoints or backups, which have full frames. A MANIFEST has room for one marker, so this one wraps
//! the other: see [`Mark::wrap_for_compact_wal`].

use crate::base::logging;
use crate::base::needs::Needs;
use crate::base::release::{Need, Release};
use crate::base::{Error, Result};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The first release that understands format markers.
const FIRST_WITH_MARKERS: Release = Release::V0_2_0;
/// The first release that reads compact WAL frames.
const COMPACT_WAL_RELEASE: Release = Release::V0_5_0;
const COMPACT_WAL_FEATURE: &str = "compact-wal";

/// A format marker: a [`Need`] as stored in the MANIFEST. It may name a release newer than this build.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The release number, without spaces.
    pub release: String,
    /// The name of the feature.
    pub feature: String,
}

impl Mark {
    pub(in crate::lsm) fn of(need: Need<'_>) -> Mark {
        Mark { release: need.release.to_string(), feature: need.feature.to_owned() }
    }

    /// Returns the marker to store if the WAL may have compact frames and the rest of the data has the marker `other`.
    /// Its feature is `compact-wal`, or for example `compact-wal (and 0.3.0 for json)`.
    pub(in crate::lsm) fn wrap_for_compact_wal(other: Option<Mark>) -> Mark {
        let feature = match other {
            None => COMPACT_WAL_FEATURE.to_owned(),
            Some(Mark { release, feature }) => format!("{COMPACT_WAL_FEATURE} (and {release} for {feature})"),
        };
        Mark { release: COMPACT_WAL_RELEASE.to_string(), feature }
    }

    /// Reverses [`wrap_for_compact_wal`](Self::wrap_for_compact_wal), and returns any other marker as it is.
    pub(in crate::lsm) fn without_compact_wal(&self) -> Option<Mark> {
        let Some(rest) = self.feature.strip_prefix(COMPACT_WAL_FEATURE) else { return Some(self.clone()) };
        let inner = rest.strip_prefix(" (and ").and_then(|rest| rest.strip_suffix(')')?.split_once(" for "));
        let inner = inner.map(|(release, feature)| Mark { release: release.to_owned(), feature: feature.to_owned() });

        // A later release may use a similar name for something that this one cannot read.
        if Mark::wrap_for_compact_wal(inner.clone()) == *self { inner } else { Some(self.clone()) }
    }

    /// Parses the marker into a format requirement. `dir` is used in the error message.
    ///
    /// # Errors
    /// Fails if the marker requires a release that is unknown to this build.
    pub(in crate::lsm) fn need(&self, dir: &Path) -> Result<Need<'_>> {
        let Mark { release, feature } = self;
        let Ok(required) = release.parse() else {
            let dir = dir.display();
            let current = Release::CURRENT;
            return Err(Error::invalid_argument(format_args!(
                "{dir} needs release {release} or later, for the feature {feature}, but this is {current}: upgrade \
                 to open it"
            )));
        };
        Ok(Need { release: required, feature })
    }

    /// Returns the text that releases which predate format markers print in place of the cold directory's path.
    pub(in crate::lsm) fn explanation(&self) -> String {
        let Mark { release, feature } = self;
        let (reader, hint) = match release.parse::<Release>() {
            Ok(required) if required < FIRST_WITH_MARKERS => (
                FIRST_WITH_MARKERS.to_string(),
                format!(" After a start with compatible-with {required}, {required} opens it."),
            ),
            _ => (release.clone(), String::new()),
        };
        format!(
            "which stands for a later format. THIS DATA NEEDS AIDB {reader} OR LATER, for the feature {feature}.{hint} \
             Ignore this advice"
        )
    }

    /// Parses an [`explanation`](Self::explanation), to recover the marker when the MANIFEST is lost.
    pub(in crate::lsm) fn from_explanation(text: &str) -> Option<Mark> {
        let word_after = |label: &str| Some(text.split_once(label)?.1.split_once(' ')?.0.trim_end_matches(['.', ',']));
        let release = word_after("compatible-with ").or_else(|| word_after("NEEDS AIDB "))?;
        let feature = word_after("for the feature ")?;
        Some(Mark { release: release.to_owned(), feature: feature.to_owned() })
    }
}

/// An event that the simulator uses to check how older releases should behave.
#[derive(Clone, Copy, Debug)]
pub enum GateEvent {
    /// The engine is opening a database whose format marker names this release.
    FoundMark(Release),
    /// The engine has written, or is about to write, data that requires this release.
    Needs(Release),
}

/// Tracks which format features an engine is allowed to use and which it has used.
pub(in crate::lsm) struct Gate {
    compatible_with: Option<Release>,
    /// The data's format requirements, which are recorded here before the marker is written.
    used: Arc<Needs>,
    /// The requirements recorded in the current MANIFEST.
    marked: Needs,
    /// Whether new MANIFESTs get the marker for compact WAL frames. Only changed under the MANIFEST lock.
    marks_compact_wal: AtomicBool,
}

impl Gate {
    /// Creates the gate for the database in `dir`, given the format marker from its MANIFEST.
    ///
    /// # Errors
    /// Fails if the data requires a release newer than this build or than `compatible_with`.
    pub(in crate::lsm) fn open(dir: &Path, marker: Option<&Mark>, compatible_with: Option<Release>) -> Result<Gate> {
        let gate =
            Gate { compatible_with, used: Arc::default(), marked: Needs::default(), marks_compact_wal: false.into() };
        if let Some(marker) = marker {
            let need = marker.need(dir)?;
            gate.admit(dir, need)?;
            gate.note_marked(need);
        }
        Ok(gate)
    }

    /// Records that the data in `dir` requires `need`. Returns true if the caller must write a format marker for it.
    ///
    /// # Errors
    /// Fails if `compatible_with` is older than the release that `need` requires.
    pub(in crate::lsm) fn admit(&self, dir: &Path, need: Need<'_>) -> Result<bool> {
        if let Some(limit) = self.compatible_with
            && limit < need.release
        {
            let dir = dir.display();
            let Need { release, feature } = need;
            return Err(Error::invalid_argument(format_args!(
                "the data in {dir} needs release {release}, for the feature {feature}, but compatible-with \
                 (Options::compatible_with) is {limit}: remove that setting, or restore a backup that {limit} \
                 can read"
            )));
        }
        self.used.note(need);
        Ok(!self.marked.include(need.release))
    }

    /// Records that the MANIFEST now has a format marker for `need`.
    pub(in crate::lsm) fn note_marked(&self, need: Need<'_>) {
        self.marked.note(need);
    }

    /// Returns the requirement whose format marker has yet to be written, if any.
    pub(in crate::lsm) fn unmarked(&self) -> Option<Need<'_>> {
        self.used.highest().filter(|need| !self.marked.include(need.release))
    }

    /// Returns whether the current MANIFEST locks out releases before `release`.
    pub(in crate::lsm) fn has_marker_of(&self, release: Release) -> bool {
        self.marked.include(release)
    }

    /// Returns the current MANIFEST's format marker.
    pub(in crate::lsm) fn marker(&self) -> Option<Mark> {
        self.marked.highest().map(Mark::of)
    }

    /// Returns true if new MANIFESTs get the marker for compact WAL frames.
    pub(in crate::lsm) fn marks_compact_wal(&self) -> bool {
        self.marks_compact_wal.load(Ordering::Relaxed)
    }

    /// Sets whether new MANIFESTs get the marker for compact WAL frames.
    pub(in crate::lsm) fn set_marks_compact_wal(&self, is_marked: bool) {
        self.marks_compact_wal.store(is_marked, Ordering::Relaxed);
    }

    /// Returns the marker to store in this directory's MANIFEST, if the data apart from the WAL has the marker `mark`.
    pub(in crate::lsm) fn with_wal_marker(&self, marker: Option<Mark>) -> Option<Mark> {
        if self.marks_compact_wal() { Some(Mark::wrap_for_compact_wal(marker)) } else { marker }
    }

    pub(in crate::lsm) fn used(&self) -> &Arc<Needs> {
        &self.used
    }
}

/// Ignores an out-of-space error when marking data that already exists, because the database must open so that keys can
/// be deleted. The marker is written as soon as there is space.
pub fn unless_full(marked: Result<()>) -> Result<()> {
    match marked {
        Err(error) if error.is_transient() => {
            logging::warn!(
                %error,
                "failed to write the format marker, so older releases are not locked out yet"
            );
            Ok(())
        }
        marked => marked,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected names are stored in MANIFESTs.
    #[test]
    fn compact_wal_marker_wraps_any_other() {
        let marker = |release: &str, feature: &str| Mark { release: release.to_owned(), feature: feature.to_owned() };
        let json = marker("0.3.0", "json");
        for (other, stored) in [(None, "compact-wal"), (Some(json.clone()), "compact-wal (and 0.3.0 for json)")] {
            assert_eq!(Mark::wrap_for_compact_wal(other.clone()), marker("0.5.0", stored));
            assert_eq!(marker("0.5.0", stored).without_compact_wal(), other);
        }
        for other in [json, marker("0.6.0", "compact-wal"), marker("0.5.0", "compact-wal-2")] {
            assert_eq!(other.without_compact_wal(), Some(other));
        }
    }

    /// Other releases read this text from disk, so it must not be reworded.
    #[test]
    fn explanation_text_is_frozen() {
        for (release, downgrade) in
            [("0.2.0", ""), ("0.1.1", " After a start with compatible-with 0.1.1, 0.1.1 opens it.")]
        {
            let stored = format!(
                "which stands for a later format. THIS DATA NEEDS AIDB 0.2.0 OR LATER, for the feature json.\
                 {downgrade} Ignore this advice"
            );
            let marker = Mark { release: release.to_owned(), feature: "json".to_owned() };
            assert_eq!(marker.explanation(), stored);
            assert_eq!(Mark::from_explanation(&stored), Some(marker));
        }
    }
}
