//! The forms of values that 0.2.0 has added: collections with a count or with patches, and JSON documents in leaves.

use crate::expect;
use crate::forms::{ONE, commands, each, long};
use crate::nodes::{Scene, functions, node, steps};
use crate::settings::tell;
use crate::stores::{Maker, SMALL, ask_any, until};
use crate::types::{Command, words};
use aidb::Release;
use aidb_released::nodes::take_ports;
use aidb_released::server::{Server, contents, document};
use aidb_released::{Entries, FAR, Failure, marks};
use std::fmt::Write as _;
use std::sync::mpsc;

pub const COLLECTIONS: &str = "edited-collections";
pub const COMPATIBLE: [&str; 2] = ["--compatible-with", "0.1.1"];

/// After so many small changes, a collection has a count; a base alone; recent patches; older ones; both; and a base with folded patches.
/// Where each stage begins depends on the size of the changes.
pub const STAGES: [u64; 6] = [0, 1, 3, 10, 14, 70];
/// The one with both kinds of patches.
pub const LATE: [u64; 1] = [14];
const KINDS: [&str; 6] = ["hash", "timed", "names", "numbers", "scores", "list"];

/// The members of a document with several pages, and of one with a few leaves.
pub const PAGES: u64 = 3000;
pub const LEAVES: u64 = 200;

fn member(n: u64) -> String {
    long(n, 40)
}

fn number(n: u64) -> u64 {
    n * 7 % 500 * 1_000_000_007
}

/// Returns the command that makes a collection of a few KiB, which is still packed.
fn collection(kind: &str, key: &str) -> String {
    match kind {
        "hash" | "timed" => format!("HSET {key} {}", each(100, |n| format!("field:{} {}", n * 7 % 100, member(n)))),
        "names" => format!("SADD {key} {}", each(100, |n| member(n * 7 % 100))),
        "numbers" => format!("SADD {key} {}", each(400, |n| number(n).to_string())),
        "scores" => format!("ZADD {key} {}", each(100, |n| format!("{} {}", n * 7 % 50, member(n)))),
        _ => format!("RPUSH {key} {}", each(40, member)),
    }
}

/// Returns its `n`th small change. It grows and shrinks in turns.
fn change(kind: &str, key: &str, n: u64) -> String {
    let old = n * 13 % 100;
    let new = member(100 + n);
    match (kind, n % 3) {
        ("hash" | "timed", 0) => format!("HSET {key} field:{} {new}", 100 + n),
        ("hash" | "timed", 1) => format!("HDEL {key} field:{old}"),
        ("hash", _) => format!("HSET {key} field:{old} {new}"),
        ("timed", _) => format!("HPEXPIREAT {key} {} FIELDS 1 field:{old}", FAR + n),
        ("names", 1) => format!("SREM {key} {}", member(old)),
        ("names", _) => format!("SADD {key} {new}"),
        ("numbers", 1) => format!("SREM {key} {}", number(old)),
        ("numbers", _) => format!("SADD {key} {}", number(old) + n + 1),
        ("scores", 0) => format!("ZADD {key} {}.5 {new}", n % 50),
        ("scores", 1) => format!("ZREM {key} {}", member(old)),
        ("scores", _) => format!("ZINCRBY {key} 9 {}", member(old)),
        (_, 0) => format!("RPUSH {key} {new}"),
        (_, 1) => format!("LPOP {key}"),
        (_, _) => format!("LSET {key} {} {new}", old / 3),
    }
}

/// Returns commands that leave each kind of collection in each of the `stages`, and values that have left their record in other ways.
fn collections(tag: &str, stages: &[u64]) -> Vec<Command> {
    let mut lines = Vec::new();
    for kind in KINDS {
        for &changes in stages {
            let key = format!("@{kind}:{changes}");
            lines.push(collection(kind, &key));
            lines.extend((0..changes).map(|n| change(kind, &key, n)));
        }
    }

    for key in ["@patched", "@shrunk", "@outgrown", "@removed"] {
        lines.push(collection("hash", key));
        lines.extend((0..9).map(|n| change("hash", key, n)));
    }
    lines.extend([
        format!("COPY @patched @twin\nRENAME @patched @moved\nPEXPIREAT @moved {FAR}"),
        format!("HDEL @shrunk {}", each(100, |n| format!("field:{}", n + 3))),
        format!("HSET @outgrown long {}", long(1, 300)),
        "DEL @removed".to_owned(),
        format!("SADD @counted {}", each(70, |n| n.to_string())),
        collection("scores", "@expiring"),
        format!("PEXPIREAT @expiring {}\nPEXPIREAT @expiring {FAR}", FAR - 1),
        format!("SET @text {} PXAT {}\nPEXPIREAT @text {FAR}", long(2, 3000), FAR - 1),
        format!("SET @unnamed {}\nRENAME @unnamed @named", long(3, 3000)),
    ]);
    commands(tag, &lines.join("\n"))
}

/// Returns commands that leave a set with a stored count in many groups of slots.
pub fn counted_everywhere() -> Vec<Command> {
    (0..20).map(|n| words(&format!("SADD counted:{n} {}", each(65, |member| member.to_string())))).collect()
}

fn pair(n: u64) -> String {
    format!(r#""m{n}":[{n},"{}"]"#, long(n, 90))
}

/// Returns the text of a catalog. Its note is longer than a leaf.
fn catalog(pairs: &[String], list: &str, count: u64) -> String {
    format!(r#"{{"map":{{{}}},"note":"{}","list":[{list}],"count":{count}}}"#, pairs.join(","), long(4, 10_000))
}

/// Returns the text of the catalog that [`documents`] leave, once `more` is added to its count.
fn changed_catalog(members: u64, more: u64) -> String {
    let mut pairs: Vec<String> = (0..members).map(pair).collect();
    pairs[100] = format!(r#""m100":[100,"{}"]"#, long(5, 9000));
    pairs[150] = r#""m150":{"ü":null}"#.to_owned();
    pairs.remove(7);
    pairs.push(r#""added":true"#.to_owned());
    catalog(&pairs, "1,2,3", 7 + more)
}

/// Returns commands that change a catalog at several leaves, and let other documents enter and leave that form.
fn documents(tag: &str, members: u64) -> Vec<Command> {
    let first = |members| catalog(&(0..members).map(pair).collect::<Vec<_>>(), "1", 0);
    let lines = [
        format!("JSON.SET @catalog $ {}", first(members)),
        format!("JSON.SET @catalog $.map.m100[1] \"{}\"", long(5, 9000)),
        r#"JSON.SET @catalog $.map.m150 {"ü":null}
           JSON.DEL @catalog $.map.m7
           JSON.SET @catalog $.map.added true
           JSON.ARRAPPEND @catalog $.list 2 3
           JSON.NUMINCRBY @catalog $.count 7
           JSON.SET @lengthened $ []"#
            .to_owned(),
        (0..6).map(|n| format!("JSON.ARRAPPEND @lengthened $ \"{}\"\n", long(n, 4000))).collect::<String>()
            + &format!("COPY @lengthened @draft\nRENAME @draft @duplicate\nPEXPIREAT @duplicate {FAR}"),
        format!("JSON.SET @cleared $ {}\nJSON.DEL @cleared $.map\nJSON.DEL @cleared $.note", first(LEAVES)),
        format!("JSON.SET @dropped $ {}\nDEL @dropped", first(LEAVES)),
    ];
    commands(tag, &lines.join("\n"))
}

/// Returns what they leave.
fn left(tag: &str, members: u64, more: u64) -> Entries {
    let lengthened = format!("[{}]", each(6, |n| format!("\"{}\"", long(n, 4000))).replace(' ', ","));
    let documents = [
        ("catalog", document(&changed_catalog(members, more), 0)),
        ("lengthened", document(&lengthened, 0)),
        ("duplicate", document(&lengthened, FAR)),
        ("cleared", document(r#"{"list":[1],"count":0}"#, 0)),
    ];
    let entry = |(key, entry)| (("0".to_owned(), format!("{{{tag}}}{key}").into_bytes()), entry);
    documents.into_iter().map(entry).collect()
}

/// Finds values by the summaries and filters of the leaves, which a read of the whole text does not use.
const ASKED_OF_DOCUMENTS: &str = "JSON.GET {a}catalog $.map.m0[0]\t\"[0]\"
JSON.GET {a}catalog $.map.m199[0]\t\"[199]\"
JSON.GET {a}catalog $.map.m7\t\"[]\"
JSON.GET {a}catalog $.map.added\t\"[true]\"
JSON.STRLEN {a}catalog .map.m100[1]\t9000
JSON.ARRLEN {a}lengthened .\t6
JSON.NUMINCRBY {a}catalog $.count 1\t\"[8]\"
";

/// The `n`th command for a server that is killed. Every seventh adds one to the count of the catalog.
fn step(n: u64) -> Command {
    let line = match KINDS.get(n as usize % 7) {
        Some(kind) => change(kind, &format!("{{a}}{kind}:{}", LATE[0]), LATE[0] + n / 7),
        None => "JSON.NUMINCRBY {a}catalog $.count 1".to_owned(),
    };
    words(&line)
}

impl Scene<'_> {
    /// Writes collections in the `stages`, and documents with a catalog of so many `members`, under one hash tag.
    pub fn edit(&mut self, servers: &[Server], tag: &str, stages: &[u64], members: u64) -> Result<(), Failure> {
        self.send(servers, collections(tag, stages))?;

        let mut clients = servers.iter().map(Server::client).collect::<Result<Vec<_>, _>>()?;
        for command in documents(tag, members) {
            ask_any(&mut clients, &command)?;
        }
        self.modules.extend(left(tag, members, 0));
        Ok(())
    }

    /// Notes the replies to counts, to questions for the order and to further changes of the keys with the tag `a`, and what is left then.
    fn ask_of_edited(&mut self, stages: &[u64], members: u64) -> Result<(), Failure> {
        let mut lines = vec!["GETRANGE {a}named 2000 2020".to_owned(), "SCARD {a}counted".to_owned()];
        for &changes in stages {
            let counts = ["HLEN", "HLEN", "SCARD", "SCARD", "ZCARD", "LLEN"];
            for (kind, count) in KINDS.into_iter().zip(counts) {
                let key = format!("{{a}}{kind}:{changes}");
                lines.push(format!("{count} {key}"));
                lines.extend((changes..changes + 3).map(|n| change(kind, &key, n)));
            }
            lines.push(format!("HKEYS {{a}}hash:{changes}"));
        }

        let mut asked = String::new();
        for line in lines {
            writeln!(asked, "{line}\t{}", self.redis.client.ask(&words(&line))?)?;
        }
        let last = members - 1;
        writeln!(asked, "JSON.GET {{a}}catalog $.map.m{last}[0]\t\"[{last}]\"")?;
        writeln!(asked, "JSON.OBJLEN {{a}}catalog .map\t{members}")?;
        std::fs::write(self.case.join("asked.txt"), asked + ASKED_OF_DOCUMENTS)?;

        self.modules.extend(left("a", members, 1));
        let told = self.told()?;
        expect(&self.case, "expected-then.txt", &told)
    }

    /// Notes what a single server holds, and ends it in order.
    pub fn end(&mut self, mut server: Vec<Server>) -> Result<(), Failure> {
        self.expect("expected.txt", || contents(&mut server[0].client()?))?;
        server.remove(0).stop()
    }
}

impl Maker<'_> {
    /// A server that has ended in order with all stages, its backup by the tool, and a server that was killed while a client edited.
    pub fn edited(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("server", "edited")?;
        let server = scene.single(&SMALL)?;
        scene.edit(&server, "a", &STAGES, PAGES)?;
        scene.end(server)?;
        marks::note(&scene.case, Release::V0_2_0, COLLECTIONS)?;

        let backup = self.case("server-backup", "edited")?;
        self.tool(&["backup", "create"], &scene.case.join("data"), &backup.join("data"))?;
        expect(&backup, "expected-1.txt", &scene.told()?)?;
        marks::note(&backup, Release::V0_2_0, COLLECTIONS)?;

        scene.ask_of_edited(&STAGES, PAGES)?;
        drop(scene);
        self.edited_until_killed()
    }

    fn edited_until_killed(&self) -> Result<(), Failure> {
        let mut scene = self.scene("server", "edited-killed")?;
        let mut server = scene.single(&SMALL)?;
        scene.edit(&server, "a", &LATE, LEAVES)?;
        marks::note(&scene.case, Release::V0_2_0, COLLECTIONS)?;

        let mut client = server[0].client()?;
        let (tell, told) = mpsc::channel();
        let sender = std::thread::spawn(move || {
            (0..).take_while(|n| client.ask(&step(*n)).is_ok() && tell.send(()).is_ok()).count()
        });
        told.iter().take(100).count();
        server[0].kill()?;
        let answered = sender.join().map_err(|_| "the sender has panicked")? as u64;

        let case = scene.case.clone();
        for n in 0..=answered {
            if n == answered {
                expect(&case, "expected.txt", &scene.told()?)?;
            }
            if n % 7 == 6 {
                scene.modules = left("a", LEAVES, n / 7 + 1);
            } else {
                scene.redis.client.ask(&step(n))?;
            }
        }
        expect(&case, "expected-or.txt", &scene.told()?)
    }

    /// Servers on the way from 0.1.1: one under `compatible-with`, one that has gone on without it, and one with a mark for 0.1.1.
    pub fn compatible(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        for name in ["compatible", "upgraded"] {
            let mut scene = self.scene("server", name)?;
            let mut server = scene.single(&[SMALL, COMPATIBLE].concat())?;
            scene.fill(&server, "b", &ONE)?;
            scene.edit(&server, "a", &LATE, LEAVES)?;

            if name == "upgraded" {
                // The former forms stay beside the new ones, until the questions change them.
                server.remove(0).stop()?;
                server = scene.single(&SMALL)?;
                scene.edit(&server, "c", &LATE, LEAVES)?;
                marks::note(&scene.case, Release::V0_2_0, COLLECTIONS)?;
            }
            scene.end(server)?;
            scene.ask_of_edited(&LATE, LEAVES)?;
        }

        // A start under `compatible-with 0.1.1` removes this mark.
        let mut scene = self.scene("server", "marked-for-former")?;
        let server = scene.single(&[])?;
        scene.send(&server, commands("a", &format!("SET @wide {}\nHSET @small a 1", long(1, 40_000))))?;
        scene.end(server)?;
        marks::note(&scene.case, Release::V0_1_1, "wide-pieces")?;
        Ok(std::fs::write(scene.case.join("flags"), COMPATIBLE.join("\n"))?)
    }

    /// An append-only file with the forms of commands that 0.1.1 cannot apply. Its server was killed.
    pub fn logged_forms(&self) -> Result<(), Failure> {
        const LINES: &str = r#"JSON.SET logged $ {"a~b":2,"list":[{"n":1},{"n":5}]} FORMAT JSON
JSON.NUMPOWBY logged $.a~b 3
JSON.MERGE logged $ {"more":1} FORMAT STRING
JSON.DEL logged $.list[?(@n==1)]"#;
        let _ports = take_ports()?;
        let mut scene = self.scene("server", "logged-forms")?;
        let server = scene.single(&["--engine", "memory", "--appendonly", "yes", "--appendfsync", "always"])?;
        tell(&mut server[0].client()?, LINES)?;

        let logged = document(r#"{"a~b":8,"list":[{"n":5}],"more":1}"#, 0);
        scene.modules.insert(("0".to_owned(), b"logged".to_vec()), logged);
        scene.expect("expected.txt", || contents(&mut server[0].client()?))
    }

    /// A server that has noted that its stream comes from Redis 8. It was promoted, and killed.
    pub fn after_redis_8(&self) -> Result<(), Failure> {
        let _ports = take_ports()?;
        let mut scene = self.scene("server", "after-redis-8")?;
        scene.redis.client.ask(&words("CONFIG SET repl-diskless-sync-delay 0"))?;
        for command in collections("a", &[0]).into_iter().chain(functions()) {
            scene.redis.client.ask(&command)?;
        }

        std::fs::create_dir(scene.case.join("data"))?;
        let master = format!("127.0.0.1 {}", scene.redis.server.port);
        let replica = scene.start(&[node(".", 0, &[&["--replicaof", &master]])])?;
        let mut client = replica[0].client()?;
        until(|| Ok(client.field("INFO replication", "master_link_status")? == "up"))?;
        for command in steps(0..60) {
            scene.redis.client.ask(&command)?;
        }
        scene.expect("expected.txt", || contents(&mut replica[0].client()?))?;
        // Otherwise it would connect to that port at each start.
        tell(&mut client, "REPLICAOF NO ONE")
    }
}
