//! Draws requests and settings from the server's tables, so that a new command or setting needs no line here.
//!
//! A seed takes a few commands, and few keys and words for them. So its requests meet, and repeat one pattern for long. Half of the
//! seeds move on to other commands after a few talks.

use super::Program;
use super::metadata::TUNED;
use crate::chooser::Salted;
use crate::program::specs;
use aidb::command::registry::syntax::{Argument, Kind};
use aidb::command::registry::{ADMIN, BLOCKING, DENYOOM, READONLY, Spec, WHOLE, WRITE};

/// Parts of the names of settings that the topology, the promises or the model's replies depend on. The generator chooses those itself.
const FIXED: &str = "port tls cluster timeout ping maxclients protected daemon supervised syslog socket engine databases append \
    maxmemory min-replicas load-truncated stream-node enable- loglevel log-format backup threads memtable pubsub-default";
/// The model has these settings from the command line. It could not tell which value a command beside a `CONFIG SET` has seen.
const ONLY_AT_START: &str = "bf-";
/// Commands that show the layout of a value, or take long.
const INTERNAL: [&str; 2] = ["pfdebug", "pfselftest"];
/// The time of `LCS` grows with the square of its values.
const LCS_BYTES_MAX: u64 = 100;
/// The words for arguments, by the names of those.
#[rustfmt::skip]
const WORDS: [(&str, &str); 23] = [
    ("seconds", "1 100 5000"), ("milliseconds ttl", "1 3 10 40 200 900000 900000"), ("timeout", "0.002 0.02 0.2"),
    ("unix-time-seconds", "1 3300000000 3400000000"), ("unix-time-milliseconds", "1 3300000000000 3400000000000"),
    ("min-idle-time", "0 0 5"), ("bit", "0 1"), ("cursor iterator", "0"), ("encoding", "u1 u8 i8 u13 i40"), ("type", "string list"),
    ("group groupname", "g g g h"), ("consumer consumername", "alice bob"), ("serialized-value", "PAYLOAD"), ("pattern", "* * *0 # str*"),
    ("longitude", "13.36 15.08 -122.4"), ("latitude", "38.11 37.5 -80"), ("radius width height", "1 500 9000"), ("weight bound", "1 2 9"),
    ("path", "$ $ $ $.a $..a $[0] .a"), ("json", r#"1 "x" [1,2] {"a":[1]} {"a":1.5} {"a":"x"} true"#), ("error-rate", "0.1 0.01"), ("capacity", "2 20"),
    ("threshold", "0 2 5 40"),
];
/// Habits repeat a few requests on large collections, until their pages wear and their caches age. `K` is the hash tag, `!` is 0 or 1, `?` a
/// count, and `#` the number of an element. The words after `|` are repeated [`HABIT_ELEMENTS`] times.
#[rustfmt::skip]
const HABITS: [&str; 7] = [
    "zadd Ksort! | # m#;zadd Ksort! # m#;zpopmin Ksort! ?;zpopmax Ksort! ?;zrem Ksort! m# m# m#;zrank Ksort! m#;zrange Ksort! 0 ?;zcount Ksort! # #;\
     zremrangebyrank Ksort! ? #",
    "sadd Kset! | m#;spop Kset!;spop Kset!;srandmember Kset!;srem Kset! | m#;sadd Kset! | m#;spop Kset! ?",
    "rpush Klist! | m#;lrange Klist! 0 ?;lrange Klist! -? -1;lpop Klist! ?;lset Klist! ? x;lrem Klist! 1 m#;ltrim Klist! ? 200;linsert Klist! BEFORE m# x",
    "hset Khash! | m# ?;hpexpire Khash! # FIELDS 100 | m#;hlen Khash!;hincrbyfloat Khash! m# 1.5;hpersist Khash! FIELDS 1 m#;hdel Khash! m#",
    "xgroup create Kstre! g 0 MKSTREAM;xadd Kstre! 9-* f #;xadd Kstre! 9-* f #;xreadgroup GROUP g c! COUNT ? STREAMS Kstre! >;xack Kstre! g | 9-#;xpending Kstre! g - + ?;\
     xdel Kstre! 9-? 9-?;xautoclaim Kstre! g c! 0 0",
    "set Kstri! #;set Kstri! v*?000 keepttl;get Kstri!;get Kstri!;append Kstri! #;pexpire Kstri! ?;set Kbig? # PX #;persist Kbig?;del Kbig? Kstri!",
    "rpush Klist! m#;blmove Klist0 Klist1 LEFT RIGHT 0.02;blmove Klist1 Klist2 RIGHT LEFT 0.02;blpop Klist2 Klist! 0.02",
];
const HABIT_ELEMENTS: usize = 100;

/// The choices of a seed about requests.
pub(super) struct Draw {
    pub(super) random: Salted,
    /// The commands, each as often as its weight.
    commands: Vec<&'static Spec>,
    may_flush: bool,
    habit: Option<&'static str>,
    /// The keys of each type.
    keys: u64,
    pub(super) databases: u64,
    /// The most elements that one request adds, and the longest value.
    elements_max: u64,
    bytes_max: u64,
    /// The hash tag of the next keys.
    pub(super) tag: &'static str,
    /// Whether the next request repeats options and has odd words.
    is_odd: bool,
    is_filling: bool,
    /// Counts messages and the entries of streams.
    pub(super) serial: u64,
}

impl Salted {
    pub(super) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    pub(super) fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    /// Returns one of several words that are separated by blanks.
    pub(super) fn word<'w>(&mut self, words: &'w str) -> &'w str {
        self.pick(&Vec::from_iter(words.split(' ')))
    }
}

/// Returns whether a command creates values, or adds elements.
fn fills(spec: &Spec) -> bool {
    spec.has(DENYOOM) && ["add", "push", "set", "create"].iter().any(|end| spec.name.ends_with(end))
}

impl Draw {
    /// Without `may_flush` no command removes the keys of other steps.
    pub(super) fn new(seed: u64, databases: u64, may_flush: bool) -> Draw {
        let mut random = Salted::new(seed);
        let keys = random.pick(&[1, 2, 2, 4]);
        let elements_max = random.pick(&[2, 2, 3, 3, 10, 120, 120, 190]);
        let bytes_max = random.pick(&[10, 10, 10, 100, 100, 1500, 9000, 20_000]);
        let commands = Vec::new();
        let tag = "";
        let habit = None;
        let mut draw = Draw {
            random,
            commands,
            may_flush,
            habit,
            keys,
            databases,
            elements_max,
            bytes_max,
            tag,
            is_odd: false,
            is_filling: false,
            serial: 0,
        };
        draw.choose_commands();
        draw
    }

    /// Chooses the commands of the next requests. One write leads: it gets a fifth of them, so that its rarer forms are met too.
    pub(super) fn choose_commands(&mut self) {
        let random = &mut self.random;
        let may_flush = self.may_flush;
        let is_data = |spec: &&Spec| {
            spec.flags & (WRITE | READONLY) != 0 && spec.group.name != "scripting" && !INTERNAL.contains(&spec.name)
        };
        let all: Vec<&Spec> = specs()
            .values()
            .copied()
            .filter(is_data)
            .filter(|spec| spec.name != "lolwut" && (spec.name != "lcs" || self.bytes_max <= LCS_BYTES_MAX))
            .collect();
        let typed: Vec<_> =
            all.iter().map(|spec| spec.group.name).filter(|group| !["generic", "server"].contains(group)).collect();
        let leading = *random.pick(&Vec::from_iter(all.iter().filter(|spec| spec.has(WRITE) && !spec.has(WHOLE))));
        let mut groups: Vec<_> = (0..random.pick(&[1, 1, 2, 5])).map(|_| random.pick(&typed)).collect();
        if typed.contains(&leading.group.name) {
            groups[0] = leading.group.name;
        }

        let mut commands = Vec::new();
        let rarity = random.pick(&[1, 2, 4]);
        for spec in all.into_iter().filter(|spec| may_flush || !spec.has(WHOLE | WRITE)) {
            let weight = match (groups.contains(&spec.group.name), typed.contains(&spec.group.name)) {
                (true, _) if fills(spec) => 12 / rarity * if spec.name == "xgroup|create" { 1 } else { 2 },
                (true, _) if random.one_in(rarity) => {
                    random.pick(&[1, 1, 4]) * if spec.flags & (WRITE | BLOCKING) != 0 { 2 } else { 1 }
                }
                (_, false) if spec.name == "pexpire" => random.pick(&[0, 2, 8]),
                (_, false) if random.one_in(2 * rarity) => random.pick(&[1, 1, 3]),
                _ => 0,
            };
            commands.extend((0..weight).map(|_| spec));
        }

        commands.extend(vec![leading; commands.len() / 4]);
        commands.push(specs()["set"]);
        self.commands = commands;
        self.habit = random.one_in(4).then(|| random.pick(&HABITS));
    }

    /// Draws a setting with a value. A `live` one suits `CONFIG SET`.
    pub(super) fn setting(&mut self, live: bool) -> String {
        let mut all = Program::installed().map_or(Vec::new(), |program| (program.settings)(live));
        all.retain(|(name, _)| !(FIXED.split(' ').any(|part| name.contains(part)) || live && TUNED.contains(name)));
        all.retain(|(name, _)| !(live && name.starts_with(ONLY_AT_START)));
        let (name, values) = self.random.pick(&Vec::from_iter(&all));
        format!("{name} {}", self.random.word(values))
    }

    /// Draws a request about the connection or the cluster that changes nothing for others.
    pub(super) fn inquiry(&mut self) -> String {
        let is_it =
            |spec: &&Spec| ["connection", "cluster"].contains(&spec.group.name) && spec.flags & (ADMIN | WRITE) == 0;
        let spec = self.random.pick(&Vec::from_iter(specs().values().copied().filter(is_it)));
        self.request_of(spec)
    }

    /// Draws a data command of this seed, with these `flags` if it has such a command.
    pub(super) fn request(&mut self, flags: u32) -> String {
        if let Some(habit) = self.habit.filter(|_| flags == 0 && !self.random.one_in(8)) {
            return self.habitual(habit);
        }
        let drawn = (0..50).map(|_| self.random.pick(&self.commands)).find(|spec| spec.has(flags));
        self.request_of(drawn.unwrap_or(self.commands[0]))
    }

    fn habitual(&mut self, habit: &str) -> String {
        let form = self.random.pick(&Vec::from_iter(habit.split(';'))).replace(" K", &format!(" {}", self.tag));
        let (head, repeated) = form.split_once(" |").unwrap_or((&form, ""));
        let fill = |letter| match letter {
            '!' => self.random.below(2).to_string(),
            '?' => (1 + self.random.below(12)).to_string(),
            '#' => self.random.below(2 * HABIT_ELEMENTS as u64).to_string(),
            letter => letter.to_string(),
        };
        head.chars().chain(repeated.repeat(HABIT_ELEMENTS).chars()).map(fill).collect()
    }

    /// Draws a request that adds as many elements as this seed allows. At times the key and some fields then get expiry times.
    pub(super) fn filling(&mut self) -> Vec<String> {
        let drawn = (0..50).map(|_| self.random.pick(&self.commands)).find(|spec| fills(spec));
        self.is_filling = true;
        let request = self.request_of(drawn.unwrap_or(self.commands[0]));
        self.is_filling = false;
        let key = request.split(' ').nth(1).unwrap_or_default().to_owned();
        let expiries = [format!("pexpire {key} 900000"), format!("hpexpire {key} 900000 FIELDS 4 m0 m1 m2 m3")];
        let expiries =
            expiries.into_iter().take(1 + usize::from(key.contains("hash"))).filter(|_| self.random.one_in(2));
        [request].into_iter().chain(expiries).collect()
    }

    /// Returns one of the keys of a request.
    pub(super) fn key_in(&mut self, request: &str) -> Option<String> {
        let words = Vec::from_iter(request.split(' ').map(str::as_bytes));
        let mut keys = Vec::new();
        aidb::command::db::find_command(&words)?.1.key_positions(&words, &mut |at| keys.push(words[at]));
        (!keys.is_empty()).then(|| self.random.pick(&keys).escape_ascii().to_string())
    }

    /// Draws a key, which mostly has the type of `group`.
    pub(super) fn key(&mut self, group: &str) -> String {
        let is_any = |group: &str| ["generic", "server"].contains(&group);
        let other = (0..20)
            .map(|_| self.random.pick(&self.commands).group.name)
            .find(|group| !is_any(group))
            .unwrap_or("string");
        let group = if is_any(group) || self.random.one_in(20) { other } else { group };
        format!("{}{group:.4}{}", self.tag, self.random.below(self.keys))
    }

    /// An odd request has its name in capitals, which tells the model that it is none of its forms.
    fn request_of(&mut self, spec: &Spec) -> String {
        self.is_odd = self.random.one_in(8);
        let mut words =
            vec![if self.is_odd { spec.name.to_uppercase() } else { spec.name.to_owned() }.replace('|', " ")];
        self.sequence(spec, &spec.arguments(), &mut words);

        // A blocking command must keep its timeout.
        if self.is_odd
            && words.len() > 2
            && !spec.has(BLOCKING)
            && !spec.syntax.contains("db")
            && !spec.has(WHOLE)
            && self.random.one_in(3)
        {
            let at = 2 + self.random.below(words.len() as u64 - 2) as usize;
            words[at] = self.random.word("x 0 -1 -7 nan inf 1e400 (1 1.5").to_owned();
        }
        words.join(" ")
    }

    fn sequence(&mut self, spec: &Spec, arguments: &[Argument], words: &mut Vec<String>) {
        // Lists after the first one have its length, and so has an argument that counts them.
        let mut length = None;
        let mut count_at = None;
        for argument in arguments {
            if argument.optional
                && !self.random.one_in(if self.is_odd || arguments.len() < 4 || argument.token == "BLOCK" {
                    2
                } else {
                    3
                })
            {
                continue;
            }

            if argument.name.starts_with("num") && argument.kind == Kind::Integer && !argument.optional {
                count_at = Some(words.len());
            }
            let is_few = argument.name.contains("key")
                || argument.multiple_token
                || spec.name == "xadd"
                || !self.is_filling && !self.random.one_in(6);
            let most = if is_few { 2 } else { self.elements_max };
            let times = match argument.multiple {
                true if self.is_filling => *length.get_or_insert(most),
                true => *length.get_or_insert(1 + self.random.below(most)),
                false => 1 + u64::from(self.is_odd && argument.optional && self.random.one_in(2)),
            };
            let choice = self.random.bits();

            for time in 0..times {
                let repeats_token = time == 0 || argument.multiple_token || !argument.multiple;
                words.extend(
                    (!argument.token.is_empty() && (repeats_token || argument.kind == Kind::PureToken))
                        .then(|| argument.token.to_owned()),
                );
                match argument.kind {
                    Kind::PureToken => {}
                    Kind::Block => self.sequence(spec, &argument.arguments, words),
                    Kind::OneOf => {
                        let at = if argument.multiple { self.random.bits() } else { choice } as usize
                            % argument.arguments.len();
                        self.sequence(spec, &argument.arguments[at..=at], words);
                    }
                    Kind::Key => words.push(self.key(spec.group.name)),
                    _ => words.push(self.value(spec, argument, times)),
                }
            }

            if let Some(at) = count_at.take_if(|_| argument.multiple) {
                words[at] = times.to_string();
            }
        }
    }

    fn value(&mut self, spec: &Spec, Argument { name, kind, token, .. }: &Argument, times: u64) -> String {
        let random = &mut self.random;
        let name = name.as_str();
        let number = random.below(self.elements_max + 2);
        let is_stream = spec.group.name == "stream";
        let words = match (name, kind) {
            _ if *token == "BLOCK" => "2 20 200",
            _ if let Some((_, words)) = WORDS.iter().find(|(names, _)| names.split(' ').any(|own| own == name)) => {
                words
            }
            ("db" | "destination-db" | "index1" | "index2", _) => return random.below(self.databases).to_string(),
            ("id", _) if spec.name == "xadd" => return format!("{}-*", self.serial / 50),
            ("id", _) if spec.name == "xreadgroup" => "> > > 0",
            ("id", _) if spec.name == "xread" => "$ $ 0",
            ("id", _) if spec.name.starts_with("xgroup") => "0 0 0-2",
            ("start", _) if is_stream => "- - 0-2",
            ("end", _) if is_stream => "+ + 1",
            _ if is_stream && name.ends_with("id") => {
                return format!("{}-{}", random.below(self.serial / 50 + 1), random.below(6));
            }
            ("value", Kind::Integer) if spec.name == "setbit" => "0 1",
            ("min" | "max", _) if spec.name.contains("lex") => "- + [m1 (m3",
            ("min" | "max", Kind::Double) if random.one_in(3) => "-inf +inf (1",
            ("offset", _) if ["string", "bitmap"].contains(&spec.group.name) => {
                return random.below(self.bytes_max).to_string();
            }
            ("start" | "stop" | "end" | "index" | "min" | "max" | "increment", _) if random.one_in(3) => {
                return format!("-{}", number + 1);
            }
            ("start" | "stop" | "end" | "index" | "min" | "max" | "offset", _) => return number.to_string(),
            (_, Kind::Integer) => return (1 + random.pick(&[number, number % 8])).to_string(),
            (_, Kind::Double) => return (number as f64 / 2.0).to_string(),
            ("value" | "element", _) if random.one_in(4 * times.max(self.elements_max / 10)) => {
                return format!("v{number}*{}", 1 + random.below(self.bytes_max));
            }
            _ if random.one_in(if name == "value" { 2 } else { 8 }) => return number.to_string(),
            _ => return format!("m{number}"),
        };
        random.word(words).to_owned()
    }
}
