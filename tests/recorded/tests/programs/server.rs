//! The `aikv` binary that the environment variable `AIKV` names.

use crate::{Fallible, assert_finds, value};
use aidb_sim::{FileSystem, RecordedTest, record};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const VALUE_BYTES: usize = 3000;
const ON_DISK: &str = "--memtable-bytes 64kb";
const IN_MEMORY: &str = "--engine memory --appendonly yes";

struct Client(BufReader<UnixStream>);

impl Client {
    /// Starts a server on `dir`, which is killed when the calling closure returns.
    fn start(dir: &Path, flags: &str) -> Fallible<Client> {
        let socket = dir.with_extension("socket");
        std::fs::write(dir.with_file_name("keys"), format!("1 {}\n", "ab".repeat(32)))?;
        let mut command = Command::new(std::env::var_os("AIKV").ok_or("set AIKV to the server's binary")?);
        command.args(["--port", "0", "--appendfsync", "always", "--unixsocket"]).arg(&socket);
        command.args(flags.split(' ')).arg("--dir").arg(dir.join("data"));
        let mut server = command.current_dir(dir.parent().expect("it has one")).spawn()?;

        while server.try_wait()?.is_none() {
            if let Ok(mut client) = UnixStream::connect(&socket).map(|socket| Client(BufReader::new(socket)))
                && client.call("PING").is_ok_and(|reply| reply == "+PONG")
            {
                return Ok(client);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        Err("the server does not start".into())
    }

    /// Returns the last line of the reply.
    fn call(&mut self, command: &str) -> Fallible<String> {
        self.0.get_mut().write_all(format!("{command}\r\n").as_bytes())?;
        let mut lines = (&mut self.0).lines();
        let first = lines.next().ok_or("no reply")??;
        Ok(if first.starts_with('$') && first != "$-1" { lines.next().ok_or("no value")?? } else { first })
    }

    /// Returns whether a `COMPACT` has run to its end. Fails if it has stopped early.
    fn has_compacted(&mut self) -> Fallible<bool> {
        self.0.get_mut().write_all(b"INFO disk\r\nPING\r\n")?;
        let mut is_running = false;
        let mut has_compacted = false;
        for line in (&mut self.0).lines() {
            match line?.as_str() {
                "aidb_compact_completed:1" => has_compacted = true,
                "aidb_compact_in_progress:1" => is_running = true,
                "+PONG" if is_running || has_compacted => return Ok(has_compacted),
                "+PONG" => return Err("the compaction has failed".into()),
                _ => {}
            }
        }
        Err("no reply".into())
    }
}

/// Writes 40 keys, and sends `halfway` in between.
fn writes<'a>(flags: &'a str, halfway: &'a str) -> RecordedTest<'a, u32> {
    let test = record(move |dir, log| {
        let mut client = Client::start(dir, flags)?;
        for key in 0..40 {
            assert_eq!(client.call(&format!("SET {key} {}", value(key, VALUE_BYTES)))?, "+OK");
            log.ack_reply(key);
            if key == 20 {
                let reply = client.call(halfway)?;
                assert!(!reply.starts_with('-'), "{reply}");
            }
        }

        // `COMPACT` runs in the background, and the recording would otherwise end before it has written a table.
        while halfway == "COMPACT" && !client.has_compacted()? {
            std::thread::sleep(Duration::from_millis(2));
        }
        Ok(())
    });
    test.states(100)
}

fn has_all_writes(flags: &str) -> impl Fn(&Path, &[u32]) -> Fallible {
    move |dir, acked| {
        let mut client = Client::start(dir, flags)?;
        for &key in acked {
            assert!(client.call(&format!("GET {key}"))? == value(key, VALUE_BYTES), "key {key} is lost");
        }
        Ok(())
    }
}

#[test]
fn the_disk_engine_keeps_every_write() {
    writes(ON_DISK, "SAVE").interrupt_recoveries(5).check(has_all_writes(ON_DISK));
    let encrypted = &format!("{ON_DISK} --key-file keys");
    writes(encrypted, "COMPACT").check(has_all_writes(encrypted));
}

#[test]
fn the_disk_engine_needs_its_syncs() {
    for part in ["MANIFEST", ".sst", "/wal"] {
        let test = writes(ON_DISK, "COMPACT").ignore_syncs(|path| path.to_string_lossy().contains(part));
        assert_finds(test.try_check(has_all_writes(ON_DISK)), part);
    }
}

/// Redis' format has no checksums, so it cannot tell garbage or a hole in the last write from corruption.
#[test]
fn the_append_only_file_keeps_every_write_on_ext4() {
    let test = || writes(IN_MEMORY, "BGREWRITEAOF").file_system(FileSystem::Ext4);
    test().interrupt_recoveries(5).check(has_all_writes(IN_MEMORY));

    let unsynced = test().ignore_syncs(|path| path.to_string_lossy().contains("incr"));
    assert_finds(unsynced.try_check(has_all_writes(IN_MEMORY)), "is lost");
}
