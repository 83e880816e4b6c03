//! The segment manifest of a record log. Decoded edits round-trip, and a manifest with arbitrary payloads either opens
//! with the state that they define or returns an error that names the corrupt file.
//!
//! The input to [`manifest`] is a sequence of commit payloads with one-byte length prefixes.

use aidb_engine::ErrorKind;
use aidb_engine::aof::manifest::format::{decode, encode};
use aidb_engine::aof::manifest::{Manifest, ManifestState};
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::log::{Append, FrameKind, Log, LogOptions};
use std::path::Path;

/// Decodes `input` as edits, and as the payloads of a manifest.
pub fn manifest(input: &[u8]) {
    if let Ok(edits) = decode(input) {
        let encoded = encode(&edits);
        assert!(encoded.len() <= input.len(), "re-encoding made the edits longer");
        assert_eq!(decode(&encoded), Ok(edits.clone()));
        let mut state = ManifestState::default();
        for edit in &edits {
            if state.apply(edit).is_err() {
                break;
            }
        }
    }
    let env = TestEnv::in_memory();
    let store = Path::new("/log");
    let dir = &store.join("manifest");
    let mut rest = input;
    let mut kind = FrameKind::Rewrite;
    let opened =
        Log::open(env.env(), dir, LogOptions { segment_bytes: 256 << 10, ..LogOptions::default() }, &mut |_| Ok(()));
    let (log, _) = opened.expect("an empty directory");
    while let Some((&len, after)) = rest.split_first() {
        let (payload, after) = after.split_at((len as usize).min(after.len()));
        if !payload.is_empty() {
            let append = Append { kind, count: 1, first_id: Some(0), tag: 0, parts: &[payload] };
            log.append(&append).expect("a disk without faults");
        }
        kind = FrameKind::Meta;
        rest = after;
    }
    log.close().expect("a disk without faults");
    drop(log);
    match Manifest::open(env.env(), store) {
        Ok((manifest, existed)) => {
            let state = manifest.state();
            manifest.close().expect("a disk without faults");
            drop(manifest);
            let (again, still) = Manifest::open(env.env(), store).expect("failed to reopen the manifest");
            assert_eq!((again.state(), still), (state, existed), "the state changed after reopening");
        }
        Err(error) => {
            let ErrorKind::Corruption { file, .. } = error.kind() else { panic!("{error:?}") };
            assert!(file.starts_with("/log"), "{error}");
        }
    }
}
