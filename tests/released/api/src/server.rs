//! The server as a process of its own, and what it holds, as a client is told.

use crate::{Entries, Entry, Failure};
use std::fmt;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Only what fails waits so long.
pub const PATIENCE: Duration = Duration::from_secs(60);
/// From the port of a node of a cluster to the one for the other nodes.
const LINK: u16 = 10_000;
/// The replies of `TYPE` for a document, and for a Bloom filter.
const JSON: &str = "ReJSON-RL";
const BLOOM: &str = "MBbloom--";
/// A filter is asked for so many items.
const ITEMS: u64 = 400;
/// The fields of `XINFO` that change with time, that differ between servers, or that only Redis 8 has.
#[rustfmt::skip]
const PASSING: [&[u8]; 11] = [
    b"radix-tree-keys", b"radix-tree-nodes", b"seen-time", b"active-time",
    b"idmp-duration", b"idmp-maxsize", b"pids-tracked", b"iids-tracked", b"iids-added", b"iids-duplicates", b"nacked-count",
];

/// Returns `count` ports in a row that nobody has, from `$PORT` or 21110 on, each with that for a cluster.
pub fn free_ports(count: u16) -> Result<Vec<u16>, Failure> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let first: u16 = std::env::var("PORT").map_or(Ok(21_110), |port| port.parse())?;
    let is_free = |port: &u16| [*port, port + LINK].iter().all(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    for _ in 0..100 {
        // The same ports come again: fixtures are opened one after the other.
        let from = first + NEXT.fetch_add(count, Ordering::Relaxed) % 80;
        let ports: Vec<u16> = (from..from + count).collect();
        if ports.iter().all(is_free) {
            return Ok(ports);
        }
    }
    Err(format!("no free ports from {first} on: set PORT").into())
}

/// A reply, as text one line.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reply {
    Nothing,
    Number(i64),
    Text(Vec<u8>),
    List(Vec<Reply>),
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reply::Nothing => f.write_str("nothing"),
            Reply::Number(number) => write!(f, "{number}"),
            Reply::Text(text) => write!(f, "\"{}\"", text.escape_ascii()),
            Reply::List(items) => {
                f.write_str("[")?;
                for (at, item) in items.iter().enumerate() {
                    write!(f, "{}{item}", if at == 0 { "" } else { ", " })?;
                }
                f.write_str("]")
            }
        }
    }
}

impl Reply {
    fn items(self) -> Vec<Reply> {
        if let Reply::List(items) = self { items } else { Vec::new() }
    }

    pub fn text(self) -> Vec<u8> {
        if let Reply::Text(text) = self { text } else { Vec::new() }
    }

    pub(crate) fn sorted(self) -> Reply {
        let mut items = self.items();
        items.sort();
        Reply::List(items)
    }

    /// Leaves out what is [`PASSING`], names with their values.
    fn lasting(self) -> Reply {
        let Reply::List(items) = self else { return self };
        let (mut items, mut kept) = (items.into_iter(), Vec::new());
        while let Some(item) = items.next() {
            if matches!(&item, Reply::Text(name) if PASSING.contains(&&name[..])) {
                items.next();
            } else {
                kept.push(item.lasting());
            }
        }
        Reply::List(kept)
    }
}

fn request<W: AsRef<[u8]>>(words: &[W]) -> Vec<u8> {
    let mut request = format!("*{}\r\n", words.len()).into_bytes();
    for word in words.iter().map(AsRef::as_ref) {
        request.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
    }
    request
}

/// A client of a server.
pub struct Client(BufReader<TcpStream>);

impl Client {
    pub fn connect(port: u16) -> Result<Client, Failure> {
        let stream = TcpStream::connect(("127.0.0.1", port))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        Ok(Client(BufReader::new(stream)))
    }

    /// Sends a command and returns the reply; an error is one here too.
    pub fn ask<W: AsRef<[u8]>>(&mut self, words: &[W]) -> Result<Reply, Failure> {
        self.0.get_mut().write_all(&request(words))?;
        self.reply()
    }

    /// Sends `command` for each of the `keys` in one pipeline, and returns the replies.
    fn ask_each(&mut self, command: &str, keys: &[&[u8]]) -> Result<Vec<Reply>, Failure> {
        let requests: Vec<Vec<u8>> = keys.iter().map(|key| request(&[command.as_bytes(), key])).collect();
        self.0.get_mut().write_all(&requests.concat())?;
        keys.iter().map(|_| self.reply()).collect()
    }

    /// Returns a field of the reply to `command`, such as `INFO stats`.
    pub fn field(&mut self, command: &str, name: &str) -> Result<String, Failure> {
        let text = String::from_utf8(self.ask(&command.split(' ').collect::<Vec<_>>())?.text())?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        Ok(value.ok_or(format!("{command} has no {name}"))?.to_owned())
    }

    /// Sends a command of plain words, and returns the reply as text. An error is `-` and its first word.
    pub fn reply_to(&mut self, command: &str) -> String {
        match self.ask(&command.split(' ').collect::<Vec<_>>()) {
            Ok(reply) => reply.to_string(),
            Err(why) => format!("-{}", why.to_string().split(' ').next().unwrap_or_default()),
        }
    }

    /// Sends a command about `key`, behind which stands the `rest`.
    fn ask_of(&mut self, command: &str, key: &[u8], rest: &str) -> Result<Reply, Failure> {
        let before = command.split(' ').map(str::as_bytes);
        self.ask(&before.chain([key]).chain(rest.split_whitespace().map(str::as_bytes)).collect::<Vec<_>>())
    }

    fn reply(&mut self) -> Result<Reply, Failure> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        let (kind, rest) = line.trim_end().split_at_checked(1).ok_or("the server has closed the connection")?;
        Ok(match (kind, rest) {
            ("$" | "*", "-1") => Reply::Nothing,
            ("$", len) => {
                let mut text = vec![0; len.parse::<usize>()? + 2];
                self.0.read_exact(&mut text)?;
                text.truncate(text.len() - 2);
                Reply::Text(text)
            }
            ("*", len) => Reply::List((0..len.parse::<usize>()?).map(|_| self.reply()).collect::<Result<_, _>>()?),
            (":", number) => Reply::Number(number.parse()?),
            ("+", text) => Reply::Text(text.into()),
            _ => return Err(rest.into()),
        })
    }
}

/// A running server, which is killed when this is dropped.
pub struct Server {
    process: Child,
    pub port: u16,
    /// The password with which its clients log in.
    pub password: Option<String>,
}

impl Server {
    /// Starts `command`, which is a server with all of its arguments but the port, and waits until it answers.
    pub fn start(command: &mut Command, port: u16) -> Result<Server, Failure> {
        Server::spawn(command, port, None)?.ready()
    }

    /// As [`start`](Server::start), without waiting.
    pub fn spawn(command: &mut Command, port: u16, password: Option<String>) -> Result<Server, Failure> {
        let process = command.args(["--port", &port.to_string()]).stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
        Ok(Server { process, port, password })
    }

    /// Waits until it answers.
    pub fn ready(mut self) -> Result<Server, Failure> {
        let begun = Instant::now();
        while let Err(why) = self.client().and_then(|mut client| client.ask(&["PING"])) {
            if self.has_ended()? {
                return Err("the server does not start".into());
            }
            if begun.elapsed() > PATIENCE {
                return Err(format!("the server does not answer: {why}").into());
            }
            sleep(Duration::from_millis(5));
        }
        Ok(self)
    }

    pub fn has_ended(&mut self) -> Result<bool, Failure> {
        Ok(self.process.try_wait()?.is_some())
    }

    pub fn client(&self) -> Result<Client, Failure> {
        let mut client = Client::connect(self.port)?;
        if let Some(password) = &self.password {
            client.ask(&["AUTH", password])?;
        }
        Ok(client)
    }

    /// Ends it as a user does.
    pub fn stop(mut self) -> Result<(), Failure> {
        // It closes the connection and says nothing.
        let _ = self.client()?.ask(&["SHUTDOWN"]);
        let status = self.process.wait()?;
        if status.success() { Ok(()) } else { Err(format!("the server ends with {status}").into()) }
    }

    /// Ends it with SIGKILL.
    pub fn kill(&mut self) -> Result<(), Failure> {
        self.process.kill()?;
        self.process.wait()?;
        Ok(())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.kill();
    }
}

/// Returns the password of the fixture in `case`.
pub fn password(case: &Path) -> Option<String> {
    std::fs::read_to_string(case.join("password")).ok()
}

/// Sends the commands of `holds.txt` over one connection, and compares the replies.
pub fn holds(case: &Path, server: &Server) -> Result<(), Failure> {
    replies_as(&case.join("holds.txt"), server)
}

/// The same for any such file, if it is there.
pub fn replies_as(file: &Path, server: &Server) -> Result<(), Failure> {
    let Ok(lines) = std::fs::read_to_string(file) else { return Ok(()) };
    let mut client = server.client()?;
    lines.lines().try_for_each(|line| {
        let (command, wanted) = line.split_once('\t').ok_or("a line without a reply")?;
        let reply = client.reply_to(command);
        if reply == wanted { Ok(()) } else { Err(format!("{command} replies {reply}, and not {wanted}").into()) }
    })
}

/// Repeats `attempt` until it succeeds. Returns its last error if that takes too long.
pub fn soon<T>(mut attempt: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    let begun = Instant::now();
    loop {
        let outcome = attempt();
        if outcome.is_ok() || begun.elapsed() > PATIENCE {
            return outcome;
        }
        sleep(Duration::from_millis(100));
    }
}

/// Returns every key of all 16 databases, and every library of functions. Leaves the client in database 0.
pub fn contents(client: &mut Client) -> Result<Entries, Failure> {
    let mut found = Entries::new();
    for db in (0..16).map(|db: u8| db.to_string()) {
        client.ask(&["SELECT", &db])?;
        found.extend(keys(client, &db)?);
    }
    client.ask(&["SELECT", "0"])?;
    found.extend(libraries(client)?);
    Ok(found)
}

/// Returns every library of functions.
pub fn libraries(client: &mut Client) -> Result<Entries, Failure> {
    let mut found = Entries::new();
    for library in client.ask(&["FUNCTION", "LIST", "WITHCODE"])?.items() {
        // Its functions stand in any order.
        let sorted = |part: Reply| if let Reply::List(_) = part { part.sorted() } else { part };
        let library: Vec<Reply> = library.items().into_iter().map(sorted).collect();
        let name = library.get(1).cloned().ok_or("a library without a name")?.text();
        found.insert(("functions".to_owned(), name), Entry::of(Reply::List(library).to_string().as_bytes(), 0));
    }
    Ok(found)
}

/// Returns every key of the database that the client has selected, which is called `db`.
pub fn keys(client: &mut Client, db: &str) -> Result<Entries, Failure> {
    let names: Vec<Vec<u8>> = client.ask(&["KEYS", "*"])?.items().into_iter().map(Reply::text).collect();
    let mut found = Entries::new();
    for names in names.chunks(200) {
        let names: Vec<&[u8]> = names.iter().map(Vec::as_slice).collect();
        let kinds: Vec<Vec<u8>> = client.ask_each("TYPE", &names)?.into_iter().map(Reply::text).collect();
        let times = client.ask_each("PEXPIRETIME", &names)?;
        let strings = names.iter().zip(&kinds).filter(|(_, kind)| *kind == b"string").map(|(name, _)| *name);
        let mut strings = client.ask_each("GET", &strings.collect::<Vec<_>>())?.into_iter();
        for ((name, kind), time) in names.into_iter().zip(kinds).zip(times) {
            let value = match &*String::from_utf8(kind)? {
                "string" => strings.next().ok_or("a string without a reply")?.text(),
                kind => collection(client, name, kind)?,
            };
            let expires_ms = if let Reply::Number(ms) = time { ms.try_into().unwrap_or(0) } else { 0 };
            found.insert((db.to_owned(), name.to_vec()), Entry::of(&value, expires_ms));
        }
    }
    Ok(found)
}

/// Returns the type of a key that is no string and all it has, as text.
fn collection(client: &mut Client, key: &[u8], kind: &str) -> Result<Vec<u8>, Failure> {
    let value = match kind {
        "list" => client.ask_of("LRANGE", key, "0 -1")?,
        "set" => client.ask_of("SMEMBERS", key, "")?.sorted(),
        "zset" => client.ask_of("ZRANGE", key, "0 -1 WITHSCORES")?,
        "hash" => hash(client, key)?,
        "stream" => client.ask_of("XINFO STREAM", key, "FULL COUNT 0")?.lasting(),
        JSON => client.ask_of("JSON.GET", key, "")?,
        BLOOM => {
            let items: String = (0..ITEMS).map(|n| format!("item:{n} ")).collect();
            Reply::List(vec![client.ask_of("BF.CARD", key, "")?, client.ask_of("BF.MEXISTS", key, &items)?])
        }
        _ => return Err(format!("\"{}\" is of type {kind}", key.escape_ascii()).into()),
    };
    Ok(format!("{kind} {value}").into_bytes())
}

/// Returns the entry of a JSON document with this text.
pub fn document(text: &str, expires_ms: u64) -> Entry {
    Entry::of(format!("{JSON} {}", Reply::Text(text.into())).as_bytes(), expires_ms)
}

/// Returns the entry of a Bloom filter that has `count` items from `item:0` on, and no other of the first [`ITEMS`].
pub fn filter(count: u64, expires_ms: u64) -> Entry {
    let has = Reply::List((0..ITEMS).map(|n| Reply::Number((n < count).into())).collect());
    Entry::of(format!("{BLOOM} {}", Reply::List(vec![Reply::Number(count as i64), has])).as_bytes(), expires_ms)
}

/// Returns every field with its value and when it expires.
fn hash(client: &mut Client, key: &[u8]) -> Result<Reply, Failure> {
    let all = client.ask_of("HGETALL", key, "")?.items();
    let (names, values): (Vec<_>, Vec<_>) = all.chunks(2).map(|field| (field[0].clone(), field[1].clone())).unzip();
    let count = names.len().to_string();
    let mut ask = vec![b"HPEXPIRETIME".to_vec(), key.to_vec(), b"FIELDS".to_vec(), count.into_bytes()];
    ask.extend(names.iter().cloned().map(Reply::text));
    let times = client.ask(&ask)?.items();
    let fields = names.into_iter().zip(values).zip(times);
    Ok(Reply::List(fields.map(|((name, value), time)| Reply::List(vec![name, value, time])).collect()).sorted())
}
