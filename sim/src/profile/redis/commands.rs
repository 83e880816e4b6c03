//! The commands of batches: few keys of each type, each named by its letter and a number.

use super::generate::Mix;
use crate::chooser::Salted;

/// Each type's keys begin with its letter. Geographic positions and HyperLogLogs are missing here: commands on sorted sets and strings
/// would make them invalid.
const LETTERS: &[&str] = &["s", "l", "z", "h", "u", "x"];

/// Draws the commands of a batch.
pub(super) fn commands(random: &mut Salted, mix: &Mix) -> Vec<String> {
    (0..1 + random.below(mix.commands_max)).flat_map(|_| command(random, mix)).collect()
}

fn command(random: &mut Salted, mix: &Mix) -> Vec<String> {
    let one = match random.weighted(&mix.families) {
        0 => string(random, mix),
        1 => list(random, mix),
        2 => key(random, mix),
        4 => zset(random, mix),
        5 => hash(random, mix),
        6 => set(random, mix),
        7 => stream(random, mix),
        8 => bits(random, mix),
        9 => geo(random, mix),
        10 => sketch(random, mix),
        _ => return whole(random, mix),
    };
    vec![one]
}

/// Returns a word of `words`.
fn word<'w>(random: &mut Salted, words: &[&'w str]) -> &'w str {
    words[random.below(words.len() as u64) as usize]
}

/// Returns a key that usually has the type with this letter.
fn key_of(random: &mut Salted, mix: &Mix, letter: &str) -> String {
    let letter = if random.below(20) == 0 { word(random, LETTERS) } else { letter };
    format!("{letter}{}", random.below(mix.keys))
}

/// Returns a key of any type.
pub(super) fn any_key(random: &mut Salted, mix: &Mix) -> String {
    let letter = word(random, LETTERS);
    key_of(random, mix, letter)
}

/// Returns an index, from either end.
fn index(random: &mut Salted, mix: &Mix) -> i64 {
    let at = random.below(mix.elements_max + 2) as i64;
    if random.below(2) == 0 { at } else { -at }
}

fn value(random: &mut Salted, mix: &Mix) -> String {
    match random.below(4) {
        0 => random.below(100).to_string(),
        1 => format!("v{}*{}", random.below(50), 1 + random.below(mix.bytes_max)),
        _ => format!("v{}", random.below(50)),
    }
}

fn string(random: &mut Salted, mix: &Mix) -> String {
    let key = key_of(random, mix, "s");
    let value = value(random, mix);
    match random.below(20) {
        0..4 => format!("get {key}"),
        4..7 => format!("set {key} {value}"),
        7 => format!("set {key} {value} px {}", 1 + random.below(1_000)),
        8 => format!("set {key} {value} {}", word(random, &["nx", "xx", "keepttl", "get", "nx get", "xx keepttl"])),
        9 => format!("{} {key} {value}", word(random, &["getset", "append"])),
        10 => format!("append {key} {value}"),
        11 => format!("{} {key}", word(random, &["getdel", "strlen", "incr", "decr"])),
        12..14 => format!("incrby {key} {}", random.below(40) as i64 - 20),
        14 => format!("getrange {key} {} {}", index(random, mix), index(random, mix)),
        15 => format!("setrange {key} {} {value}", random.below(mix.bytes_max)),
        16..18 => format!("mget {key} {}", any_key(random, mix)),
        _ => format!("{} {key} {value} {} {value}", word(random, &["mset", "msetnx"]), key_of(random, mix, "s")),
    }
}

/// Returns elements to add: usually a few, sometimes enough to reach the larger encoding at once.
fn elements(random: &mut Salted, mix: &Mix, name: &str) -> String {
    let first = random.below(20);
    match random.below(4) {
        0 => value(random, mix),
        _ => format!("{name}{first}..{}", first + random.below(mix.elements_max)),
    }
}

fn list(random: &mut Salted, mix: &Mix) -> String {
    let key = key_of(random, mix, "l");
    let end = |random: &mut Salted| word(random, &["left", "right"]);
    match random.below(24) {
        0..6 => format!(
            "{} {key} {}",
            word(random, &["lpush", "rpush", "rpush", "lpushx", "rpushx"]),
            elements(random, mix, "e")
        ),
        6..9 => format!("{} {key}", word(random, &["lpop", "rpop", "llen"])),
        9 => format!("{} {key} {}", word(random, &["lpop", "rpop"]), random.below(mix.elements_max)),
        10..14 => format!("lrange {key} {} {}", index(random, mix), index(random, mix)),
        14 => format!("lrange {key} 0 -1"),
        15 => format!("lindex {key} {}", index(random, mix)),
        16 => format!("lset {key} {} {}", index(random, mix), value(random, mix)),
        17..19 => format!("ltrim {key} {} {}", index(random, mix), index(random, mix)),
        19 => format!("lrem {key} {} e{}", random.below(5) as i64 - 2, random.below(30)),
        20..22 => {
            format!("linsert {key} {} e{} {}", word(random, &["before", "after"]), random.below(30), value(random, mix))
        }
        _ => format!("lmove {key} {} {} {}", key_of(random, mix, "l"), end(random), end(random)),
    }
}

fn hash(random: &mut Salted, mix: &Mix) -> String {
    let key = key_of(random, mix, "h");
    let field = |random: &mut Salted| format!("f{}", random.below(mix.elements_max + 20));
    let first = random.below(20);
    let several = format!("f{first}..{}", first + random.below(mix.elements_max));
    match random.below(if mix.expires_fields { 26 } else { 22 }) {
        0..5 => format!("hset {key} {several}={}", random.below(100)),
        5..7 => format!("hset {key} {} {}", field(random), value(random, mix)),
        7 => format!("hsetnx {key} {} {}", field(random), value(random, mix)),
        8..11 => format!("hincrby {key} {} {}", field(random), random.below(9)),
        11 => format!("hdel {key} {}", field(random)),
        12..14 => format!("hdel {key} {several}"),
        14 => format!("{} {key} {}", word(random, &["hget", "hexists", "hstrlen"]), field(random)),
        15..17 => format!("hmget {key} {several}"),
        17 => format!("hscan {key} 0 count 100000"),
        22..26 => {
            let count = 1 + random.below(mix.elements_max);
            let fields = format!("fields {count} f{first}..{}", first + count - 1);
            match random.below(6) {
                0..3 => format!(
                    "hpexpire {key} {} {} {fields}",
                    random.below(1_000),
                    word(random, &["", "", "nx", "xx", "gt", "lt"])
                ),
                3 => format!("hpersist {key} {fields}"),
                _ => format!("{} {key} {fields}", word(random, &["hpttl", "hpexpiretime"])),
            }
        }
        _ => format!("{} {key}", word(random, &["hgetall", "hgetall", "hlen", "hkeys", "hvals"])),
    }
}

fn set(random: &mut Salted, mix: &Mix) -> String {
    let (key, other) = (key_of(random, mix, "u"), key_of(random, mix, "u"));
    let first = random.below(20);
    let several = format!("m{first}..{}", first + random.below(mix.elements_max));
    match random.below(24) {
        0..6 => format!("sadd {key} {several}"),
        6..9 => format!("srem {key} {several}"),
        9 => format!("srem {key} m{}", random.below(30)),
        10..12 => format!("smembers {key}"),
        12 => format!("scard {key}"),
        13 => format!("smismember {key} {several}"),
        14..16 => format!("smove {key} {other} m{}", random.below(30)),
        16 => format!("{} {key}", word(random, &["spop", "srandmember"])),
        17..19 => format!("{} {key} {}", word(random, &["spop", "srandmember"]), 1 + random.below(mix.elements_max)),
        19..21 => format!("{} {key} {other}", word(random, &["sinter", "sunion", "sdiff"])),
        21 => format!("sscan {key} 0 count 100000"),
        _ => {
            let store = word(random, &["sinterstore", "sunionstore", "sdiffstore"]);
            format!("{store} {} {key} {other}", key_of(random, mix, "u"))
        }
    }
}

fn zset(random: &mut Salted, mix: &Mix) -> String {
    let key = key_of(random, mix, "z");
    let member = |random: &mut Salted| format!("m{}", random.below(mix.elements_max + 20));
    let score = |random: &mut Salted| random.below(mix.elements_max + 20) as f64 / 2.0;
    match random.below(24) {
        0..5 => {
            let first = random.below(20);
            let last = first + random.below(mix.elements_max);
            let options = word(random, &["", "", "", "nx", "xx ch", "gt", "lt ch"]);
            format!("zadd {key} {options} m{first}..{last}@{}", random.below(mix.elements_max))
        }
        5..9 => format!("zadd {key} {} {}", score(random), member(random)),
        9..11 => format!("zincrby {key} {} {}", score(random) - 5.0, member(random)),
        11 => format!("zrem {key} {} {}", member(random), member(random)),
        12..14 => {
            let first = random.below(20);
            format!("zrem {key} m{first}..{}", first + random.below(mix.elements_max))
        }
        14 => format!("{} {key} {}", word(random, &["zpopmin", "zpopmax"]), random.below(mix.elements_max)),
        15 => format!("zscore {key} {}", member(random)),
        16..19 => format!("{} {key} {}", word(random, &["zrank", "zrevrank"]), member(random)),
        19 => format!("zcount {key} {} ({}", score(random), score(random)),
        20 => format!("zrangebyscore {key} ({} {} withscores", score(random), score(random)),
        21 => format!("zrange {key} 0 -1 withscores"),
        _ => format!("{} {key} {} {}", word(random, &["zrange", "zrevrange"]), index(random, mix), index(random, mix)),
    }
}

/// Returns a stream id that may exist.
fn id(random: &mut Salted, mix: &Mix) -> String {
    format!("{}-{}", random.below(6), random.below(mix.elements_max + 5))
}

fn stream(random: &mut Salted, mix: &Mix) -> String {
    let key = key_of(random, mix, "x");
    let group = format!("g{}", random.below(2));
    let consumer = format!("c{}", random.below(3));
    let count = 1 + random.below(mix.elements_max);
    match random.below(36) {
        0..8 => {
            let trim = match random.below(8) {
                0 => format!("maxlen {}", random.below(mix.elements_max)),
                1 => format!("minid {}", id(random, mix)),
                2 => "nomkstream".to_owned(),
                _ => String::new(),
            };
            // Most ids are close to each other, so that other commands hit them; ids from the clock are much larger.
            let id = if random.below(12) == 0 { "*".to_owned() } else { id(random, mix) };
            format!("xadd {key} {trim} {id} f{} {}", random.below(3), value(random, mix))
        }
        8 => format!("xlen {key}"),
        9 => format!("xrange {key} - + count {count}"),
        10 => format!("xrevrange {key} + {} count {count}", id(random, mix)),
        11..13 => format!("xdel {key} {} {}", id(random, mix), id(random, mix)),
        13 => format!("xtrim {key} {} {}", word(random, &["maxlen", "minid"]), random.below(6)),
        14 => format!("xread count {count} streams {key} {} {} 0", key_of(random, mix, "x"), id(random, mix)),
        15..18 => format!("xgroup create {key} {group} {} mkstream", word(random, &["0", "$", "0"])),
        18 => match random.below(4) {
            0 => format!("xgroup destroy {key} {group}"),
            1 => format!("xgroup setid {key} {group} {}", id(random, mix)),
            2 => format!("xgroup createconsumer {key} {group} {consumer}"),
            _ => format!("xgroup delconsumer {key} {group} {consumer}"),
        },
        19..25 => {
            let acknowledges = word(random, &["", "", "", "noack"]);
            format!("xreadgroup group {group} {consumer} count {count} {acknowledges} streams {key} >")
        }
        25 => format!("xreadgroup group {group} {consumer} count {count} streams {key} {}", id(random, mix)),
        26..30 => format!("xack {key} {group} {} {}", id(random, mix), id(random, mix)),
        30 => format!("xpending {key} {group}"),
        31 => format!("xpending {key} {group} - + {count}"),
        32..34 => {
            format!("xclaim {key} {group} {consumer} {} {} {}", random.below(99), id(random, mix), id(random, mix))
        }
        _ => format!("xautoclaim {key} {group} {consumer} {} {} count {count}", random.below(99), id(random, mix)),
    }
}

fn bits(random: &mut Salted, mix: &Mix) -> String {
    let (key, other) = (key_of(random, mix, "s"), key_of(random, mix, "s"));
    let (at, unit) = (random.below(mix.bytes_max * 8), word(random, &["", "byte", "bit"]));
    let (start, end) = (index(random, mix), index(random, mix));
    match random.below(8) {
        0..2 => format!("setbit {key} {at} {}", random.below(2)),
        2 => format!("getbit {key} {at}"),
        3 => format!("bitcount {key} {start} {end} {unit}"),
        4 => format!("bitpos {key} {}", random.below(2)),
        5 => format!("bitpos {key} {} {start} {end} {unit}", random.below(2)),
        6 => format!("bitop not {key} {other}"),
        _ => format!("bitop {} {key} {other} {}", word(random, &["and", "or", "xor"]), key_of(random, mix, "s")),
    }
}

fn geo(random: &mut Salted, mix: &Mix) -> String {
    let key = format!("p{}", random.below(mix.keys));
    let point = |random: &mut Salted| {
        (
            random.below(360) as f64 - 179.9,
            random.below(160) as f64 - 79.9,
            format!("m{}", random.below(mix.elements_max)),
        )
    };
    let ((longitude, latitude, one), (east, north, other)) = (point(random), point(random));
    match random.below(12) {
        0..5 => format!("geoadd {key} {longitude} {latitude} {one} {east} {north} {other}"),
        5 => format!("zrem {key} {one}"),
        6 => format!("del {key}"),
        7 => format!("zrange {key} 0 -1 withscores"),
        8 => format!("geopos {key} {one} {other}"),
        9 => format!("geodist {key} {one} {other}"),
        _ => format!("geosearch {key} fromlonlat {longitude} {latitude} byradius {} km", 10 << random.below(11)),
    }
}

fn sketch(random: &mut Salted, mix: &Mix) -> String {
    let key = |random: &mut Salted| format!("y{}", random.below(mix.keys));
    let first = random.below(1_000);
    let several = format!("e{first}..{}", first + random.below(mix.elements_max));
    match random.below(10) {
        0..5 => format!("pfadd {} {several}", key(random)),
        5 => format!("pfmerge {} {} {}", key(random), key(random), key(random)),
        6 => format!("{} {}", word(random, &["del", "persist"]), key(random)),
        7 => format!("pexpire {} {}", key(random), random.below(1_000)),
        _ => format!("pfcount {} {}", key(random), key(random)),
    }
}

/// Draws a blocking command with a timeout of `timeout_ms`. It waits for one key, or for several of a type if `several` is set.
pub(super) fn waiting(random: &mut Salted, mix: &Mix, several: bool, timeout_ms: u64) -> String {
    let timeout = timeout_ms as f64 / 1000.0;
    let kind = random.below(10);
    let letter = if kind < 6 { "l" } else { "z" };
    let mut keys = format!("{letter}{}", random.below(mix.keys));
    if several && random.below(2) == 0 {
        keys = format!("{letter}0..{}", mix.keys - 1);
    }
    let end = |random: &mut Salted| word(random, &["left", "right"]);
    match kind {
        0..2 if several => {
            let (from, to) = (random.below(mix.keys), random.below(mix.keys));
            format!("blmove l{from} l{to} {} {} {timeout}", end(random), end(random))
        }
        0..6 => format!("{} {keys} {timeout}", word(random, &["blpop", "brpop"])),
        6..8 => format!("{} {keys} {timeout}", word(random, &["bzpopmin", "bzpopmax"])),
        8 => format!("xread count 3 block {timeout_ms} streams x{} $", random.below(mix.keys)),
        _ => {
            let (group, consumer) = (random.below(2), random.below(3));
            format!("xreadgroup group g{group} c{consumer} block {timeout_ms} streams x{} >", random.below(mix.keys))
        }
    }
}

fn key(random: &mut Salted, mix: &Mix) -> String {
    let (key, other) = (any_key(random, mix), any_key(random, mix));
    match random.below(20) {
        0..3 => format!("{} {key}", word(random, &["del", "unlink"])),
        3 => format!("del {key} {other}"),
        4 => format!("exists {key} {other} {key}"),
        5 => format!("type {key}"),
        6..9 => format!("pexpire {key} {}", random.below(1_000)),
        9 => format!("pexpire {key} {} {}", random.below(1_000), word(random, &["nx", "xx", "gt", "lt"])),
        10 => format!("persist {key}"),
        11..13 => format!("{} {key}", word(random, &["pttl", "pexpiretime"])),
        13..15 => format!("rename {key} {other}"),
        15 => format!("renamenx {key} {other}"),
        16..18 => {
            format!("copy {key} {other} db {} {}", random.below(mix.databases), word(random, &["", "replace"]))
        }
        _ => format!("move {key} {}", random.below(mix.databases)),
    }
}

/// Returns commands on whole databases. They lock all keys, so that the results of the other reads are judged as well.
fn whole(random: &mut Salted, mix: &Mix) -> Vec<String> {
    let first = match random.below(6) {
        0..2 => "flushdb".to_owned(),
        2 => "flushall".to_owned(),
        _ => format!("swapdb {} {}", random.below(mix.databases), random.below(mix.databases)),
    };
    let mut all = vec![first];
    all.extend(["dbsize", "keys *"].iter().filter(|_| random.below(2) == 0).map(|line| (*line).to_owned()));
    all
}
