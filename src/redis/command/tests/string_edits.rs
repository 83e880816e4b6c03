//! Tests patched strings and long ones: their contents, and the bytes that edits write.

use super::*;
use crate::command::db::format::feature_key;
use crate::command::testing::Counted;
use aidb_engine::base::hash::scatter;

fn bulk(bytes: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}

/// Edits a string of `len` bytes near its last chunk boundaries. Returns whether it stays equal to a vector.
fn agrees_with_a_vector(mut client: Client, len: usize, write_bytes_max: usize) -> bool {
    let text = (1..=251).collect::<Vec<u8>>().repeat(2500);
    let mut model = text[..len].to_vec();
    client.batch(&[vec![&b"SET"[..], b"k", &model]]);
    for step in 0..scaled(120, 2000) as usize {
        let random = |salt: usize, bound: usize| scatter((len + step * 8 + salt) as u64) as usize % bound;
        let offset =
            |salt| ((len / 4096 + 1).saturating_sub(random(salt, 24)) * 4096).saturating_sub(random(salt + 1, 4) * 100);
        let at = if random(0, 10) == 0 { model.len() } else { offset(1) };
        let sizes = [1, 1, 2, 8, 150, 150, 300, 600, write_bytes_max];
        let part = &text[step..][..sizes[random(3, sizes.len())]];
        model.resize(model.len().max(at + part.len()), 0);
        model[at..][..part.len()].copy_from_slice(part);

        let from = offset(4).min(model.len() - 1);
        let to = (from + [0, 120, 9000][random(6, 3)]).min(model.len() - 1);
        let [at, read] = [at.to_string(), format!("GETRANGE k {from} {to}")];
        let replies = client.batch(&[vec![&b"SETRANGE"[..], b"k", at.as_bytes(), part], split(&read)]);
        if replies[1] != bulk(&model[from..=to]) {
            return false;
        }
        if step % 40 == 39 {
            client.run_all("EXPIRE k 100;COPY k copy;RENAME copy k");
            if client.batch(&[split("GET k")])[0] != bulk(&model) || !client.databases.check().unwrap().is_empty() {
                return false;
            }
        }
    }
    true
}

#[test]
fn edited_strings_agree_with_a_vector() {
    for (len, write_bytes_max) in [(5000, 900), (100_000, 40_000), (480_000, 70_000), (600_000, 70_000)] {
        assert!(agrees_with_a_vector(Client::new(TestStore::as_on_disk("")), len, write_bytes_max), "{len} bytes");
    }
    assert!(agrees_with_a_vector(memory(), 600_000, 70_000));
    assert!(!agrees_with_a_vector(Client::new(TestStore::as_on_disk("cmd_string_patch_stale")), 100_000, 40_000));
}

/// Returns requests that create a value of about 12 KB, each with a small edit in which `#` stands for a number.
fn small_edits() -> [(String, &'static str); 6] {
    let text = format!("SET k {}", "x".repeat(12_000));
    [
        ("SETBIT k 100000 1".to_owned(), "SETBIT k #1 1"),
        ("SETBIT k 100000 1".to_owned(), "PEXPIRE k 1#"),
        (text.clone(), "SETRANGE k # 12345678"),
        (text.clone(), "APPEND k #"),
        (text, "BITFIELD k INCRBY u16 # 1"),
        ("PFADD k a;PFDEBUG TODENSE k".to_owned(), "PFADD k #"),
    ]
}

/// Returns the mean number of bytes that an edit writes, and the resulting value.
fn apply_edits(client: &mut Counted, create: &str, edit: &str) -> (u64, Vec<u8>) {
    for request in create.split(';') {
        client.words(request);
    }
    let written =
        (0..101).map(|step| client.words(&edit.replace('#', &(1 + scatter(step) % 9999).to_string())).1.bytes);
    let mean = written.collect::<Vec<_>>()[1..].iter().sum::<u64>() / 100;
    client.check();
    (mean, client.run(&split("GET k")).0)
}

#[test]
fn small_edits_write_patches() {
    for (create, edit) in small_edits() {
        // This store changes strings in place, without patches.
        let mut in_place = Counted::new();
        in_place.databases = Databases::open(Arc::new(MemoryStore::new().in_place()), 2).unwrap();
        let mut current = Counted::new();

        let (_, expected) = apply_edits(&mut in_place, &create, edit);
        let (patched_bytes, found) = apply_edits(&mut current, &create, edit);
        assert!(patched_bytes < 700, "{edit}: {patched_bytes} bytes");
        assert!(found == expected, "{edit}");
        assert_eq!(current.cost("BITFIELD_RO k GET u8 0 GET u8 50000 GET u8 90000"), [2, 0, 0, 0]);
        assert!(current.store.get(&feature_key("patched-strings")).unwrap().is_some(), "{edit}");
    }
}

#[test]
fn only_chunks_written_in_bulk_go_to_blob_files() {
    let options = Options { separated_value_bytes_min: Some(20_000), ..Options::default() };
    let engine = aidb_engine::DB::open_in_memory(options).unwrap();
    engine.separate_chunks(crate::command::types::string::format::CHUNK_BYTES);
    let mut client = Client::new(Arc::new(EngineStore::new(engine.clone())));
    let mut blob_bytes_added = |request: &[&[u8]]| {
        let before = engine.statistics().value_bytes;
        client.batch(&[request.to_vec()]);
        engine.flush().unwrap();
        engine.statistics().value_bytes.saturating_sub(before)
    };

    let value: Vec<u8> = (0..1_200_000).map(|at| scatter(at) as u8).collect();
    let requests: [&[&[u8]]; 3] =
        [&[b"SET", b"k", &value], &[b"BITOP", b"OR", b"new", b"k"], &[b"APPEND", b"k", &value]];
    for request in requests {
        let bytes = blob_bytes_added(request);
        assert!(bytes > 1_100_000, "{}: {bytes} bytes", request[0].escape_ascii());
    }
    assert_eq!(blob_bytes_added(&[b"SETRANGE", b"k", b"50000", &value[..5000]]), 0);
    assert!(client.batch(&[split("GET new")])[0] == bulk(&value));

    // Garbage collection relocates the chunks that remain.
    client.batch(&[vec![&b"SETRANGE"[..], b"new", b"0", &value[..800_000]]]);
    engine.compact_range::<&[u8]>(..).unwrap();
    engine.validate_integrity().unwrap();
    assert!(client.batch(&[split("GET new")])[0] == bulk(&value));
}

#[test]
fn a_long_number_stays_a_number_outside_its_record() {
    for increment in ["INCRBYFLOAT k 1", "INCREX k BYFLOAT 1"] {
        let mut client = Counted::new();
        client.words(&format!("SET k 1.{}", "0".repeat(3000)));
        client.words("SETRANGE k 2 5");
        assert!(client.words(increment).0.contains("\r\n2.5\r\n"));
        client.check();
    }
}

#[test]
fn a_temporary_bitmap_stays_in_its_batch_unless_memory_is_short() {
    for (pool_bytes, is_stepwise) in [(64 << 20, false), (1 << 20, true)] {
        let store = TestStore::as_on_disk("");
        let mut client = Client::new(store.clone());
        client.databases.memory_pool().set_limits(pool_bytes, pool_bytes);
        client.run_all("SETRANGE k 1200000 x");
        store.take_cost();

        client.batch(&["BITOP OR temporary k", "DEL temporary"].map(split));
        let cost = store.take_cost();
        assert_eq!(cost.puts > 100, is_stepwise, "{cost:?}");
    }
}
