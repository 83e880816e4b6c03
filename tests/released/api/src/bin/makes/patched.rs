//! The value formats added in 0.3.0: patched strings, chunks in blob files, and escapes in logged JSON paths.

use crate::damage::largest;
use crate::expect;
use crate::forms::{commands, each, long};
use crate::nodes::{Scene, founders, steady};
use crate::settings::tell;
use crate::stores::{Maker, SMALL, ask, ask_any, until};
use crate::types::{Command, words};
use aidb::Release;
use aidb_released::nodes::take_ports;
use aidb_released::server::{Server, contents, document};
use aidb_released::{FAR, Failure, marks};

pub const FEATURE: &str = "patched-strings";
pub const COMPATIBLE: [&str; 2] = ["--compatible-with", "0.2.0"];

/// Strings that start inline, in wide chunks and in regular chunks.
const STRINGS: [(&str, u64); 3] = [("short", 3000), ("wide", 40_000), ("long", 530_000)];
/// The numbers of edits that leave a string with a few patches, and with some folded into its chunks.
const EDITS: [u64; 2] = [5, 150];

/// Partial reads that apply patches, and writes that merge with them or replace them.
const ASKED: &str = "GETRANGE {a}short:5 2990 -1
GETRANGE {a}sparse 19990 20010
BITCOUNT {a}wide:150
BITFIELD {a}long:5 GET u32 0 INCRBY u8 16 1
GETBIT {a}bitmap 800000
SETBIT {a}bitmap 800001 1
SETRANGE {a}sparse 19998 overlap
APPEND {a}short:150 more
SETRANGE {a}moved 30000 grown
PFADD {a}visitors one more
PFCOUNT {a}visitors";

fn edit(key: &str, len: u64, n: u64) -> String {
    let at = n * 4093 % len;
    match n % 4 {
        0 => format!("SETRANGE {key} {at} patch:{n}"),
        1 => format!("APPEND {key} tail:{n}"),
        2 => format!("SETBIT {key} {} 1", at * 8),
        _ => format!("BITFIELD {key} INCRBY u16 {} {n}", at * 8 + 3),
    }
}

fn strings(tag: &str) -> Vec<Command> {
    let mut lines = Vec::new();
    for (name, len) in STRINGS {
        for edits in EDITS {
            let key = format!("@{name}:{edits}");
            lines.push(format!("SET {key} {}", long(edits, len as usize)));
            lines.extend((0..edits).map(|n| edit(&key, len, n)));
        }
    }

    lines.extend([
        // This write crosses a chunk boundary and is too long for one patch.
        format!("SETRANGE @wide:5 8000 {}", long(1, 300)),
        "SETRANGE @sparse 20000 patch".to_owned(),
        format!("SETBIT @bitmap 800000 1\nSETBIT @bitmap 7 1\nPEXPIREAT @bitmap {FAR}"),
        format!("COPY @short:5 @draft\nRENAME @draft @moved\nPEXPIREAT @moved {FAR}"),
        "COPY @short:5 @outgrown\nSETRANGE @outgrown 17000 end".to_owned(),
        "COPY @wide:5 @replaced\nSET @replaced short".to_owned(),
        format!("PFADD @visitors {}", each(4000, |n| n.to_string())),
    ]);
    lines.extend((0..10).map(|n| format!("PFADD @visitors late:{n}")));
    lines.push("PFCOUNT @visitors".to_owned());
    commands(tag, &lines.join("\n"))
}

impl Scene<'_> {
    /// Writes edited strings and a JSON document with a renewed expiry, all under one hash tag.
    pub fn patch(&mut self, servers: &[Server], tag: &str) -> Result<(), Failure> {
        self.send(servers, strings(tag))?;

        let text = format!(r#"{{"note":"{}"}}"#, long(2, 3000));
        let lines = format!("JSON.SET @session $ {text}\nPEXPIREAT @session {}\nPEXPIREAT @session {FAR}", FAR - 1);
        let mut clients = servers.iter().map(Server::client).collect::<Result<Vec<_>, _>>()?;
        for command in commands(tag, &lines) {
            ask_any(&mut clients, &command)?;
        }
        self.modules.insert(("0".to_owned(), format!("{{{tag}}}session").into_bytes()), document(&text, FAR));
        Ok(())
    }

    /// Records the replies to [`ASKED`], and the resulting data.
    fn ask_of_patched(&mut self) -> Result<(), Failure> {
        ask(&self.case, ASKED, &mut self.redis.client)?;
        let told = self.told()?;
        expect(&self.case, "expected-then.txt", &told)
    }
}

impl Maker<'_> {
    /// The same writes with and without `compatible-with`, a backup, and a server that has both formats and was killed.
    pub fn patched(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("server", "patched")?;
        let server = scene.single(&SMALL)?;
        scene.patch(&server, "a")?;
        scene.end(server)?;
        marks::note(&scene.case, Release::V0_3_0, FEATURE)?;

        let backup = self.case("server-backup", "patched")?;
        self.tool(&["backup", "create"], &scene.case.join("data"), &backup.join("data"))?;
        expect(&backup, "expected-1.txt", &scene.told()?)?;
        marks::note(&backup, Release::V0_3_0, FEATURE)?;
        scene.ask_of_patched()?;

        for (name, is_upgraded) in [("patched-compatible", false), ("patched-upgraded-killed", true)] {
            let mut scene = self.scene("server", name)?;
            let server = scene.single(&[SMALL, COMPATIBLE].concat())?;
            scene.patch(&server, "a")?;
            scene.end(server)?;
            if is_upgraded {
                let mut server = scene.single(&SMALL)?;
                scene.patch(&server, "b")?;
                scene.expect("expected.txt", || contents(&mut server[0].client()?))?;
                server[0].kill()?;
                marks::note(&scene.case, Release::V0_3_0, FEATURE)?;
            }
            scene.ask_of_patched()?;
        }
        Ok(())
    }

    /// A cluster with patched strings, and its backup.
    pub fn patched_nodes(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("cluster", "patched")?;
        let nodes = founders(&["--backup-target", "backups"]);
        let servers = scene.start(&nodes)?;
        steady(&servers)?;
        scene.patch(&servers, "a")?;

        tell(&mut servers[0].client()?, "BACKUP")?;
        let saved = self.case("repository", "cluster-patched")?;
        std::fs::rename(scene.case.join("backups"), saved.join("data"))?;
        expect(&saved, "expected-1.txt", &scene.told()?)?;

        scene.send(&servers, ASKED.lines().map(words).collect())?;
        scene.note_cluster(&servers, &nodes)?;
        marks::note(&scene.case, Release::V0_3_0, FEATURE)
    }

    /// A long string whose regular chunks are in a blob file, apart from those that were overwritten later.
    pub fn blob_chunks(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("server", "blob-chunks")?;
        let server = scene.single(&[])?;
        scene.send(&server, vec![words(&format!("SET long {}", long(1, 1_000_000)))])?;

        let mut client = server[0].client()?;
        client.ask(&["COMPACT"])?;
        until(|| Ok(client.field("INFO", "aidb_compact_completed")? == "1"))?;
        scene.send(&server, vec![words(&format!("SETRANGE long 500000 {}", long(2, 5000)))])?;
        scene.end(server)?;

        largest(&scene.case.join("data"), ".val").map_err(|_| "no blob file was written")?;
        ask(&scene.case, "GETRANGE long 819190 819220\nSETBIT long 7000000 1\nBITCOUNT long", &mut scene.redis.client)
    }

    /// An AOF with JSON escapes in paths, from a server that was killed.
    pub fn json_escapes(&self) -> Result<(), Failure> {
        const LINES: &str = r#"JSON.SET logged $ {"ü":1,"a\tb":2,"😀":3}
JSON.NUMINCRBY logged $["\u00fc"] 4
JSON.SET logged $["a\tb"] true
JSON.DEL logged $["\ud83d\ude00"]"#;
        let _ports = take_ports()?;
        let mut scene = self.scene("server", "json-escapes")?;
        let server = scene.single(&["--engine", "memory", "--appendonly", "yes", "--appendfsync", "always"])?;
        tell(&mut server[0].client()?, LINES)?;

        scene.modules.insert(("0".to_owned(), b"logged".to_vec()), document(r#"{"ü":5,"a\tb":true}"#, 0));
        scene.expect("expected.txt", || contents(&mut server[0].client()?))
    }
}
