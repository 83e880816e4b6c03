//! Structure scrub: after the final, fault-free open, the directory must contain exactly the files listed in the
//! MANIFEST.
//!
//! **Invariant.** `validate_integrity` finds no error. After close there is one `CURRENT` and one MANIFEST, which is
//! the one that `CURRENT` points to. There are as many tables and blob files as the engine counts, including tables in
//! the cold directory. There is no temporary file, and every other name is one that the engine documents.
//!
//! The check is skipped after at-rest corruption, because the engine may then keep files it cannot classify.
//!
//! **Tripped by** `obsolete_files_never_deleted`, `manifest_edit_dropped`, `block_crc_unchecked` (with rot, by the
//! model).

use aidb::env::DirEntry;

/// Checks the file names in the database directory and the cold directory. `current` holds the contents of `CURRENT`,
/// and `tables` is the number of tables and blob files that the engine tracks.
pub fn check(entries: &[DirEntry], cold: &[DirEntry], current: &[u8], tables: u64) -> Result<(), String> {
    let mut found = 0;
    let mut manifests = Vec::new();
    let all = entries.iter().map(|entry| (entry, false)).chain(cold.iter().map(|entry| (entry, true)));
    for (entry, is_cold) in all {
        let Some(name) = entry.name.to_str() else {
            return Err(format!("{:?} is not a database file name", entry.name));
        };
        let is_numbered = |prefix: &str, suffix: &str| {
            let digits = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
            digits.is_some_and(|digits| !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit()))
        };
        match name {
            "LOCK" | "COLD" => {}
            _ if is_numbered("", ".sst") => found += 1,
            _ if is_cold => return Err(format!("the file {name} does not belong in the cold directory")),
            "CURRENT" | "RESERVE" => {}
            "wal" if entry.is_dir => {}
            _ if is_numbered("", ".val") => found += 1,
            _ if is_numbered("MANIFEST-", "") => manifests.push(name),
            _ => return Err(format!("the file {name} was left behind")),
        }
    }

    let [manifest] = manifests[..] else { return Err(format!("expected exactly one MANIFEST, found {manifests:?}")) };
    let current = String::from_utf8_lossy(current);
    if !current.contains(manifest) {
        return Err(format!("CURRENT holds {current:?}, but the MANIFEST is {manifest}"));
    }
    if found != tables {
        return Err(format!("the directories contain {found} tables and blob files, but the engine tracks {tables}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(names: &[&str]) -> Vec<DirEntry> {
        let entry = |name: &&str| DirEntry { name: name.into(), is_dir: *name == "wal", bytes: 0 };
        names.iter().map(entry).collect()
    }

    #[test]
    fn stray_orphaned_and_missing_files_are_detected() {
        let valid = ["000003.sst", "CURRENT", "LOCK", "MANIFEST-000002", "RESERVE", "wal"];
        let check =
            |names: &[&str], cold: &[&str], current, tables| check(&entries(names), &entries(cold), current, tables);
        check(&valid, &[], b"MANIFEST-000002\n", 1).unwrap();
        check(&valid, &["000009.sst", "COLD", "LOCK"], b"MANIFEST-000002\n", 2).unwrap();
        check(&valid, &["CURRENT"], b"MANIFEST-000002\n", 1).unwrap_err();
        check(&valid, &[], b"MANIFEST-000002\n", 2).unwrap_err();
        check(&valid, &[], b"MANIFEST-000001\n", 1).unwrap_err();
        for stray in ["MANIFEST-000001", "000009.sst", "CURRENT.tmp", "x"] {
            let names = [&valid[..], &[stray]].concat();
            check(&names, &[], b"MANIFEST-000002\n", 1).unwrap_err();
        }
    }
}
