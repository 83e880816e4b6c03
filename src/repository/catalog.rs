//! Lists the backups of a [`Repository`] with their known damage, and chooses one to restore. It reads no piece.
//!
//! A piece is *usable* if it is there with its length, and has failed no check. Any usable piece with the same bytes stands in for a lost
//! one. So a backup that sends a piece again mends the earlier backups too.

use super::format::{BackupManifest, DAMAGED, Fingerprint, PieceId, StoredPiece};
use super::{Repository, is_lost};
use crate::base::{Error, ErrorKind, Result};
use crate::env::Env;
use std::collections::{BTreeMap, BTreeSet};

/// One backup of a listing.
#[derive(Debug)]
pub struct ListedBackup {
    /// Its number.
    pub number: u64,
    /// Its description, unless that is damaged.
    pub manifest: Result<BackupManifest>,
    /// Whether no damage to it is known.
    pub is_sound: bool,
}

/// The backup that a restore without a number takes.
#[derive(Debug, PartialEq, Eq)]
pub enum Choice {
    /// There is no backup.
    Nothing,
    /// This one.
    Backup(u64),
    /// The newest one may be the wrong one. The text has the reason and the candidates.
    Unclear(String),
}

/// The pieces at one moment.
pub(super) struct Inventory {
    /// The length of each.
    pub(super) pieces: BTreeMap<PieceId, u64>,
    /// Those that have failed a check.
    pub(super) damaged: BTreeSet<PieceId>,
    usable: BTreeMap<Fingerprint, Vec<PieceId>>,
}

impl Inventory {
    pub(super) fn is_usable(&self, piece: &StoredPiece) -> bool {
        self.pieces.get(&piece.id) == Some(&piece.bytes) && !self.damaged.contains(&piece.id)
    }

    /// Lists the usable pieces with the same bytes, oldest first.
    pub(super) fn copies(&self, piece: &StoredPiece) -> &[PieceId] {
        self.usable.get(&piece.fingerprint()).map_or(&[], Vec::as_slice)
    }

    /// Returns the piece if it is usable, or else its newest copy.
    pub(super) fn resolve(&self, piece: &StoredPiece) -> Option<PieceId> {
        if self.is_usable(piece) { Some(piece.id) } else { self.copies(piece).last().copied() }
    }
}

impl<E: Env> Repository<E> {
    pub(super) fn inventory(&self) -> Result<Inventory> {
        let pieces = self.pieces()?;
        let mut usable = BTreeMap::<_, Vec<_>>::new();
        let damaged: BTreeSet<_> = self.list(DAMAGED, |key| PieceId::parse(DAMAGED, key))?.into_keys().collect();
        for (id, bytes) in pieces.iter().filter(|(id, _)| !damaged.contains(id)) {
            usable.entry((id.hash, *bytes)).or_default().push(*id);
        }
        Ok(Inventory { pieces, damaged, usable })
    }

    /// Reads the manifests of `numbers`, which were listed before the `inventory`.
    pub(super) fn judge(&self, numbers: Vec<u64>, inventory: &Inventory) -> Result<Vec<ListedBackup>> {
        let is_whole = |manifest: &BackupManifest| manifest.pieces().all(|piece| inventory.resolve(piece).is_some());
        let read = |number| match self.manifest(Some(number)) {
            Err(error) if !is_lost(&error) => Err(error),
            manifest => Ok(ListedBackup { number, is_sound: manifest.as_ref().is_ok_and(is_whole), manifest }),
        };
        numbers.into_iter().map(read).collect()
    }

    /// Lists all backups, oldest first.
    ///
    /// # Errors
    /// The storage fails.
    pub fn catalog(&self) -> Result<Vec<ListedBackup>> {
        let mut all = self.judge(self.numbers()?, &self.inventory()?)?;
        all.retain(|backup| !backup.manifest.as_ref().is_err_and(|error| *error.kind() == ErrorKind::NotFound));
        Ok(all)
    }

    /// Chooses for an operator: the newest backup, unless another one may be meant.
    ///
    /// # Errors
    /// The storage fails.
    pub fn choose(&self) -> Result<Choice> {
        let all = self.catalog()?;
        Ok(self.newest_unless(&all, |newest| {
            if !is_one_line(&all, newest) {
                return Some(SEVERAL_ORIGINS);
            }
            (newest.keys == 0 && manifests(&all).any(|other| other.keys > 0)).then_some("its newest backup has no keys")
        }))
    }

    /// Chooses for a server that has lost its data, and cannot ask. It ignores origins that never had keys.
    ///
    /// # Errors
    /// The storage fails.
    pub fn choose_unattended(&self) -> Result<Choice> {
        let mut all = self.catalog()?;
        let origins: BTreeSet<u64> =
            manifests(&all).filter(|backup| backup.keys > 0).map(|backup| backup.origin).collect();
        if !origins.is_empty() {
            all.retain(|backup| !backup.manifest.as_ref().is_ok_and(|manifest| !origins.contains(&manifest.origin)));
        }
        Ok(self
            .newest_unless(&all, |newest| (origins.len() > 1 && !is_one_line(&all, newest)).then_some(SEVERAL_ORIGINS)))
    }

    fn newest_unless(&self, all: &[ListedBackup], doubt: impl Fn(&BackupManifest) -> Option<&'static str>) -> Choice {
        let Some(newest) = all.last() else { return Choice::Nothing };
        let why = match &newest.manifest {
            Ok(manifest) if newest.is_sound => doubt(manifest),
            _ => Some("its newest backup is damaged"),
        };
        let mut seen = BTreeSet::new();
        let now_ms = self.env.wall().millis();
        let sound = all.iter().rev().filter(|backup| backup.is_sound).flat_map(|backup| &backup.manifest);
        let candidates: String = sound
            .filter(|backup| seen.insert((backup.origin, backup.keys > 0)))
            .map(|backup| format!("\n  {backup}, {} minutes old", now_ms.saturating_sub(backup.created_ms) / 60_000))
            .collect();

        match why {
            Some(why) if !candidates.is_empty() => {
                Choice::Unclear(format!("{}: {why}. The newest sound ones are:{candidates}", self.location))
            }
            // Without a candidate, the restore itself names the damage.
            _ => Choice::Backup(newest.number),
        }
    }
}

impl Choice {
    /// Returns the number, if there is a backup.
    ///
    /// # Errors
    /// The choice is unclear. The text ends with `advice`.
    pub fn number(self, advice: &str) -> Result<Option<u64>> {
        match self {
            Choice::Nothing => Ok(None),
            Choice::Backup(number) => Ok(Some(number)),
            Choice::Unclear(why) => Err(Error::new(ErrorKind::InvalidArgument, format!("{why}\n{advice}"))),
        }
    }
}

const SEVERAL_ORIGINS: &str = "it has the backups of several servers or clusters";

/// Returns whether each origin was restored from the one before, and took its place.
fn is_one_line(backups: &[ListedBackup], newest: &BackupManifest) -> bool {
    let mut turns: Vec<u64> = manifests(backups).map(|backup| backup.origin).collect();
    turns.dedup();
    let origins: BTreeSet<&u64> = turns.iter().collect();
    turns.len() == origins.len() && turns.iter().all(|origin| newest.is_related_to(*origin))
}

fn manifests(backups: &[ListedBackup]) -> impl Iterator<Item = &BackupManifest> {
    backups.iter().flat_map(|backup| &backup.manifest)
}
