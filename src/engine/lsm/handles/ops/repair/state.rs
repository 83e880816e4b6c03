//! [`State`]: the live tables, according to the newest MANIFEST that is at least partly readable.
//!
//! - The state is exact, matching what a normal open would see, if that MANIFEST is complete and no other can be newer.
//! - Otherwise it reflects the edits before the first corruption. Listed tables may have been removed since and others
//!   added, so the only certainty is that the tables it removed are obsolete.

use super::report::{Lost, RepairReport};
use crate::base::concat_map::ConcatMap;
use crate::base::sort::SharedSort;
use crate::base::sorted_map::{SortedMap, SortedSet};
use crate::base::{ErrorKind, Result};
use crate::lsm::core::recovery::ManifestContents;
use crate::lsm::data::manifest::decode;
use crate::lsm::data::manifest::format::{Part, VersionEdit, decode_current, parts, salvaged_key_header};
use crate::lsm::files::crypt::{FileKey, FileKind, KeyRing};
use crate::lsm::files::file_names::{CURRENT, manifest_name};
use crate::lsm::versions::version::Edits;
use aidb_env::planted;
use aidb_env::{Env, insist, read_file};
use std::path::Path;

/// What repair could learn from the MANIFEST files.
#[derive(Default)]
pub(super) struct State {
    /// The result of replaying the newest readable MANIFEST, or `None` if none is readable.
    pub(super) durable: Option<ManifestContents>,
    pub(super) exact: bool,
    /// The number of that MANIFEST.
    pub(super) manifest: u64,
    /// Tables that were removed, or belong to keyspaces that were dropped.
    pub(super) removed: SortedSet<u64>,
    /// True if `CURRENT` must be rewritten.
    pub(super) current_is_bad: bool,
}

impl State {
    /// Reads CURRENT and the MANIFESTs numbered `manifests`.
    pub(super) fn read(
        env: &Env,
        dir: &Path,
        manifests: &[u64],
        keys: Option<&KeyRing>,
        report: &mut RepairReport,
    ) -> Result<State> {
        let mut state = State::default();
        let path = dir.join(CURRENT);
        let bytes = insist(|| read_file(env.disk(), &path)).map_err(|error| error.to_string());
        let current = bytes.and_then(|bytes| decode_current(&bytes).map_err(str::to_owned));
        let current_no = match current {
            Ok(number) => Some(number),
            Err(what) => {
                report.lost.push(Lost { file: path, what, ..Lost::default() });
                state.current_is_bad = true;
                None
            }
        };

        if let Some(number) = current_no
            && state.load_complete(env, dir, number, keys)?
        {
            return Ok(state);
        }

        let mut order: Vec<u64> = manifests.to_vec();
        order.order_by_key(|number| (Some(*number) != current_no, std::cmp::Reverse(*number)));
        // A skipped MANIFEST may have been the current one, so the next one may be stale.
        let mut is_newest = current_no.is_none_or(|current_no| manifests.contains(&current_no));
        if !is_newest && let Some(missing) = current_no {
            let what = "the manifest that CURRENT points to is missing".to_owned();
            report.lost.push(Lost { file: dir.join(manifest_name(missing)), what, ..Lost::default() });
        }

        for number in order {
            if is_newest && state.load_complete(env, dir, number, keys)? {
                return Ok(state);
            }
            if state.load_valid_prefix(env, dir, number, keys, report)? {
                break;
            }
            is_newest = false;
        }

        state.current_is_bad = true;
        state.exact = false;
        planted!("repair_trusts_damaged_manifest" => state.exact = state.durable.is_some());
        Ok(state)
    }

    /// Loads MANIFEST `number` if it is complete, and returns whether it was.
    fn load_complete(&mut self, env: &Env, dir: &Path, number: u64, keys: Option<&KeyRing>) -> Result<bool> {
        let path = dir.join(manifest_name(number));
        let Ok(bytes) = insist(|| read_file(env.disk(), &path)) else { return Ok(false) };
        let edits = match decode(&bytes, number, keys, &path) {
            Ok((edits, _)) => edits,
            // A wrong key is a caller error, not corruption. The file may be intact.
            Err(error) if *error.kind() == ErrorKind::Key => return Err(error),
            Err(_) => return Ok(false),
        };
        let durable = Edits::replay(&edits).ok().and_then(|edits| ManifestContents::of(edits, number));
        self.exact = durable.is_some();
        self.removed = removed(&edits);
        self.manifest = number;
        self.durable = durable;
        Ok(self.exact)
    }

    /// Loads MANIFEST `number` up to its first corruption. Returns false if nothing is readable.
    fn load_valid_prefix(
        &mut self,
        env: &Env,
        dir: &Path,
        number: u64,
        keys: Option<&KeyRing>,
        report: &mut RepairReport,
    ) -> Result<bool> {
        let path = dir.join(manifest_name(number));
        let bytes = match insist(|| read_file(env.disk(), &path)) {
            Ok(bytes) => bytes,
            Err(error) => {
                report.lost.push(Lost { file: path, what: error.to_string(), ..Lost::default() });
                return Ok(false);
            }
        };
        let header = salvaged_key_header(&bytes, number);
        let key = header.map(|header| FileKey::open(keys, FileKind::Manifest, number, header, &path)).transpose()?;
        let parts = parts(&bytes, number, key.as_ref());
        for part in &parts {
            if let Part { offset, bytes, content: Err(what) } = part {
                let what = (*what).to_owned();
                report.lost.push(Lost { file: path.clone(), offset: *offset, bytes: *bytes, what, ..Lost::default() });
            }
        }

        let mut edits: Vec<VersionEdit> =
            parts.into_iter().filter(|part| part.offset > 0).map_while(|part| part.content.ok()).collect();
        while !edits.is_empty() {
            if let Some(durable) = Edits::replay(&edits).ok().and_then(|edits| ManifestContents::of(edits, number)) {
                self.removed = removed(&edits);
                self.manifest = number;
                self.durable = Some(durable);
                return Ok(true);
            }
            edits.pop();
        }
        Ok(false)
    }
}

/// Returns the numbers of tables that the edits removed and did not add again.
fn removed(edits: &[VersionEdit]) -> SortedSet<u64> {
    let mut removed = SortedSet::new();
    let mut by_keyspace: SortedMap<u32, SortedSet<u64>> = SortedMap::new();
    for tree in edits.iter().concat_map(|edit| &edit.trees) {
        let live = by_keyspace.entry(tree.keyspace).or_default();
        for (_, number) in &tree.removed {
            live.remove(number);
            removed.insert(*number);
        }

        for (_, info) in &tree.added {
            live.insert(info.file_no);
            planted!("salvage_forgets_moved_tables" => continue);
            removed.remove(&info.file_no);
        }

        if tree.dropped {
            removed.append(live);
        }
    }
    removed
}
