//! A [`Talk`] is a conversation: generated requests on a few connections to one node. It only sends and waits, because
//! the model checks every reply.
//!
//! Connection 0 has full permissions and speaks RESP2. The others may log in as the conversation's own user, subscribe
//! and cache keys.

use super::case::{Round, Talk};
use super::client::{Client, Command, Connection, command, deadline};
use super::request_generator::RequestGenerator;
use super::settings;
use super::standby::KILL_REPLICAS;
use super::supervisor::PORT;
use crate::check::server::SCRIPT;
use aidb_redis::command::registry::{BLOCKING, READONLY, WRITE};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

/// The kinds of round (a group of pipelined requests) that a conversation can contain.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Topic {
    Pipeline,
    /// A long pipeline, which is cheap compared with starting a server.
    Flood,
    Transaction,
    Script,
    Watch,
    Block,
    /// A request for a key that has just expired.
    Expired,
    Wait,
    Cache,
    Messages,
    User,
    Upkeep,
    Ballast,
}

const CONNECTIONS: u64 = 4;
/// Added to the client's timeout during a conversation, so that the longest of [`WAITS`] can expire.
const EXTRA_TIMEOUT_MS: u32 = 1200;
const CHANNELS: [&str; 4] = ["news", "news", "night", "day"];
const PATTERNS: [&str; 3] = ["n*", "n?ws", "__keyevent*"];
const WAITS: [&str; 7] =
    ["wait 1 50", "wait 2 50", "wait 1 1100", "wait 0 1", "waitaof 1 0 50", "waitaof 1 0 50", "waitaof 0 1 1100"];
const MAINTENANCE_COMMANDS: [&str; 9] = [
    "bgrewriteaof",
    "bgrewriteaof",
    "save",
    "bgsave",
    KILL_REPLICAS,
    "client pause 20 write",
    "client pause 200 write",
    "client pause 40 all",
    "client unpause",
];
/// ACL rules that accept the password `one`, followed by rules that reject it.
const ALLOW_LOGIN_RULES: [&str; 5] =
    ["on >one", "on nopass >one", "on >two >one <two", "on >two resetpass >one", "on nopass"];
const DENY_LOGIN_RULES: [&str; 2] = ["on >two", "off >one"];

/// The kinds of round used for client-side caching.
#[derive(Clone, Copy)]
enum CacheRound {
    /// Restarts tracking with different options.
    RestartTracking,
    /// Sends `CLIENT CACHING` followed by a read.
    ReadWithOverride,
    Read,
}

const CACHE_ROUNDS: [(CacheRound, u64); 3] =
    [(CacheRound::RestartTracking, 1), (CacheRound::ReadWithOverride, 2), (CacheRound::Read, 3)];

#[derive(Clone, Copy)]
enum SubscriptionKind {
    ShardChannel,
    Pattern,
    Channel,
}

const SUBSCRIPTIONS: [(SubscriptionKind, u64); 3] =
    [(SubscriptionKind::ShardChannel, 1), (SubscriptionKind::Pattern, 2), (SubscriptionKind::Channel, 3)];

/// A scenario in which several clients block on the same key.
struct BlockingScenario {
    prepare: String,
    /// Each client sends one of these.
    blocking: Vec<String>,
    fill: String,
}

/// Returns a scenario for each data type that supports blocking. Key names start with `prefix`.
fn blocking_scenarios(prefix: &str) -> [BlockingScenario; 3] {
    let list = format!("{prefix}l");
    let zset = format!("{prefix}z");
    let stream = format!("{prefix}x");
    [
        BlockingScenario {
            prepare: format!("del {list}"),
            blocking: vec![
                format!("blpop {list} 0.05"),
                format!("blmove {list} {list} LEFT RIGHT 0.05"),
                format!("blmove {list} {stream} LEFT LEFT 0.05"),
                format!("bzpopmin {list} 0.05"),
            ],
            fill: format!("rpush {list} a b"),
        },
        BlockingScenario {
            prepare: format!("del {zset}"),
            blocking: vec![
                format!("bzpopmin {zset} 0.05"),
                format!("bzmpop 0.05 1 {zset} MAX COUNT 2"),
                format!("blpop {zset} 0.05"),
            ],
            fill: format!("zadd {zset} 1 a 2 b"),
        },
        BlockingScenario {
            prepare: format!("xgroup create {stream} g $ MKSTREAM"),
            blocking: vec![
                format!("xread BLOCK 50 STREAMS {stream} $"),
                format!("xreadgroup GROUP g c BLOCK 50 STREAMS {stream} >"),
            ],
            fill: format!("xadd {stream} 9-* f 1"),
        },
    ]
}

/// Generates a conversation for step `id`, weighting each topic by how often it is listed.
pub(super) fn generate(generator: &mut RequestGenerator, topics: &[Topic], id: u32) -> Talk {
    let mut talk = ConversationBuilder { generator, topics, id, rounds: Vec::new() };
    if topics.contains(&Topic::User) {
        talk.change_user();
    }
    for connection in 1..CONNECTIONS as u8 {
        talk.set_up_connection(connection);
    }

    let fill_requests = [talk.generator.filling(), talk.generator.filling()].concat();
    // Clients block only on empty keys.
    if talk.generator.random.one_in(if topics.contains(&Topic::Block) { 6 } else { 2 }) {
        talk.push(0, fill_requests);
    }

    for _ in 0..talk.generator.random.pick(&[3, 8, 20]) {
        talk.round();
    }

    let uses_any_node = talk.generator.random.one_in(6);
    let key = if uses_any_node { None } else { Some(format!("{}nothing", talk.generator.tag)) };
    Talk { key, rounds: talk.rounds }
}

/// Returns writes to database `db` whose loss, duplication or tearing is detectable, along with their durability
/// requests.
pub(super) fn burst(db: u64) -> Talk {
    const WRITES: [&[&str]; 4] = [
        &["incr {b}one"],
        &["multi", "incr {b}two", "rpush {b}list 1", "exec"],
        &["wait 1 1"],
        &["incr {b}one", "get {b}two"],
    ];

    let mut rounds = Vec::new();
    let mut send_twice = |requests: &[&str]| {
        for connection in [0, 1] {
            let requests = requests.iter().copied().map(str::to_owned).collect();
            rounds.push(Round { connection, requests, waits: false, pause_ms: 0 });
        }
    };
    send_twice(&[&format!("select {db}")]);
    for requests in WRITES.repeat(2) {
        send_twice(requests);
    }
    Talk { key: Some("{b}nothing".to_owned()), rounds }
}

/// Returns two conversations to run concurrently: one blocks on a stream at any node, while the other changes that
/// stream with a transaction and a script.
pub(super) fn stream_reader_and_writer() -> [Talk; 2] {
    let round = |requests: &[&str], pause_ms| {
        let requests = requests.iter().copied().map(str::to_owned).collect();
        Round { connection: 0, requests, waits: true, pause_ms }
    };
    let read = round(&["xread BLOCK 300 STREAMS journal $"], 0);
    let writes = vec![
        round(&["multi", "xadd journal 1-* debit 1", "xadd journal 1-* credit 1", "exec"], 20),
        round(&["LUA journal;xadd journal 1-* draft 1;xtrim journal MAXLEN 0"], 20),
    ];
    [Talk { key: None, rounds: vec![read; 2] }, Talk { key: Some("nothing".to_owned()), rounds: writes }]
}

struct ConversationBuilder<'t> {
    generator: &'t mut RequestGenerator,
    topics: &'t [Topic],
    id: u32,
    rounds: Vec<Round>,
}

impl ConversationBuilder<'_> {
    fn push(&mut self, connection: u8, requests: Vec<String>) {
        let pause_ms = if self.generator.random.one_in(8) { self.generator.random.pick(&[1, 5, 50]) } else { 0 };
        self.rounds.push(Round { connection, requests, waits: self.generator.random.one_in(3), pause_ms });
    }

    /// Returns `true` with probability `1 / one_in` if the conversation includes `topic`.
    fn should_add(&mut self, topic: Topic, one_in: u64) -> bool {
        self.topics.contains(&topic) && self.generator.random.one_in(one_in)
    }

    /// Adds any connection setup requests that the topics require.
    fn set_up_connection(&mut self, connection: u8) {
        let caches = self.topics.contains(&Topic::Cache);
        let subscribes = self.topics.contains(&Topic::Messages);

        let mut requests = Vec::new();
        if caches || subscribes || self.generator.random.one_in(8) {
            requests.push("hello 3".to_owned());
        }
        if caches {
            requests.push(self.tracking());
        }
        if self.topics.contains(&Topic::User) && connection > 1 {
            requests.push(format!("auth user{} one", self.id));
        }
        if subscribes {
            requests.push(self.subscription(true));
        }

        if !requests.is_empty() {
            self.rounds.push(Round { connection, requests, waits: false, pause_ms: 0 });
        }
    }

    /// Adds one round, or a group of related rounds.
    fn round(&mut self) {
        let connection = self.generator.random.below(CONNECTIONS) as u8;
        let topic = self.generator.random.pick(self.topics);
        let requests = match topic {
            Topic::Transaction => return self.transaction(connection),
            Topic::Watch => {
                self.watch(connection);
                return self.transaction(connection);
            }
            Topic::User if connection == 0 => return self.change_user(),
            Topic::User if self.generator.random.one_in(4) => {
                let password = self.generator.random.pick(&["one", "one", "two"]);
                vec![format!("auth user{} {password}", self.id)]
            }
            Topic::User | Topic::Cache | Topic::Messages if connection > 0 && self.generator.random.one_in(12) => {
                vec!["reset".to_owned(), "hello 3".to_owned(), self.generator.request(0)]
            }
            Topic::Flood => (0..30).map(|_| self.generator.request(0)).collect(),
            Topic::Script => vec![self.script()],
            Topic::Expired => return self.access_expired_keys(connection),
            Topic::Block if self.generator.random.one_in(3) => return self.block_on_one_key(),
            Topic::Block => vec![self.generator.request(BLOCKING)],
            Topic::Wait => return self.write_and_wait(connection),
            Topic::Cache if connection > 0 => self.cache_requests(),
            Topic::Messages if connection > 0 => {
                let is_subscribe = self.generator.random.one_in(2);
                vec![self.subscription(is_subscribe)]
            }
            Topic::Upkeep if self.generator.random.one_in(3) => {
                vec![format!("config set {}", settings::generate(&mut self.generator.random))]
            }
            Topic::Upkeep if self.generator.random.one_in(2) => {
                vec![self.generator.random.pick(&MAINTENANCE_COMMANDS).to_owned()]
            }
            Topic::Ballast => {
                let key = self.generator.random.below(40);
                let expiry = self.generator.random.pick(&["", " EX 9000"]);
                vec![format!("set {}big{key} b*30000{expiry}", self.generator.tag)]
            }
            Topic::Pipeline | Topic::User | Topic::Cache | Topic::Messages | Topic::Upkeep => self.requests(true),
        };
        self.push(connection, requests);
    }

    fn write_and_wait(&mut self, connection: u8) {
        if self.generator.random.one_in(2) {
            self.transaction(connection);
        } else {
            let write = self.generator.request(WRITE);
            self.push(connection, vec![write]);
        }

        let wait = self.generator.random.pick(&WAITS).to_owned();
        self.push(connection, vec![wait]);
    }

    fn cache_requests(&mut self) -> Vec<String> {
        match self.generator.random.choose(&CACHE_ROUNDS) {
            CacheRound::RestartTracking => vec!["client tracking off".to_owned(), self.tracking()],
            CacheRound::ReadWithOverride => {
                let answer = self.generator.random.pick(&["yes", "no"]);
                vec![format!("client caching {answer}"), self.generator.request(READONLY)]
            }
            CacheRound::Read => vec![self.generator.request(READONLY)],
        }
    }

    /// Adds two requests whose keys have just expired.
    fn access_expired_keys(&mut self, connection: u8) {
        let requests = vec![self.generator.request(WRITE), self.generator.request(0)];
        let mut expiries = Vec::new();
        for request in &requests {
            if let Some(key) = self.generator.key_in(request) {
                expiries.extend([format!("set {key} 1 NX"), format!("pexpire {key} 1")]);
            }
        }

        self.push(connection, expiries);
        self.rounds.push(Round { connection, requests, waits: false, pause_ms: 2 });
    }

    /// Blocks all other connections on one key, then fills that key from connection 0.
    fn block_on_one_key(&mut self) {
        let blocking_scenarios = blocking_scenarios(&format!("{}crowd{}", self.generator.tag, self.id % 3));
        let BlockingScenario { prepare, blocking, fill } = self.generator.random.pick(&blocking_scenarios.each_ref());

        self.rounds.push(Round { connection: 0, requests: vec![prepare.clone()], waits: true, pause_ms: 0 });
        for connection in 1..CONNECTIONS as u8 {
            let request = self.generator.random.pick(&Vec::from_iter(blocking)).clone();
            self.rounds.push(Round { connection, requests: vec![request], waits: false, pause_ms: 0 });
        }
        self.rounds.push(Round { connection: 0, requests: vec![fill.clone()], waits: false, pause_ms: 10 });
    }

    /// Generates a few requests, including scripts only if `may_nest` is set.
    fn requests(&mut self, may_nest: bool) -> Vec<String> {
        let count = self.generator.random.pick(&[1, 1, 2, 3, 6]);
        (0..count).map(|_| self.request(may_nest)).collect()
    }

    fn request(&mut self, may_nest: bool) -> String {
        self.generator.serial += 1;
        if let Some(select) = self.maybe_select(8) {
            return select;
        }
        if may_nest && self.should_add(Topic::Script, 5) {
            return self.script();
        }
        if self.should_add(Topic::Messages, 12) {
            return format!("spublish {}news text{}", self.generator.tag, self.generator.serial);
        }
        if self.should_add(Topic::Messages, 3) {
            return format!("publish {} text{}", self.generator.random.pick(&CHANNELS), self.generator.serial);
        }
        self.generator.request(0)
    }

    /// Sometimes returns a `SELECT`, if the seed uses several databases.
    fn maybe_select(&mut self, one_in: u64) -> Option<String> {
        let databases = self.generator.databases;
        if databases == 1 || !self.generator.random.one_in(one_in) {
            return None;
        }
        Some(format!("select {}", self.generator.random.below(databases)))
    }

    fn script(&mut self) -> String {
        let mut calls = self.requests(false);
        for (call, one_in) in [("fail", 6), ("spin", 12), ("keys *", 12)] {
            if self.generator.random.one_in(one_in) {
                let at = self.generator.random.below(calls.len() as u64 + 1) as usize;
                calls.insert(at, call.to_owned());
            }
        }

        let kind = if self.generator.random.one_in(10) { "LUA_RO" } else { "LUA" };
        let key = self.generator.key("generic");
        format!("{kind} {key};{}", calls.join(";"))
    }

    /// Watches a key that may expire soon. Sometimes also watches a second key, or the same key in another database.
    fn watch(&mut self, connection: u8) {
        let key = self.generator.key("generic");
        let mut requests = Vec::new();
        if self.generator.random.one_in(4) {
            requests.push(format!("pexpire {key} {}", self.generator.random.pick(&[1, 4, 20])));
        }
        requests.push(format!("watch {key}"));
        if self.generator.random.one_in(3) {
            requests.push(format!("watch {}", self.generator.key("generic")));
        }
        if let Some(select) = self.maybe_select(4) {
            requests.extend([select, format!("watch {key}")]);
        }
        self.push(connection, requests);

        // Another connection watches the same key, unwatches it, and then writes to it.
        if self.generator.random.one_in(4) {
            let competing_requests =
                vec![format!("watch {key}"), "unwatch".to_owned(), format!("pexpire {key} 900000")];
            self.push((connection + 1) % CONNECTIONS as u8, competing_requests);
        }
    }

    /// Adds a transaction. Another connection may write or modify the user while it is being queued.
    fn transaction(&mut self, connection: u8) {
        let mut requests = vec!["multi".to_owned()];
        requests.extend(self.requests(true));
        // `KEYS` must see the transaction's earlier writes, but not its later ones.
        if self.generator.random.one_in(4) {
            requests.push("keys *".to_owned());
        }
        // A script may force the transaction to restart after `SELECT` has already changed the session.
        if let Some(select) = self.maybe_select(4) {
            requests.extend([select, self.script()]);
        }

        if connection > 0 && self.generator.random.one_in(2) {
            self.push(connection, std::mem::take(&mut requests));
            let write = self.generator.request(WRITE);
            if self.should_add(Topic::User, 2) {
                self.change_user();
            } else {
                self.push(0, vec![write]);
            }
        }

        let end = if self.generator.random.one_in(12) { "discard" } else { "exec" };
        requests.push(end.to_owned());
        self.push(connection, requests);
    }

    fn tracking(&mut self) -> String {
        let prefixes = format!(" BCAST PREFIX {} PREFIX big", self.generator.key("generic"));
        let options =
            self.generator.random.pick(&["", "", "", " OPTIN", " OPTOUT", " BCAST", " BCAST NOLOOP", &prefixes]);
        format!("client tracking on{options}")
    }

    /// Generates a request that subscribes to, or unsubscribes from, one or two channels or patterns.
    fn subscription(&mut self, is_subscribe: bool) -> String {
        let random = &mut self.generator.random;
        let count = random.pick(&[1, 1, 2]);
        let patterns = [random.pick(&PATTERNS), random.pick(&PATTERNS)][..count].join(" ");
        let channels = [random.pick(&CHANNELS), random.pick(&CHANNELS)][..count].join(" ");

        let verb = if is_subscribe { "subscribe" } else { "unsubscribe" };
        match random.choose(&SUBSCRIPTIONS) {
            SubscriptionKind::ShardChannel if is_subscribe => format!("ssubscribe {}news", self.generator.tag),
            SubscriptionKind::Pattern => format!("p{verb} {patterns}"),
            SubscriptionKind::ShardChannel | SubscriptionKind::Channel => format!("{verb} {channels}"),
        }
    }

    /// Generates command, key and channel permissions.
    fn selector(&mut self) -> String {
        let request = self.generator.request(0);
        let name = request.split(' ').next().unwrap_or_default().to_lowercase();
        let granted = format!("+@pubsub +{name}");
        let revoked = format!("+@all -{name}");

        let random = &mut self.generator.random;
        let commands =
            random.pick(&["+@all", "+@all", "+@all", "+@all -@write", "+@read +@scripting", &granted, &revoked]);
        let keys = random.pick(&["~*", "~*0", "%R~*", "%W~*", "%R~* ~*0", "%W~*1 %R~*0", "%R~*0 %W~*0", "%R~* %W~*0"]);
        let channels = random.pick(&["&*", "&n*", "&news &day"]);
        format!("{commands} {keys} {channels}")
    }

    /// Creates, changes or deletes the conversation's user.
    fn change_user(&mut self) {
        let is_first = self.rounds.is_empty();
        let mut logins = ALLOW_LOGIN_RULES.to_vec();
        if !is_first {
            logins.extend(DENY_LOGIN_RULES);
        }
        let login = self.generator.random.pick(&logins);
        let reverted_rules =
            self.generator.random.pick(&["", "allkeys allchannels allcommands resetkeys resetchannels nocommands"]);
        let extra_selector =
            if self.generator.random.one_in(4) { format!(" ({})", self.selector()) } else { String::new() };

        let id = self.id;
        let request = if !is_first && self.generator.random.one_in(5) {
            format!("acl deluser user{id}")
        } else {
            let permissions = self.selector();
            format!(
                "acl setuser user{id} reset {login} {reverted_rules} {permissions} +@transaction +@connection{extra_selector}"
            )
        };
        self.push(0, vec![request]);
        // The user must exist before the other connections log in.
        self.rounds[0].waits = true;
    }
}

/// Expands the shorthand described in [`Round::requests`].
pub(super) fn expand(request: &str) -> Command {
    // The script splits its calls on spaces, so it cannot accept binary arguments.
    let takes_payloads = !request.starts_with("LUA");
    let words_of = |line: &str| -> Command {
        line.split_ascii_whitespace().map(|word| expand_word(word, takes_payloads)).collect()
    };

    let (name, script) = match request.split_once(' ') {
        Some(("LUA", script)) => ("eval", script),
        Some(("LUA_RO", script)) => ("eval_ro", script),
        _ => return words_of(request),
    };
    let mut words = vec![name.to_owned(), SCRIPT.to_owned(), "1".to_owned()];
    words.extend(script.split(';').map(|call| words_of(call).join(" ")));
    words
}

/// Returns the RDB encoding of the value that a placeholder stands for.
fn serialized_value(placeholder: &str) -> Option<Vec<u8>> {
    const ELEMENTS: u8 = 150;
    let rdb_type = match placeholder {
        // The string "7".
        "PAYLOAD" => return Some(b"\0\x017".to_vec()),
        "LIST_PAYLOAD" => 1,
        "SET_PAYLOAD" => 2,
        _ => return None,
    };
    let mut value = vec![rdb_type, 0x40, ELEMENTS];
    for element in (0..ELEMENTS).map(|number| format!("m{number}")) {
        value.push(element.len() as u8);
        value.extend(element.bytes());
    }
    Some(value)
}

fn expand_word(word: &str, takes_payloads: bool) -> String {
    if word.contains('"') {
        let parts: Vec<String> = word.split('"').map(|part| expand_word(part, false)).collect();
        return parts.join("\"");
    }

    if let Some((unit, length)) = word.split_once('*')
        && let Ok(length) = length.parse::<usize>()
        && unit.starts_with(char::is_alphabetic)
    {
        return unit.repeat(length.div_ceil(unit.len()));
    }

    if takes_payloads && let Some(mut payload) = serialized_value(word) {
        aidb_redis::persistence::rdb::end_payload(&mut payload);
        return payload.into_iter().map(char::from).collect();
    }
    word.to_owned()
}

impl Client {
    /// Runs a conversation. Once a connection fails, its remaining rounds are skipped.
    pub(super) fn talk(&mut self, node: u8, Talk { key, rounds }: &Talk) {
        self.last_node = node;
        if let Some(key) = key {
            // Find the node that owns the key by following this write's redirects.
            self.route(node, &[command(format!("DEL {key}"))]);
        }
        let node = self.last_node;
        let timeout_ms = self.patience_ms + EXTRA_TIMEOUT_MS;

        // All connections must reach the same process, because the conversation's user is created there.
        let process = (node, self.shared.starts(node));
        let mut connections = BTreeMap::new();
        for round in rounds {
            connections
                .entry(round.connection)
                .or_insert_with(|| Connection::open((node, PORT), deadline(self.patience_ms)).ok());
        }

        for round in rounds {
            if process != (node, self.shared.starts(node)) {
                break;
            }
            let deadline_ns = deadline(timeout_ms + round.pause_ms);
            let slot = connections.entry(round.connection).or_default();
            if let Some(connection) = slot.take() {
                *slot = self.send_round(connection, process, round, deadline_ns);
            }
        }

        let deadline_ns = deadline(timeout_ms);
        for connection in connections.values_mut().flatten() {
            // Ignore the result: the final `PING` below handles any failure.
            let _ = connection.await_replies(deadline_ns);
        }

        // Send a final `PING`, whose reply must follow all pending push messages.
        for slot in connections.values_mut() {
            if let Some(connection) = slot
                && connection.write(&[command("ping")], deadline_ns).is_err()
            {
                *slot = None;
            }
        }
        for connection in connections.into_values().flatten() {
            self.await_or_keep(connection, process, deadline_ns);
        }
    }

    /// Waits for the connection's outstanding replies, then sends a round. Returns `None` if the connection fails.
    fn send_round(
        &self,
        connection: Connection,
        process: (u8, u64),
        round: &Round,
        deadline_ns: u64,
    ) -> Option<Connection> {
        let connection = self.await_or_keep(connection, process, deadline_ns)?;
        if round.pause_ms > 0 {
            self.env.sleep(Duration::from_millis(round.pause_ms.into()));
        }

        let (node, _) = process;
        self.tell(node, || format!("sends on connection {}: {}", round.connection, round.requests.join("; ")));
        if round.requests.iter().any(|request| request == KILL_REPLICAS) {
            self.shared.with(|state| state.standby.note_kill());
        }
        let commands: Vec<Command> = round.requests.iter().map(|request| expand(request)).collect();
        connection.write(&commands, deadline_ns).ok()?;

        if round.waits { self.await_or_keep(connection, process, deadline_ns) } else { Some(connection) }
    }

    /// Waits for outstanding replies from `process`. On timeout, half of the clients save the connection so that it can
    /// be checked at the end of the run.
    fn await_or_keep(&self, mut connection: Connection, process: (u8, u64), deadline_ns: u64) -> Option<Connection> {
        let Err(error) = connection.await_replies(deadline_ns) else { return Some(connection) };
        if error.kind() == ErrorKind::TimedOut && self.number.is_multiple_of(2) {
            self.shared.with(|state| state.unanswered.push((process, connection)));
        }
        None
    }
}
