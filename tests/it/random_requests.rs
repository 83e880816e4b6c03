//! Generates random requests from the registered command syntax.
//!
//! Arguments come from small pools, so that commands use the same keys, members and numbers repeatedly. Occasionally a
//! word is omitted, doubled or replaced, which covers errors.

use aidb_redis::command::registry::syntax::{Argument, Kind, parse};
use aidb_redis::command::registry::{BLOCKING, Group, Spec};

/// Keys, each with the command group that uses it most.
const KEYS: &[(&str, &str)] = &[
    ("string", "s1"),
    ("string", "s2"),
    ("bitmap", "b1"),
    ("bitmap", "s1"),
    ("hyperloglog", "p1"),
    ("hyperloglog", "p2"),
    ("list", "l1"),
    ("list", "l2"),
    ("set", "t1"),
    ("set", "t2"),
    ("sorted-set", "z1"),
    ("sorted-set", "z2"),
    ("geo", "g1"),
    ("geo", "g2"),
    ("hash", "h1"),
    ("hash", "h2"),
    ("stream", "x1"),
    ("stream", "x2"),
];

/// Keys for module types. Other commands avoid them, because most tests' servers lack these types.
const MODULE_KEYS: &[(&str, &str)] = &[("json", "j1"), ("json", "j2"), ("bf", "f1"), ("bf", "f2")];

const WORDS: &[&str] = &["a", "b", "c", "d", "e", "1", "2", "3", "10", "1.5", "", "abc", "a longer one, with spaces"];
const INTEGERS: &[&str] = &["0", "1", "2", "3", "5", "7", "10", "100", "-1", "-2", "-3", "-100"];
const DOUBLES: &[&str] = &["0", "1", "2", "3", "-1", "1.5", "2.25", "10", "100"];
const ODD: &[&str] =
    &["", "x", "nan", "inf", "-inf", "9223372036854775807", "-9223372036854775808", "1e400", "(1", "*"];

/// Options that Redis 7.4 lacks. `AGGREGATE COUNT` is one too.
const LATER_OPTIONS: &[&str] = &[
    "IFEQ", "IFNE", "IFDEQ", "IFDNE", "DIFF", "DIFF1", "ANDOR", "ONE", "KEEPREF", "DELREF", "ACKED", "CLAIM",
    "NOSCORES",
];

/// Removes the options that Redis 7.4 lacks.
fn remove_later_options(arguments: &mut Vec<Argument>) {
    arguments.retain_mut(|argument| {
        remove_later_options(&mut argument.arguments);
        let is_later =
            LATER_OPTIONS.contains(&argument.token) || (argument.kind, argument.token) == (Kind::PureToken, "COUNT");
        !is_later && (argument.kind != Kind::OneOf || !argument.arguments.is_empty())
    });
}

/// A request generator, which is deterministic for a given seed.
pub(crate) struct RequestGenerator {
    state: u64,
    /// Whether to generate options from newer servers, and in any order.
    is_free: bool,
}

impl RequestGenerator {
    pub(crate) fn new(seed: u64) -> RequestGenerator {
        RequestGenerator { state: seed, is_free: false }
    }

    /// As [`new`](Self::new), with the options of Redis 8 and Valkey 9, and with options in any order.
    pub(crate) fn free(seed: u64) -> RequestGenerator {
        RequestGenerator { state: seed, is_free: true }
    }

    /// Returns a number below `end`.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.state = self.state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        (self.state >> 33) as usize % end
    }

    fn one_in(&mut self, number: usize) -> bool {
        self.below(number) == 0
    }

    fn of<'t>(&mut self, texts: &[&'t str]) -> &'t str {
        texts[self.below(texts.len())]
    }

    fn key(&mut self, group: Group) -> &'static str {
        let all = KEYS.iter().chain(if self.is_free { MODULE_KEYS } else { &[] });
        let own: Vec<&str> = all.filter(|(of, _)| *of == group.name).map(|(_, key)| *key).collect();
        if own.is_empty() || self.one_in(12) { KEYS[self.below(KEYS.len())].1 } else { self.of(&own) }
    }

    /// Generates a request that grows a value enough to change its encoding.
    pub(crate) fn large(&mut self) -> Vec<String> {
        const LARGE: &[(&str, &str)] = &[
            ("rpush", "l1"),
            ("lpush", "l2"),
            ("sadd", "t1"),
            ("hset", "h1"),
            ("zadd", "z1"),
            ("geoadd", "g1"),
            ("pfadd", "p1"),
            ("setrange", "s1"),
            ("setrange", "b1"),
        ];

        let (name, key) = LARGE[self.below(LARGE.len())];
        let first = self.below(100);
        let count = 50 + self.below(400);
        let mut words = vec![name.to_owned(), key.to_owned()];
        if name == "setrange" {
            return [words, vec![(first * 300).to_string(), "longer".repeat(count)]].concat();
        }

        for number in first..first + count {
            match name {
                "hset" => words.push(format!("field{number}")),
                "zadd" => words.push((number % 7).to_string()),
                "geoadd" => {
                    words.extend([(number % 180).to_string(), (number % 84).to_string()].map(|text| text + ".5"))
                }
                _ => {}
            }
            words.push(if number % 3 == 0 { number.to_string() } else { format!("member{number}") });
        }
        words
    }

    /// Generates a request for a command.
    pub(crate) fn request(&mut self, spec: &Spec) -> Vec<String> {
        let mut words: Vec<String> = spec.name.split('|').map(str::to_owned).collect();
        let named = words.len();
        let mut arguments = parse(spec.syntax).expect("a registered syntax");
        if !self.is_free {
            remove_later_options(&mut arguments);
        } else if !arguments.is_empty() && self.one_in(2) {
            let from = self.below(arguments.len());
            if from > 0 && arguments[from].optional {
                let option = arguments.remove(from);
                arguments.insert(1 + self.below(arguments.len()), option);
            }
        }

        self.sequence(spec, &arguments, &mut words);
        // A blocking command must keep its timeout.
        if words.len() > named && !spec.has(BLOCKING) && self.one_in(15) {
            let at = named + self.below(words.len() - named);
            match self.below(3) {
                0 => drop(words.remove(at)),
                1 => words.insert(at, words[at].clone()),
                _ => words[at] = self.of(ODD).to_owned(),
            }
        }

        // Otherwise the IDs would depend on the clock.
        if spec.name == "xadd" {
            for word in words.iter_mut().filter(|word| *word == "*") {
                *word = "6-*".to_owned();
            }
        }
        words
    }

    fn sequence(&mut self, spec: &Spec, arguments: &[Argument], words: &mut Vec<String>) {
        // The count is known only after the following arguments have been generated.
        let mut number_at = None;
        for argument in arguments {
            if argument.optional && !self.one_in(3) {
                continue;
            }
            if argument.name.starts_with("num") && argument.kind == Kind::Integer {
                number_at = Some(words.len());
            }

            let times = if argument.multiple { 1 + self.below(3) } else { 1 };
            for time in 0..times {
                let is_introduced = !argument.token.is_empty() && argument.kind != Kind::PureToken;
                if is_introduced && (time == 0 || argument.multiple_token) {
                    words.push(argument.token.to_owned());
                }
                self.argument(spec, argument, words);
            }

            if let Some(at) = number_at.filter(|_| argument.multiple) {
                words[at] = times.to_string();
                number_at = None;
            }
        }
    }

    fn argument(&mut self, spec: &Spec, argument: &Argument, words: &mut Vec<String>) {
        let word = match argument.kind {
            Kind::Block => return self.sequence(spec, &argument.arguments, words),
            Kind::OneOf => {
                let chosen = argument.arguments[self.below(argument.arguments.len())].clone();
                return self.sequence(spec, &[Argument { optional: false, ..chosen }], words);
            }
            Kind::PureToken => argument.token,
            Kind::Key => self.key(spec.group),
            kind => self.value(spec, kind, &argument.name),
        };
        words.push(word.to_owned());
    }

    /// Generates an argument that is specific to stream commands.
    fn of_stream(&mut self, spec: &Spec, name: &str) -> Option<&'static str> {
        Some(match name {
            "id" if spec.name == "xadd" => self.of(&["1-*", "2-*", "3-*", "4-*", "5-*", "3-1", "7"]),
            "id" if spec.name == "xread" => self.of(&["0", "1", "2-1", "4", "$"]),
            "id" if spec.name == "xreadgroup" => self.of(&[">", ">", ">", "0", "2"]),
            "id" => self.of(&["0", "1-0", "1-1", "2-0", "2-1", "3-0", "4-0", "4-1", "5"]),
            "start" | "end" => self.of(&["-", "+", "1", "(2-0", "3-1", "(4", "5"]),
            "group" | "groupname" => self.of(&["g", "g", "h"]),
            "consumer" | "consumername" => self.of(&["alice", "bob"]),
            "threshold" => self.of(&["0", "1", "2", "3", "5", "3-1"]),
            "min-idle-time" => self.of(&["0", "0", "1000000"]),
            "milliseconds" => "1",
            _ => return None,
        })
    }

    fn value(&mut self, spec: &Spec, kind: Kind, name: &str) -> &'static str {
        if spec.group.name == "stream"
            && let Some(word) = self.of_stream(spec, name)
        {
            return word;
        }

        match (name, kind) {
            // No key may expire while the test runs, except for those that have already expired.
            ("seconds", _) => self.of(&["1000", "2000", "5000000"]),
            ("milliseconds", _) => self.of(&["1000000", "2000000"]),
            ("unix-time-seconds", _) => self.of(&["33000000000", "34000000000", "1"]),
            ("unix-time-milliseconds", _) => self.of(&["33000000000000", "34000000000000", "1"]),
            ("timeout", _) => "0.001",
            ("path", _) => self.of(&["$", "$", "$.a", "$..a", "$[0]", ".a"]),
            ("json", _) => self.of(&["1", "true", r#""x""#, "[1,2]", r#"{"a":[1.5]}"#]),
            // The digests of `a` and `1`.
            ("digest", _) => self.of(&["e6c632b61e964e1f", "65cd25028f98f158"]),
            ("bound", _) => self.of(INTEGERS),
            ("encoding", _) => self.of(&["u1", "u8", "i8", "u13", "i64", "u63", "i5"]),
            ("db" | "destination-db" | "index1" | "index2", _) => self.of(&["0", "1"]),
            ("bit", _) => self.of(&["0", "1"]),
            ("value", Kind::Integer) if spec.name == "setbit" => self.of(&["0", "1"]),
            ("longitude", _) => self.of(&["13.361389", "15.087269", "2.349", "-122.4", "179.9", "-179.9"]),
            ("latitude", _) => self.of(&["38.115556", "37.502669", "48.8567", "37.8", "0", "-80"]),
            ("radius" | "width" | "height", _) => self.of(&["0", "100", "500", "20000"]),
            ("start" | "stop" | "min" | "max", Kind::String) if spec.name.ends_with("lex") => {
                self.of(&["-", "+", "[a", "(b", "[c", "[abc"])
            }
            (_, Kind::Integer) => self.of(INTEGERS),
            (_, Kind::Double) => self.of(DOUBLES),
            (_, Kind::Pattern) => self.of(&["*", "?1", "s*", "[a-c]", "#", "h*->a", "*1"]),
            _ => self.of(WORDS),
        }
    }
}
