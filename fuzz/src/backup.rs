//! Backup manifests and logs: decoded data round-trips, and does not decode as part of another backup.

use aidb_engine::backup::{list_in, restore_in, verify_in};
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::lsm::ops::backup::format::{Manifest, seal};
use aidb_redis::repository::format::{BackupManifest, frame, frame_with_settings};
use std::path::Path;

/// Decodes `input` as a manifest and as the payload of one. Then lists, verifies and restores a directory that contains
/// only this manifest.
pub fn manifest(input: &[u8]) {
    server_manifest(input);
    let sealed = seal(4, input);
    for bytes in [input, &sealed] {
        let Ok(manifest) = Manifest::decode(bytes, 4) else { continue };
        assert_eq!(Manifest::decode(&manifest.encode(4, None), 4), Ok(manifest.clone()));
        assert!(Manifest::decode(bytes, 5).is_err(), "accepted another backup's manifest");
        let env = TestEnv::in_memory();
        let dir = Path::new("/backups");
        env.disk().create_dir_all(dir).expect("in memory");
        env.put(&dir.join("BACKUP-000004"), bytes.to_vec());
        assert_eq!(list_in(&env, dir).expect("in memory").backups.len(), 1);
        let report = verify_in(&env, dir, None).expect("in memory");
        let needed = manifest.tables.len() + usize::from(manifest.log.is_some());
        assert_eq!(report.problems.len(), needed, "every file should be reported missing");
        assert_eq!(restore_in(&env, dir, None, "/db", None).is_ok(), needed == 0);
    }
}

/// Decodes `input` as a server backup's manifest, and as its fields.
fn server_manifest(input: &[u8]) {
    let decoded = [input, &frame(input), &frame_with_settings(input)].map(|bytes| BackupManifest::decode(bytes, 1));
    for manifest in decoded.into_iter().flatten() {
        assert!(manifest.new_bytes() <= manifest.bytes());
        assert_eq!(BackupManifest::decode(&manifest.encode(), 1), Ok(manifest));
    }
}
