//! [`Needs`]: which release it takes to read a database.

use super::release::{Need, Release};
use std::sync::OnceLock;

/// A database's format requirements: the first feature used from each release. Lock-free and append-only.
#[derive(Debug, Default)]
pub struct Needs([OnceLock<String>; Release::ALL.len()]);

impl Needs {
    /// Records a requirement.
    pub fn note(&self, need: Need<'_>) {
        self.0[need.release as usize].get_or_init(|| need.feature.to_owned());
    }

    /// Returns the newest requirement, or `None` if every release can read the data.
    #[inline]
    pub fn highest(&self) -> Option<Need<'_>> {
        let need = |release: Release| Some(Need { release, feature: self.0[release as usize].get()? });
        Release::ALL.into_iter().rev().find_map(need)
    }

    /// Returns whether the data needs `release` or a later one.
    pub fn include(&self, release: Release) -> bool {
        self.highest().is_some_and(|need| need.release >= release)
    }
}
