//! Generates requests from the server's command table, which covers new commands automatically.
//!
//! Each seed uses only a few commands, keys and arguments, so that requests collide and repeat the same pattern for a
//! long time. Half of the seeds switch to other commands after a few conversations (steps that send generated requests
//! to one node).

use super::aging::{self, AGING_WORKLOADS, AgingWorkload};
use crate::program::specs;
use aidb_redis::command::registry::syntax::{Argument, Kind};
use aidb_redis::command::registry::{ADMIN, BLOCKING, DENYOOM, READONLY, Spec, WHOLE, WRITE};
use aidb_sim::base::chooser::Salted;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Commands that expose a value's encoding, are slow, or depend on the state of the disk.
const INTERNAL: [&str; 3] = ["corruption|discard", "pfdebug", "pfselftest"];
/// Command groups that accept keys of any type.
const UNTYPED_GROUPS: [&str; 2] = ["generic", "server"];
/// Unusual values that may replace any argument in a malformed request.
const UNUSUAL_VALUES: [&str; 9] = ["x", "0", "-1", "-7", "nan", "inf", "1e400", "(1", "1.5"];
/// Number of requests after which stream IDs advance by a millisecond.
const SERIALS_PER_MS: u64 = 50;
/// Maximum value length for seeds that use `LCS`, which takes quadratic time.
const LCS_BYTES_MAX: u64 = 100;
/// Candidate values for each argument name.
const ARGUMENT_VALUES: [(&[&str], &[&str]); 23] = [
    (&["seconds"], &["1", "100", "5000"]),
    (&["milliseconds", "ttl"], &["1", "3", "10", "40", "200", "900000", "900000"]),
    (&["timeout"], &["0.002", "0.02", "0.2"]),
    (&["unix-time-seconds"], &["1", "3300000000", "3400000000"]),
    (&["unix-time-milliseconds"], &["1", "3300000000000", "3400000000000"]),
    (&["min-idle-time"], &["0", "0", "5"]),
    (&["bit"], &["0", "1"]),
    (&["cursor", "iterator"], &["0"]),
    (&["encoding"], &["u1", "u8", "i8", "u13", "i40"]),
    (&["type"], &["string", "list"]),
    (&["group", "groupname"], &["g", "g", "g", "h"]),
    (&["consumer", "consumername"], &["alice", "bob"]),
    (&["serialized-value"], &["PAYLOAD"]),
    (&["pattern"], &["*", "*", "*0", "#", "str*"]),
    (&["longitude"], &["13.36", "15.08", "-122.4"]),
    (&["latitude"], &["38.11", "37.5", "-80"]),
    (&["radius", "width", "height"], &["1", "500", "9000"]),
    (&["weight", "bound"], &["1", "2", "9"]),
    (&["path"], &["$", "$", "$", "$.a", "$..a", "$[0]", ".a"]),
    (&["json"], &["1", r#""x""#, "[1,2]", r#"{"a":[1]}"#, r#"{"a":1.5}"#, r#"{"a":"x"}"#, "true"]),
    (&["error-rate"], &["0.1", "0.01"]),
    (&["capacity"], &["2", "20"]),
    (&["threshold"], &["0", "2", "5", "40"]),
];

/// Generates random requests from a per-seed selection of commands.
pub(super) struct RequestGenerator {
    pub(super) random: Salted,
    /// The enabled commands, each repeated according to its weight.
    commands: Vec<&'static Spec>,
    /// The parsed syntax of each command generated so far.
    arguments: BTreeMap<&'static str, Rc<[Argument]>>,
    may_flush: bool,
    aging_workload: Option<AgingWorkload>,
    /// The number of keys per data type.
    keys: u64,
    pub(super) databases: u64,
    /// Maximum elements added per request, and maximum value length.
    elements_max: u64,
    bytes_max: u64,
    /// The hash tag for subsequently generated keys.
    pub(super) tag: &'static str,
    /// Whether the current request may repeat options and contain invalid arguments.
    is_malformed: bool,
    /// Whether the current request uses the maximum number of elements for this seed.
    is_filling: bool,
    /// A counter used to number messages and stream entries.
    pub(super) serial: u64,
}

fn is_typed(spec: &Spec) -> bool {
    !UNTYPED_GROUPS.contains(&spec.group.name)
}

/// Returns whether a command creates values or adds elements.
fn adds_data(spec: &Spec) -> bool {
    spec.has(DENYOOM) && ["add", "push", "set", "create"].iter().any(|end| spec.name.ends_with(end))
}

impl RequestGenerator {
    /// Creates a generator. Unless `may_flush` is set, it omits commands that would remove other steps' keys.
    pub(super) fn new(seed: u64, databases: u64, may_flush: bool) -> RequestGenerator {
        let mut random = Salted::new(seed);
        let keys = random.pick(&[1, 2, 2, 4]);
        let elements_max = random.pick(&[2, 2, 3, 3, 10, 120, 120, 190]);
        let bytes_max = random.pick(&[10, 10, 10, 100, 100, 1500, 9000, 20_000]);

        let mut generator = RequestGenerator {
            random,
            commands: Vec::new(),
            arguments: BTreeMap::new(),
            may_flush,
            aging_workload: None,
            keys,
            databases,
            elements_max,
            bytes_max,
            tag: "",
            is_malformed: false,
            is_filling: false,
            serial: 0,
        };
        generator.choose_commands();
        generator
    }

    /// Creates a generator for short requests, which use two keys per data type.
    pub(super) fn minimal(databases: u64) -> RequestGenerator {
        let generator = RequestGenerator::new(0, databases, false);
        RequestGenerator { keys: 2, elements_max: 2, bytes_max: 10, ..generator }
    }

    /// Returns whether this seed may generate the command.
    pub(super) fn is_eligible(&self, spec: &Spec) -> bool {
        let is_data = spec.flags & (WRITE | READONLY) != 0 && spec.group.name != "scripting" && spec.name != "lolwut";
        let is_slow = spec.name == "lcs" && self.bytes_max > LCS_BYTES_MAX;
        is_data && !is_slow && !INTERNAL.contains(&spec.name)
    }

    /// Selects the commands for the next requests. One write command gets a fifth of them, to exercise its rarer
    /// options.
    pub(super) fn choose_commands(&mut self) {
        let all: Vec<&'static Spec> = specs().values().copied().filter(|spec| self.is_eligible(spec)).collect();
        let writes: Vec<&'static Spec> =
            all.iter().copied().filter(|spec| spec.has(WRITE) && !spec.has(WHOLE)).collect();
        let primary = self.random.pick(&writes);

        // Types are weighted by their number of commands.
        let types: Vec<&str> = all.iter().filter(|spec| is_typed(spec)).map(|spec| spec.group.name).collect();
        let count = self.random.pick(&[1, 1, 2, 5]);
        let mut chosen_types: Vec<&str> = (0..count).map(|_| self.random.pick(&types)).collect();
        if is_typed(primary) {
            chosen_types[0] = primary.group.name;
        }

        let rarity = self.random.pick(&[1, 2, 4]);
        let mut commands = Vec::new();
        for spec in all {
            if self.may_flush || !spec.has(WHOLE | WRITE) {
                let weight = self.weight(spec, &chosen_types, rarity);
                commands.extend(vec![spec; weight as usize]);
            }
        }
        commands.extend(vec![primary; commands.len() / 4]);
        commands.push(specs()["set"]);

        self.commands = commands;
        self.aging_workload = if self.random.one_in(3) { Some(self.random.pick(&AGING_WORKLOADS)) } else { None };
    }

    /// Picks a command's weight. One in `rarity` of the commands on the `chosen_types` is enabled.
    fn weight(&mut self, spec: &Spec, chosen_types: &[&str], rarity: u64) -> u64 {
        if !is_typed(spec) {
            if spec.name == "pexpire" {
                return self.random.pick(&[0, 2, 8]);
            }
            return if self.random.one_in(2 * rarity) { self.random.pick(&[1, 1, 3]) } else { 0 };
        }
        if !chosen_types.contains(&spec.group.name) {
            return 0;
        }

        if adds_data(spec) {
            let weight = if spec.name == "xgroup|create" { 12 } else { 24 };
            return weight / rarity;
        }
        if !self.random.one_in(rarity) {
            return 0;
        }
        let weight = self.random.pick(&[1, 1, 4]);
        if spec.flags & (WRITE | BLOCKING) != 0 { 2 * weight } else { weight }
    }

    /// Samples up to `tries` of this seed's commands and returns the first that satisfies `is_wanted`.
    fn find_command(&mut self, tries: usize, is_wanted: impl Fn(&Spec) -> bool) -> Option<&'static Spec> {
        for _ in 0..tries {
            let spec = self.random.pick(&self.commands);
            if is_wanted(spec) {
                return Some(spec);
            }
        }
        None
    }

    /// Generates a connection or cluster request that does not affect other clients.
    pub(super) fn inquiry(&mut self) -> String {
        let is_inquiry =
            |spec: &&Spec| ["connection", "cluster"].contains(&spec.group.name) && spec.flags & (ADMIN | WRITE) == 0;
        let inquiries: Vec<&Spec> = specs().values().copied().filter(is_inquiry).collect();
        let spec = self.random.pick(&inquiries);
        self.generate_request(spec)
    }

    /// Generates one of this seed's data commands, preferring one with these `flags`.
    pub(super) fn request(&mut self, flags: u32) -> String {
        if flags == 0
            && let Some(aging_workload) = self.aging_workload
            && !self.random.one_in(8)
        {
            return aging::generate(aging_workload, self.tag, &mut self.random);
        }

        let spec = self.find_command(50, |spec| spec.has(flags)).unwrap_or(self.commands[0]);
        self.generate_request(spec)
    }

    /// Generates a request that adds as many elements as this seed allows, sometimes followed by TTLs on the key and
    /// some fields.
    pub(super) fn filling(&mut self) -> Vec<String> {
        let spec = self.find_command(50, adds_data).unwrap_or(self.commands[0]);
        self.is_filling = true;
        let request = self.generate_request(spec);
        self.is_filling = false;

        let key = request.split(' ').nth(1).unwrap_or_default().to_owned();
        let mut requests = vec![request];
        if self.random.one_in(2) {
            requests.push(format!("pexpire {key} 900000"));
        }
        if key.contains("hash") && self.random.one_in(2) {
            requests.push(format!("hpexpire {key} 900000 FIELDS 4 m0 m1 m2 m3"));
        }
        requests
    }

    /// Picks one of the request's keys at random.
    pub(super) fn key_in(&mut self, request: &str) -> Option<String> {
        let words = Vec::from_iter(request.split(' ').map(str::as_bytes));
        let (_, spec) = aidb_redis::command::find_command(&words)?;
        let mut keys = Vec::new();
        spec.key_positions(&words, &mut |at| keys.push(words[at]));

        if keys.is_empty() {
            return None;
        }
        Some(self.random.pick(&keys).escape_ascii().to_string())
    }

    /// Picks a key, usually one whose type matches command group `group`.
    pub(super) fn key(&mut self, group: &str) -> String {
        let other = self.find_command(20, is_typed).map_or("string", |spec| spec.group.name);
        let group = if UNTYPED_GROUPS.contains(&group) || self.random.one_in(20) { other } else { group };
        format!("{}{group:.4}{}", self.tag, self.random.below(self.keys))
    }

    /// Generates a request from a command's syntax.
    pub(super) fn generate_request(&mut self, spec: &Spec) -> String {
        // An uppercase command name tells the model that the request may be malformed.
        self.is_malformed = self.random.one_in(8);
        let name = if self.is_malformed { spec.name.to_uppercase() } else { spec.name.to_owned() };
        let mut words = vec![name.replace('|', " ")];
        let arguments = self.arguments.entry(spec.name).or_insert_with(|| spec.arguments().into()).clone();
        self.append_arguments(spec, &arguments, &mut words);

        // A blocking command must keep its timeout.
        let must_stay_valid = spec.has(BLOCKING) || spec.has(WHOLE) || spec.syntax.contains("db");
        if self.is_malformed && words.len() > 2 && !must_stay_valid && self.random.one_in(3) {
            let at = 2 + self.random.below(words.len() as u64 - 2) as usize;
            words[at] = self.random.pick(&UNUSUAL_VALUES).to_owned();
        }
        words.join(" ")
    }

    /// Appends words for a sequence of `arguments`.
    fn append_arguments(&mut self, spec: &Spec, arguments: &[Argument], words: &mut Vec<String>) {
        // Later lists, and any count argument, match the length of the first list.
        let mut length = None;
        let mut count_at = None;
        for argument in arguments {
            if argument.optional {
                let is_likely = self.is_malformed || arguments.len() < 4 || argument.token == "BLOCK";
                if !self.random.one_in(if is_likely { 2 } else { 3 }) {
                    continue;
                }
            } else if argument.name.starts_with("num") && argument.kind == Kind::Integer {
                count_at = Some(words.len());
            }

            let mut occurrences = self.occurrences(spec, argument);
            if argument.multiple {
                occurrences = *length.get_or_insert(occurrences);
            }
            self.append_repeated(spec, argument, occurrences, words);

            if argument.multiple
                && let Some(at) = count_at.take()
            {
                words[at] = occurrences.to_string();
            }
        }
    }

    /// Picks how many times an argument occurs.
    fn occurrences(&mut self, spec: &Spec, argument: &Argument) -> u64 {
        let is_always_short = argument.name.contains("key") || argument.multiple_token || spec.name == "xadd";
        let is_long = !is_always_short && (self.is_filling || self.random.one_in(6));
        let max_count = if is_long { self.elements_max } else { 2 };

        if !argument.multiple {
            let is_repeated = self.is_malformed && argument.optional && self.random.one_in(2);
            return if is_repeated { 2 } else { 1 };
        }
        if self.is_filling { max_count } else { 1 + self.random.below(max_count) }
    }

    /// Appends `occurrences` occurrences of an argument.
    fn append_repeated(&mut self, spec: &Spec, argument: &Argument, occurrences: u64, words: &mut Vec<String>) {
        let repeats_token = argument.multiple_token || !argument.multiple || argument.kind == Kind::PureToken;
        // If a malformed request repeats an option, it uses the same alternative both times.
        let common_choice = self.random.bits();

        for index in 0..occurrences {
            if !argument.token.is_empty() && (index == 0 || repeats_token) {
                words.push(argument.token.to_owned());
            }
            match argument.kind {
                Kind::PureToken => {}
                Kind::Block => self.append_arguments(spec, &argument.arguments, words),
                Kind::OneOf => {
                    let choice = if argument.multiple { self.random.bits() } else { common_choice };
                    let at = choice as usize % argument.arguments.len();
                    self.append_arguments(spec, &argument.arguments[at..=at], words);
                }
                Kind::Key => words.push(self.key(spec.group.name)),
                _ => words.push(self.value(spec, argument, occurrences)),
            }
        }
    }

    /// Generates a value for an argument with `occurrences` occurrences.
    fn value(&mut self, spec: &Spec, Argument { name, kind, token, .. }: &Argument, occurrences: u64) -> String {
        let name = name.as_str();
        let number = self.random.below(self.elements_max + 2);
        if *token == "BLOCK" {
            return self.one_of(&["2", "20", "200"]);
        }
        if let Some((_, words)) = ARGUMENT_VALUES.iter().find(|(names, _)| names.contains(&name)) {
            return self.one_of(words);
        }
        if spec.group.name == "stream"
            && let Some(id) = self.stream_id(spec, name)
        {
            return id;
        }

        match (name, kind) {
            ("db" | "destination-db" | "index1" | "index2", _) => self.random.below(self.databases).to_string(),
            ("value", Kind::Integer) if spec.name == "setbit" => self.one_of(&["0", "1"]),
            ("min" | "max", _) if spec.name.contains("lex") => self.one_of(&["-", "+", "[m1", "(m3"]),
            ("min" | "max", Kind::Double) if self.random.one_in(3) => self.one_of(&["-inf", "+inf", "(1"]),
            ("offset", _) if ["string", "bitmap"].contains(&spec.group.name) => {
                self.random.below(self.bytes_max).to_string()
            }
            ("start" | "stop" | "end" | "index" | "min" | "max" | "increment", _) if self.random.one_in(3) => {
                format!("-{}", number + 1)
            }
            // The model supports only positive counts in stream commands.
            ("count" | "rank", Kind::Integer)
                if (self.is_malformed || spec.group.name != "stream") && self.random.one_in(5) =>
            {
                format!("-{}", number % 8 + 1)
            }
            ("start" | "stop" | "end" | "index" | "min" | "max" | "offset", _) => number.to_string(),
            (_, Kind::Integer) => (1 + self.random.pick(&[number, number % 8])).to_string(),
            (_, Kind::Double) => (number as f64 / 2.0).to_string(),
            _ => self.text(name, number, occurrences),
        }
    }

    /// Generates a stream ID if the argument called `name` takes one.
    fn stream_id(&mut self, spec: &Spec, name: &str) -> Option<String> {
        let last_ms = self.serial / SERIALS_PER_MS;
        let id = match name {
            "id" if spec.name == "xadd" => format!("{last_ms}-*"),
            "id" if spec.name == "xreadgroup" => self.one_of(&[">", ">", ">", "0"]),
            "id" if spec.name == "xread" => self.one_of(&["$", "$", "0"]),
            "id" if spec.name.starts_with("xgroup") => self.one_of(&["0", "0", "0-2"]),
            "start" => self.one_of(&["-", "-", "0-2"]),
            "end" => self.one_of(&["+", "+", "1"]),
            _ if name.ends_with("id") => format!("{}-{}", self.random.below(last_ms + 1), self.random.below(6)),
            _ => return None,
        };
        Some(id)
    }

    /// Generates a string containing `number`. Long values are less likely in long requests.
    fn text(&mut self, name: &str, number: u64, occurrences: u64) -> String {
        let may_be_long = matches!(name, "value" | "element");
        if may_be_long && self.random.one_in(4 * occurrences.max(self.elements_max / 10)) {
            return format!("v{number}*{}", 1 + self.random.below(self.bytes_max));
        }

        let is_plain_number = self.random.one_in(if name == "value" { 2 } else { 8 });
        if is_plain_number { number.to_string() } else { format!("m{number}") }
    }

    fn one_of(&mut self, words: &[&str]) -> String {
        self.random.pick(words).to_owned()
    }
}
