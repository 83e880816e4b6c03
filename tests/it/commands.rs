//! Compares the server's command metadata with that of a real Redis.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command, Stdio};

use redis::Value;

use crate::support::{InProcess, parse_version, require_redis};

/// Commands that Redis 7.0 does not have, with the version that added them.
const NEWER: &[(&str, &str)] = &[
    ("client|capa", "Valkey 8.0"),
    ("client|no-touch", "7.2"),
    ("client|setinfo", "7.2"),
    ("cluster|myshardid", "7.2"),
    ("commandlog", "Valkey 8.1"),
    ("commandlog|get", "Valkey 8.1"),
    ("commandlog|help", "Valkey 8.1"),
    ("commandlog|len", "Valkey 8.1"),
    ("commandlog|reset", "Valkey 8.1"),
    ("delex", "8.4"),
    ("delifeq", "Valkey 9.0"),
    ("digest", "8.4"),
    ("hexpire", "7.4"),
    ("hexpireat", "7.4"),
    ("hexpiretime", "7.4"),
    ("hgetdel", "8.0"),
    ("hgetex", "8.0"),
    ("hpersist", "7.4"),
    ("hpexpire", "7.4"),
    ("hpexpireat", "7.4"),
    ("hpexpiretime", "7.4"),
    ("hpttl", "7.4"),
    ("hsetex", "8.0"),
    ("httl", "7.4"),
    ("increx", "8.8"),
    ("msetex", "8.4"),
    ("waitaof", "7.2"),
    ("xackdel", "8.2"),
    ("xcfgset", "8.6"),
    ("xdelex", "8.2"),
    ("xidmprecord", "8.6"),
    ("xnack", "8.8"),
];

/// Returns whether Redis 7.0 lacks a command. Names with a dot belong to Redis 8 modules.
pub(crate) fn is_newer(name: &str) -> bool {
    name.contains('.') || NEWER.iter().any(|(newer, _)| *newer == name)
}

/// Commands that exist only in Redis Sentinel or only in `aikv`.
const OTHERS: [&str; 4] = ["sentinel", "backup", "compact", "corruption"];

/// Intended differences from Redis 7.0.
const DIFFERENCES: &[(&str, &str)] = &[
    ("bgsave arguments", "Valkey 8.1 has CANCEL"),
    ("hscan arguments", "7.4 has NOVALUES"),
    ("set arguments", "8.4 has conditions on the value"),
    ("xadd arguments", "8.2 has options about pending entries"),
    ("xtrim arguments", "8.2 has options about pending entries"),
    ("xreadgroup arguments", "8.4 has CLAIM"),
    ("zinter arguments", "8.8 has AGGREGATE COUNT"),
    ("zinterstore arguments", "8.8 has AGGREGATE COUNT"),
    ("zunion arguments", "8.8 has AGGREGATE COUNT"),
    ("zunionstore arguments", "8.8 has AGGREGATE COUNT"),
    ("zscan arguments", "Valkey 8.0 has NOSCORES"),
    ("zrank arguments", "7.2 has WITHSCORE"),
    ("zrank arity", "7.2 has WITHSCORE"),
    ("zrevrank arguments", "7.2 has WITHSCORE"),
    ("zrevrank arity", "7.2 has WITHSCORE"),
    ("bitop arguments", "7.2 names the operations"),
    ("geohash arguments", "7.2 says that there may be no member"),
    ("geopos arguments", "7.2 says that there may be no member"),
    ("georadius arguments", "7.2 says that only one of the two stores"),
    ("georadiusbymember arguments", "7.2 says that only one of the two stores"),
    ("pfmerge arguments", "7.2 says that there may be no source"),
    ("wait flags", "7.2 allows it in scripts, where it does not wait"),
    ("wait categories", "7.2 says that it blocks"),
    ("command|getkeys arity", "since 7.2 a request of one word is answered, not refused"),
    ("command|getkeysandflags arity", "since 7.2 a request of one word is answered, not refused"),
    ("command|getkeys arguments", "7.0 documents none"),
    ("command|getkeysandflags arguments", "7.0 documents none"),
    ("acl|cat arguments", "the same, but 7.0 names the argument otherwise"),
    ("acl|deluser tips", "7.4 says that all nodes need it"),
    ("acl|save tips", "7.4 says that all nodes need it"),
    ("acl|setuser tips", "7.4 says that all nodes need it"),
    ("psubscribe arguments", "the same, but 7.0 wraps the one argument in a block"),
    ("config|get arguments", "the same, but 7.0 wraps the one argument in a block"),
    ("client|kill arguments", "one of several options at a time, not several optional ones as one of them"),
    ("client|list arguments", "the same, but 7.0 wraps the identifiers in a block"),
];

/// Known differences from Redis 8.8: the commands, the fact that differs, and how.
const DIFFERENCES_FROM_8: &[(&str, &str, &str)] = &[
    ("bgsave client|kill client|list hsetex zscan", "arguments", "Valkey has more options"),
    ("xadd", "arguments", "idempotent producers are not supported"),
    ("delex set", "arguments", "8.8 uses other names, and calls a digest an integer"),
    ("cluster|setslot georadius georadiusbymember increx lcs sort sort_ro", "arguments", "8.8 uses other names"),
    ("xcfgset xclaim xidmprecord xinfo|consumers xsetid xgroup|setid", "arguments", "8.8 uses other names"),
    ("xgroup|create xgroup|createconsumer xgroup|delconsumer xgroup|destroy", "arguments", "8.8 uses other names"),
    ("xinfo|stream", "arguments", "8.8 nests FULL differently"),
    ("blmove blpop brpop brpoplpush bzpopmax bzpopmin", "flags", "8.8 drops noscript"),
    ("cluster|info cluster|keyslot cluster|links cluster|myid cluster|myshardid", "flags", "8.8 adds loading"),
    ("cluster|nodes cluster|replicas cluster|shards cluster|slaves cluster|slots", "flags", "8.8 adds loading"),
    ("hexpire hexpireat hpexpire hpexpireat", "flags", "8.8 drops denyoom"),
    ("psubscribe ssubscribe subscribe", "flags", "8.8 adds denyoom"),
    ("client|setname config|resetstat config|rewrite", "tips", "8.8 sends them to all nodes"),
    ("latency|reset msetnx randomkey scan", "tips", "8.8 has other response policies"),
    ("sinterstore", "key specs", "8.8 marks the destination as overwritten"),
];

/// A redis-server on a free port of this machine, without persistence.
pub(crate) struct Redis {
    child: Child,
    /// A replica writes a snapshot here.
    pub(crate) dir: tempfile::TempDir,
    pub(crate) address: SocketAddr,
}

impl Redis {
    /// Starts the `redis-server` on the path.
    pub(crate) fn start() -> Redis {
        require_redis("redis-server");
        Redis::start_program("redis-server".as_ref())
    }

    /// Starts a server of the Redis family.
    pub(crate) fn start_program(program: &OsStr) -> Redis {
        let address = TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a free port");
        let port = address.port().to_string();
        let dir = tempfile::tempdir().expect("a directory");
        let mut command = Command::new(program);
        command.arg("--dir").arg(dir.path());
        command.args(["--port", &port, "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.spawn().unwrap_or_else(|error| panic!("cannot run {program:?}: {error}"));
        let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let ready = lines.any(|line| line.is_ok_and(|line| line.contains("Ready to accept connections")));
        assert!(ready, "redis-server exited during startup");

        // Keep the pipe open: the process must not fail to print.
        std::thread::spawn(move || lines.for_each(drop));
        Redis { child, dir, address }
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn connect(address: SocketAddr) -> redis::Connection {
    let url = format!("redis://{address}/?protocol=resp3");
    redis::Client::open(url).expect("a URL").get_connection().expect("a connection")
}

fn ask(connection: &mut redis::Connection, words: &[&str]) -> Value {
    redis::cmd(words[0]).arg(&words[1..]).query(connection).expect("a reply")
}

/// Formats a reply so that equal ones give equal text: sets and maps are sorted.
pub(crate) fn shown(value: &Value) -> String {
    let sorted = |mut items: Vec<String>| {
        items.sort();
        items.join(" ")
    };
    match value {
        Value::BulkString(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::SimpleString(text) => text.clone(),
        Value::Array(items) => format!("[{}]", items.iter().map(shown).collect::<Vec<_>>().join(" ")),
        Value::Set(items) => format!("({})", sorted(items.iter().map(shown).collect())),
        Value::Map(pairs) => {
            // An annotation is not compared.
            let facts = pairs.iter().map(|(key, value)| (shown(key), shown(value))).filter(|(key, _)| key != "notes");
            format!("{{{}}}", sorted(facts.map(|(key, value)| format!("{key}:{value}")).collect()))
        }
        other => format!("{other:?}"),
    }
}

pub(crate) fn items(value: &Value) -> &[Value] {
    match value {
        Value::Array(items) | Value::Set(items) => items,
        other => panic!("expected a list, got {other:?}"),
    }
}

/// Collects the reply of `COMMAND` by `command fact`.
fn facts(commands: &Value, found: &mut BTreeMap<String, String>) {
    const FACTS: [&str; 8] = ["arity", "flags", "first key", "last key", "step", "categories", "tips", "key specs"];
    for command in items(commands) {
        let parts = items(command);
        let name = shown(&parts[0]);
        found.insert(name.clone(), String::new());
        for (fact, value) in FACTS.iter().zip(&parts[1..]) {
            found.insert(format!("{name} {fact}"), shown(value));
        }
        facts(&parts[9], found);
    }
}

fn field<'v>(map: &'v [(Value, Value)], name: &str) -> Option<&'v Value> {
    map.iter().find(|(key, _)| shown(key) == name).map(|(_, value)| value)
}

/// Adds the arguments in the reply of `COMMAND DOCS`, without the parts that versions name differently: groups, and the
/// version that added them.
fn arguments(docs: &Value, found: &mut BTreeMap<String, String>) {
    fn outline(list: &Value) -> String {
        let one = |argument: &Value| {
            let Value::Map(map) = argument else { panic!("expected an argument, got {argument:?}") };
            let text = |name: &str| field(map, name).map(shown).unwrap_or_default();
            let inner = match field(map, "arguments") {
                Some(inner) => outline(inner),
                None if text("type") == "pure-token" => String::new(),
                None => text("name").replace([':', '_', '/'], "-"),
            };
            format!("{} {} {}{}", text("type"), text("token"), text("flags"), inner)
        };
        format!("[{}]", items(list).iter().map(one).collect::<Vec<_>>().join(", "))
    }

    let Value::Map(commands) = docs else { panic!("expected a map, got {docs:?}") };
    for (name, doc) in commands {
        let Value::Map(doc) = doc else { panic!("expected a map, got {doc:?}") };
        let outlined = field(doc, "arguments").map(outline).unwrap_or_default();
        found.insert(format!("{} arguments", shown(name)), outlined);
        if let Some(subcommands) = field(doc, "subcommands") {
            arguments(subcommands, found);
        }
    }
}

fn everything(address: SocketAddr) -> BTreeMap<String, String> {
    let mut connection = connect(address);
    let mut found = BTreeMap::new();
    facts(&ask(&mut connection, &["COMMAND"]), &mut found);
    arguments(&ask(&mut connection, &["COMMAND", "DOCS"]), &mut found);
    found
}

#[test]
#[ignore = "needs Redis"]
fn command_descriptions_match_redis() {
    let redis = Redis::start();
    let version = require_redis("redis-server");
    let theirs = everything(redis.address);
    let ours = everything(InProcess::start(&[]).address());
    let mut wrong = Vec::new();
    for (fact, ours) in &ours {
        let (name, aspect) = fact.split_once(' ').unwrap_or((fact, ""));
        if name.split('|').next().is_some_and(|command| OTHERS.contains(&command)) {
            continue;
        }
        // Modules are optional, and describe their own commands.
        if name.contains('.') {
            continue;
        }
        if let Some((_, since)) = NEWER.iter().find(|(newer, _)| *newer == name)
            && parse_version(since).is_none_or(|since| since > version)
        {
            assert!(!theirs.contains_key(name), "{name} is not newer");
            continue;
        }

        let differs = theirs.get(fact) != Some(ours);
        let differs_from_7 = DIFFERENCES.iter().any(|(difference, _)| difference == fact);
        let differs_from_8 = DIFFERENCES_FROM_8
            .iter()
            .any(|(names, listed, _)| *listed == aspect && names.split(' ').any(|listed| listed == name));
        let is_expected = match version {
            (7, 0) => differs == differs_from_7,
            (8, 8) => differs == differs_from_8,
            // 7.4 does not yet mark these replies as nondeterministic.
            (7, 4) if ["httl tips", "hpttl tips"].contains(&fact.as_str()) => true,
            // Other versions have some of the differences in each list.
            _ => !differs || differs_from_7 || differs_from_8,
        };
        if !is_expected {
            wrong.push(format!("{fact}\n  ours   {ours}\n  theirs {:?}", theirs.get(fact)));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Both servers find the same keys in requests, and refuse the same requests.
#[test]
#[ignore = "needs Redis"]
fn key_extraction_matches_redis() {
    let redis = Redis::start();
    let server = InProcess::start(&[]);
    let mut theirs = connect(redis.address);
    let mut ours = connect(server.address());
    for request in [
        "get k",
        "set k v",
        "set k v get ex 5",
        "mset a 1 b 2",
        "rename a b",
        "copy a b replace",
        "lcs a b",
        "del a b c",
        "object encoding k",
        "object nonsense k",
        "object help",
        "nonsense k",
        "ping k",
        "client list",
        "strlen a b",
    ] {
        for subcommand in ["GETKEYS", "GETKEYSANDFLAGS"] {
            let reply = |connection: &mut redis::Connection| {
                let words: Vec<&str> = request.split(' ').collect();
                let reply = redis::cmd("COMMAND").arg(subcommand).arg(&words).query::<Value>(connection);
                reply.map_or_else(|error| error.to_string(), |reply| shown(&reply))
            };
            assert_eq!(reply(&mut ours), reply(&mut theirs), "{subcommand} {request}");
        }
    }
}

#[test]
fn help_lists_the_available_subcommands() {
    let server = InProcess::start(&[("enable-debug-command", "local")]);
    let mut connection = connect(server.address());
    for (container, expected) in [
        ("CLIENT", "SETNAME connection-name"),
        ("CONFIG", "GET"),
        ("COMMAND", "COUNT"),
        ("OBJECT", "ENCODING key"),
        ("DEBUG", "SLEEP seconds"),
    ] {
        let help = shown(&ask(&mut connection, &[container, "HELP"]));
        assert!(help.contains(expected) && help.contains(" HELP "), "{container}: {help}");
    }
}

/// `DEBUG` can block the server, so it requires a setting that no client can change.
#[test]
fn debug_is_refused_unless_allowed() {
    for (setting, allowed) in [("no", false), ("local", true), ("yes", true)] {
        let server = InProcess::start(&[("enable-debug-command", setting)]);
        let mut client = server.connect();
        let reply = client.line_after("DEBUG SLEEP 0");
        assert_eq!(reply == "+OK\r\n", allowed, "{setting}: {reply}");
        assert!(allowed || reply.starts_with("-ERR DEBUG command not allowed."), "{reply}");
        let change = client.line_after("CONFIG SET enable-debug-command yes");
        assert!(change.ends_with("can't set immutable config\r\n"), "{change}");
        for (absent, instead) in
            [("LISTPACK k", "DEBUG OBJECT"), ("HTSTATS 0", "DEBUG OBJECT"), ("LOADAOF", "DEBUG RELOAD")]
        {
            let reply = client.line_after(&format!("DEBUG {absent}"));
            assert!(!allowed || reply.starts_with("-ERR ") && reply.contains(instead), "{absent}: {reply}");
        }
    }
    assert!(InProcess::start(&[]).connect().line_after("DEBUG SLEEP 0").starts_with("-ERR DEBUG command not allowed."));
}
