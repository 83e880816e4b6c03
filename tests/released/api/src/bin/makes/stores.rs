//! Starts the server under test and the Redis server that it is compared with.
//!
//! The expected data comes from a Redis server, which gets the same commands and has to give the same replies.

use crate::types::Command;
use aidb_released::server::{Client, PATIENCE, Server, free_ports};
use aidb_released::{Entries, Failure};
use std::path::{Path, PathBuf};
use std::process;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Small memtables, so that little data lies in tables of several levels.
pub const SMALL: [&str; 2] = ["--memtable-bytes", "64kb"];

/// The directory of the fixtures, and that of the programs.
pub struct Maker<'m> {
    pub dir: &'m Path,
    pub bin: &'m Path,
}

pub struct Redis {
    _server: Server,
    pub client: Client,
}

impl Redis {
    pub fn start() -> Result<Redis, Failure> {
        let (dir, file) = (std::env::temp_dir(), "aidb-released.rdb");
        // Of one that was told to save.
        let _ = std::fs::remove_file(dir.join(file));
        let mut command = process::Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--save", "", "--dbfilename", file, "--dir"]).arg(dir);
        let server = Server::start(&mut command, free_ports(1)?[0])?;
        Ok(Redis { client: server.client()?, _server: server })
    }
}

pub fn agree(told: &Entries, found: &Entries) -> Result<(), Failure> {
    let other = told.keys().chain(found.keys()).find(|key| told.get(key) != found.get(key));
    other.map_or(Ok(()), |(db, key)| Err(format!("another value than in Redis: {db} {}", key.escape_ascii()).into()))
}

impl Maker<'_> {
    pub fn case(&self, kind: &str, name: &str) -> Result<PathBuf, Failure> {
        let case = self.dir.join(kind).join(name);
        std::fs::create_dir_all(&case)?;
        Ok(case)
    }

    pub fn aikv(&self) -> process::Command {
        process::Command::new(self.bin.join("aikv"))
    }
}

/// Asks the node that takes the command.
pub fn ask_any(clients: &mut [Client], command: &Command) -> Result<aidb_released::server::Reply, Failure> {
    let mut reply = None;
    until(|| {
        for client in clients.iter_mut() {
            match client.ask(command) {
                Ok(found) => reply = Some(found),
                Err(why) if ["MOVED", "CLUSTERDOWN"].iter().any(|other| why.to_string().starts_with(other)) => continue,
                Err(why) => return Err(why),
            }
            break;
        }
        Ok(reply.is_some())
    })?;
    reply.ok_or("no node takes it".into())
}

pub fn until(mut is_so: impl FnMut() -> Result<bool, Failure>) -> Result<(), Failure> {
    let begun = Instant::now();
    while !is_so()? {
        if begun.elapsed() > PATIENCE {
            return Err("it takes too long".into());
        }
        sleep(Duration::from_millis(5));
    }
    Ok(())
}
