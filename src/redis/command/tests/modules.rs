//! Tests JSON documents and Bloom filters: replies, limits, costs, and every way in which they are copied.

use super::logged::{assert_reloads, logged, rewrite_log};
use super::*;
use crate::command::db::Common;
use crate::command::testing::Counted;
use crate::command::transfer::dump;
use crate::persistence::rdb::end_payload;
use crate::persistence::rdb::module::{Field, ModuleId};
use aidb_engine::Release;
use aidb_env::Env;
use aidb_env::testing::set_limits;

mod migration;

fn flat(reply: &Reply) -> String {
    match reply {
        Reply::Line(line) => line.clone(),
        Reply::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Reply::Null => "nil".to_owned(),
        Reply::Array(parts) => format!("({})", parts.iter().map(flat).collect::<Vec<_>>().join(" ")),
    }
}

impl Client {
    /// Checks lines of the form `request => reply`. Errors are matched by prefix.
    fn expect(&mut self, lines: &str) {
        for (request, expected) in lines.lines().map(|line| line.trim().split_once(" => ").expect("an arrow")) {
            let reply = flat(&self.reply(request));
            assert!(
                reply == expected || reply.starts_with('-') && reply.starts_with(expected),
                "{request:.200}: {reply:.200}"
            );
        }
        self.check();
    }
}

#[test]
fn quoted_strings_in_paths_take_json_escapes() {
    let mut client = memory();
    client.expect(
        r#"JSON.SET k $ {"Zürich":1,"\b\f\n\r\t/":2,"𝄞":3,"l":[{"n":"é","v":4}]} => +OK
        JSON.GET k $["Z\u00fcrich",'\b\f\n\r\t\/',"\uD834\udd1e"] => [1,2,3]
        JSON.GET k $.l[?@.n=="\u00e9"].v => [4]
        JSON.SET k $["\u0022"] 5 => +OK
        JSON.GET k $['"'] => [5]"#,
    );
    for malformed in [r"\x", r"\u12", r"\u+123", r"\ud834", r"\ud834\u0041", r"\udd1e\ud834"] {
        client.expect(&format!("JSON.GET k $['{malformed}'] => -ERR invalid JSON path"));
    }
}

#[test]
fn paths_select_as_in_redis() {
    memory().expect(
        r#"JSON.SET k $ {"z":2.0,"a-b":[1,2,3],"u":[{"id":9007199254740993,"n":"Al","t":[1,5]},{"id":9007199254740992,"n":"b7"}]} => +OK
        JSON.OBJKEYS k => (z a-b u)
        JSON.GET k z a-b[-1] => {"z":2.0,"a-b[-1]":3}
        JSON.GET k $.a-b[::2] .none => {"$.a-b[::2]":[1,3],".none":[]}
        JSON.GET k .none => -ERR Path does not exist
        JSON.GET k $.u[*]['n',"t"] => ["Al",[1,5],"b7"]
        JSON.GET k $..[?(@.id==9007199254740992)].n => ["b7"]
        JSON.GET k $.u[?(@.t[-1]>$.z&&!(@.n!='Al'))].n => ["Al"]
        JSON.GET k $.u[?(5==@.t[*]||@.n=~"\\d$")].n => ["Al","b7"]
        JSON.GET k $.u[?(!@.t)].n => ["b7"]
        JSON.GET k INDENT _ NEWLINE | SPACE ~ a-b z => {|_"a-b":~[|__1,|__2,|__3|_],|_"z":~2.0|}
        JSON.GET k $.u[?(@.id*2>1)] => -ERR invalid JSON path at position 11
        JSON.GET k FORMAT string z => 2.0
        JSON.GET k FORMAT EXPAND z => -ERR wrong reply format
        JSON.GET k $.u[?(@n=='Al')].t => [[1,5]]
        JSON.RESP k $.u[0].t => ((+[ :1 :5))
        JSON.MGET k none $.z => ([2.0] nil)
        JSON.TYPE k $.* => (number array array)
        JSON.ARRINDEX k $.* 3 => (nil :2 :-1)"#,
    );
}

#[test]
fn writes_change_all_matches_or_none() {
    memory().expect(
        r#"JSON.SET k $.a 1 => -ERR new objects
        JSON.SET k . {"a":[[1],2],"b":{"a":"x"},"c":true} NX => +OK
        EXPIRE k 100 => :1
        JSON.ARRINSERT k $..* 0 7 => (:3 nil nil :2 nil nil nil)
        JSON.ARRINSERT k $..* 3 8 => -ERR index out of bounds
        JSON.NUMINCRBY k $.a[*] 9223372036854775801 => -ERR numeric overflow
        JSON.MSET k $.c 1 other $.c 1 => -ERR new objects
        JSON.NUMMULTBY k $.a[*] 0.5 => [3.5,null,1.0]
        JSON.NUMPOWBY k $.a[1][*] 2 => [49,1]
        JSON.NUMPOWBY k $.a[1][0] 12 => -ERR numeric overflow
        JSON.SET k $.a[1][0] 7 FORMAT JSON => +OK
        JSON.STRAPPEND k ..a "y" => :2
        JSON.TOGGLE k c => false
        JSON.SET k $.b.d.e 1 => nil
        JSON.SET k $.b.d 1 => +OK
        JSON.GET k => {"a":[3.5,[7,1],1.0],"b":{"a":"xy","d":1},"c":false}
        JSON.ARRPOP k $.a 1 => ([7,1])
        JSON.ARRTRIM k a -1 9 => :1
        JSON.MERGE k $ {"a":null,"b":{"d":{"e":2,"f":null}}} => +OK
        JSON.CLEAR k $..e => :1
        JSON.GET k => {"b":{"a":"xy","d":{"e":0}},"c":false}
        TTL k => :100
        GET k => -WRONGTYPE
        JSON.DEL k $..* => :2
        EXISTS k => :0"#,
    );
}

#[test]
fn documents_and_paths_beyond_the_limits_are_refused() {
    let deep = "[".repeat(128) + &"]".repeat(128);
    let zeros = vec!["0"; 3000].join(",");
    let filters = "[?@".repeat(5) + &"]".repeat(5);
    let long = "x".repeat(1000);
    memory().expect(&format!(
        r#"JSON.SET k $ [{deep}] => -ERR recursion limit
        JSON.SET k $ {deep} => +OK
        JSON.ARRAPPEND k $..* [] => -ERR recursion limit
        JSON.GET k $..*..*..*..* => -ERR this JSON path may take too long
        JSON.GET k ${filters} => -ERR the filters
        JSON.GET k INDENT {long} => -ERR a JSON document or reply may have at most
        JSON.GET k => {deep}
        JSON.SET k $ [{zeros}] => +OK
        JSON.GET k $[?$[*]>$[*]] => -ERR this JSON path may take too long
        JSON.GET k $[?$[?@>0]] => []
        JSON.GET k $[?@=~"(a?){{9999}}"] => -ERR invalid JSON path
        JSON.SET k $[*] "{long}" => -ERR a JSON document or reply may have at most
        JSON.SET k $ [1,] => -ERR invalid JSON"#
    ));
}

#[test]
fn a_growing_string_counts_once_against_the_memory_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = engine(&dir);
    client.expect(&format!(r#"JSON.SET k $ ["{}"] => +OK"#, "x".repeat(60_000)));
    client.databases.set_collected_bytes_max(400_000);
    client.expect(r#"JSON.STRAPPEND k $[0] "y" => (:60001)"#);
}

#[test]
fn limits_count_only_the_data_a_path_touches() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = engine(&dir);
    let digits = vec!["7"; 20_000].join(",");
    client.expect(&format!(r#"JSON.SET k $ {{"digits":[{digits}],"mails":["a@b","none"]}} => +OK"#));
    client.databases.set_collected_bytes_max(10_000);
    client.expect(
        r#"JSON.GET k $.mails[?@=~"^[a-z]{1,64}@[a-z]{1,255}$"] => ["a@b"]
        JSON.NUMINCRBY k $.digits[12345] 1 => [8]
        JSON.GET k $.digits[?@>7] => -OOM"#,
    );
}

#[test]
fn a_filter_grows_unless_it_is_fixed_or_lacks_the_space() {
    let mut client = memory();
    client.databases.measure_free_bytes(|| 1 << 20);
    client.expect(
        "BF.INSERT k CAPACITY 2 ITEMS a b a c => (:1 :1 :0 :1)
        BF.MEXISTS k a c d => (:1 :1 :0)
        BF.INFO k CAPACITY => (:6)
        BF.RESERVE k 0.1 1 => -ERR item exists
        BF.RESERVE fixed 0.01 1 NONSCALING => +OK
        BF.MADD fixed a b c => (:1 -ERR non scaling filter is full)
        BF.CARD fixed => :1
        BF.RESERVE huge 0.01 1000000 => -ERR the filter needs 1378472 bytes
        BF.INSERT none NOCREATE ITEMS a => -ERR not found",
    );
}

/// The expected bytes come from RedisBloom.
#[test]
fn bloom_filter_bits_match_redis() {
    let mut client = memory();
    client.expect("BF.INSERT k CAPACITY 5 ITEMS a longer-than-a-word => (:1 :1)");
    assert_eq!(
        client.run(&["BF.SCANDUMP", "k", "1"]),
        format!("*2\n  :9\n  {}\n", quote(b"\x22\x66\x00\x88\x88\x18\x01\x20"))
    );
}

#[test]
fn bloom_add_cost_is_independent_of_filter_size() {
    for capacity in [750_000, 750_000_000] {
        let mut client = Counted::new();
        assert!(client.words(&format!("BF.RESERVE k 0.01 {capacity}")).1.bytes < 300);
        let (_, cost) = client.words("BF.ADD k a");
        assert!(cost.gets <= 11 && cost.walks == 0 && cost.bytes <= 8 * 600, "{cost:?}");
    }
}

#[test]
fn batched_adds_buffer_each_chunk_once_within_the_memory_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = engine(&dir);
    client.databases.set_changed_bytes_max(100_000);
    client.expect("BF.RESERVE small 0.001 5000 => +OK\nBF.RESERVE large 0.001 5000000 => +OK");
    assert_eq!(client.reply(&numbered("BF.MADD small", 1000, "#")).into_array().len(), 1000);
    // These adds modify 220 chunks totaling 55 KB, each of which counts toward the limit only once.
    client.expect("BF.RESERVE sparse 0.001 5000000 => +OK");
    assert_eq!(client.reply(&numbered("BF.MADD sparse", 20, "#")).into_array().len(), 20);
    assert!(flat(&client.reply(&numbered("BF.MADD large", 1000, "#"))).starts_with("-OOM"));
    client.expect("BF.CARD small => :1000\nBF.CARD large => :0\nBF.MEXISTS small 0 999 1000 => (:1 :1 :0)");
}

#[test]
fn a_batch_of_adds_is_not_refused_for_maxmemory() {
    let dir = tempfile::tempdir().unwrap();
    let mut client = engine(&dir);
    client.databases.set_collected_bytes_max(100_000);
    client.databases.set_changed_bytes_max(10 << 20);
    client.expect("BF.RESERVE large 0.001 5000000 => +OK");
    assert_eq!(client.reply(&numbered("BF.MADD large", 300, "#")).into_array().len(), 300);
    client.expect("BF.CARD large => :300");
}

#[test]
fn in_place_adds_set_the_same_bits_as_madd() {
    let mut client = Client::new(Arc::new(MemoryStore::new().in_place()));
    client.expect("BF.RESERVE batch 0.01 5000 => +OK\nBF.RESERVE single 0.01 5000 => +OK");
    client.reply(&numbered("BF.MADD batch", 300, "#"));
    for item in 0..300 {
        client.reply(&format!("BF.ADD single {item}"));
    }
    assert_eq!(client.run(&["DUMP", "single"]), client.run(&["DUMP", "batch"]));
    client.check();
}

/// Creates small and large values of both types.
fn fill(client: &mut Client) {
    client.run(&["BF.RESERVE", "wide", "0.001", "50000"]);
    for key in ["grown", "wide"] {
        client.reply(&numbered(&format!("BF.MADD {key}"), 150, "#"));
    }
    client.run(&["BF.INSERT", "full", "CAPACITY", "1", "NONSCALING", "ITEMS", "a", "b"]);
    client.run(&["JSON.MSET", "number", "$", "7", "long", "$", &format!("[\"{}\"]", "x".repeat(40_000))]);
    client.expect(
        "JSON.ARRAPPEND long . 0.1 => :2\nCOPY long copy => :1\nPEXPIRE copy 1000 => :1\nPEXPIRE grown 1000 => :1",
    );
}

#[test]
fn both_types_round_trip_through_a_log_and_its_rewrites() {
    for has_snapshot in [None, Some(false), Some(true)] {
        let dir = tempfile::tempdir().unwrap();
        let mut client = logged(&dir, START_MS);
        fill(&mut client);
        if let Some(has_snapshot) = has_snapshot {
            rewrite_log(&client, has_snapshot);
        }
        assert_reloads(client, &dir);
    }
}

#[test]
fn both_types_move_to_other_databases() {
    let dir = tempfile::tempdir().unwrap();
    let mut source = memory();
    let mut target = engine(&dir);
    fill(&mut source);
    let snapshot = source.databases.freeze(START_MS).unwrap();
    let from = dump::Source::Databases(&snapshot);
    dump::load_parts(&Env::current(), [&target.databases], from, target.context, &mut |_, _| ()).unwrap();
    for key in [b"wide", b"long"] {
        let payload = target.reply_to(&[b"DUMP", key]).into_bulk();
        assert_eq!(flat(&target.reply_to(&[&b"RESTORE"[..], key, b"0", &payload, b"REPLACE"])), "+OK");
    }
    assert_eq!(dump::digest(&target.databases.freeze(START_MS).unwrap()).unwrap(), dump::digest(&snapshot).unwrap());
    target.expect("BF.EXISTS wide 149 => :1\nDEL wide grown long => :3");
}

#[test]
fn unsupported_encodings_are_named_in_the_error() {
    let leading_fields = [0, 1, 4, 2].map(Field::Integer);
    for (name, version, expected_text) in
        [(b"ReJSON-RL", 5, "ReJSON-RL (version 5)"), (b"bloomfltr", 1, "bloomfltr"), (b"MBbloom--", 4, "options 4")]
    {
        let mut client = memory();
        let mut payload = Vec::new();
        let fields = [Field::Begin(ModuleId::new(name, version))].into_iter().chain(leading_fields).chain([Field::End]);
        for field in fields {
            field.put(&mut payload, None, false);
        }
        end_payload(&mut payload);
        assert!(flat(&client.reply_to(&[&b"RESTORE"[..], b"k", b"0", &payload])).contains(expected_text));
        client.expect("DBSIZE => :0");
    }
}

#[test]
fn a_future_format_waits_for_all_nodes_and_for_compatible_with() {
    set_limits(&[(crate::command::db::FUTURE_FORMAT, 1)]);
    let open = |common: &Arc<Common>| {
        let store = Arc::new(TestStore::default());
        Client { databases: Databases::open_part(store, 1, common.clone(), 0..16384).unwrap(), ..memory() }
    };
    let common = Arc::<Common>::default();
    let mut client = open(&common);
    common.set_cluster_version(Release::PREVIOUS.protocol());
    client.expect(
        "JSON.SET j $ 1 => -ERR a node of this cluster\nBF.ADD b a => -ERR a node of this cluster\nDBSIZE => :0",
    );
    common.set_cluster_version(Release::CURRENT.protocol());
    client.expect("JSON.SET j $ 1 => +OK\nBF.ADD b a => :1");

    common.stay_compatible_with(Release::PREVIOUS);
    open(&common).expect("BF.ADD b a => -ERR the feature simulated-future needs release\nSETRANGE s 50000 a => :50001");
}
