//! [`VecIterator`]: a cursor over entries that are already in memory. Tests also use it as their reference.

use super::InternalIterator;
use crate::base::Result;
use crate::base::key::{Tag, compare};

/// A cursor over a sorted vector of keys, tags and values.
pub(crate) struct VecIterator {
    entries: Vec<(Vec<u8>, Tag, Vec<u8>)>,
    at: Option<usize>,
    /// Number of moves before the cursor fails.
    #[cfg(test)]
    pub(crate) fail_after: Option<usize>,
}

impl VecIterator {
    pub(crate) fn new(entries: Vec<(Vec<u8>, Tag, Vec<u8>)>) -> VecIterator {
        VecIterator {
            entries,
            at: None,
            #[cfg(test)]
            fail_after: None,
        }
    }

    fn move_to(&mut self, at: Option<usize>) -> Result<()> {
        #[cfg(test)]
        if let Some(remaining) = &mut self.fail_after {
            if *remaining == 0 {
                self.at = None;
                return Err(crate::base::Error::corruption(std::path::Path::new("vec"), 0, "fuse"));
            }
            *remaining -= 1;
        }
        self.at = at.filter(|at| *at < self.entries.len());
        Ok(())
    }

    fn entry(&self) -> &(Vec<u8>, Tag, Vec<u8>) {
        &self.entries[self.at.expect("the cursor is on an entry")]
    }
}

impl InternalIterator for VecIterator {
    fn valid(&self) -> bool {
        self.at.is_some()
    }

    fn seek_to_first(&mut self) -> Result<()> {
        self.move_to(Some(0))
    }

    fn seek_to_last(&mut self) -> Result<()> {
        self.move_to(self.entries.len().checked_sub(1))
    }

    fn seek(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        let at = self.entries.partition_point(|entry| compare((&entry.0, entry.1), (key, tag)).is_lt());
        self.move_to(Some(at))
    }

    fn seek_for_prev(&mut self, key: &[u8], tag: Tag) -> Result<()> {
        let at = self.entries.partition_point(|entry| compare((&entry.0, entry.1), (key, tag)).is_le());
        self.move_to(at.checked_sub(1))
    }

    fn next(&mut self) -> Result<()> {
        self.move_to(self.at.map(|at| at + 1))
    }

    fn prev(&mut self) -> Result<()> {
        self.move_to(self.at.and_then(|at| at.checked_sub(1)))
    }

    fn key(&self) -> &[u8] {
        &self.entry().0
    }

    fn tag(&self) -> Tag {
        self.entry().1
    }

    fn value(&self) -> &[u8] {
        &self.entry().2
    }
}
