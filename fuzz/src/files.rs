//! The small file formats in a database directory, and a whole engine with corruption in any of its files.

use aidb_engine::aof::record::format::Records;
use aidb_engine::base::checksum::crc32;
use aidb_engine::log::test_env::TestEnv;
use aidb_engine::lsm::cold::format::Mark;
use aidb_engine::lsm::crypt::format::KeyHeader;
use aidb_engine::lsm::identity::format::{Identity, decode_owners, encode_owners};
use aidb_engine::lsm::ops::repair::repair_in;
use aidb_engine::lsm::ttl::format as ttl;
use aidb_engine::{DB, Durability, KeyRing, Options, RepairOptions};
use arbitrary::{Arbitrary, Unstructured};
use std::path::{Path, PathBuf};

/// Decodes `input` as a checksummed `COLD`, `IDENTITY` and `OWNERS` file, a key header, a value with a TTL, a frame's
/// records, and a key file.
pub fn small(input: &[u8]) {
    let cold = [format!("AIDB-COLD-1 {:08x} ", crc32(&[], &[input])).as_bytes(), input, b"\n"].concat();
    if let Ok(mark) = Mark::decode(&cold) {
        assert_eq!(mark.encode().as_bytes(), cold);
    }
    let sealed = |magic: &str| [format!("{magic} {:08x}\n", crc32(&[], &[input])).as_bytes(), input].concat();
    if let Some(identity) = Identity::decode(&sealed("AIDB-IDENTITY-1")) {
        assert_eq!(Identity::decode(identity.encode().as_bytes()), Some(identity));
    }
    if let Some(owners) = decode_owners(&sealed("AIDB-OWNERS-1")) {
        assert_eq!(decode_owners(encode_owners(&owners).as_bytes()), Some(owners));
    }
    for header in [KeyHeader::decode(input, 9), KeyHeader::repair(input, 9)].into_iter().flatten() {
        assert_eq!(KeyHeader::decode(&header.encode(9), 9), Ok(header));
    }
    if let Some((expiry, value)) = ttl::decode(input).filter(|_| ttl::is_committed(input)) {
        assert_eq!(ttl::with_time(expiry, value), input);
    }
    if let Some((count, payload)) = input.split_first() {
        let bytes: usize = Records::new(payload, (*count).into()).map_while(Result::ok).map(<[u8]>::len).sum();
        assert!(bytes <= payload.len());
    }
    let _ = KeyRing::parse(&String::from_utf8_lossy(input));
}

const KEYS: u8 = 24;

fn value(key: u8) -> Vec<u8> {
    vec![key; 12 * usize::from(key)]
}

#[derive(Arbitrary)]
struct CorruptEngine {
    is_encrypted: bool,
    corruptions: Vec<FileCorruption>,
}

/// The file and the offset wrap around.
#[derive(Arbitrary)]
struct FileCorruption {
    file: u8,
    offset: u16,
    kind: CorruptionKind,
}

#[derive(Arbitrary)]
enum CorruptionKind {
    Flip { bits: u8, further_bytes: u8 },
    Truncate,
    Remove,
}

/// Corrupts a closed engine, then reads it, repairs it, and reads it again. Reads must never return wrong data.
pub fn damaged(input: &[u8]) {
    let Ok(CorruptEngine { is_encrypted, corruptions }) = Unstructured::new(input).arbitrary() else { return };
    let env = TestEnv::in_memory();
    let dir = Path::new("/db");
    let encryption = is_encrypted.then(super::object::ring);
    let options =
        Options { encryption, separated_value_bytes_min: Some(128), durability: Durability::Os, ..Options::default() };
    let options = Options {
        block_bytes: 256,
        memtable_bytes: 64 << 10,
        wal_segment_bytes: 8 << 10,
        background_threads: 1,
        ..options
    };
    let db = DB::open_in(env.env(), dir, options.clone()).expect("a new engine");
    for key in 0..KEYS {
        db.put([key * 7 % KEYS], value(key * 7 % KEYS)).expect("memory takes all");
        if key % 10 == 9 {
            db.flush().expect("memory takes all");
        }
    }
    db.close().expect("memory takes all");
    for corruption in corruptions.into_iter().take(8) {
        damage(&env, dir, corruption);
    }
    if let Ok(view) = DB::open_read_only_in(env.env(), dir, options.clone()) {
        for entry in view.iter().map_while(Result::ok) {
            assert_eq!(entry.value, value(entry.key[0]));
        }
    }
    if repair_in(&env, dir, RepairOptions { dry_run: false, options: options.clone() }).is_ok() {
        let db = DB::open_in(env.env(), dir, options).expect("a repaired engine opens");
        for entry in db.iter().map(|entry| entry.expect("a repaired engine is readable")) {
            assert_eq!(entry.value, value(entry.key[0]));
        }
    }
}

fn damage(env: &TestEnv, dir: &Path, FileCorruption { file, offset, kind }: FileCorruption) {
    let list = |dir: PathBuf| {
        let entries = env.disk().list(&dir).expect("memory is readable").into_iter();
        entries.filter(|entry| !entry.is_dir).map(move |entry| dir.join(entry.name))
    };
    let is_read = |path: &PathBuf| !path.ends_with("RESERVE") && path.extension().is_none_or(|kind| kind != "spare");
    let paths: Vec<PathBuf> = list(dir.to_path_buf()).chain(list(dir.join("wal"))).filter(is_read).collect();
    let Some(path) = paths.get(usize::from(file) % paths.len().max(1)) else { return };
    let mut bytes = env.get(path).expect("it was listed");
    let at = usize::from(offset) % bytes.len().max(1);
    match kind {
        CorruptionKind::Flip { bits, further_bytes } => {
            for byte in bytes.iter_mut().skip(at).take(1 + usize::from(further_bytes)) {
                *byte ^= bits;
            }
        }
        CorruptionKind::Truncate => bytes.truncate(at),
        CorruptionKind::Remove => return env.disk().remove(path).expect("it was listed"),
    }
    env.put(path, bytes);
}
