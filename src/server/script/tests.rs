//! Tests scripts through the registry and a server without sockets. The expected replies are those of a real server.

use std::sync::Arc;

use super::vm::End;
use crate::Server;
use crate::auth::Principal;
use crate::commands::{COMMANDS, SessionState, find_data};
use crate::config::Config;
use crate::storage::run::{Admission, Caller, CommandRun, Observers};
use crate::table::Dispatch;
use crate::table::request::Request;
use aidb_env::Env;
use aidb_redis::command::db::format::function_key;
use aidb_redis::command::replica::{StreamApplier, Target};
use aidb_redis::command::{Context, Plan, Replayer};
use aidb_redis::persistence::append_only::format::put_command;
use aidb_redis::persistence::append_only::{CommandLog, Files, Loaded, LogPaths, Replay, load_aof};
use aidb_redis::psync::{History, ReplicationId, StreamPosition};
use aidb_redis::resp::Protocol;

/// A client without a socket.
struct Client {
    server: Arc<Server>,
    state: SessionState,
    now_ms: u64,
}

impl Client {
    fn of(server: &Arc<Server>) -> Client {
        let state = SessionState::new(
            server.scripts.client.clone(),
            Principal::new(&server.users, server.scripts.client.clone()),
            1,
        );
        Client { server: server.clone(), state, now_ms: 1000 }
    }

    fn start() -> Client {
        Client::of(&server(|_| {}))
    }

    /// Returns the reply as bytes.
    fn raw(&mut self, args: &[&[u8]]) -> Vec<u8> {
        let command = COMMANDS.get(args[0]).expect("known").called(args).expect("valid");
        match command.run {
            Dispatch::Session(run) => {
                let _ = COMMANDS.run(run, &self.server, &mut self.state, args);
            }
            Dispatch::Data(_) => {
                let requests = [Request { command: Some(command), args: 0..args.len() }];
                let context = Context { now_ms: self.now_ms, seed: 7 };
                let run = CommandRun {
                    requests: &requests,
                    args,
                    group: 0,
                    db: 0,
                    context,
                    clock: &|| context.now_ms * 1000,
                    caller: Caller::default(),
                    admission: Admission::default(),
                    observers: Observers {
                        tracking: &self.server.tracking,
                        announce: &|plan| self.server.publisher.announce(0, plan, 0),
                        costs: &mut Vec::new(),
                        writes: None,
                    },
                };

                let mut plan = Plan::new();
                let ran = self.server.backend.execute(&mut plan, run, &mut self.state.out);
                assert_eq!(ran.requests, 1);
            }
        }
        std::mem::take(self.state.out.buffer())
    }

    /// Returns the reply as text, with its parts separated by spaces.
    fn ask(&mut self, args: &[&str]) -> String {
        let args: Vec<&[u8]> = args.iter().map(|arg| arg.as_bytes()).collect();
        let reply = self.raw(&args);
        let reported = reply.escape_ascii().to_string().replace("\\r\\n", " ");
        reported.replace("\\'", "'").replace("\\\"", "\"").trim_end().to_owned()
    }

    fn eval(&mut self, script: &str) -> String {
        self.ask(&["eval", script, "0"])
    }
}

fn server(change: impl FnOnce(&mut Config)) -> Arc<Server> {
    let mut config = Config::default();
    config.set("engine", "memory").expect("known");
    config.set("save", "").expect("known");
    config.set("port", "0").expect("known");
    change(&mut config);
    Server::start(config).expect("a free port")
}

#[tokio::test]
async fn values_become_replies() {
    let mut client = Client::start();
    for (script, reply) in [
        ("return 3.99", ":3"),
        ("return {1, 2, nil, 3}", "*2 :1 :2"),
        ("return {1, 'a', {2, {ok = 'x'}}, true, false}", "*5 :1 $1 a *2 :2 +x :1 $-1"),
        ("return {a = 1}", "*0"),
        ("return nil", "$-1"),
        ("return {err = 'My'}", "-My"),
        ("return {double = 3.5}", "$3 3.5"),
        ("return {map = {a = 1}}", "*2 $1 a :1"),
        ("return redis.error_reply('My')", "-ERR My"),
        ("return redis.error_reply('-My x')", "-My x"),
        ("return redis.error_reply(1)", "-ERR wrong number or type of arguments"),
        ("return redis.status_reply('fine')", "+fine"),
        ("return function() end", "$-1"),
        // More results than the frame of `pcall` or `xpcall` has slots.
        ("return select('#', pcall(string.byte, string.rep('a', 30), 1, 30))", ":31"),
        ("return select('#', xpcall(function() return string.rep('a', 7000):byte(1, -1) end, error))", ":7001"),
        ("return string.rep('a', 30):byte(1, 30)", ":97"),
        ("return redis.call('set', 'n', 12345678901234567)", "+OK"),
        ("return redis.call('get', 'n')", "$17 12345678901234568"),
        ("redis.call('set', 'd', 0.1) return redis.call('get', 'd')", "$3 0.1"),
        ("return type(redis.call('get', 'none'))", "$7 boolean"),
        ("redis.setresp(3) return type(redis.call('get', 'none'))", "$3 nil"),
        (
            "redis.setresp(4)",
            "-ERR RESP version must be 2 or 3. script: 82ddc7da25d9a1d2f0ae4ebe3f1eaa3d1e8b7bd6, on @user_script:1.",
        ),
    ] {
        let reported = client.eval(script);
        match reply.split_once(" script: ") {
            Some((text, _)) => assert!(reported.starts_with(text), "{script}: {reported}"),
            None => assert_eq!(reported, reply, "{script}"),
        }
    }
    let nested = client.eval("local t = {} t[1] = t return t");
    assert!(nested.contains("-ERR reached lua stack limit"), "{nested}");
}

#[tokio::test]
async fn a_negative_zero_is_passed_on_as_zero() {
    assert_eq!(Client::start().eval("return redis.call('INCRBY', 'k', -tonumber('0'))"), ":0");
}

#[tokio::test]
async fn script_garbage_is_freed_and_not_counted() {
    let mut client = Client::start();
    client.eval("local rows = {} for i = 1, 30000 do rows[i] = {i} end");
    assert!(client.server.scripts.lasting_bytes() < 500_000);
    client.server.scripts.collect_garbage();
    assert!(client.server.scripts.held_bytes() < 500_000);
}

#[tokio::test]
async fn replies_of_resp3_become_tables() {
    let mut client = Client::start();
    client.ask(&["hset", "h", "a", "1"]);
    client.ask(&["zadd", "z", "1.5", "a"]);
    client.state.out.protocol = Protocol::Resp3;
    for (script, reply) in [
        ("return redis.call('hgetall', 'h')", "*2 $1 a $1 1"),
        ("redis.setresp(3) return redis.call('hgetall', 'h')", "%1 $1 a $1 1"),
        ("redis.setresp(3) return redis.call('hgetall', 'h').map.a", "$1 1"),
        ("redis.setresp(3) return redis.call('zscore', 'z', 'a')", ",1.5"),
        ("redis.setresp(3) return {true, false}", "*2 #t #f"),
        ("return {true, false}", "*2 :1 _"),
        ("return {big_number = '123'}", "(123"),
        ("return {set = {x = true}}", "~1 $1 x"),
        ("return {verbatim_string = {format = 'txt', string = 'abc'}}", "=7 txt:abc"),
    ] {
        assert_eq!(client.eval(script), reply, "{script}");
    }
}

#[tokio::test]
async fn errors_name_file_and_line() {
    let mut client = Client::start();
    for (script, text) in [
        ("return foo", "ERR user_script:1: Script attempted to access nonexistent global variable 'foo'"),
        ("x = 10", "ERR user_script:1: Attempt to modify a readonly table"),
        ("return redis.call('foo')", "ERR Unknown Redis command called from script"),
        ("return redis.call()", "ERR Please specify at least one argument for this redis lib call"),
        ("return redis.call({})", "ERR Lua redis lib command arguments must be strings or integers"),
        ("return redis.call('get')", "ERR Wrong number of args calling Redis command from script"),
        ("return redis.call('multi')", "ERR This Redis command is not allowed from script"),
        ("return redis.call('eval', 'return 1', 0)", "ERR This Redis command is not allowed from script"),
        ("error('boom')", "ERR user_script:1: boom"),
        ("error({err = 'My Error'})", "My Error"),
        ("error()", "ERR nil"),
        ("local function f() return f() + 1 end return f()", "ERR user_script:1: stack overflow"),
        ("redis.call('set', 'a', 'b') return redis.call('lpush', 'a', 'b')", "WRONGTYPE Operation against a key"),
        (
            "#!lua flags=no-writes\nreturn redis.call('set', 'a', 1)",
            "ERR Write commands are not allowed from read-only",
        ),
    ] {
        let reported = client.eval(script);
        assert!(reported.starts_with(&format!("-{text}")), "{script}: {reported}");
        assert!(reported.contains(" script: ") && reported.contains(", on @user_script:"), "{script}: {reported}");
    }

    assert!(
        client.eval("return (").starts_with("-ERR Error compiling script (new function): user_script:1: unexpected")
    );
    assert_eq!(client.eval("return pcall(redis.call, 'foo')"), "$-1");
    assert_eq!(
        client.eval("return select(2, pcall(redis.call, 'foo'))"),
        "$44 ERR Unknown Redis command called from script"
    );
    assert_eq!(client.eval("return redis.pcall('foo')"), "-ERR Unknown Redis command called from script");

    for (args, reply) in [
        (["eval", "return 1", "-1"], "-ERR Number of keys can't be negative"),
        (["eval", "return 1", "a"], "-ERR value is not an integer or out of range"),
        (["eval", "return 1", "1"], "-ERR Number of keys can't be greater than number of args"),
        (["evalsha", "abc", "0"], "-NOSCRIPT No matching script. Please use EVAL."),
        (["fcall", "f", "0"], "-ERR Function not found"),
    ] {
        assert_eq!(client.ask(&args), reply);
    }
}

/// Scripts share no state other than stored data.
#[tokio::test]
async fn globals_cannot_be_changed() {
    let mut client = Client::start();
    for script in [
        "setmetatable(_G, {})",
        "getmetatable(_G).__index = {}",
        "getmetatable('').__index = {}",
        "rawset(_G, 'a', 1)",
        "redis.call = 1",
        "string.rep = 1",
        "KEYS = {}",
        "_G = {}",
    ] {
        let reported = client.eval(script);
        assert!(reported.contains("Attempt to modify a readonly table"), "{script}: {reported}");
    }

    // A script that bypasses the metatables spoils its Lua state, which is then discarded.
    client.eval("table.insert(_G, 'left')");
    assert_eq!(client.eval("return #_G"), ":0");
    assert!(client.eval("table.insert(1, 2)").contains("user_script:1: bad argument #1 to 'insert'"));
    for name in ["print", "dofile", "loadfile", "newproxy", "debug", "io", "require", "package"] {
        let reported = client.eval(&format!("return {name}"));
        assert!(reported.contains("nonexistent global variable"), "{name}: {reported}");
    }

    assert_eq!(client.eval("return tostring(loadstring(string.dump(function() end)))"), "$3 nil");
    assert_eq!(client.eval("return loadstring('return 1 + 1')()"), ":2");
    assert!(client.eval("loadstring('x = 1')()").contains("readonly"));
}

#[tokio::test]
async fn a_script_is_all_or_nothing() {
    let mut client = Client::start();
    client.ask(&["set", "text", "x"]);
    let failing =
        "redis.call('set', 'a', 1) redis.call('lpush', 'l', 1) redis.call('flushdb') redis.call('set', 'b', 1) boom()";
    assert!(client.eval(failing).contains("nonexistent global variable 'boom'"));
    assert_eq!(client.ask(&["exists", "text", "a", "l", "b"]), ":1");
    // Only the failed call is rolled back.
    let caught = "redis.call('set', 'a', 1) redis.pcall('lpush', 'text', 1) redis.call('rpush', 'l', 2) return redis.call('dbsize')";
    assert_eq!(client.eval(caught), ":3");
    assert_eq!(client.eval("redis.call('flushall') return redis.call('dbsize')"), ":0");
    assert_eq!(client.ask(&["dbsize"]), ":0");
    assert_eq!(client.server.backend.databases().check().expect("memory works"), Vec::<String>::new());
}

#[tokio::test]
async fn keys_need_not_be_named() {
    let mut client = Client::start();
    let script = "for i = 1, 500 do redis.call('incr', 'key:' .. i) end return redis.call('dbsize')";
    assert_eq!(client.eval(script), ":500");
    assert_eq!(client.eval(script), ":500");
    assert_eq!(client.ask(&["get", "key:77"]), "$1 2");
    assert_eq!(client.eval("redis.call('select', 3) redis.call('set', 'x', 1) return redis.call('dbsize')"), ":1");
    assert_eq!(client.ask(&["exists", "x"]), ":0");
}

#[tokio::test]
async fn scripts_are_known_by_their_digest() {
    let mut client = Client::start();
    let digest = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    assert_eq!(client.eval("return 1"), ":1");
    assert_eq!(client.ask(&["evalsha", &digest.to_uppercase(), "0"]), ":1");
    assert_eq!(client.ask(&["script", "exists", digest, "x"]), "*2 :1 :0");
    assert_eq!(client.ask(&["script", "flush"]), "+OK");
    assert!(client.ask(&["evalsha", digest, "0"]).starts_with("-NOSCRIPT"));
    assert_eq!(client.ask(&["script", "load", "return 1"]), format!("$40 {digest}"));
    assert_eq!(client.ask(&["evalsha_ro", digest, "0"]), ":1");
    assert!(client.ask(&["eval_ro", "return redis.call('del', 'a')", "0"]).starts_with("-ERR Write commands"));
    assert_eq!(client.ask(&["script", "kill"]), "-NOTBUSY No scripts in execution right now.");
}

#[tokio::test]
async fn commands_of_sessions_work_in_scripts() {
    let mut client = Client::start();
    assert_eq!(client.eval("return redis.call('ping')"), "+PONG");
    assert_eq!(client.eval("return redis.call('publish', 'channel', 'x')"), ":0");
    assert_eq!(client.eval("return redis.call('time')"), "*2 $1 1 $1 0");
    assert_eq!(client.eval("return redis.call('blpop', 'none', 0)"), "$-1");
    // Random numbers and time are fixed for a batch.
    assert_eq!(client.eval("return tostring(math.random())"), client.eval("return tostring(math.random())"));
}

/// Even a loop around `pcall` can be killed. Other clients keep running, and the script's changes are rolled back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_that_runs_for_ever_is_ended() {
    let server = server(|config| config.set("busy-reply-threshold", "1").expect("known"));
    let mut client = Client::of(&server);
    for ends in [
        "while true do pcall(function() while true do end end) end",
        "while true do pcall(function() redis.call('get', 'a') end) end",
        "local f = coroutine.wrap(function() while true do pcall(function() while true do end end) end end) f()",
        "string.find(string.rep('a', 99), string.rep('a*', 99) .. 'b')",
        "while true do pcall(string.gsub, string.rep('a', 99), string.rep('a-', 99) .. 'b', {}) end",
        "while true do table.insert({}, -2^31, 1) end",
        "xpcall(function() while true do end end, function() while true do end end)",
        "local t = {} for _ = 1, 40 do t = {t, t} end return t",
        "local t = {} for _ = 1, 40 do t = {t, t} end return #cjson.encode(t)",
    ] {
        let busy = server.clone();
        let looping = tokio::task::spawn(async move {
            let mut client = Client::of(&busy);
            client.ask(&["eval", &format!("redis.call('set', KEYS[1], 1) {ends}"), "1", "a"])
        });
        while server.scripts.running.lock().is_empty() || server.scripts.busy().is_none() {
            tokio::task::yield_now().await;
        }

        assert_eq!(client.ask(&["set", "other", "1"]), "+OK");
        let reported = client.ask(&["get", "a"]);
        assert!(reported.starts_with("-BUSY") && reported.contains("SCRIPT KILL"), "{reported}");
        assert!(client.ask(&["function", "kill"]).starts_with("-BUSY"));
        assert_eq!(client.ask(&["script", "kill"]), "+OK");
        let reported = looping.await.expect("it ends");
        assert!(reported.starts_with("-ERR Script killed by user with SCRIPT KILL"), "{reported}");
        let is_in_lua = !ends.contains("string.") && !ends.contains("{}");
        assert!(reported.ends_with(", on @user_script:1.") || !is_in_lua, "{reported}");
        assert_eq!(client.ask(&["exists", "a"]), ":0");
    }
    assert_eq!(server.scripts.running.lock().len(), 0);
}

/// Save points and the shutdown need a snapshot, and must not wait for the script.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_beside_an_endless_script_lacks_its_changes() {
    let server = server(|config| config.set("busy-reply-threshold", "1").expect("known"));
    let mut client = Client::of(&server);
    client.eval("for n = 1, 1000 do redis.call('hset', 'large', n, 'old') end");
    let digest = || aidb_redis::command::dump::digest(&server.backend.databases().freeze(0).unwrap()).unwrap();
    let before = digest();
    let busy = server.clone();
    let script = "redis.call('hset', KEYS[1], 1, 'new') redis.call('hdel', KEYS[1], 2) while true do end";
    let looping = tokio::task::spawn(async move { Client::of(&busy).ask(&["eval", script, "1", "large"]) });
    while server.scripts.busy().is_none() {
        tokio::task::yield_now().await;
    }

    let beside = digest();
    assert_eq!(client.ask(&["script", "kill"]), "+OK");
    looping.await.expect("it ends");
    assert_eq!((beside, digest()), (before, before));
}

/// Each script needs a key that another one has locked, in every order. No script waits forever, and no change is lost.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn scripts_that_want_the_same_keys_take_turns() {
    let server = server(|_| {});
    let run = |order: &'static str| {
        let server = server.clone();
        tokio::task::spawn(async move {
            let mut client = Client::of(&server);
            let script = format!("for key in string.gmatch('{order}', '.') do redis.call('incr', key) end");
            for _ in 0..200 {
                assert_eq!(client.eval(&script), "$-1");
            }
        })
    };
    for task in ["abcd", "dcba", "bdac", "cadb"].map(run) {
        task.await.expect("it ends");
    }
    assert_eq!(Client::of(&server).ask(&["mget", "a", "b", "c", "d"]), "*4 $3 800 $3 800 $3 800 $3 800");
}

#[tokio::test]
async fn command_log_includes_script_calls() {
    let dir = tempfile::tempdir().expect("a place for files");
    let file_name = "appendonly.aof".to_owned();
    let paths = LogPaths { data_dir: dir.path().to_path_buf(), dir_name: "log".to_owned(), file_name };
    let files = Files::find(&Env::current(), &paths).expect("an empty directory");
    let mut client = Client::start();
    let log = CommandLog::open(Env::current(), paths, files, &Loaded::default()).expect("a free directory");
    client.server.backend.databases().change_log(|current| *current = Some(Arc::new(log)));
    client.eval(
        "redis.call('sadd', 's', 'a') redis.pcall('incr', 's') redis.call('spop', 's') redis.call('set', 'k', 1)",
    );
    client.eval("redis.call('set', 'gone', 1) error('no')");
    let log = load_aof(&Env::current(), dir.path().join("log/appendonly.aof.1.incr.aof")).expect("a whole log");
    let lines: Vec<String> = log.iter().map(|command| command.join(" ")).collect();
    assert_eq!(lines.join(";"), "SELECT 0;MULTI;sadd s a;SREM s a;set k 1;EXEC");
}

#[tokio::test]
#[ignore = "long: run with --ignored"]
async fn memory_has_a_limit() {
    let mut client = Client::start();
    let reported = client.eval("local t = {} while true do t[#t + 1] = string.rep('x', 1e6) .. #t end");
    assert!(reported.contains("not enough memory"), "{reported}");
    assert_eq!(client.eval("return 1"), ":1");
}

#[tokio::test]
async fn script_failure_causes_are_distinguished() {
    let server = server(|_| {});
    let vm = server.scripts.vm().expect("memory for a state");
    vm.begin(1, None);
    assert!(!vm.control.is_over(Env::current().now()));
    vm.control.end(End::Killed);
    assert!(vm.control.is_over(Env::current().now()) && vm.control.why() == End::Killed);
    vm.begin(1, Some(std::time::Duration::ZERO));
    let began = Env::current().now();
    while Env::current().now() == began {}
    assert!(vm.control.is_over(Env::current().now()) && vm.control.why() == End::TimedOut);
}

const LIBRARY: &str = "#!lua name=lib
redis.register_function('echo', function(keys, args) return {keys, args} end)
redis.register_function{function_name = 'put', description = 'writes', callback = function(keys, args)
    return redis.call('set', keys[1], args[1])
end}
redis.register_function{function_name = 'look', flags = {'no-writes'}, callback = function(keys)
    return redis.call('set', keys[1], 1)
end}
redis.register_function('bad', function() return foo end)";

#[tokio::test]
async fn functions_are_called_by_name() {
    let mut client = Client::start();
    assert_eq!(client.ask(&["function", "load", LIBRARY]), "$3 lib");
    assert_eq!(client.ask(&["function", "load", LIBRARY]), "-ERR Library 'lib' already exists");
    assert_eq!(client.ask(&["function", "load", "replace", LIBRARY]), "$3 lib");
    assert_eq!(client.ask(&["fcall", "echo", "1", "a", "b"]), "*2 *1 $1 a *1 $1 b");
    assert_eq!(client.ask(&["fcall", "put", "1", "k", "v"]), "+OK");
    assert_eq!(client.ask(&["get", "k"]), "$1 v");
    assert_eq!(
        client.ask(&["fcall_ro", "put", "1", "k", "v"]),
        "-ERR Can not execute a script with write flag using *_ro command."
    );
    assert_eq!(
        client.ask(&["fcall", "look", "1", "k"]),
        "-ERR Write commands are not allowed from read-only scripts. script: look, on @user_function:7."
    );
    assert!(client.ask(&["fcall", "bad", "0"]).contains("script: bad, on @user_function:9."));
    let listed = client.ask(&["function", "list", "libraryname", "l*"]);
    assert!(listed.starts_with("*1 *6 $12 library_name $3 lib $6 engine $3 LUA $9 functions *4 "), "{listed}");
    assert!(listed.contains("$3 put $11 description $6 writes $5 flags *0"), "{listed}");
    assert!(client.ask(&["function", "stats"]).ends_with("$15 libraries_count :1 $15 functions_count :4"));
    assert_eq!(client.ask(&["function", "delete", "lib"]), "+OK");
    assert_eq!(client.ask(&["function", "delete", "lib"]), "-ERR Library not found");
    assert_eq!(client.ask(&["fcall", "echo", "0"]), "-ERR Function not found");
}

/// Two functions as dumped by a real server, compressed.
const DUMPED: &[u8] = b"\xf5\xc3@T@~\x1f#!lua name=lib\x0aredis.register_fu\x0dnction('one', \xe0\x00\x0f\x0e) return 1 end)\xe0\x117\x02\
    two\xe0\x0c7\x002 7\x01d)\x0a\x00\x22\x86\xdf\xff\x86\x02 \x99";

#[tokio::test]
async fn functions_go_from_server_to_server() {
    let mut client = Client::start();
    let mut restore = |payload: &[u8], policy: &[&[u8]]| {
        let reply = client.raw(&[&[&b"function"[..], b"restore", payload][..], policy].concat());
        (String::from_utf8_lossy(&reply).trim_end().to_owned(), client.ask(&["fcall", "two", "0"]))
    };
    assert_eq!(restore(DUMPED, &[]), ("+OK".to_owned(), ":2".to_owned()));
    assert_eq!(restore(DUMPED, &[b"append"]).0, "-ERR Library lib already exists");
    assert_eq!(restore(DUMPED, &[b"replace"]).0, "+OK");
    assert_eq!(restore(DUMPED, &[b"flush"]).0, "+OK");
    assert!(restore(DUMPED, &[b"x"]).0.starts_with("-ERR Wrong restore policy given"));
    assert_eq!(restore(b"abc", &[]).0, "-ERR DUMP payload version or checksum are wrong");
    client.ask(&["set", "k", "v"]);
    let value = client.raw(&[b"dump", b"k"]);
    let payload = |reply: &[u8]| {
        reply[reply.iter().position(|&byte| byte == b'\n').expect("a line") + 1..reply.len() - 2].to_vec()
    };
    let reported = client.raw(&[b"function", b"restore", &payload(&value)]);
    assert_eq!(reported, b"-ERR given type is not a function\r\n");
    let all = client.raw(&[b"function", b"dump"]);
    client.ask(&["function", "flush"]);
    assert_eq!(client.raw(&[b"function", b"restore", &payload(&all)]), b"+OK\r\n");
    assert_eq!(client.ask(&["fcall", "one", "0"]), ":1");

    // In the form of Redis' append-only files.
    client.ask(&["function", "flush"]);
    let databases = client.server.backend.databases();
    let mut replayer = Replayer::new(Env::current(), databases, 0);
    replayer.command(&[b"FUNCTION", b"RESTORE", DUMPED, b"FLUSH"]).expect("a whole payload");
    assert!(databases.store().get(&function_key(b"lib")).expect("memory").is_some());
    replayer.command(&[b"FUNCTION", b"RESTORE", b"abc"]).expect_err("damaged");
}

#[tokio::test]
async fn a_library_that_registers_wrongly_is_refused() {
    let mut client = Client::start();
    for (code, why) in [
        ("x = 1", "ERR user_function:2: Attempt to modify a readonly table"),
        ("redis.call('ping')", "ERR user_function:2: Script attempted to access nonexistent global variable 'call'"),
        ("math.random()", "ERR user_function:2: Script attempted to access nonexistent global variable 'math'"),
        ("redis.register_function()", "ERR wrong number of arguments to redis.register_function"),
        ("redis.register_function({}, 1)", "ERR first argument to redis.register_function must be a string"),
        ("redis.register_function('f', 2)", "ERR second argument to redis.register_function must be a function"),
        ("redis.register_function{function_name = 'f'}", "ERR redis.register_function must get a callback argument"),
        (
            "redis.register_function('f', function() end) redis.register_function('f', function() end)",
            "ERR Function already exists in the library",
        ),
        (
            "redis.register_function{function_name = 'f', callback = function() end, flags = {'x'}}",
            "ERR unknown flag given",
        ),
    ] {
        let reported = client.ask(&["function", "load", &format!("#!lua name=a\n{code}")]);
        assert_eq!(reported, format!("-ERR Error registering functions: {why}"), "{code}");
    }

    assert_eq!(client.ask(&["function", "load", "#!lua name=a\nreturn 1"]), "-ERR No functions registered");
    assert!(
        client.ask(&["function", "load", "#!lua name=a\nfoo("]).starts_with("-ERR Error compiling function: user_f")
    );
    assert!(client.ask(&["function", "load", "#!lua name=a\nwhile true do end"]).starts_with("-ERR Error registering"));
    assert_eq!(client.ask(&["function", "list"]), "*0");
}

#[tokio::test]
async fn libraries_outlive_the_server() {
    let dir = tempfile::tempdir().expect("a place for files");
    let start = || {
        server(|config| {
            config.set("engine", "aidb").expect("known");
            config.set("dir", &dir.path().display().to_string()).expect("a path");
        })
    };

    let stop = async |server: Arc<Server>| {
        server.stop();
        server.stopped().await;
    };
    let first = start();
    assert_eq!(Client::of(&first).ask(&["function", "load", LIBRARY]), "$3 lib");
    stop(first).await;
    let second = start();
    assert_eq!(Client::of(&second).ask(&["fcall", "put", "1", "k", "v"]), "+OK");
    assert_eq!(Client::of(&second).ask(&["function", "flush"]), "+OK");
    stop(second).await;
    let third = start();
    assert_eq!(Client::of(&third).ask(&["function", "list"]), "*0");
    stop(third).await;
}

#[tokio::test]
async fn a_replica_calls_functions_as_soon_as_they_are_stored() {
    let library = |number: u8| {
        let function = format!("function_name='f', callback=function() return {number} end, flags={{'no-writes'}}");
        format!("#!lua name=lib\nredis.register_function{{{function}}}")
    };
    let server = server(|_| {});
    let databases = server.backend.databases();
    let master = Some(("master".to_owned(), 1));
    databases.follow(master.clone(), ReplicationId([1; 20])).unwrap();
    server.scripts.follow(databases);

    let mut resync = databases.begin_loading(Context::default()).unwrap();
    let history = History { master, ..History::new(ReplicationId([2; 20])) };
    resync.set_stream(databases.term(), StreamPosition::default(), history);
    assert!(resync.add_library(b"lib", library(1).as_bytes()));
    assert!(resync.finish_if(&|| true).unwrap());
    assert_eq!(Client::of(&server).ask(&["fcall_ro", "f", "0"]), ":1");

    let mut stream = Vec::new();
    put_command(&mut stream, &[b"function".as_slice(), b"load", b"replace", library(2).as_bytes()]);
    let targets = [Target { group: 0, databases, term: databases.term() }];
    let mut applier = StreamApplier::new(&Env::current(), 1, &targets, find_data).unwrap();
    applier.take(&mut stream, &mut |_| Err("not a data command".to_owned())).unwrap();
    applier.commit(&mut |_, _| ()).unwrap();
    assert_eq!(Client::of(&server).ask(&["fcall_ro", "f", "0"]), ":2");
}

mod libraries;
mod standard;

#[tokio::test]
async fn libraries_are_gone_through_and_globals_exchanged() {
    let mut client = Client::start();
    for (script, reply) in [
        ("local m = {} for k, v in pairs(math) do m[k] = v end return m.floor(1.5)", ":1"),
        ("return {type(next(redis)), type(next(_G)), next({}) == nil and 1}", "*3 $6 string $6 string :1"),
        ("local e = setmetatable({}, {__index = _G}) setfenv(1, e) x = 5 return x", ":5"),
        ("return x", "-ERR user_script:1: Script attempted to access nonexistent global variable 'x'"),
        ("local f = function() return y end setfenv(f, {y = 3}) return f()", ":3"),
        ("return getfenv(1) == _G and getfenv(0) == _G and getfenv(pcall) == _G and 1", ":1"),
        ("setfenv(pcall, {})", "-ERR user_script:1: 'setfenv' cannot change environment of given object"),
        (
            "local a = ('abc'):match('b', {})",
            "-ERR user_script:1: bad argument #3 to 'match' (number expected, got table)",
        ),
        ("local a = string.find('a', '%')", "-ERR user_script:1: malformed pattern (ends with '%')"),
        ("return ('abc'):gsub('%w', function(c) error('no ' .. c) end)", "-ERR user_script:1: no a"),
        ("return #string.match(('a'):rep(1000), ('a?'):rep(1000))", ":1000"),
        ("return (pcall(string.match, ('a'):rep(1000000), ('a?'):rep(1000000))) and 1 or 0", ":0"),
        ("return (string.find('a', ('a?'):rep(1000000), 1, true)) == nil and 1", ":1"),
        ("redis.setresp(3) return {false, true}", "*2 :0 :1"),
    ] {
        let got = client.eval(script);
        assert!(got.starts_with(reply), "{script}: {got}");
    }

    let refused = "-ERR Write commands are not allowed from read-only scripts.";
    for call in ["'PUBLISH', 'a', 'b'", "'SPUBLISH', 'a', 'b'", "'PFCOUNT', 'p'"] {
        let got = client.eval(&format!("#!lua flags=no-writes\nreturn redis.call({call})"));
        assert!(got.starts_with(refused), "{call}: {got}");
    }
}

#[tokio::test]
async fn functions_are_registered_while_their_library_loads() {
    let mut client = Client::start();
    let library =
        "#!lua name=\"shop\"\nlocal r = redis.register_function r('Total', function() r('late', function() end) end)";
    assert_eq!(client.ask(&["function", "load", library]), "$4 shop");
    let got = client.ask(&["fcall", "TOTAL", "0"]);
    assert!(got.starts_with("-ERR redis.register_function can only be called on FUNCTION LOAD command"), "{got}");
    let second = "#!lua name=other\nredis.register_function('total', function() end)";
    assert_eq!(client.ask(&["function", "load", second]), "-ERR Function total already exists");
    assert!(client.ask(&["function", "list", "libraryname", "SH*"]).contains("shop"));
}

#[tokio::test]
async fn reply_over_the_lua_memory_limit_fails_only_the_script() {
    let mut client = Client::start();
    let script = "local kept = {} \
        for at = 1, 100 do redis.call('setrange', 'k', 2^23 + at, 'x') kept[at] = redis.call('get', 'k') end";
    assert!(client.eval(script).contains("not enough memory"));
    assert_eq!(client.eval("return redis.call('exists', 'k')"), ":0");
}
