//! Data of every type, written by the server: on disk, in the files of Redis, in a cluster; and copies that the tool `aidb` makes.
//!
//! The expected data comes from a Redis server, which gets the same commands and has to give the same replies.

use crate::expect;
use crate::types::{ASKED, Command, beside, every, step, words};
use aidb_released::server::{Client, PATIENCE, Server, contents, free_ports, keys};
use aidb_released::{Entries, Failure};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::mpsc;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Small memtables, so that little data lies in tables of several levels.
pub const SMALL: [&str; 2] = ["--memtable-bytes", "64kb"];
/// The size of a store that only has to have every type.
pub const FEW: u64 = 300;

/// The directory of the fixtures, and that of the programs.
pub struct Maker<'m> {
    pub dir: &'m Path,
    pub bin: &'m Path,
}

/// A server and the Redis server that is asked the same.
pub struct Pair {
    pub aikv: Server,
    pub client: Client,
    pub redis: Redis,
}

pub struct Redis {
    pub server: Server,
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
        Ok(Redis { client: server.client()?, server })
    }
}

impl Pair {
    pub fn send(&mut self, commands: impl IntoIterator<Item = Command>) -> Result<(), Failure> {
        for command in commands {
            let (told, reply) = (self.redis.client.ask(&command)?, self.client.ask(&command)?);
            if told != reply {
                let command = command.join(&b' ');
                return Err(format!("{}: {reply}, and Redis replies {told}", command.escape_ascii()).into());
            }
        }
        Ok(())
    }

    /// Returns what both hold, once what expires at once has.
    pub fn contents(&mut self) -> Result<Entries, Failure> {
        sleep(Duration::from_millis(20));
        let (told, found) = (contents(&mut self.redis.client)?, contents(&mut self.client)?);
        agree(&told, &found)?;
        Ok(told)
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

    fn start(&self, data: &Path, flags: &[&str]) -> Result<Server, Failure> {
        Server::start(self.aikv().args(flags).arg("--dir").arg(data), free_ports(1)?[0])
    }

    /// Starts a server beside `redis`, which has what is in `data`.
    pub fn pair(&self, data: &Path, flags: &[&str], redis: Redis) -> Result<Pair, Failure> {
        let aikv = self.start(data, flags)?;
        Ok(Pair { client: aikv.client()?, aikv, redis })
    }

    pub fn tool(&self, arguments: &[&str], from: &Path, to: &Path) -> Result<(), Failure> {
        let status = process::Command::new(self.bin.join("aidb")).args(arguments).arg(from).arg(to).status()?;
        if status.success() { Ok(()) } else { Err(format!("aidb {arguments:?} ends with {status}").into()) }
    }

    /// Data on disk: large collections with questions, and a server that was killed.
    pub fn types(&self) -> Result<(), Failure> {
        let case = self.case("server", "types")?;
        let mut pair = self.pair(&case.join("data"), &SMALL, Redis::start()?)?;
        pair.send(every(3000).into_iter().chain(beside()))?;
        expect(&case, "expected.txt", &pair.contents()?)?;
        pair.aikv.stop()?;
        ask(&case, ASKED, &mut pair.redis.client)?;
        self.killed("types-killed", &SMALL)
    }

    /// Kills a server while a client sends one command after the other, and waits for each reply.
    fn killed(&self, name: &str, flags: &[&str]) -> Result<(), Failure> {
        let case = self.case("server", name)?;
        let mut server = self.start(&case.join("data"), flags)?;
        let (mut client, (tell, told)) = (server.client()?, mpsc::channel());
        let sender = std::thread::spawn(move || {
            (0..).take_while(|n| client.ask(&step(*n)).is_ok() && tell.send(()).is_ok()).count()
        });
        told.iter().take(4000).count();
        server.kill()?;
        let answered = sender.join().map_err(|_| "the sender has panicked")? as u64;
        let mut redis = Redis::start()?;
        for n in 0..=answered {
            if n == answered {
                expect(&case, "expected.txt", &contents(&mut redis.client)?)?;
            }
            redis.client.ask(&step(n))?;
        }
        expect(&case, "expected-or.txt", &contents(&mut redis.client)?)?;
        Ok(std::fs::write(case.join("flags"), flags.join("\n"))?)
    }

    /// Data in memory, in the files of Redis: a snapshot, and logs that begin with one or with commands.
    pub fn memory(&self) -> Result<(), Failure> {
        const SAVED: [&str; 4] = ["--engine", "memory", "--save", "3600 1"];
        const LOGGED: [&str; 6] = ["--engine", "memory", "--appendonly", "yes", "--aof-use-rdb-preamble", "yes"];
        const COMMANDS: [&str; 6] = ["--engine", "memory", "--appendonly", "yes", "--aof-use-rdb-preamble", "no"];
        for (name, flags) in [("saved", &SAVED[..]), ("logged", &LOGGED[..]), ("logged-commands", &COMMANDS[..])] {
            let case = self.case("server", name)?;
            let mut pair = self.pair(&case.join("data"), flags, Redis::start()?)?;
            pair.send(every(FEW).into_iter().chain(beside()))?;
            if name != "saved" {
                pair.client.ask(&["BGREWRITEAOF"])?;
                until(|| {
                    let about = pair.client.ask(&["INFO", "persistence"])?.to_string();
                    Ok(about.contains("aof_rewrite_in_progress:0") && about.contains("aof_rewrite_scheduled:0"))
                })?;
            }
            pair.send((0..600).map(step))?;
            expect(&case, "expected.txt", &pair.contents()?)?;
            std::fs::write(case.join("flags"), flags.join("\n"))?;
            if name == "saved" {
                pair.aikv.stop()?;
                // Unsaved data is lost when the server is killed.
                ask(&case, "SET one more\nXADD stream 9000-0 n 9000\nSAVE", &mut pair.redis.client)?;
            } else {
                pair.aikv.kill()?;
            }
        }
        self.killed("logged-killed", &LOGGED)
    }

    /// Copies by the tool: a checkpoint, and two backups.
    pub fn copies(&self) -> Result<(), Failure> {
        let (checkpoint, backups) = (self.case("server", "checkpoint")?, self.case("server-backup", "two")?);
        let data = self.dir.join("copied");
        let mut redis = Redis::start()?;
        for (number, commands) in
            [(1, every(FEW).into_iter().chain(beside()).collect()), (2, (0..600).map(step).collect::<Vec<_>>())]
        {
            let mut pair = self.pair(&data, &SMALL, redis)?;
            pair.send(commands)?;
            let expected = pair.contents()?;
            pair.aikv.stop()?;
            redis = pair.redis;
            self.tool(&["backup", "create"], &data, &backups.join("data"))?;
            expect(&backups, &format!("expected-{number}.txt"), &expected)?;
            if number == 2 {
                self.tool(&["checkpoint"], &data, &checkpoint.join("data"))?;
                expect(&checkpoint, "expected.txt", &expected)?;
            }
        }
        Ok(std::fs::remove_dir_all(data)?)
    }

    /// Three nodes, one of which was killed and came back, and then all of them were killed.
    pub fn clusters(&self) -> Result<(), Failure> {
        let case = self.case("cluster", "three")?;
        let ports = free_ports(3)?;
        let list = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect::<Vec<_>>().join(",");
        let start = |at: usize| {
            let mut command = process::Command::new(self.bin.join("aikv"));
            command.args(SMALL).args(["--cluster-log-bytes", "1mb", "--cluster-nodes", &list]);
            Server::start(command.arg("--dir").arg(case.join("data").join((at + 1).to_string())), ports[at])
        };
        let mut nodes = (0..ports.len()).map(start).collect::<Result<Vec<_>, _>>()?;
        let mut redis = Redis::start()?;
        let mut send = |nodes: &[Server], commands: Vec<Command>| -> Result<(), Failure> {
            let mut clients = nodes.iter().map(Server::client).collect::<Result<Vec<_>, _>>()?;
            commands.iter().try_for_each(|command| {
                let (told, reply) = (redis.client.ask(command)?, ask_any(&mut clients, command)?);
                if told == reply { Ok(()) } else { Err(format!("{reply}, and Redis replies {told}").into()) }
            })
        };
        send(&nodes, every(FEW))?;
        nodes.remove(1).kill()?;
        send(&nodes, (0..1200).map(step).collect())?;
        // More than the log keeps for those who are away: the node gets a copy of all data.
        let filler = "x".repeat(100_000);
        for n in 0..60 {
            send(&nodes, vec![words(&format!("SET filler:{n} {filler}")), words(&format!("DEL filler:{n}"))])?;
        }
        nodes.insert(1, start(1)?);
        send(&nodes, (1200..2400).map(step).collect())?;

        let told = keys(&mut redis.client, "0")?;
        until(|| {
            let all = nodes.iter().map(|node| keys(&mut node.client()?, "0")).collect::<Result<Vec<_>, _>>();
            Ok(all.is_ok_and(|all| agree(&told, &all.into_iter().flatten().collect()).is_ok()))
        })?;
        nodes.iter_mut().try_for_each(Server::kill)?;
        expect(&case, "expected.txt", &told)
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

/// Notes what Redis replies to `lines`, and what it holds then.
pub fn ask(case: &Path, lines: &str, redis: &mut Client) -> Result<(), Failure> {
    let mut asked = String::new();
    for line in lines.lines() {
        writeln!(asked, "{line}\t{}", redis.ask(&words(line)).map_err(|why| format!("{line}: {why}"))?)?;
    }
    std::fs::write(case.join("asked.txt"), asked)?;
    expect(case, "expected-then.txt", &contents(redis)?)
}
