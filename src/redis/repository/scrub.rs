//! Scrubs a subset of the existing pieces (file chunks) during each backup, and marks the corrupt ones.
//!
//! The schedule is stateless. A piece's name assigns it a time in a six-day cycle, and the first backup after that time
//! checks it. Each backup also checks about [`ROTATION_BYTES`] in rotation, so a small repository is fully scrubbed
//! every time. Corruption tends to cluster, so after one failure the backup checks every piece that it might share.

use super::Repository;
use super::catalog::Inventory;
use super::format::{BackupManifest, DAMAGED, Fingerprint, PIECE_BYTES_MAX, PieceId, StoredPiece};
use aidb_engine::base::{Error, Result, logging};
use aidb_engine::log::LogError;
use aidb_env::disk::insist;
use aidb_env::planted;
use std::collections::{BTreeMap, BTreeSet};

/// Six days, so that daily backups scrub every piece within a week.
const CYCLE_MS: u64 = 6 * 86_400_000;
const ROTATION_BYTES: u64 = 64 << 20;

type Pieces = BTreeMap<PieceId, Fingerprint>;

impl Repository {
    /// Verifies the pieces that have become due since the `newest` backup. Returns those that the next backup must not
    /// share.
    pub(super) fn scrub(
        &self,
        inventory: &Inventory,
        newest: &BackupManifest,
        now_ms: u64,
        check_cancelled: &dyn Fn() -> Result<()>,
    ) -> Result<BTreeSet<PieceId>> {
        let (usable, lost): (Vec<&StoredPiece>, Vec<_>) = newest.pieces().partition(|piece| inventory.is_usable(piece));
        let mut failed: BTreeSet<PieceId> = lost.iter().map(|piece| piece.id).collect();
        planted!("repository_shares_unread" => return Ok(failed));
        let current: Pieces = usable.iter().map(|piece| (piece.id, piece.fingerprint())).collect();
        let is_older =
            |id: &PieceId| id.backup < newest.number && !current.contains_key(id) && !inventory.damaged.contains(id);
        let older = inventory.pieces.iter().filter(|(id, _)| id.claim().is_some() && is_older(id));
        let (due, not_due) = split_due(current.clone(), newest, now_ms);
        failed.extend(self.check_all(due, true, check_cancelled)?);
        let older = older.map(|(id, bytes)| (*id, (id.hash, *bytes))).collect();
        failed.extend(self.check_all(split_due(older, newest, now_ms).0, false, check_cancelled)?);

        if let Some(first) = failed.first().copied() {
            failed.extend(self.check_all(not_due, true, check_cancelled)?);
            let count = failed.len();
            let first = self.path(&first.key());
            logging::warn!(
                count,
                first = %first.display(),
                "pieces of earlier backups are damaged or unreadable; this backup does not depend on them, but check \
                 the target and run `aidb backup list`"
            );
        }
        Ok(failed)
    }

    /// Verifies `pieces` and returns the corrupt ones, plus the inaccessible ones if `include_inaccessible` is set.
    fn check_all(
        &self,
        pieces: Pieces,
        include_inaccessible: bool,
        check_cancelled: &dyn Fn() -> Result<()>,
    ) -> Result<Vec<PieceId>> {
        let mut failed = Vec::new();
        for (id, fingerprint @ (_, bytes)) in pieces {
            check_cancelled()?;
            let read = || self.storage.read(&id.key(), 0..bytes.min(PIECE_BYTES_MAX));
            let is_retryable =
                |error: &Error| matches!(LogError::of(error), Some(LogError::RemoteStorage { retryable: true, .. }));
            match if self.is_remote() { read() } else { insist(read) } {
                Ok(content) if StoredPiece::of(id, &content).fingerprint() == fingerprint => {}
                // The piece was deleted or is inaccessible, for example in a cold storage class.
                Err(error) if !is_retryable(&error) => failed.extend(include_inaccessible.then_some(id)),
                // The bucket is unavailable. Give up, since every remaining piece would also be retried for minutes.
                Err(error) if self.is_remote() => return Err(error),
                _ => {
                    self.mark_damaged(id)?;
                    failed.push(id);
                }
            }
        }
        Ok(failed)
    }

    /// Records that a piece failed verification.
    pub(super) fn mark_damaged(&self, id: PieceId) -> Result<()> {
        self.storage.put_new(&id.key_in(DAMAGED), &b"".as_slice()).map(drop)
    }
}

/// Partitions `pieces` into those that became due between the `last` backup and `now_ms`, and the rest.
fn split_due(pieces: Pieces, last: &BackupManifest, now_ms: u64) -> (Pieces, Pieces) {
    let rotation_len = pieces.values().map(|(_, bytes)| bytes).sum::<u64>().div_ceil(ROTATION_BYTES).max(1);
    pieces.into_iter().partition(|(_, (hash, _))| {
        let cycle = |ms: u64| ms.saturating_add(hash % CYCLE_MS) / CYCLE_MS;
        cycle(last.created_ms) != cycle(now_ms) || hash % rotation_len == last.number % rotation_len
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrubbing_is_spread_across_backups_and_covers_every_piece() {
        let hashes = (0..1000_u64).map(|serial| (serial, serial.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
        let all: Pieces = hashes.map(|(serial, hash)| (PieceId { backup: 1, hash, serial }, (hash, 8 << 20))).collect();
        for (backups, period_ms) in [(7, 86_400_000), (28, 21_600_000), (125, 1)] {
            let mut read = Pieces::new();
            for number in 1..=backups {
                let last = BackupManifest { number, created_ms: number * period_ms, ..BackupManifest::default() };
                let due = split_due(all.clone(), &last, last.created_ms + period_ms).0;
                assert!(due.len() < 250, "{} pieces", due.len());
                read.extend(due);
            }
            assert_eq!(read.len(), all.len());
        }
    }
}
