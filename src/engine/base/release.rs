//! [`Release`]: the AiDb releases that changed the storage format.

use super::{Error, Result};
use std::fmt;
use std::str::FromStr;

/// A release of AiDb. Newer releases compare greater.
///
/// Format markers may name any of them, but a database can [stay compatible](crate::Options::compatible_with) only with
/// the [previous one](Release::PREVIOUS).
///
/// ```
/// # use aidb_engine as aidb;
/// let release: aidb::Release = "0.5.0".parse()?;
/// assert!(release < aidb::Release::CURRENT);
/// # Ok::<(), aidb::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Release {
    /// The last release numbered 0.1.0, published on 2026-12-29.
    V0_1_0,
    /// 0.1.1.
    V0_1_1,
    /// 0.2.0.
    V0_2_0,
    /// 0.3.0.
    V0_3_0,
    /// 0.4.0.
    V0_4_0,
    /// 0.5.0.
    V0_5_0,
    /// 0.6.0.
    V0_6_0,
}

impl Release {
    /// The release of this library.
    pub const CURRENT: Release = Release::V0_6_0;
    /// The oldest release that you can downgrade to, or run in one cluster with this one.
    pub const PREVIOUS: Release = Release::V0_5_0;
    pub(super) const ALL: [Release; 7] = [
        Release::V0_1_0,
        Release::V0_1_1,
        Release::V0_2_0,
        Release::V0_3_0,
        Release::V0_4_0,
        Release::V0_5_0,
        Release::V0_6_0,
    ];

    /// Returns the cluster protocol version that a node must speak to read this release's formats.
    #[doc(hidden)]
    pub const fn protocol(self) -> u32 {
        match self {
            Release::V0_6_0 => 10,
            _ => 9,
        }
    }

    /// Fails if this release is too old to stay compatible with.
    pub(crate) fn check_supported(self) -> Result<()> {
        let previous = Release::PREVIOUS;
        if self < previous {
            return Err(Error::invalid_argument(format_args!(
                "Options::compatible_with is {self}, but a downgrade reaches back only to {previous}: remove that \
                 setting, or change it to {previous}"
            )));
        }
        Ok(())
    }

    fn number(self) -> &'static str {
        match self {
            Release::V0_1_0 => "0.1.0",
            Release::V0_1_1 => "0.1.1",
            Release::V0_2_0 => "0.2.0",
            Release::V0_3_0 => "0.3.0",
            Release::V0_4_0 => "0.4.0",
            Release::V0_5_0 => "0.5.0",
            Release::V0_6_0 => "0.6.0",
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.number())
    }
}

impl FromStr for Release {
    type Err = Error;

    fn from_str(number: &str) -> Result<Release> {
        let found = Release::ALL.into_iter().find(|release| release.number() == number);
        found.ok_or_else(|| {
            let known = Release::ALL.map(Release::number).join(", ");
            Error::invalid_argument(format_args!("{number:?} is not a known release; expected one of {known}"))
        })
    }
}

/// A format requirement: a feature that the data uses, and the release that introduced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Need<'f> {
    /// The first release that can read the data.
    pub release: Release,
    /// The name of the feature.
    pub feature: &'f str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_error_lists_known_releases() {
        assert_eq!(env!("CARGO_PKG_VERSION").parse::<Release>().unwrap(), Release::CURRENT);
        assert_eq!("0.1.1".parse::<Release>().unwrap(), Release::V0_1_1);
        assert!("0.1".parse::<Release>().unwrap_err().to_string().contains("0.1.0, 0.1.1, 0.2.0"));
    }
}
