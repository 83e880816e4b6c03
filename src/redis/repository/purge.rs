//! Deletes the backups that a [`Retention`] does not keep, and the objects that no backup needs.
//!
//! Any delete may be denied, for example by Object Lock. If a manifest cannot be deleted, its pieces (file chunks) are
//! kept. A corrupt manifest cannot be attributed to a server or cluster (its *origin*), and protects every piece that
//! it might reference.

use super::format::{DAMAGED, manifest_key};
use super::{Repository, Retention, complete};
use aidb_engine::aof::archive::ArchiveStorage;
use aidb_engine::base::{Error, Result, logging};
use aidb_env::planted;
use std::collections::BTreeSet;

/// Number of consecutive failed deletes after which the remaining objects of that kind are skipped.
const FAILED_DELETES_MAX: usize = 4;

impl Repository {
    /// Like [`retain`](Self::retain), with a policy that keeps the newest `keep` backups.
    ///
    /// # Errors
    /// Fails if `keep` is 0, and in the same cases as [`retain`](Self::retain).
    pub fn purge(&self, keep: usize, origin: Option<u64>) -> Result<usize> {
        if keep == 0 {
            return Err(Error::invalid_argument("keep is 0, must be at least 1"));
        }
        self.retain(&Retention::Count(keep), origin)
    }

    /// Applies `retention` to the backups from `origin`, and returns the number deleted. With no origin, it applies to
    /// all backups together and also deletes corrupt manifests older than the retained ones.
    ///
    /// # Errors
    /// Fails on a storage error or a denied delete. The remaining backups stay intact.
    pub fn retain(&self, retention: &Retention, origin: Option<u64>) -> Result<usize> {
        let manifests = self.manifests()?;
        let inventory = self.inventory()?;
        let backups = self.check_backups(complete(&manifests), &inventory)?;
        let Some(newest) = backups.last().map(|backup| backup.number) else { return Ok(0) };
        let intact = backups.iter().rev().filter_map(|backup| Some((backup.manifest.as_ref().ok()?, backup.is_sound)));
        let candidates: Vec<_> =
            intact.filter(|(backup, _)| origin.is_none_or(|origin| origin == backup.origin)).collect();
        let kept = retention.kept(&candidates);
        let oldest = kept.first().copied().unwrap_or(0);
        let mut expired: BTreeSet<u64> =
            candidates.iter().map(|(backup, _)| backup.number).filter(|number| !kept.contains(number)).collect();
        if origin.is_none() {
            expired.extend(backups.iter().map(|backup| backup.number).filter(|number| *number < oldest));
        }

        let mut deleter = Deleter { storage: &*self.storage, first_error: None };
        let mut deleted = deleter.delete_all(expired.iter().copied(), manifest_key);
        // Deletes appear to succeed while a network share is unmounted, so confirm them with a fresh listing.
        let remaining = self.manifests()?;
        deleted.retain(|number| remaining.contains_key(&newest) && !remaining.contains_key(number));
        planted!("repository_failed_delete_ignored" => let deleted = expired.clone());
        let mut referenced = BTreeSet::new();

        for backup in backups.iter().filter(|backup| !deleted.contains(&backup.number)) {
            match &backup.manifest {
                Ok(manifest) => referenced
                    .extend(manifest.pieces().flat_map(|piece| [Some(piece.id), inventory.resolve(piece)]).flatten()),
                Err(error) => {
                    logging::warn!(
                        backup = backup.number,
                        %error,
                        "backup cannot be restored; keeping it until `aidb backup purge`"
                    );
                    referenced.extend(inventory.pieces.keys().filter(|id| id.backup <= backup.number));
                }
            }
        }

        planted!("repository_purges_shared" => referenced.retain(|id| id.backup >= oldest));
        let unreferenced = inventory.pieces.keys().filter(|id| id.backup <= newest && !referenced.contains(id));
        let removed = deleter.delete_all(unreferenced, |id| id.key());
        let stale_markers =
            inventory.damaged.iter().filter(|id| removed.contains(id) || !inventory.pieces.contains_key(id));
        deleter.delete_all(stale_markers, |id| id.key_in(DAMAGED));
        deleter.delete_all(manifests.range(..oldest).filter(|(_, bytes)| **bytes == 0), |(number, _)| {
            manifest_key(*number)
        });
        deleter.first_error.map_or(Ok(deleted.len()), Err)
    }
}

/// Best-effort deletion that continues past errors.
struct Deleter<'s> {
    storage: &'s dyn ArchiveStorage,
    /// Reported to the caller after the remaining deletes have been attempted.
    first_error: Option<Error>,
}

impl Deleter<'_> {
    /// Tries to delete each of the `objects`, and returns those that were deleted.
    fn delete_all<T: Copy + Ord>(
        &mut self,
        objects: impl Iterator<Item = T>,
        key: impl Fn(T) -> String,
    ) -> BTreeSet<T> {
        let mut removed = BTreeSet::new();
        let mut consecutive_failures = 0;
        for object in objects {
            match self.storage.delete(&key(object)) {
                Ok(()) => {
                    removed.insert(object);
                    consecutive_failures = 0;
                }
                Err(error) => {
                    self.first_error.get_or_insert(error);
                    consecutive_failures += 1;
                }
            }

            if consecutive_failures == FAILED_DELETES_MAX {
                break;
            }
        }
        removed
    }
}
