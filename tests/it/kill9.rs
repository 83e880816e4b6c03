//! A real process, repeatedly killed with SIGKILL under load: acknowledged writes survive.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests use the real OS")]

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{Sender, channel};
use std::thread;

use crate::support::{Process, request};
use crate::test_scale::scaled;

const CONNECTIONS: usize = 4;
const KEYS_PER_CONNECTION: u64 = 50;
const PIPELINE: u64 = 4;
/// The minimum number of acknowledged writes in a round before the process is killed.
const ROUND_WRITES_MIN: u64 = 100;

/// The writes of one connection: for each of its keys the last acknowledged and the last sent number.
#[derive(Default)]
struct Ledger {
    keys: BTreeMap<u64, (Option<u64>, u64)>,
    next: u64,
}

fn key(connection: usize, key: u64) -> String {
    format!("key:{connection}:{key}")
}

/// A value that is invalid if any part of it is lost.
fn value(number: u64) -> String {
    format!("{number}:{}", format!("{number:08x}").repeat(1 + (number % 20) as usize))
}

/// Writes increasing numbers until the connection breaks, reporting each acknowledgement.
fn load(connection: usize, address: SocketAddr, ledger: &mut Ledger, acknowledged: &Sender<()>) {
    let Ok(mut stream) = TcpStream::connect(address) else { return };
    stream.set_nodelay(true).expect("no delay");
    let mut replies = BufReader::new(stream.try_clone().expect("a clone"));
    loop {
        let numbers = ledger.next..ledger.next + PIPELINE;
        ledger.next = numbers.end;
        let mut input = Vec::new();
        for number in numbers.clone() {
            let entry = ledger.keys.entry(number % KEYS_PER_CONNECTION).or_insert((None, number));
            entry.1 = number;
            input.extend(request(&["SET", &key(connection, number % KEYS_PER_CONNECTION), &value(number)]));
        }

        if stream.write_all(&input).is_err() {
            return;
        }
        for number in numbers {
            let mut line = String::new();
            if replies.read_line(&mut line).is_err() || !line.ends_with('\n') {
                return;
            }
            assert_eq!(line, "+OK\r\n");
            ledger.keys.get_mut(&(number % KEYS_PER_CONNECTION)).expect("sent").0 = Some(number);
            let _ = acknowledged.send(());
        }
    }
}

/// Checks that each key has a whole value, with a number between the last acknowledged and the last sent.
fn verify(server: &Process, ledgers: &[Ledger]) {
    let mut client = server.connect();
    for (connection, ledger) in ledgers.iter().enumerate() {
        let input: Vec<u8> = ledger.keys.keys().flat_map(|&at| request(&["GET", &key(connection, at)])).collect();
        client.send(input);
        for (at, (acknowledged, sent)) in &ledger.keys {
            let found = client.bulk().map(|bytes| String::from_utf8(bytes).expect("text"));
            let number =
                found.as_ref().map(|text| text.split(':').next().expect("a number").parse::<u64>().expect("a number"));
            assert!(
                number >= *acknowledged && number.is_none_or(|number| number <= *sent),
                "key:{connection}:{at}: acknowledged {acknowledged:?}, sent {sent}, found {number:?}"
            );
            assert_eq!(found, number.map(value), "key:{connection}:{at} has a torn value");
        }
    }
}

fn killed_again_and_again(kills: u64, settings: &[&str]) {
    let dir = tempfile::tempdir().expect("a directory");
    let mut ledgers: Vec<Ledger> = (0..CONNECTIONS).map(|_| Ledger::default()).collect();
    for round in 0..kills {
        let server = Process::start(dir.path(), settings);
        verify(&server, &ledgers);
        let address = server.address;
        let (sender, receiver) = channel();
        thread::scope(|scope| {
            for (connection, ledger) in ledgers.iter_mut().enumerate() {
                let sender = sender.clone();
                scope.spawn(move || load(connection, address, ledger, &sender));
            }
            drop(sender);
            for _ in 0..ROUND_WRITES_MIN + 37 * round {
                receiver.recv().expect("the writers stopped");
            }
            server.kill();
        });
    }

    let server = Process::start(dir.path(), settings);
    verify(&server, &ledgers);
    let writes: u64 = ledgers.iter().map(|ledger| ledger.next).sum();
    assert!(writes >= ROUND_WRITES_MIN * kills);
}

#[test]
fn acknowledged_writes_survive_under_always() {
    killed_again_and_again(scaled(6, 20), &["--appendfsync", "always"]);
}

#[test]
fn acknowledged_writes_survive_under_everysec() {
    killed_again_and_again(scaled(6, 20), &["--appendfsync", "everysec"]);
}

/// The log is rewritten every second, so that some kills interrupt a rewrite.
#[test]
#[ignore = "long: run with --ignored"]
fn acknowledged_writes_in_memory_survive_in_the_append_only_file() {
    let log = ["--engine", "memory", "--appendonly", "yes"];
    let rewrites = ["--auto-aof-rewrite-min-size", "1", "--auto-aof-rewrite-percentage", "1"];
    killed_again_and_again(20, &[log, rewrites].concat());
}

/// Reloading without saving first loads data that no logged command wrote.
#[test]
fn reloaded_data_is_in_the_append_only_file() {
    let dir = tempfile::tempdir().unwrap();
    let flags = ["--engine", "memory", "--appendonly", "yes", "--enable-debug-command", "yes"];
    let server = Process::start(dir.path(), &flags);
    let mut client = server.connect();
    for line in ["SET k saved", "SAVE", "SET k later", "DEBUG RELOAD NOSAVE"] {
        client.ask(line, "+OK\r\n");
    }
    server.kill();
    let server = Process::start(dir.path(), &flags);
    server.connect().ask("GET k", "$5\r\nsaved\r\n");
}
