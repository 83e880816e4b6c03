//! The `aidb` CLI's commands for typed maps.
#![allow(clippy::disallowed_methods, reason = "a test is the outside world")]

use aidb_engine::{DB, Index, Json, MapDef, Postcard};
use std::cmp::Reverse;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

const ORDERS: MapDef<(String, i64), u32> = MapDef::new("orders");
const CITIES: MapDef<String, String> = MapDef::new("cities");

/// A working directory.
struct Shell(tempfile::TempDir);

impl Shell {
    fn new() -> Shell {
        Shell(tempfile::tempdir().unwrap())
    }

    fn open(&self, name: &str) -> DB {
        DB::builder(self.0.path().join(name)).open().unwrap()
    }

    fn aidb(&self, line: &str) -> Result<String, String> {
        let output =
            Command::new(env!("CARGO_BIN_EXE_aidb")).current_dir(self.0.path()).args(line.split(' ')).output().unwrap();
        let [out, error] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(matches!(output.status.code(), Some(0 | 1)), "{line}: {error}");
        if output.status.success() { Ok(out.trim_end().into()) } else { Err(error) }
    }

    fn import(&self, target: &str, input: impl AsRef<[u8]>) -> Result<String, String> {
        std::fs::write(self.0.path().join("input"), input).unwrap();
        self.aidb(&format!("import-map {target} input"))
    }
}

#[test]
fn maps_are_listed_and_read_by_typed_keys() {
    let shell = Shell::new();
    let db = shell.open("db");
    for (key, total) in [(("ada", -1), 10), (("ada", 2), 20), (("adam", i64::MAX), 30)] {
        db.map(ORDERS).unwrap().put(&key, &total).unwrap();
    }
    db.map(CITIES).unwrap().put("ada", "London").unwrap();

    for (line, expected) in [
        (
            "maps db",
            "map     keys           values\norders  (string, i64)  plain u32\ncities  string         plain string",
        ),
        (r#"get db --map orders ["ada",-1]"#, "10"),
        ("get db --keyspace cities ada", "London"),
        (r"get db --keyspace cities ada\x00", "London"),
        ("scan db --keyspace cities", "ada\\x00\tLondon"),
        ("scan db --map cities --prefix a", r#"{"key":"ada","value":"London"}"#),
        (r#"scan db --map orders --prefix ["ada"] --reverse --limit 1"#, r#"{"key":["ada",2],"value":20}"#),
        (r#"scan db --map orders --from ["ada",3] --to ["b"] --keys"#, r#"{"key":["adam","9223372036854775807"]}"#),
    ] {
        assert_eq!(shell.aidb(line).unwrap(), expected, "{line}");
    }
    assert!(shell.aidb("get db --map orders ada").unwrap_err().contains("JSON array"));
    assert!(shell.aidb("get db --map cities bob").unwrap_err().contains("there is no key"));
}

#[test]
fn every_codec_survives_export_and_import() {
    #[derive(Debug)]
    struct Email(String);
    aidb_engine::key_newtype!(Email(String));
    type MixedKey = (f64, Option<Option<bool>>, [u8; 2]);
    const PLAIN: MapDef<MixedKey, Vec<u8>> = MapDef::new("plain");
    const NEWTYPE: MapDef<SystemTime, Email> = MapDef::new("newtype");
    const JSON: MapDef<Vec<u8>, (u128, String), Json> = MapDef::new("json").version(3);
    const POSTCARD: MapDef<(), u64, Postcard> = MapDef::new("postcard");

    let shell = Shell::new();
    let db = shell.open("db");
    for key in [(-0.0, None), (1e300, Some(Some(true))), (0.1, Some(None)), (f64::INFINITY, None), (-f64::NAN, None)] {
        db.map(PLAIN).unwrap().put(&(key.0, key.1, [0, 255]), &Vec::from_iter(0..=255)).unwrap();
    }
    let before_1970 = UNIX_EPOCH - Duration::from_nanos(100);
    db.map(NEWTYPE).unwrap().put_with_ttl(&before_1970, &Email("ä".into()), Duration::MAX).unwrap();
    let json = db.map(JSON).unwrap();
    json.put_with_ttl(&vec![0, 1], &(u128::MAX, "\"}\\\n".into()), Duration::from_secs(9999)).unwrap();
    json.raw().put("unterminated", "not JSON").unwrap();
    db.map(POSTCARD).unwrap().put(&(), &1000).unwrap();

    let samples = [
        r#"["inf",null,[0,255]]"#,
        r#""1969-12-31T23:59:59.9999999Z","value":"ä""#,
        r#"455,"\"}\\\n"],"expires_at""#,
        "e807",
    ];
    for (name, sample) in db.keyspaces().iter().zip(samples) {
        let exported = shell.aidb(&format!("export-map db {name}")).unwrap();
        assert!(exported.contains(sample), "{exported}");
        shell.import(&format!("copy {name}"), &exported).unwrap();
        assert_eq!(shell.aidb(&format!("export-map copy {name}")).unwrap(), exported);
    }

    let copy = shell.open("copy");
    for name in db.keyspaces() {
        let entries = |db: &DB| Vec::from_iter(db.find_keyspace(&name).unwrap().iter().map(Result::unwrap));
        assert_eq!(entries(&copy), entries(&db));
    }
    assert!(copy.map(JSON).unwrap().ttl(&vec![0, 1]).unwrap() > Some(Duration::from_secs(9000)));
    assert!(copy.map(MapDef::<(), i64, Postcard>::new("postcard")).is_err() && copy.map(POSTCARD).is_ok());
    assert!(copy.map(MapDef::<SystemTime, String>::new("newtype")).is_err() && copy.map(NEWTYPE).is_ok());
}

#[test]
fn a_malformed_line_imports_nothing() {
    let shell = Shell::new();
    shell.open("db").map(CITIES).unwrap().put("ada", "London").unwrap();
    let long_key = format!(r#"{{"key":"{}","value":""}}"#, "k".repeat(65_535));
    for (line, cause) in [
        (r#"{"key":"b","value":"x""#, "truncated"),
        (r#"{"key":"b",}"#, "invalid JSON"),
        (r#"{"key":7,"value":"x"}"#, "not a valid `string`"),
        (r#"{"key":"b"}"#, "\"value\" is missing"),
        (r#"{"key":"b","value_hex":"abc"}"#, "hexadecimal"),
        (r#"{"key":"b","value":"x","expires":1}"#, "unknown"),
        (r#"{"key":"b","value":"x","expires_at":"2100-02-29T00:00:00Z"}"#, "a time such as"),
        (r#"{"key":"b","value":"x","expires_at":"2100-02-28T00:00:00"}"#, "a time such as"),
        (r#"{"key_format":"string","value_format":"plain string @v2"}"#, "@v2"),
        (&long_key, "the limit"),
    ] {
        let error = shell.import("db cities", format!("{{\"key\":\"ada\",\"value\":\"Paris\"}}\n{line}")).unwrap_err();
        assert!(error.contains("line 2: ") && error.contains(cause), "{error}");
    }
    assert_eq!(shell.aidb("scan db --map cities").unwrap(), r#"{"key":"ada","value":"London"}"#);
    assert!(shell.import("new cities", r#"{"key":1,"value":2}"#).unwrap_err().contains("header"));
    assert!(!shell.0.path().join("new").exists());
}

#[test]
fn an_incomplete_export_is_noticed() {
    const EVENTS: MapDef<(Reverse<String>, Reverse<u8>), u8> = MapDef::new("events");
    let shell = Shell::new();
    let events = shell.open("db").map(EVENTS).unwrap();
    for number in 0..200 {
        events.put(&(Reverse("ada".to_owned()), Reverse(number)), &number).unwrap();
    }
    let export = shell.aidb("export-map db events").unwrap();
    let (short, last) = export.rsplit_once('\n').unwrap();
    assert_eq!(last, r#"{"key":["ada",0],"value":0}"#);

    let error = shell.import("--require-complete copy events", short).unwrap_err();
    assert!(error.contains("1 of the entries") && !shell.0.path().join("copy").exists(), "{error}");
    shell.import("--require-complete copy events", &export).unwrap();
    assert_eq!(shell.aidb("export-map copy events").unwrap(), export);
}

#[test]
fn files_are_read_as_editors_save_them() {
    let shell = Shell::new();
    let text = "\u{feff}[{\"key_format\":\"uuid\",\"value_format\":\"json\"},\r\n\r\n{\r\n \"value\": [\"ä b\",\r\n 1],\
        \"key\": \"67E5504410B1426F9247BB680E5FE0C8\", \"expires_at\": \"2400-03-01 01:00:00.50+02:00\"}]";
    let utf16 = Vec::from_iter(text.replace("+02:00", "+0200").encode_utf16().flat_map(u16::to_le_bytes));
    for (name, input) in [("a", text.as_bytes()), ("b", &utf16)] {
        shell.import(&format!("db {name}"), input).unwrap();
        assert_eq!(
            shell.aidb(&format!("scan db --map {name}")).unwrap(),
            r#"{"key":"67e55044-10b1-426f-9247-bb680e5fe0c8","value":["ä b",1],"expires_at":"2400-02-29T23:00:00.5Z"}"#
        );
    }
}

#[test]
fn an_import_never_leaves_a_stale_index() {
    const BY_CITY: Index<String, String> = Index::new("city", |city| Some(city.clone()));
    let shell = Shell::new();
    let open = |dir| shell.open(dir).migrate(CITIES).with(BY_CITY).open().unwrap();
    open("db").put("ada", "London").unwrap();

    let lines = r#"{"key":"ada","value":"Paris"} {"key":"ada","value":"Rome","expires_at":"2001-01-01T00:00:00Z"}"#;
    assert!(shell.import("db cities", lines).unwrap_err().contains("--rebuild-indexes"));
    assert!(shell.import("db cities --rebuild-indexes", lines).unwrap().contains("1 imported, 1 skipped"));
    shell.import("copy cities", shell.aidb("export-map db cities").unwrap()).unwrap();
    for cities in ["db", "copy"].map(open) {
        assert_eq!(["London", "Paris"].map(|city| cities.by(BY_CITY).range(city..=city).count()), [0, 1]);
    }
}
