//! ACL tests. Random rules and requests are compared with a real Redis, and permissions are changed while clients log
//! in, block and subscribe.
//!
//! 300 users are compared with `cargo test`, 3,000 with the environment variable `AIDB_TEST_WHOLE` set.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::collections::BTreeSet;

use aidb_redis::command::COMMANDS;
use aidb_redis::command::registry::{Registry, Spec};
use redis::{Connection, Value};

use crate::commands::{Redis, items, shown};
use crate::random_requests::RequestGenerator;
use crate::support::{InProcess, Process, Raw, command, until_blocked};
use crate::test_scale::scaled;

/// Rule fragments, a few of which are given to each user.
const RULES: &[&str] = &[
    "+@all",
    "-@all",
    "allkeys",
    "resetkeys",
    "~s*",
    "~?1",
    "~[lt]*",
    "%R~*",
    "%W~*2",
    "%RW~h1",
    "%R~z*",
    "%W~z*",
    "+get",
    "+set",
    "-set",
    "+mget",
    "+config|get",
    "-config",
    "+select|0",
    "+@read",
    "+@write",
    "-@write",
    "+@string",
    "+@hash",
    "-@hash",
    "+@set",
    "+@slow",
    "-@slow",
    "+@fast",
    "+@dangerous",
    "-@dangerous",
    "+@keyspace",
    "+@stream",
    "+@sortedset",
    "+@list",
    "+object|encoding",
    "+bitop",
    "(+@read ~s*)",
    "(+@write %W~l*)",
    "(+@all ~t1)",
    "clearselectors",
    "+foo",
    "-@foo",
    "+config|get|a",
    "~a ~*",
    "+xread",
    "+sort",
];

fn ask(connection: &mut Connection, words: &[&str]) -> String {
    let reply: Result<Value, _> = redis::cmd(words[0]).arg(&words[1..]).query(connection);
    reply.map_or_else(|error| format!("error {error}"), |value| shown(&value))
}

/// Returns whether a difference from Redis' verdict is intentional.
fn is_meant(request: &[String], expected: &str) -> bool {
    match request[0].as_str() {
        // 7.2 has WITHSCORE.
        "zrank" | "zrevrank" => expected.contains("wrong number of arguments"),
        // Redis sees no keys at all in a request without sources.
        "pfmerge" => request.len() == 2,
        // A request with a missing id fails anyway, so its keys do not count here.
        "xread" | "xreadgroup" => {
            let streams = request.iter().position(|word| word.eq_ignore_ascii_case("streams"));
            streams.is_none_or(|at| (request.len() - at).is_multiple_of(2))
        }
        // In Redis, `*` does not match the empty key.
        _ => expected.contains("the '' key"),
    }
}

#[test]
#[ignore = "needs Redis"]
fn random_acl_rules_match_redis() {
    const REQUESTS_PER_USER: usize = 10;
    let redis = Redis::start();
    let server = InProcess::start(&[]);
    let [mut theirs, mut ours] = [redis.address, server.address()].map(|address| {
        let url = format!("redis://{address}/?protocol=resp3");
        redis::Client::open(url).expect("a URL").get_connection().expect("a connection")
    });
    let known: Value = redis::cmd("COMMAND").arg("LIST").query(&mut theirs).expect("names");
    let known: BTreeSet<String> = items(&known).iter().map(shown).collect();
    let registry = Registry::new(COMMANDS);
    let every = registry.all().iter().flat_map(|command| std::iter::once(command).chain(&command.subcommands));
    let candidates: Vec<&Spec> = every.map(|command| &**command).filter(|spec| known.contains(spec.name)).collect();
    let users = scaled(150, 3_000) as usize;
    let mut generator = RequestGenerator::new(7);
    let mut wrong = Vec::new();
    let mut permitted = 0;

    for _ in 0..users {
        let rules: Vec<&str> = (0..1 + generator.below(7)).map(|_| RULES[generator.below(RULES.len())]).collect();
        // Half of the users begin with all commands, and half with all keys.
        let begin = [["", ""], ["+@all", ""], ["", "%RW~*"], ["+@all", "%RW~*"]][generator.below(4)];
        let set = [&["ACL", "SETUSER", "u", "reset"][..], &begin, &rules].concat();
        let [expected, got] = [&mut theirs, &mut ours].map(|connection| ask(connection, &set));
        if expected != got {
            wrong.push(format!("{begin:?} {rules:?}: Redis {expected}, aikv {got}"));
        }

        for _ in 0..REQUESTS_PER_USER {
            let spec = candidates[generator.below(candidates.len())];
            let request = generator.request(spec);
            let words: Vec<&str> = request.iter().map(String::as_str).collect();
            let words = [&["ACL", "DRYRUN", "u"][..], &words].concat();
            let [expected, got] = [&mut theirs, &mut ours].map(|connection| ask(connection, &words));
            // 7.0 does not name the user.
            let expected = expected.replace("This user has", "User u has");
            permitted += usize::from(got == "ok");
            if expected != got && !is_meant(&request, &expected) {
                wrong.push(format!("{begin:?} {rules:?} {request:?}: Redis {expected}, aikv {got}"));
            }
        }
    }

    println!("{users} users, {permitted} requests permitted, {} differ", wrong.len());
    assert!(wrong.is_empty(), "{}", wrong[..wrong.len().min(40)].join("\n"));
    assert!(permitted > users, "too few requests were permitted");
}

/// Logs in as the user `u`, which needs no password.
fn log_in(server: &InProcess) -> Raw {
    let mut client = server.connect();
    client.ask("AUTH u x", "+OK\r\n");
    client
}

#[test]
fn revoked_permissions_interrupt_a_client() {
    let server = InProcess::start(&[]);
    let mut admin = server.connect();
    admin.ask("ACL SETUSER u on nopass +@all ~l* &n:*", "+OK\r\n");
    let mut waiter = log_in(&server);
    waiter.send("BLPOP l1 0\r\n");
    until_blocked(&mut admin, 1);
    admin.ask("ACL SETUSER u -blpop", "+OK\r\n");
    waiter.expect("-NOPERM User u has no permissions to run the 'blpop' command\r\n");
    admin.ask("RPUSH l1 a", ":1\r\n");
    waiter.ask("LLEN l1", ":1\r\n");

    let mut listeners = ["n:1", "n:2"].map(|channel| {
        let mut listener = log_in(&server);
        listener.ask(&format!("SUBSCRIBE {channel}"), &format!("*3\r\n$9\r\nsubscribe\r\n$3\r\n{channel}\r\n:1\r\n"));
        listener
    });
    admin.ask("ACL SETUSER u resetchannels &n:2", "+OK\r\n");
    assert_eq!(listeners[0].rest(), "", "its channel is not permitted any more");
    admin.ask("PUBLISH n:2 x", ":1\r\n");
    listeners[1].expect("*3\r\n$7\r\nmessage\r\n$3\r\nn:2\r\n$1\r\nx\r\n");

    let mut idle = log_in(&server);
    admin.ask("ACL SETUSER u off", "+OK\r\n");
    idle.ask("PING", "+PONG\r\n");
    admin.ask("ACL DELUSER u", ":1\r\n");
    assert_eq!([idle.rest(), waiter.rest(), listeners[1].rest()], [""; 3]);
    admin.ask("PING", "+PONG\r\n");
}

#[test]
fn an_acl_file_keeps_the_users() {
    let scratch = tempfile::tempdir().expect("a directory");
    let dir = scratch.path().join("data");
    let file = scratch.path().join("users.acl");
    let name = file.to_str().expect("text");
    let flags = ["--aclfile", name, "--requirepass", "secret"];
    let output = command(&dir, &flags).output().expect("aikv runs");
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot read the aclfile"));
    std::fs::write(&file, "user reader on >abc ~app:* +@read\n").expect("written");

    let server = Process::start(&dir, &flags);
    let mut client = server.connect();
    assert!(client.line_after("PING").starts_with("-NOAUTH"), "requirepass is in force");
    client.ask("AUTH reader abc", "+OK\r\n");
    client.ask("GET app:1", "$-1\r\n");
    client.ask("GET x", "-NOPERM No permissions to access a key\r\n");
    client.ask("AUTH secret", "+OK\r\n");
    client.ask("ACL SETUSER writer on >hidden ~app:* +@write", "+OK\r\n");
    client.ask("ACL SAVE", "+OK\r\n");
    let saved = std::fs::read_to_string(&file).expect("a file");
    assert!(saved.contains("\nuser writer on sanitize-payload #") && !saved.contains("hidden"), "{saved}");
    client.ask("ACL SETUSER odd ~a\u{2028}#b", "+OK\r\n");
    let refused = client.line_after("ACL SAVE");
    assert!(
        refused.contains("cannot write a line separator") && refused.contains(r#"remove it from user "odd""#),
        "{refused}"
    );
    assert_eq!(std::fs::read_to_string(&file).expect("a file"), saved, "the next start can read it");
    client.ask("ACL SETUSER odd resetkeys ~a\u{2028}b", "+OK\r\n");
    client.ask("ACL SAVE", "+OK\r\n");
    client.ask("ACL LOAD", "+OK\r\n");
    client.ask("ACL DELUSER odd", ":1\r\n");
    std::fs::write(&file, format!("{saved}user third +foo\n")).expect("written");
    let refused = client.line_after("ACL LOAD");
    assert!(refused.contains("line 4: user third: +foo: Unknown command or category name in ACL"), "{refused}");
    client.ask("ACL USERS", "*3\r\n$7\r\ndefault\r\n$6\r\nreader\r\n$6\r\nwriter\r\n");
    std::fs::write(&file, saved.replace("user reader", "user other")).expect("written");
    let mut reader = server.connect();
    reader.ask("AUTH reader abc", "+OK\r\n");
    client.ask("ACL LOAD", "+OK\r\n");
    assert_eq!(reader.rest(), "", "its user is gone");
    assert_eq!(server.terminate(), Some(0));
    Process::start(&dir, &flags).connect().ask("AUTH other abc", "+OK\r\n");
}

#[test]
fn settings_keep_the_users() {
    for (file, text) in [
        ("redis.conf", "save \"\"\nuser reader on >abc ~app:* +@read\nuser gone on nopass\n"),
        (
            "aikv.toml",
            "[users]\nreader = \"on >abc ~app:* +@read\"\ngone = \"on nopass\"\n[storage]\nengine = \"memory\"\n",
        ),
    ] {
        let scratch = tempfile::tempdir().expect("a directory");
        let path = scratch.path().join(file);
        std::fs::write(&path, text).expect("written");
        let flags = ["--config", path.to_str().expect("text"), "--bind", "127.0.0.1"];
        let server = Process::start(scratch.path(), &flags);
        let mut client = server.connect();
        client.ask("ACL SETUSER writer on >def (+@write %W~app:*)", "+OK\r\n");
        client.ask("ACL SETUSER reader +@fast", "+OK\r\n");
        client.ask("ACL DELUSER gone", ":1\r\n");
        client.ask("CONFIG REWRITE", "+OK\r\n");
        client.send("ACL LIST\r\n");
        let list = |client: &mut Raw| -> Vec<String> { (0..7).map(|_| client.line()).collect() };
        let users = list(&mut client);
        assert_eq!(server.terminate(), Some(0));
        let server = Process::start(scratch.path(), &flags);
        let mut client = server.connect();
        client.send("ACL LIST\r\n");
        assert_eq!(list(&mut client), users, "{}", std::fs::read_to_string(&path).expect("a file"));
        client.ask("AUTH writer def", "+OK\r\n");
        client.ask("SET app:1 x", "+OK\r\n");
        client.ask("SET x x", "-NOPERM No permissions to access a key\r\n");
    }
}
