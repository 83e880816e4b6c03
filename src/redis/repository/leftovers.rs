//! Leftovers from unfinished backups, whose pieces (file chunks) a later attempt either reuses or deletes. A *claim* is
//! a marker object that allows an attempt's pieces to be reused.
//!
//! **Invariant:** no backup uses a piece that another process deletes. An attempt writes its own claim and then reuses
//! only pieces whose claims still exist. A process that cleans up leftovers deletes their claims first, and stops if it
//! then sees another attempt's claim or manifest. Each side writes before it checks, so at least one of the two notices
//! the other. **Checked by** `a_superseded_backup_fails_and_the_next_one_removes_its_leftovers` and
//! `an_attempt_reuses_only_intact_claimed_pieces`.

use super::format::{CLAIMS, Claim, PieceId, manifest_key};
use super::{Repository, complete};
use aidb_engine::base::{Error, Result, logging};
use std::collections::{BTreeMap, BTreeSet};

impl Repository {
    pub(super) fn claims(&self) -> Result<BTreeSet<Claim>> {
        Ok(self.list(CLAIMS, Claim::parse)?.into_keys().collect())
    }

    /// Fences off unfinished backups, so that they can never complete. Returns the newest complete backup's number and
    /// the next unused number.
    ///
    /// # Errors
    /// Fails on a storage error, or if the newest backup is older than `number_min`.
    pub(super) fn take_over(&self, pieces: &BTreeMap<PieceId, u64>, number_min: u64) -> Result<(u64, u64)> {
        let claims = self.claims()?;
        let manifests = self.manifests()?;
        let mut newest = complete(&manifests).pop().unwrap_or(0);
        if newest < number_min {
            return Err(Error::not_found(format_args!("{} has lost backup {number_min}", self.location)));
        }

        let started = pieces.keys().map(|id| id.backup).chain(claims.iter().map(|claim| claim.backup));
        let unfinished: BTreeSet<u64> = started.filter(|number| *number > newest).collect();
        for number in &unfinished {
            let key = manifest_key(*number);
            if !manifests.contains_key(number) {
                self.storage.put_new(&key, &b"".as_slice())?;
            }
            if self.storage.head(&key)? != Some(0) {
                newest = *number;
            }
        }
        Ok((newest, manifests.keys().chain(&unfinished).max().map_or(1, |last| last.saturating_add(1))))
    }

    /// Deletes `own_claim` and the given `pieces`, which belong to this attempt or to those that it fenced. The pieces
    /// are kept if another attempt may be using them.
    pub(super) fn discard(&self, own_claim: Claim, pieces: &[PieceId]) -> Result<()> {
        let claims: BTreeSet<Claim> = pieces.iter().filter_map(|id| id.claim()).chain([own_claim]).collect();
        for claim in &claims {
            self.storage.delete(&claim.key())?;
        }
        if self.claims()?.iter().any(|other| other.backup >= own_claim.backup) || self.is_superseded(own_claim)? {
            return Ok(());
        }
        for id in pieces {
            self.storage.delete(&id.key())?;
        }
        Ok(())
    }

    /// Returns whether another process has completed or fenced a backup numbered `own_claim.backup` or higher.
    pub(super) fn is_superseded(&self, own_claim: Claim) -> Result<bool> {
        Ok(self.manifests()?.range(own_claim.backup..).next().is_some())
    }

    /// Deletes the `unused` leftovers and all claims up to a completed backup, since later attempts cannot use them.
    pub(super) fn sweep(&self, number: u64, unused: impl Iterator<Item = PieceId>) {
        for id in unused {
            if let Err(error) = self.storage.delete(&id.key()) {
                logging::warn!(location = %self.location, %error, "failed to delete leftovers from an unfinished backup");
                break;
            }
        }

        // Errors can be ignored, because a stale claim is an empty object.
        let claims = self.claims().unwrap_or_default();
        for claim in claims.iter().filter(|claim| claim.backup <= number) {
            if self.storage.delete(&claim.key()).is_err() {
                break;
            }
        }
    }
}
