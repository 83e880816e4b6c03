//! `CLIENT TRACKING`: the clients that receive an invalidation, the order of messages, and their connection.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::time::Duration;

use crate::support::{InProcess, Raw, until_blocked};

const OK: &str = "+OK\r\n";

/// Returns the RESP3 invalidation message for `keys`.
fn invalid(keys: &[&str]) -> String {
    let names: String = keys.iter().map(|key| format!("${}\r\n{key}\r\n", key.len())).collect();
    format!(">2\r\n$10\r\ninvalidate\r\n*{}\r\n{names}", keys.len())
}

/// Connects a RESP3 client.
fn connect(server: &InProcess) -> Raw {
    let mut client = server.connect();
    client.send("HELLO 3\r\nECHO end\r\n");
    while client.line() != "end\r\n" {}
    client
}

/// Returns the client's ID.
fn id(client: &mut Raw) -> String {
    client.line_after("CLIENT ID").trim_start_matches(':').trim_end().to_owned()
}

#[test]
fn a_read_key_is_invalidated_once() {
    let server = InProcess::start(&[]);
    let mut reader = connect(&server);
    let mut writer = connect(&server);
    writer.ask("MSET a 1 b 2", OK);
    reader.ask("CLIENT TRACKING ON", OK);
    reader.ask("GET a", "$1\r\n1\r\n");
    writer.ask("SET b 3", OK);
    writer.ask("SET a 2", OK);
    writer.ask("SET a 3", OK);
    reader.expect(invalid(&["a"]));

    // A client receives invalidations for its own changes too, right after the reply of the command.
    reader.ask("GET a\r\nSET a 4\r\nPING", &format!("$1\r\n3\r\n+OK\r\n{}+PONG\r\n", invalid(&["a"])));
    reader.ask("EVAL \"return redis.call('get', 'b')\" 0", "$1\r\n3\r\n");
    writer.ask("DEL b", ":1\r\n");
    reader.expect(invalid(&["b"]));
    reader.ask("MULTI\r\nGET a\r\nEXEC", "+OK\r\n+QUEUED\r\n*1\r\n$1\r\n4\r\n");
    writer.ask("FLUSHALL", OK);
    reader.expect(">2\r\n$10\r\ninvalidate\r\n_\r\n");
    reader.ask("CLIENT TRACKING OFF", OK);
    reader.ask("GET a", "_\r\n");
    writer.ask("SET a 1", OK);
    reader.ask("PING", "+PONG\r\n");
}

#[test]
fn expiry_invalidates_a_key() {
    let server = InProcess::start(&[]);
    // If the value has expired before it is read, the next one lives twice as long.
    let read = (0..16).find_map(|attempt| {
        let mut reader = connect(&server);
        reader.ask(&format!("SET a 1 PX {}", 30 << attempt), OK);
        reader.ask("CLIENT TRACKING ON", OK);
        (reader.line_after("GET a") == "$1\r\n").then_some(reader)
    });
    let mut reader = read.expect("a value is read in time");
    reader.expect("1\r\n");
    reader.expect(invalid(&["a"]));
}

#[test]
fn prefixes_options_and_own_changes() {
    let server = InProcess::start(&[]);
    let mut reader = connect(&server);
    let mut writer = connect(&server);
    reader.ask("CLIENT TRACKING ON BCAST PREFIX user: PREFIX item: NOLOOP", OK);
    reader.ask("SET user:1 a", OK);
    writer.ask("MSET user:2 a other 1 user:1 b", OK);
    reader.expect(invalid(&["user:1", "user:2"]));
    reader.ask("CLIENT TRACKING OFF\r\nCLIENT TRACKING ON OPTIN", "+OK\r\n+OK\r\n");
    reader
        .ask("GET other\r\nCLIENT CACHING YES\r\nGET user:1\r\nGET user:2", "$1\r\n1\r\n+OK\r\n$1\r\nb\r\n$1\r\na\r\n");
    writer.ask("MSET other 2 user:1 3 user:2 4", OK);
    reader.expect(invalid(&["user:1"]));
    reader.ask("CLIENT TRACKING OFF\r\nCLIENT TRACKING ON OPTOUT", "+OK\r\n+OK\r\n");
    reader.ask("CLIENT CACHING NO\r\nGET user:1\r\nGET user:2", "+OK\r\n$1\r\n3\r\n$1\r\n4\r\n");
    writer.ask("MSET user:1 3 user:2 4", OK);
    reader.expect(invalid(&["user:2"]));
    reader.ask("PING", "+PONG\r\n");
}

#[test]
fn invalidations_can_be_redirected_to_another_connection() {
    let server = InProcess::start(&[]);
    let mut reader = server.connect();
    let mut listener = server.connect();
    let mut writer = server.connect();
    let target = id(&mut listener);
    listener.ask("SUBSCRIBE __redis__:invalidate", "*3\r\n$9\r\nsubscribe\r\n$20\r\n__redis__:invalidate\r\n:1\r\n");
    reader.ask(&format!("CLIENT TRACKING ON REDIRECT {target}"), OK);
    reader.ask("CLIENT GETREDIR", &format!(":{target}\r\n"));
    reader.ask("GET a", "$-1\r\n");
    writer.ask("SET a 1", OK);
    listener.expect("*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n*1\r\n$1\r\na\r\n");
    writer.ask("FLUSHALL", OK);
    listener.expect("*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n$-1\r\n");

    // When the redirection target is gone, the redirecting client is notified.
    reader.send("HELLO 3\r\nECHO end\r\n");
    while reader.line() != "end\r\n" {}
    reader.ask("GET a", "_\r\n");
    drop(listener);
    while !writer.line_after(&format!("CLIENT KILL ID {target}")).starts_with(":0") {
        std::thread::sleep(Duration::from_millis(1));
    }

    writer.ask("SET a 1", OK);
    reader.expect(format!(">2\r\n$21\r\ntracking-redir-broken\r\n:{target}\r\n"));
    let flags = "%3\r\n$5\r\nflags\r\n~2\r\n$2\r\non\r\n$15\r\nbroken_redirect\r\n";
    let rest = format!("$8\r\nredirect\r\n:{target}\r\n$8\r\nprefixes\r\n*0\r\n");
    reader.ask("CLIENT TRACKINGINFO", &(flags.to_owned() + &rest));
}

/// Readers cache values until they are invalidated. Once no client writes, no cache has an old value.
#[test]
fn no_client_keeps_a_stale_value() {
    const ROUNDS: usize = 2000;
    let server = InProcess::start(&[]);
    let mut writer = server.connect();
    let address = server.address();
    let reading = std::thread::spawn(move || {
        let mut reader = Raw::connect(address);
        reader.send("HELLO 3\r\nCLIENT TRACKING ON\r\nECHO end\r\n");
        while reader.line() != "end\r\n" {}
        let mut kept: Option<String> = None;

        // Reads again whenever its cache is empty, until it has the last value.
        while kept.as_deref() != Some("last\r\n") {
            if kept.is_none() {
                reader.send("GET k\r\n");
            }
            match reader.line().as_str() {
                ">2\r\n" => {
                    for _ in 0..5 {
                        reader.line();
                    }
                    kept = None;
                }
                "_\r\n" => kept = Some("nothing".to_owned()),
                _ => kept = Some(reader.line()),
            }
        }
    });

    for number in 0..ROUNDS {
        writer.ask(&format!("SET k {number}"), OK);
    }
    writer.ask("SET k last", OK);
    reading.join().expect("the reader sees the last value");
}

#[test]
fn a_key_read_by_a_blocking_command_is_tracked() {
    let server = InProcess::start(&[]);
    let mut reader = connect(&server);
    let mut writer = server.connect();
    reader.ask("CLIENT TRACKING ON", OK);
    reader.send("XREAD BLOCK 0 STREAMS s t 0 0\r\n");
    until_blocked(&mut writer, 1);
    writer.ask("XADD s 1-1 a b", "$3\r\n1-1\r\n");
    reader.expect("%1\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\na\r\n$1\r\nb\r\n");
    reader.ask("PING", "+PONG\r\n");
    writer.ask("XADD s 2-1 a b", "$3\r\n2-1\r\n");
    reader.expect(invalid(&["s"]));
    writer.ask("XADD t 1-1 a b", "$3\r\n1-1\r\n");
    reader.expect(invalid(&["t"]));
}
