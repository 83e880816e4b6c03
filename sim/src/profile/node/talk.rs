//! A [`Talk`]: drawn requests on a few connections to one node. The model judges every reply, so a talk only sends and waits.
//!
//! Connection 0 has all rights, and speaks RESP2. The others may log in as the talk's own user, subscribe, and cache keys.

use super::case::{Round, Talk};
use super::client::{Client, Command, Connection, command, deadline};
use super::draw::Draw;
use super::supervisor::PORT;
use crate::check::server::SCRIPT;
use aidb::command::registry::{BLOCKING, READONLY, WRITE};
use aidb::env::Env;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

/// The kinds of rounds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Topic {
    Pipeline,
    /// A long pipeline. Its commands cost little beside the start of a server.
    Flood,
    Transaction,
    Script,
    Watch,
    Block,
    /// A request that meets a key which has just expired.
    Expired,
    Wait,
    Cache,
    Messages,
    User,
    Upkeep,
    Ballast,
}

const CONNECTIONS: u64 = 4;
/// For each type: the requests that prepare a key and fill it, then those that block on it. `@` begins its name.
const CROWDS: [&str; 3] = [
    "del @l;rpush @l a b;blpop @l 0.05;blmove @l @l LEFT RIGHT 0.05;blmove @l @x LEFT LEFT 0.05;bzpopmin @l 0.05",
    "del @z;zadd @z 1 a 2 b;bzpopmin @z 0.05;bzmpop 0.05 1 @z MAX COUNT 2;blpop @z 0.05",
    "xgroup create @x g $ MKSTREAM;xadd @x 9-* f 1;xread BLOCK 50 STREAMS @x $;xreadgroup GROUP g c BLOCK 50 STREAMS @x >",
];
const CHANNELS: &str = "news news night day";
const PATTERNS: &str = "n* n?ws __keyevent*";

/// Draws a talk of step `id`, with each topic as often as it is in the list.
pub(super) fn draw(draw: &mut Draw, topics: &[Topic], id: u32) -> Talk {
    let mut talk = Talker { draw, topics, id, rounds: Vec::new() };
    if topics.contains(&Topic::User) {
        talk.change_user();
    }

    for connection in 1..CONNECTIONS as u8 {
        let mut requests = Vec::new();
        let is_pushed = topics.contains(&Topic::Cache) || topics.contains(&Topic::Messages);
        requests.extend((is_pushed || talk.draw.random.one_in(8)).then(|| "hello 3".to_owned()));
        requests.extend(topics.contains(&Topic::Cache).then(|| talk.tracking()));
        requests.extend((topics.contains(&Topic::User) && connection > 1).then(|| format!("auth user{id} one")));
        requests.extend(topics.contains(&Topic::Messages).then(|| talk.subscription("")));
        talk.rounds.extend((!requests.is_empty()).then_some(Round { connection, requests, waits: false, pause_ms: 0 }));
    }

    let fillings = [talk.draw.filling(), talk.draw.filling()].concat();
    // Clients block only on empty keys.
    if talk.draw.random.one_in(if topics.contains(&Topic::Block) { 6 } else { 2 }) {
        talk.push(0, fillings);
    }

    for _ in 0..talk.draw.random.pick(&[3, 8, 20]) {
        talk.round();
    }
    let key = (!talk.draw.random.one_in(6)).then(|| format!("{}nothing", talk.draw.tag));
    Talk { key, rounds: talk.rounds }
}

/// Returns writes to database `db` that show if they are lost, repeated or torn, with the promises about them.
pub(super) fn burst(db: u64) -> Talk {
    let select = format!("select {db}");
    let rounds =
        [&select, "incr {b}one", "multi;incr {b}two;rpush {b}list 1;exec", "wait 1 1", "incr {b}one;get {b}two"];
    let round = |line: &&str, connection| Round {
        connection,
        requests: line.split(';').map(str::to_owned).collect(),
        waits: false,
        pause_ms: 0,
    };
    let rounds = rounds.iter().chain(&rounds[1..]).flat_map(|line| [round(line, 0), round(line, 1)]).collect();
    Talk { key: Some("{b}nothing".to_owned()), rounds }
}

struct Talker<'t> {
    draw: &'t mut Draw,
    topics: &'t [Topic],
    id: u32,
    rounds: Vec<Round>,
}

impl Talker<'_> {
    fn push(&mut self, connection: u8, requests: Vec<String>) {
        let pause_ms = if self.draw.random.one_in(8) { self.draw.random.pick(&[1, 5, 50]) } else { 0 };
        self.rounds.push(Round { connection, requests, waits: self.draw.random.one_in(3), pause_ms });
    }

    /// Returns true at times, if the talk has a topic.
    fn adds(&mut self, topic: Topic, one_in: u64) -> bool {
        self.topics.contains(&topic) && self.draw.random.one_in(one_in)
    }

    fn round(&mut self) {
        let connection = self.draw.random.below(CONNECTIONS) as u8;
        let topic = self.draw.random.pick(self.topics);
        let requests = match topic {
            Topic::Transaction | Topic::Watch => return self.transaction(connection, topic == Topic::Watch),
            Topic::User if connection == 0 => return self.change_user(),
            Topic::User if self.draw.random.one_in(4) => {
                vec![format!("auth user{} {}", self.id, self.draw.random.word("one one two"))]
            }
            Topic::User | Topic::Cache | Topic::Messages if connection > 0 && self.draw.random.one_in(12) => {
                vec!["reset".to_owned(), "hello 3".to_owned(), self.draw.request(0)]
            }
            Topic::Flood => (0..30).map(|_| self.draw.request(0)).collect(),
            Topic::Script => vec![self.script()],
            Topic::Expired => return self.meet_expired(connection),
            Topic::Block if self.draw.random.one_in(3) => return self.crowd(),
            Topic::Block => vec![self.draw.request(BLOCKING)],
            Topic::Wait => {
                if self.draw.random.one_in(2) {
                    self.transaction(connection, false);
                } else {
                    let write = self.draw.request(WRITE);
                    self.push(connection, vec![write]);
                }

                let wait = [
                    "wait 1 50",
                    "wait 2 50",
                    "wait 1 1100",
                    "wait 0 1",
                    "waitaof 1 0 50",
                    "waitaof 1 0 50",
                    "waitaof 0 1 1100",
                ];
                vec![self.draw.random.pick(&wait).to_owned()]
            }
            Topic::Cache if connection > 0 => match self.draw.random.below(6) {
                0 => vec!["client tracking off".to_owned(), self.tracking()],
                1 | 2 => {
                    vec![format!("client caching {}", self.draw.random.word("yes no")), self.draw.request(READONLY)]
                }
                _ => vec![self.draw.request(READONLY)],
            },
            Topic::Messages if connection > 0 => {
                let negation = self.draw.random.pick(&["", "un"]);
                vec![self.subscription(negation)]
            }
            Topic::Upkeep if self.draw.random.one_in(3) => vec![format!("config set {}", self.draw.setting(true))],
            Topic::Upkeep if self.draw.random.one_in(2) => {
                let upkeep = [
                    "bgrewriteaof",
                    "bgrewriteaof",
                    "save",
                    "bgsave",
                    "client kill type replica",
                    "client pause 20 write",
                    "client pause 200 write",
                    "client pause 40 all",
                    "client unpause",
                ];
                vec![self.draw.random.pick(&upkeep).to_owned()]
            }
            Topic::Ballast => vec![format!(
                "set {}big{} b*30000{}",
                self.draw.tag,
                self.draw.random.below(40),
                self.draw.random.pick(&["", " EX 9000"])
            )],
            _ => self.requests(true),
        };
        self.push(connection, requests);
    }

    fn meet_expired(&mut self, connection: u8) {
        let requests = vec![self.draw.request(WRITE), self.draw.request(0)];
        let keys = requests.iter().filter_map(|request| self.draw.key_in(request));
        let expiries = keys.flat_map(|key| [format!("set {key} 1 NX"), format!("pexpire {key} 1")]).collect();
        self.push(connection, expiries);
        self.rounds.push(Round { connection, requests, waits: false, pause_ms: 2 });
    }

    /// Lets all other connections block on one key, which the first one then fills.
    fn crowd(&mut self) {
        let lines = self.draw.random.pick(&CROWDS).replace('@', &format!("{}crowd{}", self.draw.tag, self.id % 3));
        let lines = Vec::from_iter(lines.split(';'));
        for (connection, waits, pause_ms) in [(0, true, 0), (1, false, 0), (2, false, 0), (3, false, 0), (0, false, 10)]
        {
            let line = if connection > 0 { self.draw.random.pick(&lines[2..]) } else { lines[usize::from(!waits)] };
            self.rounds.push(Round { connection, requests: vec![line.to_owned()], waits, pause_ms });
        }
    }

    fn requests(&mut self, may_nest: bool) -> Vec<String> {
        let count = self.draw.random.pick(&[1, 1, 2, 3, 6]);
        let request = |_| {
            self.draw.serial += 1;
            match () {
                () if let Some(select) = self.selection(8) => select,
                () if may_nest && self.adds(Topic::Script, 5) => self.script(),
                () if self.adds(Topic::Messages, 12) => {
                    format!("spublish {}news text{}", self.draw.tag, self.draw.serial)
                }
                () if self.adds(Topic::Messages, 3) => {
                    format!("publish {} text{}", self.draw.random.word(CHANNELS), self.draw.serial)
                }
                () => self.draw.request(0),
            }
        };
        (0..count).map(request).collect()
    }

    fn selection(&mut self, one_in: u64) -> Option<String> {
        let Draw { databases, random, .. } = self.draw;
        (*databases > 1 && random.one_in(one_in)).then(|| format!("select {}", random.below(*databases)))
    }

    fn script(&mut self) -> String {
        let mut calls = self.requests(false);
        for (call, one_in) in [("fail", 6), ("spin", 12), ("keys *", 12)] {
            if self.draw.random.one_in(one_in) {
                calls.insert(self.draw.random.below(calls.len() as u64 + 1) as usize, call.to_owned());
            }
        }
        format!(
            "{} {};{}",
            if self.draw.random.one_in(10) { "LUA_RO" } else { "LUA" },
            self.draw.key("generic"),
            calls.join(";")
        )
    }

    /// Adds a transaction. Another connection may write, or change the user, before its end.
    fn transaction(&mut self, connection: u8, watches: bool) {
        if watches {
            let key = self.draw.key("generic");
            let expiry =
                self.draw.random.one_in(4).then(|| format!("pexpire {key} {}", self.draw.random.word("1 4 20")));
            let other = self.draw.random.one_in(3).then(|| format!("watch {}", self.draw.key("generic")));
            let elsewhere = self.selection(4).into_iter().flat_map(|select| [select, format!("watch {key}")]);
            self.push(
                connection,
                expiry.into_iter().chain([format!("watch {key}")]).chain(other).chain(elsewhere).collect(),
            );

            // A rival watches the same key, and gives up before it writes.
            if self.draw.random.one_in(4) {
                let rival = vec![format!("watch {key}"), "unwatch".to_owned(), format!("pexpire {key} 900000")];
                self.push((connection + 1) % CONNECTIONS as u8, rival);
            }
        }

        let mut requests = [vec!["multi".to_owned()], self.requests(true)].concat();
        // A script may make the transaction start again, after it has changed the session.
        if let Some(select) = self.selection(4) {
            requests.extend([select, self.script()]);
        }

        if connection > 0 && self.draw.random.one_in(2) {
            self.push(connection, std::mem::take(&mut requests));
            let write = self.draw.request(WRITE);
            if self.adds(Topic::User, 2) { self.change_user() } else { self.push(0, vec![write]) }
        }
        requests.push(if self.draw.random.one_in(12) { "discard" } else { "exec" }.to_owned());
        self.push(connection, requests);
    }

    fn tracking(&mut self) -> String {
        let prefix = format!(" BCAST PREFIX {} PREFIX big", self.draw.key("generic"));
        format!(
            "client tracking on{}",
            self.draw.random.pick(&["", "", "", " OPTIN", " OPTOUT", " BCAST", " BCAST NOLOOP", &prefix])
        )
    }

    fn subscription(&mut self, negation: &str) -> String {
        let count = self.draw.random.pick(&[1, 1, 2]);
        let [patterns, channels] =
            [PATTERNS, CHANNELS].map(|names| [names; 2].map(|names| self.draw.random.word(names))[..count].join(" "));
        match self.draw.random.below(6) {
            0 if negation.is_empty() => format!("ssubscribe {}news", self.draw.tag),
            1 | 2 => format!("p{negation}subscribe {patterns}"),
            _ => format!("{negation}subscribe {channels}"),
        }
    }

    fn selector(&mut self) -> String {
        let name = self.draw.request(0).split(' ').next().unwrap_or_default().to_lowercase();
        let granted = format!("+@pubsub +{name}");
        let revoked = format!("+@all -{name}");
        let random = &mut self.draw.random;
        let commands =
            random.pick(&["+@all", "+@all", "+@all", "+@all -@write", "+@read +@scripting", &granted, &revoked]);
        let keys = random.pick(&["~*", "~*0", "%R~*", "%W~*", "%R~* ~*0", "%W~*1 %R~*0", "%R~*0 %W~*0", "%R~* %W~*0"]);
        format!("{commands} {keys} {}", random.pick(&["&*", "&n*", "&news &day"]))
    }

    fn change_user(&mut self) {
        let is_first = self.rounds.is_empty();
        let id = self.id;
        let logins = [
            "on >one",
            "on nopass >one",
            "on >two >one <two",
            "on >two resetpass >one",
            "on nopass",
            "on >two",
            "off >one",
        ];
        let login = self.draw.random.pick(&logins[..if is_first { 5 } else { 7 }]);
        let undone = self.draw.random.pick(&["", "allkeys allchannels allcommands resetkeys resetchannels nocommands"]);
        let further = if self.draw.random.one_in(4) { format!(" ({})", self.selector()) } else { String::new() };
        let request = match !is_first && self.draw.random.one_in(5) {
            true => format!("acl deluser user{id}"),
            false => {
                format!(
                    "acl setuser user{id} reset {login} {undone} {} +@transaction +@connection{further}",
                    self.selector()
                )
            }
        };
        self.push(0, vec![request]);
        self.rounds[0].waits = true;
    }
}

/// Expands the notations of [`Round::requests`].
fn expand(request: &str) -> Command {
    let word = |word: &str| match word.split_once('*').map(|(unit, length)| (unit, length.parse::<usize>())) {
        Some((unit, Ok(length))) if unit.starts_with(char::is_alphabetic) => unit.repeat(length.div_ceil(unit.len())),
        _ if word == "PAYLOAD" && !request.starts_with("LUA") => {
            let mut payload = b"\0\x017".to_vec();
            aidb::persistence::rdb::end_payload(&mut payload);
            payload.into_iter().map(char::from).collect()
        }
        _ => word.to_owned(),
    };
    let words = |line: &str| line.split_ascii_whitespace().map(word).collect::<Vec<_>>();
    let Some((kind @ ("LUA" | "LUA_RO"), script)) = request.split_once(' ') else { return words(request) };
    [if kind == "LUA" { "eval" } else { "eval_ro" }, SCRIPT, "1"]
        .map(str::to_owned)
        .into_iter()
        .chain(script.split(';').map(|call| words(call).join(" ")))
        .collect()
}

impl Client {
    /// Sends the rounds of a talk. A connection that has failed takes no further request.
    pub(super) fn talk(&mut self, node: u8, Talk { key, rounds }: &Talk) {
        self.last_node = node;
        for key in key {
            self.route(node, &[command(format!("DEL {key}"))]);
        }

        let node = self.last_node;
        let patience_ms = self.patience_ms + 1200;
        let mut connections = BTreeMap::new();
        // All connections reach the same process, which has the talk's user.
        let starts = self.shared.node(node, |of| of.starts);
        for round in rounds {
            connections
                .entry(round.connection)
                .or_insert_with(|| Connection::open((node, PORT), deadline(self.patience_ms)).ok());
        }

        for Round { connection: number, requests, waits, pause_ms } in
            rounds.iter().take_while(|_| self.shared.node(node, |of| of.starts) == starts)
        {
            let slot = connections.entry(*number).or_default();
            let until = deadline(patience_ms + pause_ms);
            *slot = slot.take().and_then(|connection| {
                let connection = self.await_or_keep(connection, (node, starts), until)?;
                (*pause_ms > 0).then(|| self.env.sleep(Duration::from_millis((*pause_ms).into())));
                self.tell(node, || format!("sends on connection {number}: {}", requests.join("; ")));
                connection.write(&Vec::from_iter(requests.iter().map(|request| expand(request))), until).ok()?;
                if *waits { self.await_or_keep(connection, (node, starts), until) } else { Some(connection) }
            });
        }

        // The reply to a last request comes after all messages that are owed.
        let until = deadline(patience_ms);
        for connection in connections.values_mut().flatten() {
            connection.await_replies(until);
        }

        connections.retain(|_, slot| {
            slot.as_ref().is_some_and(|connection| connection.write(&[command("ping")], until).is_ok())
        });
        for connection in connections.into_values().flatten() {
            self.await_or_keep(connection, (node, starts), until);
        }
    }

    /// Waits for the replies of a `process`. If they are late, half of the clients keep the connection for the end of the run.
    fn await_or_keep(&self, mut connection: Connection, process: (u8, u64), until: u64) -> Option<Connection> {
        let Err(error) = connection.await_replies(until) else { return Some(connection) };
        if error.kind() == ErrorKind::TimedOut && self.number.is_multiple_of(2) {
            self.shared.with(|state| state.unanswered.push((process, connection)));
        }
        None
    }
}
