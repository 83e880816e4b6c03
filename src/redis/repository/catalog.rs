//! Lists the backups in a [`Repository`] with any known corruption, and selects one to restore, without reading any
//! pieces (file chunks).
//!
//! A piece is *usable* if it exists with the right size and has not failed a check. Any usable piece with identical
//! contents can replace a lost one, so re-uploading a piece also repairs earlier backups.

use super::format::{BackupManifest, DAMAGED, Fingerprint, PieceId, StoredPiece, WRITER};
use super::{Repository, is_lost};
use aidb_engine::base::{Error, ErrorKind, Result};
use std::collections::{BTreeMap, BTreeSet};

/// An entry in the backup catalog.
#[derive(Debug)]
pub struct ListedBackup {
    /// The backup number.
    pub number: u64,
    /// The manifest, or an error if it is corrupt.
    pub manifest: Result<BackupManifest>,
    /// Whether the backup has no known corruption.
    pub is_sound: bool,
}

/// The backup to restore when no number is given.
#[derive(Debug, PartialEq, Eq)]
pub enum Choice {
    /// The repository has no backups.
    Nothing,
    /// The backup with this number.
    Backup(u64),
    /// The choice is ambiguous. The message gives the reason and the candidates.
    Unclear(String),
}

/// A point-in-time listing of the stored pieces.
pub(super) struct Inventory {
    /// Each piece's size in bytes.
    pub(super) pieces: BTreeMap<PieceId, u64>,
    /// Pieces that failed verification.
    pub(super) damaged: BTreeSet<PieceId>,
    usable: BTreeMap<Fingerprint, Vec<PieceId>>,
}

impl Inventory {
    pub(super) fn is_usable(&self, piece: &StoredPiece) -> bool {
        self.pieces.get(&piece.id) == Some(&piece.bytes) && !self.damaged.contains(&piece.id)
    }

    /// Returns the usable pieces with the same contents as `piece`, oldest first.
    pub(super) fn copies(&self, piece: &StoredPiece) -> &[PieceId] {
        self.usable.get(&piece.fingerprint()).map_or(&[], Vec::as_slice)
    }

    /// Returns the ID of `piece` if it is usable, and otherwise the ID of its newest usable copy.
    pub(super) fn resolve(&self, piece: &StoredPiece) -> Option<PieceId> {
        if self.is_usable(piece) { Some(piece.id) } else { self.copies(piece).last().copied() }
    }
}

impl Repository {
    pub(super) fn inventory(&self) -> Result<Inventory> {
        let pieces = self.pieces()?;
        let mut usable = BTreeMap::<_, Vec<_>>::new();
        let damaged: BTreeSet<_> = self.list(DAMAGED, |key| PieceId::parse(DAMAGED, key))?.into_keys().collect();
        for (id, bytes) in pieces.iter().filter(|(id, _)| !damaged.contains(id)) {
            usable.entry((id.hash, *bytes)).or_default().push(*id);
        }
        Ok(Inventory { pieces, damaged, usable })
    }

    /// Reads the given backups' manifests and checks that their pieces are usable. `numbers` must be listed before
    /// `inventory` is taken, or a concurrent backup would appear to have missing pieces.
    pub(super) fn check_backups(&self, numbers: Vec<u64>, inventory: &Inventory) -> Result<Vec<ListedBackup>> {
        let has_all_pieces =
            |manifest: &BackupManifest| manifest.pieces().all(|piece| inventory.resolve(piece).is_some());
        let read = |number| match self.manifest(Some(number)) {
            Err(error) if !is_lost(&error) => Err(error),
            manifest => Ok(ListedBackup { number, is_sound: manifest.as_ref().is_ok_and(has_all_pieces), manifest }),
        };
        numbers.into_iter().map(read).collect()
    }

    /// Lists all backups, oldest first.
    ///
    /// # Errors
    /// Any storage error.
    pub fn catalog(&self) -> Result<Vec<ListedBackup>> {
        let mut backups = self.check_backups(self.numbers()?, &self.inventory()?)?;
        backups.retain(|backup| !backup.manifest.as_ref().is_err_and(|error| *error.kind() == ErrorKind::NotFound));
        Ok(backups)
    }

    /// Selects a backup for a manual restore: the newest one, unless the choice is ambiguous.
    ///
    /// # Errors
    /// Any storage error.
    pub fn choose(&self) -> Result<Choice> {
        let backups = self.catalog()?;
        Ok(self.newest_if_unambiguous(&backups, |newest| {
            if !is_single_lineage(&backups, newest) {
                return Some(SEVERAL_ORIGINS);
            }
            (newest.keys == 0 && manifests(&backups).any(|other| other.keys > 0))
                .then_some("its newest backup has no keys")
        }))
    }

    /// Selects a backup for an unattended restore after data loss, ignoring origins that never had keys. `writer` is the
    /// name that the server puts in its backups, and `is_chosen` says whether an operator has set it.
    ///
    /// A server that has backups of its own ignores those of others. However, a default name changes with the address, so
    /// an origin that began after the server's last backup may be the same server, which makes the choice ambiguous.
    ///
    /// # Errors
    /// Any storage error.
    pub fn choose_unattended(&self, writer: &str, is_chosen: bool) -> Result<Choice> {
        let mut backups = self.catalog()?;
        let with_keys = origins_of(&backups, |backup| backup.keys > 0);
        retain_origins(&mut backups, &with_keys);

        let own = origins_of(&backups, |backup| backup.settings.get(WRITER).is_some_and(|name| name == writer));
        let last_own = manifests(&backups).filter(|backup| own.contains(&backup.origin)).last();
        let may_have_moved = last_own.is_some_and(|last_own| {
            let earlier = origins_of(&backups, |backup| backup.number <= last_own.number);
            !is_chosen && manifests(&backups).any(|backup| !earlier.contains(&backup.origin))
        });
        if !may_have_moved {
            retain_origins(&mut backups, &own);
        }

        Ok(self.newest_if_unambiguous(&backups, |newest| {
            let is_ambiguous = may_have_moved || !is_single_lineage(&backups, newest);
            (!with_keys.is_empty() && is_ambiguous).then_some(SEVERAL_ORIGINS)
        }))
    }

    fn newest_if_unambiguous(
        &self,
        backups: &[ListedBackup],
        ambiguity: impl Fn(&BackupManifest) -> Option<&'static str>,
    ) -> Choice {
        let Some(newest) = backups.last() else { return Choice::Nothing };
        let reason = match &newest.manifest {
            Ok(manifest) if newest.is_sound => ambiguity(manifest),
            _ => Some("its newest backup is damaged"),
        };
        let mut seen = BTreeSet::new();
        let now_ms = self.env.wall().millis();
        let intact = backups.iter().rev().filter(|backup| backup.is_sound).flat_map(|backup| &backup.manifest);
        let candidates: String = intact
            .filter(|backup| seen.insert((backup.origin, backup.keys > 0)))
            .map(|backup| format!("\n  {backup}, {} minutes old", now_ms.saturating_sub(backup.created_ms) / 60_000))
            .collect();

        match reason {
            Some(reason) if !candidates.is_empty() => {
                Choice::Unclear(format!("{}: {reason}. The newest intact backups are:{candidates}", self.location))
            }
            // With no candidate, let the restore itself report the corruption.
            _ => Choice::Backup(newest.number),
        }
    }
}

impl Choice {
    /// Returns the chosen backup number, or `None` if there are no backups.
    ///
    /// # Errors
    /// Fails if the choice is ambiguous, with a message that ends in `advice`.
    pub fn number(self, advice: &str) -> Result<Option<u64>> {
        match self {
            Choice::Nothing => Ok(None),
            Choice::Backup(number) => Ok(Some(number)),
            Choice::Unclear(reason) => Err(Error::new(ErrorKind::InvalidArgument, format!("{reason}\n{advice}"))),
        }
    }
}

const SEVERAL_ORIGINS: &str = "it has the backups of several servers or clusters";

/// Returns whether the backups form one lineage: all origins are related through restores, and their backups do not
/// interleave.
fn is_single_lineage(backups: &[ListedBackup], newest: &BackupManifest) -> bool {
    let mut origin_runs: Vec<u64> = manifests(backups).map(|backup| backup.origin).collect();
    origin_runs.dedup();
    let origins: BTreeSet<&u64> = origin_runs.iter().collect();
    origin_runs.len() == origins.len() && origin_runs.iter().all(|origin| newest.is_related_to(*origin))
}

/// Returns the origins that have a backup for which `predicate` holds.
fn origins_of(backups: &[ListedBackup], predicate: impl Fn(&BackupManifest) -> bool) -> BTreeSet<u64> {
    manifests(backups).filter(|backup| predicate(backup)).map(|backup| backup.origin).collect()
}

/// Keeps the backups of `origins`, and those whose origin is unreadable. Keeps all if there are no `origins`.
fn retain_origins(backups: &mut Vec<ListedBackup>, origins: &BTreeSet<u64>) {
    if !origins.is_empty() {
        backups.retain(|backup| !backup.manifest.as_ref().is_ok_and(|manifest| !origins.contains(&manifest.origin)));
    }
}

fn manifests(backups: &[ListedBackup]) -> impl Iterator<Item = &BackupManifest> {
    backups.iter().flat_map(|backup| &backup.manifest)
}
