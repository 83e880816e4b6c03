//! Connection state that spans requests: transactions, pub/sub, blocking commands and slow readers.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::io::ErrorKind;

use crate::support::{InProcess, Raw, eventually, request, until_blocked};

#[test]
fn a_transaction_is_executed_at_once_with_session_commands_in_between() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut other = server.connect();
    client.ask("MULTI", "+OK\r\n");
    for line in ["SET k 1", "INCR k", "SELECT 1", "SET k other", "PING", "INFO keyspace", "LPUSHX"] {
        let expected = if line == "LPUSHX" { "-ERR" } else { "+QUEUED\r\n" };
        client.ask(line, expected);
        if line == "LPUSHX" {
            client.line();
        }
    }

    other.ask("EXISTS k", ":0\r\n");
    client.ask("EXEC", "-EXECABORT Transaction discarded because of previous errors.\r\n");
    client.ask("EXISTS k", ":0\r\n");

    client.send("MULTI\r\nSET k 1\r\nINCR k\r\nSELECT 1\r\nSET k text\r\nINCR k\r\nGET k\r\nPING\r\nEXEC\r\nGET k\r\n");
    client.expect("+OK\r\n".to_owned() + &"+QUEUED\r\n".repeat(7));
    client.expect(
        "*7\r\n+OK\r\n:2\r\n+OK\r\n+OK\r\n-ERR value is not an integer or out of range\r\n$4\r\ntext\r\n+PONG\r\n",
    );
    client.expect("$4\r\ntext\r\n");
    other.ask("GET k", "$1\r\n2\r\n");

    client.ask("EXEC", "-ERR EXEC without MULTI\r\n");
    client.ask("DISCARD", "-ERR DISCARD without MULTI\r\n");
    client.send("MULTI\r\nMULTI\r\nSET k lost\r\nDISCARD\r\nGET k\r\n");
    client.expect("+OK\r\n-ERR MULTI calls can not be nested\r\n+QUEUED\r\n+OK\r\n$4\r\ntext\r\n");
}

#[test]
fn changing_a_watched_key_aborts_the_transaction() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut other = server.connect();
    client.ask("SET there 1", "+OK\r\n");
    let cases = [
        ("SET other 1", true),
        ("SET there 2", false),
        ("SET absent 2", false),
        ("DEL absent", false),
        ("DEL absent", true),
        ("FLUSHALL", false),
        ("FLUSHALL", true),
        ("SWAPDB 0 1", true),
        ("COPY other there DB 1", true),
        ("SWAPDB 0 2", true),
    ];

    for (change, holds) in cases {
        client.ask("WATCH there absent", "+OK\r\n");
        other.send(format!("{change}\r\n"));
        other.line();
        client.send("MULTI\r\nPING\r\nEXEC\r\n");
        client.expect("+OK\r\n+QUEUED\r\n");
        client.expect(if holds { "*1\r\n+PONG\r\n" } else { "*-1\r\n" });
    }

    client.send("WATCH there\r\nSET there mine\r\nMULTI\r\nPING\r\nEXEC\r\n");
    client.expect("+OK\r\n+OK\r\n+OK\r\n+QUEUED\r\n*-1\r\n");
    client.send("WATCH there\r\nSET there mine\r\nUNWATCH\r\nMULTI\r\nPING\r\nEXEC\r\n");
    client.expect("+OK\r\n+OK\r\n+OK\r\n+OK\r\n+QUEUED\r\n*1\r\n+PONG\r\n");
}

#[test]
fn swapping_a_watched_key_in_and_out_aborts_the_transaction() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut other = server.connect();
    other.ask("SELECT 1", "+OK\r\n");
    other.ask("SET k 1", "+OK\r\n");

    client.ask("WATCH k", "+OK\r\n");
    other.send("MULTI\r\nSWAPDB 1 0\r\nSWAPDB 1 0\r\nEXEC\r\n");
    other.expect("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n");
    client.send("MULTI\r\nPING\r\nEXEC\r\n");
    client.expect("+OK\r\n+QUEUED\r\n*-1\r\n");
}

fn bulk(text: &str) -> String {
    format!("${}\r\n{text}\r\n", text.len())
}

fn array(parts: &[&str]) -> String {
    format!("*{}\r\n", parts.len()) + &parts.iter().map(|part| bulk(part)).collect::<String>()
}

#[test]
fn subscribers_receive_messages_in_publish_order() {
    let server = InProcess::start(&[("notify-keyspace-events", "KEA")]);
    let mut listener = server.connect();
    let mut modern = server.connect();
    let mut client = server.connect();
    listener.ask("SUBSCRIBE news", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
    listener.ask("PSUBSCRIBE n*", "*3\r\n$10\r\npsubscribe\r\n$2\r\nn*\r\n:2\r\n");
    let refused = "-ERR Can't execute 'get': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this \
                   context\r\n";
    listener.ask("GET k", refused);
    listener.ask("PING", &array(&["pong", ""]));
    modern.send("HELLO 3\r\nSUBSCRIBE news\r\nGET k\r\n");
    while modern.line() != ">3\r\n" {}
    modern.expect("$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n_\r\n");
    for number in 0..100 {
        client.ask(&format!("PUBLISH news {number}"), ":3\r\n");
    }

    for number in 0..100 {
        let text = number.to_string();
        listener.expect(array(&["message", "news", &text]));
        listener.expect(array(&["pmessage", "n*", "news", &text]));
        modern.expect(array(&["message", "news", &text]).replace('*', ">"));
    }

    client.ask("PUBSUB NUMSUB news none", "*4\r\n$4\r\nnews\r\n:2\r\n$4\r\nnone\r\n:0\r\n");
    client.ask("PUBSUB NUMPAT", ":1\r\n");

    listener.ask("UNSUBSCRIBE", "*3\r\n$11\r\nunsubscribe\r\n$4\r\nnews\r\n:1\r\n");
    listener.ask("PUNSUBSCRIBE", "*3\r\n$12\r\npunsubscribe\r\n$2\r\nn*\r\n:0\r\n");
    listener
        .ask("SUBSCRIBE __keyevent@0__:expired", "*3\r\n$9\r\nsubscribe\r\n$22\r\n__keyevent@0__:expired\r\n:1\r\n");
    client.ask("SET brief 1 PX 20", "+OK\r\n");
    listener.expect(array(&["message", "__keyevent@0__:expired", "brief"]));
    drop(listener);
    drop(modern);
    while client.line_after("PUBLISH news gone") != ":0\r\n" {}
}

/// Client libraries write a whole pipeline before they read the first reply.
#[test]
fn a_long_pipeline_may_be_written_before_the_first_reply_is_read() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let value = "x".repeat(1000);
    client.ask(&format!("SET k {value}"), "+OK\r\n");
    let count = 60_000;
    client.send(request(&["GET", "k"]).repeat(count));
    let reply = bulk(&value);
    for _ in 0..count {
        client.expect(&reply);
    }
    client.ask("PING", "+PONG\r\n");
}

#[test]
fn a_client_that_never_reads_is_closed_at_the_limit() {
    let server = InProcess::start(&[("client-query-buffer-limit", "1mb")]);
    let mut client = server.connect();
    client.send(request(&["SET", "k", &"x".repeat(100_000)]));
    client.expect("+OK\r\n");
    let requests = request(&["GET", "k"]).repeat(10_000);
    let closed = (0..1000).find_map(|_| client.try_send(&requests).err()).expect("it is closed");
    assert!(!matches!(closed.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{closed}");
    server.connect().ask("PING", "+PONG\r\n");
}

#[test]
fn pending_replies_are_sent_after_end_of_input() {
    let server = InProcess::start(&[]);
    let mut client: Raw = server.connect();
    client.send("PING\r\nECHO last\r\n");
    client.finish();
    assert_eq!(client.rest(), "+PONG\r\n$4\r\nlast\r\n");
}

#[test]
fn statistics_count_calls_errors_and_hits_and_can_be_reset() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    client.send("SET k 1\r\nGET k\r\nGET none\r\nINCRBY k text\r\nNOSUCH\r\n");
    for _ in 0..5 {
        client.line();
    }

    client.expect("-ERR unknown command 'NOSUCH', with args beginning with: \r\n");
    let mut info = |section: &str| {
        client.send(format!("INFO {section}\r\n"));
        String::from_utf8(client.bulk().expect("text")).expect("text")
    };
    let commands = info("commandstats");
    assert!(commands.contains("cmdstat_get:calls=2,usec="), "{commands}");
    assert!(commands.contains("cmdstat_incrby:calls=1,") && commands.contains("failed_calls=1\r\n"), "{commands}");
    assert!(info("errorstats").contains("errorstat_ERR:count=2\r\n"));
    let stats = info("stats");
    assert!(stats.contains("keyspace_hits:1\r\nkeyspace_misses:1\r\n"), "{stats}");
    let mut client = server.connect();
    client.send("CONFIG RESETSTAT\r\nGETEX k\r\nGETSET k 2\r\nGETDEL k\r\nINFO stats\r\n");
    client.expect("+OK\r\n$1\r\n1\r\n$1\r\n1\r\n$1\r\n2\r\n");
    let stats = String::from_utf8(client.bulk().expect("text")).expect("text");
    assert!(stats.contains("keyspace_hits:3\r\nkeyspace_misses:0\r\n"), "{stats}");
    assert!(stats.contains("total_error_replies:0\r\n"), "{stats}");
}

#[test]
fn blocked_clients_are_served_atomically_in_fifo_order() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut waiting = Vec::new();
    for number in 0..3 {
        let mut waiter = server.connect();
        waiter.send(if number == 1 { "BRPOP none q 0\r\nPING\r\n" } else { "BLPOP q none 0\r\nPING\r\n" });
        until_blocked(&mut client, number + 1);
        waiting.push(waiter);
    }

    client.send("RPUSH q a b\r\nLLEN q\r\n");
    client.expect(":2\r\n:0\r\n");
    waiting[0].expect(array(&["q", "a"]) + "+PONG\r\n");
    waiting[1].expect(array(&["q", "b"]) + "+PONG\r\n");
    client.ask("EXISTS q", ":0\r\n");

    // In a transaction they read the remaining elements.
    client.send("MULTI\r\nRPUSH none x y\r\nLPOP none\r\nBLPOP q 0\r\nEXEC\r\n");
    client.expect("+OK\r\n".to_owned() + &"+QUEUED\r\n".repeat(3) + "*3\r\n:2\r\n$1\r\nx\r\n*-1\r\n");
    waiting[2].expect(array(&["none", "y"]) + "+PONG\r\n");
}

#[test]
fn blocking_ends_on_timeout_unblock_or_disconnect() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut waiter = server.connect();
    let mut gone = server.connect();
    waiter.ask("BLPOP q 0.01", "*-1\r\n");
    waiter.ask("BLMOVE q r LEFT RIGHT 0.01", "$-1\r\n");
    waiter.ask("BLPOP q -1", "-ERR timeout is negative\r\n");
    waiter.ask("CLIENT ID", ":2\r\n");
    for (how, reply) in [("", "*-1\r\n"), (" ERROR", "-UNBLOCKED client unblocked via CLIENT UNBLOCK\r\n")] {
        waiter.send("BLPOP q 0\r\n");
        until_blocked(&mut client, 1);
        client.ask(&format!("CLIENT UNBLOCK 2{how}"), ":1\r\n");
        waiter.expect(reply);
    }

    client.ask("CLIENT UNBLOCK 2", ":0\r\n");
    gone.send("BLPOP q 0\r\n");
    until_blocked(&mut client, 1);
    drop(gone);
    until_blocked(&mut client, 0);
    client.ask("RPUSH q kept", ":1\r\n");
    client.ask("LRANGE q 0 -1", "*1\r\n$4\r\nkept\r\n");
}

#[test]
fn an_element_passes_through_a_chain_of_moves_at_once() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut waiters = Vec::new();
    let moves = ["BLMOVE a b LEFT RIGHT 0", "BLMOVE b c LEFT RIGHT 0", "BLMPOP 0 2 x c LEFT COUNT 5"];
    for (number, request) in moves.iter().enumerate() {
        let mut waiter = server.connect();
        waiter.send(format!("{request}\r\n"));
        until_blocked(&mut client, number + 1);
        waiters.push(waiter);
    }

    client.ask("RPUSH a 1", ":1\r\n");
    waiters[0].expect("$1\r\n1\r\n");
    waiters[1].expect("$1\r\n1\r\n");
    waiters[2].expect("*2\r\n$1\r\nc\r\n*1\r\n$1\r\n1\r\n");
    client.ask("EXISTS a b c", ":0\r\n");
}

#[test]
fn a_pause_replies_only_after_a_running_script_has_ended() {
    let server = InProcess::start(&[("busy-reply-threshold", "1")]);
    let [mut script, mut pauser, mut admin] = [(); 3].map(|()| server.connect());
    script.send(request(&["EVAL", "redis.call('SET', KEYS[1], 1) while true do end", "1", "k"]));
    eventually("the script runs", || admin.line_after("EXISTS k").starts_with("-BUSY"));

    pauser.send("SET arrived 1\r\nCLIENT PAUSE 0 WRITE\r\nEXISTS k\r\n");
    eventually("the pause has arrived", || admin.line_after("EXISTS arrived").starts_with(":1"));
    admin.ask("SCRIPT KILL", "+OK\r\n");
    pauser.expect("+OK\r\n+OK\r\n:0\r\n");
}

#[test]
fn writers_resume_after_a_pause() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut other = server.connect();
    other.send("MULTI\r\nGET k\r\n");
    other.expect("+OK\r\n+QUEUED\r\n");
    server.connect().ask("CLIENT PAUSE 100000000 WRITE", "+OK\r\n");
    client.send("GET k\r\nSET k 1\r\nGET k\r\n");
    client.expect("$-1\r\n");

    // Both arrived at once: without a pause the second one would be done by now.
    other.ask("EXEC", "*1\r\n$-1\r\n");
    server.connect().ask("CLIENT UNPAUSE", "+OK\r\n");
    client.expect("+OK\r\n$1\r\n1\r\n");
    other.ask("CLIENT PAUSE -1", "-ERR timeout is negative\r\n");
    other.ask("CLIENT PAUSE 1 SOME", "-ERR CLIENT PAUSE mode must be WRITE or ALL\r\n");
    other.ask("CLIENT PAUSE 1", "+OK\r\n");
    other.ask("PING", "+PONG\r\n");
}

#[test]
fn commands_are_visible_to_observers() {
    let server = InProcess::start(&[("slowlog-log-slower-than", "0")]);
    let mut client = server.connect();
    let mut monitor = server.connect();
    monitor.ask("MONITOR", "+OK\r\n");
    client.send("SELECT 1\r\nAUTH secret\r\nCONFIG GET port\r\nMULTI\r\nSET k v\r\nEXEC\r\n");
    let expected = ["\"SELECT\" \"1\"", "\"AUTH\" \"(redacted)\"", "\"MULTI\"", "\"SET\" \"k\" \"v\"", "\"EXEC\""];
    for expected in expected {
        let line = monitor.line();
        assert!(line.contains(" [1 127.0.0.1:") && line.ends_with(&format!("] {expected}\r\n")), "{line}");
    }

    monitor.ask("RESET", "+RESET\r\n");
    let mut client = server.connect();
    client.ask("SLOWLOG RESET", "+OK\r\n");
    client.ask("GET k", "$-1\r\n");

    // Both commands before this one; a command is logged after it has ended.
    client.ask("SLOWLOG LEN", ":2\r\n");
    client.ask("CONFIG SET slowlog-log-slower-than -1 slowlog-max-len 1", "+OK\r\n");
    client.ask("SLOWLOG GET -2", "-ERR count should be greater than or equal to -1\r\n");
}

#[test]
fn monitor_output_starts_once_replies_are_enabled() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut monitor = server.connect();
    monitor.send("CLIENT REPLY OFF\r\nMONITOR\r\nSET monitors 1\r\n");
    while client.line_after("EXISTS monitors") == ":0\r\n" {}
    client.ask("SET k 1", "+OK\r\n");
    monitor.ask("CLIENT REPLY ON", "+OK\r\n");
    client.ask("SET k 2", "+OK\r\n");
    let mut lines = std::iter::repeat_with(|| monitor.line());
    let shown = lines.find(|line| line.contains("\"SET\"")).unwrap();
    assert!(shown.ends_with("\"k\" \"2\"\r\n"), "{shown}");
}

/// Two clients write one key at once.
#[test]
fn the_last_event_of_a_key_reports_whether_it_exists() {
    let server = InProcess::start(&[("notify-keyspace-events", "Kg$")]);
    let mut listener = server.connect();
    let mut client = server.connect();
    listener.send("SUBSCRIBE __keyspace@0__:k\r\n");
    listener.read("*3\r\n$9\r\nsubscribe\r\n$16\r\n__keyspace@0__:k\r\n:1\r\n".len());
    for round in 0..50 {
        std::thread::scope(|scope| {
            for line in ["SET k v\r\n", "DEL k\r\n"] {
                let mut writer = server.connect();
                scope.spawn(move || {
                    for _ in 0..20 {
                        writer.send(line);
                        writer.line();
                    }
                });
            }
        });

        let exists = client.line_after("EXISTS k") == ":1\r\n";
        client.ask("PUBLISH __keyspace@0__:k end", ":1\r\n");
        let mut last = None;
        loop {
            // Each message has three parts; the last one names the event.
            let text = (0..7).map(|_| listener.line()).last().unwrap();
            match text.trim_end() {
                "end" => break,
                event => last = Some(event == "set"),
            }
        }
        assert!(last.is_none_or(|last| last == exists), "round {round}: the key exists: {exists}");
    }
}

#[test]
fn a_blocked_stream_reader_gets_entries_after_its_id() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut waiter = server.connect();
    let mut other = server.connect();
    client.ask("XADD s 1 a 1", "$3\r\n1-0\r\n");
    waiter.send("XREAD BLOCK 0 STREAMS none s 0 $\r\n");
    until_blocked(&mut client, 1);
    other.send("HELLO 3\r\nXREAD BLOCK 0 COUNT 1 STREAMS s none 2 $\r\n");
    until_blocked(&mut client, 2);
    let entry = |id: &str| format!("*1\r\n*2\r\n$3\r\n{id}\r\n*2\r\n$1\r\na\r\n$1\r\n1\r\n");
    client.send("XDEL s 1\r\nXADD s 2 a 1\r\n");
    client.expect(":1\r\n$3\r\n2-0\r\n");
    waiter.expect(format!("*1\r\n*2\r\n$1\r\ns\r\n{}", entry("2-0")));
    client.send("DEL s\r\nRPUSH s x\r\nDEL s\r\nMULTI\r\nXADD s 3 a 1\r\nXADD s 4 a 1\r\nEXEC\r\n");
    other.end_hello();
    other.expect(format!("%1\r\n$1\r\ns\r\n{}", entry("3-0")));
    waiter.ask("XREAD BLOCK 10 STREAMS s $", "*-1\r\n");
}

#[test]
fn blocked_consumers_are_served_in_turn_and_notified_of_group_deletion() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    client.ask("XGROUP CREATE s g 0 MKSTREAM", "+OK\r\n");
    let mut waiters = Vec::new();
    for number in 0..3 {
        let mut waiter = server.connect();
        waiter.send(format!("XREADGROUP GROUP g c{number} BLOCK 0 STREAMS s >\r\n"));
        until_blocked(&mut client, number + 1);
        waiters.push(waiter);
    }

    for (id, waiter) in [("1-0", 0), ("2-0", 1)] {
        client.ask(&format!("XADD s {id} a 1"), &bulk(id));
        waiters[waiter]
            .expect(format!("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n{id}\r\n*2\r\n$1\r\na\r\n$1\r\n1\r\n"));
    }

    // The third consumer already exists, and has no pending entries.
    client.ask("XGROUP DELCONSUMER s g c2", ":0\r\n");
    client.ask(
        "XPENDING s g",
        "*4\r\n:2\r\n$3\r\n1-0\r\n$3\r\n2-0\r\n*2\r\n*2\r\n$2\r\nc0\r\n$1\r\n1\r\n*2\r\n$2\r\nc1\r\n$1\r\n1\r\n",
    );
    let gone = "-NOGROUP No such key 's' or consumer group 'g' in XREADGROUP with GROUP option\r\n";
    let ends = [
        ("XGROUP DESTROY s g", ":1\r\n", gone),
        ("DEL s", ":1\r\n", gone),
        ("RENAME s t", "+OK\r\n", gone),
        ("FLUSHALL", "+OK\r\n", gone),
        ("PEXPIRE s 1", ":1\r\n", gone),
        ("SET s text", "+OK\r\n", "-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"),
    ];

    for (request, reply, error) in ends {
        client.ask(request, reply);
        waiters[2].expect(error);
        client.ask(
            "DEL s",
            if request.starts_with("XGROUP") || request.starts_with("SET") { ":1\r\n" } else { ":0\r\n" },
        );
        client.ask("XGROUP CREATE s g $ MKSTREAM", "+OK\r\n");
        waiters[2].send("XREADGROUP GROUP g c2 BLOCK 0 STREAMS s >\r\n");
        until_blocked(&mut client, 1);
    }
}

fn figure(client: &mut Raw, name: &str) -> String {
    client.send("INFO\r\n");
    let text = String::from_utf8(client.bulk().expect("text")).expect("text");
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).expect("a figure").to_owned()
}

#[test]
fn awaited_keys_and_served_pops_are_counted() {
    let server = InProcess::start(&[]);
    let [mut client, mut first, mut second, mut consumer] = [(); 4].map(|()| server.connect());
    client.ask("XGROUP CREATE s g 0 MKSTREAM", "+OK\r\n");
    first.send("BLPOP a b c 0\r\n");
    until_blocked(&mut client, 1);
    second.send("BLPOP a 0\r\n");
    consumer.send("XREADGROUP GROUP g c BLOCK 0 STREAMS s >\r\n");
    until_blocked(&mut client, 3);
    let keys =
        |client: &mut Raw| ["total_blocking_keys", "total_blocking_keys_on_nokey"].map(|name| figure(client, name));
    let changes = |client: &mut Raw| figure(client, "rdb_changes_since_last_save").parse::<u64>().expect("a number");
    assert_eq!(keys(&mut client), ["4", "1"]);
    let before = changes(&mut client);
    client.ask("RPUSH b x", ":1\r\n");
    first.expect(array(&["b", "x"]));
    assert_eq!((keys(&mut client), changes(&mut client) - before), (["2", "1"].map(String::from), 2));
}

#[test]
fn a_key_that_expires_within_a_transaction_serves_nobody() {
    let server = InProcess::start(&[("enable-debug-command", "yes")]);
    let mut client = server.connect();
    let mut waiter = server.connect();
    waiter.send("BLPOP l 0\r\n");
    until_blocked(&mut client, 1);
    client.ask("MULTI\r\nRPUSH l old\r\nPEXPIRE l 1\r\nDEBUG SLEEP 0.005", "+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n");
    client.ask("EXEC\r\nRPUSH l new", "*3\r\n:1\r\n:1\r\n+OK\r\n:1\r\n");
    waiter.expect(array(&["l", "new"]));
}

#[test]
fn a_blocked_consumer_claims_entries_that_become_idle_or_are_returned() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut waiter = server.connect();
    client.ask("XADD s 1 a 1\r\nXGROUP CREATE s g $", "$3\r\n1-0\r\n+OK\r\n");
    for (min_idle, request, deliveries) in
        [(200, "XCLAIM s g c 0 1 FORCE JUSTID", 1), (1_000_000, "XNACK s g FAIL IDS 1 1", 2)]
    {
        waiter.send(format!("XREADGROUP GROUP g d BLOCK 0 CLAIM {min_idle} STREAMS s >\r\nPING\r\n"));
        until_blocked(&mut client, 1);
        server.connect().line_after(request);
        waiter.expect("*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*4\r\n$3\r\n1-0\r\n*2\r\n$1\r\na\r\n$1\r\n1\r\n");
        assert!(waiter.line().starts_with(':'));
        waiter.expect(format!(":{deliveries}\r\n+PONG\r\n"));
    }

    // The original timeout still applies when the request is retried.
    waiter.ask("XACK s g 1\r\nXREADGROUP GROUP g d BLOCK 250 CLAIM 1 STREAMS s >", ":1\r\n*-1\r\n");
}

#[test]
fn a_waiting_client_is_not_idle() {
    let server = InProcess::start(&[("timeout", "1")]);
    let mut idle = server.connect();
    let mut waits = server.connect();
    let mut listens = server.connect();
    waits.send("BLPOP list 0\r\n");
    listens.ask("SUBSCRIBE news", "*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
    idle.ask("PING", "+PONG\r\n");
    assert_eq!(idle.rest(), "", "the idle client should be disconnected after a second");
    let mut writer = server.connect();
    writer.ask("CONFIG SET timeout 0", "+OK\r\n");
    writer.ask("CLIENT LIST TYPE master", "$0\r\n\r\n");
    writer.ask("CLIENT KILL TYPE replica", ":0\r\n");
    writer.ask("RPUSH list a", ":1\r\n");
    writer.ask("PUBLISH news b", ":1\r\n");
    waits.expect("*2\r\n$4\r\nlist\r\n$1\r\na\r\n");
    listens.expect("*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$1\r\nb\r\n");
    writer.ask("CLIENT KILL TYPE pubsub", ":1\r\n");
    assert_eq!(listens.rest(), "");
}

#[test]
fn reply_off_also_suppresses_blocking_replies() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut waiter = server.connect();
    waiter.send("CLIENT REPLY SKIP\r\nBLPOP q 0\r\nPING\r\n");
    until_blocked(&mut client, 1);
    client.ask("RPUSH q a", ":1\r\n");
    waiter.expect("+PONG\r\n");
    waiter.send("CLIENT REPLY OFF\r\nBLPOP q 0\r\nCLIENT REPLY ON\r\n");
    until_blocked(&mut client, 1);
    client.ask("RPUSH q a", ":1\r\n");
    waiter.expect("+OK\r\n");
}

#[test]
fn operators_see_script_calls_and_blocked_commands() {
    let server = InProcess::start(&[("slowlog-log-slower-than", "0"), ("slowlog-max-len", "100000")]);
    let mut client = server.connect();
    let mut waiter = server.connect();
    let mut monitor = server.connect();
    monitor.ask("MONITOR", "+OK\r\n");
    client.send(request(&["EVAL", "return redis.call('INCR', KEYS[1])", "1", "k"]));
    client.expect(":1\r\n");
    assert!(monitor.line().ends_with("\"EVAL\" \"return redis.call('INCR', KEYS[1])\" \"1\" \"k\"\r\n"));
    assert!(monitor.line().ends_with("[0 lua] \"INCR\" \"k\"\r\n"));
    waiter.send("BLPOP q 0\r\n");
    until_blocked(&mut client, 1);
    client.ask("SLOWLOG RESET", "+OK\r\n");
    client.ask("RPUSH q a", ":1\r\n");
    waiter.expect("*2\r\n$1\r\nq\r\n$1\r\na\r\n");

    // The entry is logged after the command's reply, without a signal, so poll for it.
    let is_logged = |client: &mut Raw| {
        client.send("SLOWLOG GET -1\r\nPING\r\n");
        let lines: Vec<String> =
            std::iter::repeat_with(|| client.line()).take_while(|line| line != "+PONG\r\n").collect();
        ["BLPOP\r\n", "RPUSH\r\n"].iter().all(|name| lines.iter().any(|line| line == name))
    };
    assert!((0..10_000).any(|_| is_logged(&mut client)), "the blocked command was not logged");
}

#[test]
fn out_of_memory_is_reported_when_a_command_is_queued() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut other = server.connect();
    client.send("MULTI\r\nSET a 1\r\n");
    client.expect("+OK\r\n+QUEUED\r\n");
    other.ask("CONFIG SET maxmemory 1", "+OK\r\n");
    client.ask("SET b 2", "-OOM command not allowed when used memory > 'maxmemory'.\r\n");
    client.ask("GET b", "+QUEUED\r\n");
    other.ask("FUNCTION LOAD x", "-OOM command not allowed when used memory > 'maxmemory'.\r\n");
    other.ask("CONFIG SET maxmemory 0", "+OK\r\n");
    client.ask("EXEC", "-EXECABORT Transaction discarded because of previous errors.\r\n");
}

#[test]
fn data_does_not_change_during_a_pause() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut waiter = server.connect();
    // The key is stored after the pause has begun, so it cannot be removed before.
    client.send("MULTI\r\nCLIENT PAUSE 100000 WRITE\r\nSET k v PX 1\r\nEXEC\r\n");
    client.expect("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n");
    while client.line_after("EXISTS k") != ":0\r\n" {}
    client.ask("DBSIZE", ":1\r\n");
    client.send(request(&["EVAL", "#!lua flags=no-writes\nreturn redis.call('GET', KEYS[1])", "1", "k"]));
    client.expect("$-1\r\n");
    waiter.send(request(&["EVAL", "return 1", "0"]));
    client.ask("CLIENT UNPAUSE", "+OK\r\n");
    waiter.expect(":1\r\n");
    client.ask("EXISTS k", ":0\r\n");
    client.ask("DBSIZE", ":0\r\n");
}

#[test]
fn a_failed_move_unblocks_the_client() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let mut waiter = server.connect();
    waiter.send("BLMOVE jobs taken LEFT LEFT 0\r\n");
    until_blocked(&mut client, 1);
    client.ask("SET taken text", "+OK\r\n");
    client.ask("SET jobs text", "+OK\r\n");
    client.ask("DEL jobs", ":1\r\n");
    until_blocked(&mut client, 1);
    client.ask("RPUSH jobs one", ":1\r\n");
    waiter.expect("-WRONGTYPE Operation against a key holding the wrong kind of value\r\n");
    client.ask("LLEN jobs", ":1\r\n");
}

#[test]
fn a_server_without_replicas_reports_its_role() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    client.ask("ROLE", "*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n");
    client.ask("ACL WHOAMI", "$7\r\ndefault\r\n");
    client.ask("REPLICAOF NO ONE", "+OK\r\n");
    client.ask("WATCH a b", "+OK\r\n");
    client.send("CLIENT INFO\r\n");
    let line = String::from_utf8(client.bulk().expect("text")).expect("text");
    assert!(line.contains(" multi=-1 watch=2 "), "{line}");
}

#[test]
fn transactions_and_scripts_do_not_read_stale_data() {
    let server = InProcess::start(&[("replica-serve-stale-data", "no")]);
    let queue = |request| {
        let mut client = server.connect();
        client.ask("MULTI", "+OK\r\n");
        client.ask(request, "+QUEUED\r\n");
        client
    };
    let mut reader = queue("GET stock");
    let mut selector = queue("SELECT 1");

    let silent_master = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent_master.local_addr().unwrap().port();
    server.connect().ask(&format!("REPLICAOF 127.0.0.1 {port}"), "+OK\r\n");

    let reply = reader.line_after("EXEC");
    assert!(reply.starts_with("-EXECABORT Transaction discarded because of: MASTERDOWN"), "{reply}");
    reader.ask("EXEC", "-ERR EXEC without MULTI\r\n");
    selector.ask("EXEC", "*1\r\n+OK\r\n");

    let reply = reader.line_after(r#"EVAL "return redis.call('GET', 'stock')" 0"#);
    assert!(reply.starts_with("-MASTERDOWN"), "{reply}");
}
