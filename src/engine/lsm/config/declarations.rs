//! [`Declarations`]: the settings that an application supplies before the database opens.

use super::disk_limit::DiskLimit;
use super::options::{KeyspaceOptions, Options};
use super::prefix_filter::PrefixFilter;
use crate::base::limits::KEYSPACE_NAME_BYTES_MAX;
use crate::base::sorted_map::SortedMap;
use crate::base::{Error, Result};

/// The keyspaces declared on a [`Builder`](crate::Builder), by name, and the initial disk limit.
#[derive(Clone, Debug, Default)]
pub(in crate::lsm) struct Declarations {
    keyspaces: SortedMap<String, KeyspaceOptions>,
    /// Keyed by keyspace name, which is empty for the default keyspace.
    prefix_filters: SortedMap<String, PrefixFilter>,
    pub(in crate::lsm) disk_limit: Option<DiskLimit>,
}

impl Declarations {
    pub(in crate::lsm) fn add(&mut self, name: &str, options: KeyspaceOptions) {
        let options = options.or(self.options(name));
        self.keyspaces.insert(name.to_owned(), options);
    }

    pub(in crate::lsm) fn options(&self, name: &str) -> Option<&KeyspaceOptions> {
        self.keyspaces.get(name)
    }

    pub(in crate::lsm) fn names(&self) -> impl Iterator<Item = &str> {
        self.keyspaces.keys().map(String::as_str)
    }

    pub(in crate::lsm) fn set_prefix_filter(&mut self, name: &str, filter: PrefixFilter) {
        self.prefix_filters.insert(name.to_owned(), filter);
    }

    /// Returns the prefix filters that new tables get, by keyspace name.
    ///
    /// They need no format marker, because earlier releases read such tables correctly and ignore the prefixes.
    pub(in crate::lsm) fn prefix_filters(&self) -> SortedMap<String, PrefixFilter> {
        self.prefix_filters.clone()
    }

    /// Checks all names and options, so that a mistake is reported before the directory is touched.
    pub(in crate::lsm) fn validate(&self, base: &Options) -> Result<()> {
        for (name, options) in &self.keyspaces {
            check_keyspace_name(name)?;
            options.over(base).validate()?;
        }

        for (name, filter) in &self.prefix_filters {
            if !name.is_empty() {
                check_keyspace_name(name)?;
            }
            filter.validate(name)?;
        }
        Ok(())
    }
}

pub(crate) fn check_keyspace_name(name: &str) -> Result<()> {
    let len = name.len();
    if (1..=KEYSPACE_NAME_BYTES_MAX).contains(&len) {
        return Ok(());
    }
    Err(Error::invalid_argument(format_args!(
        "the keyspace name has {len} bytes, must have 1 to {KEYSPACE_NAME_BYTES_MAX}"
    )))
}
