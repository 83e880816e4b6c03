//! Checks for leftover files after the final close, when the disk and archive are healthy.
//!
//! **Invariants.** The log and manifest directories keep preallocated spare files in case the disk fills up, and contain no
//! file that the log would not adopt. The manifest lists every archived object, as a segment or as an abandoned upload,
//! unless the manifest was lost.
//!
//! There is one exception. The log deletes an abandoned upload's object, deletes it again at the next open, and then
//! forgets it. A delayed put that takes effect after both deletes leaves an unlisted object.
//!
//! **Tripped by** `aof_no_reserve`, `aof_spares_forgotten`, `aof_archive_attempt_forgotten`.

use super::process::DIR;
use super::shared::Shared;
use aidb::env::Env;
use aidb_engine::aof::manifest::ManifestView;
use aidb_sim::SimArchive;
use std::collections::BTreeSet;
use std::path::Path;

/// The number of spare files that a log reserves in case the disk fills up.
const RESERVED_SPARES: usize = 2;

/// Checks the directories and the archive after the log was closed.
pub(super) fn check_no_strays(env: &Env, shared: &Shared) {
    let manifest = Path::new(DIR).join("manifest");
    for dir in [Path::new(DIR), &manifest] {
        let Ok(entries) = env.disk().list(dir) else { return };
        let names: Vec<String> = entries.iter().map(|entry| entry.name.to_string_lossy().into_owned()).collect();
        let is_spare = |name: &&String| name.ends_with(".spare");
        let spares = names.iter().filter(is_spare).count();

        // Allow two extra spares: one created in advance, and one recycled from the last dropped segment.
        let max_spares = RESERVED_SPARES + shared.plan().workload.options.spare_segments.max(1) + 2;
        if spares < RESERVED_SPARES {
            shared
                .fail_unless_damaged("reserve", format!("{} contains {spares} spare files: {names:?}", dir.display()));
        }

        if spares > max_spares {
            shared.fail_unless_damaged(
                "stray-file",
                format!("{} contains {spares} spare files, but the limit is {max_spares}", dir.display()),
            );
        }

        // This profile creates `manifest.aside` when it tampers with the manifest.
        let known = ["LOCK", "manifest", "manifest.aside"];
        let is_numbered = |name: &str| [".log", ".spare", ".upload"].iter().any(|suffix| name.ends_with(suffix));
        let marker = names.iter().find(|name| name.starts_with("END-"));
        let is_stray = |name: &&String| !is_numbered(name) && Some(*name) != marker && !known.contains(&name.as_str());
        if let Some(stray) = names.iter().find(is_stray) {
            shared.fail_unless_damaged("stray-file", format!("{} contains the stray file {stray}", dir.display()));
        }
    }

    if shared.with(|state| state.own.manifest_always_kept) {
        check_no_stray_objects(env, shared);
    }
}

fn check_no_stray_objects(env: &Env, shared: &Shared) {
    let state = match ManifestView::open(env.clone(), Path::new(DIR)) {
        Ok(view) => view.state(),
        Err(error) => return shared.record_error(|| "reading the manifest at the end".into(), &error),
    };
    let archived = state.entries.values().map(|entry| &entry.archived_key);
    let referenced: BTreeSet<&String> = archived.chain(state.attempts.keys()).collect();
    let late = SimArchive.landed_late();
    if let Some(key) = SimArchive.objects().keys().find(|key| !referenced.contains(key) && !late.contains(*key)) {
        shared.fail_unless_damaged("stray-object", format!("the archive contains {key}, which is not in the manifest"));
    }
}
