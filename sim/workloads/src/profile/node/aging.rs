//! Aging workload: repeats a few commands on large collections to fragment their pages and churn their caches.

use Word::{
    Between, Consumer, Count, Element, Field, Filler, Joined, Key, LargeValue, Offset, OneOfManyKeys, OneOfTwoKeys,
    RepeatCount, Repeated, Text,
};
use aidb_sim::base::chooser::Salted;

/// Number of times a [`Repeated`] list is generated.
const REPEATS: u64 = 100;
const ELEMENTS: u64 = 2 * REPEATS;
/// The largest [`Count`].
const COUNT_MAX: u64 = 12;
/// The number of distinct [`Field`]s, small enough for a collection to stay packed.
const FIELDS: u64 = 60;
/// Keeps [`Offset`]s within the first three chunks of a large string.
const OFFSET_MAX: u64 = 80_000;

/// The request templates for an aging workload, all equally likely.
pub(super) type AgingWorkload = &'static [&'static [Word]];

/// One element of a request template.
#[derive(Clone, Copy)]
pub(super) enum Word {
    /// Literal text.
    Text(&'static str),
    /// The key with this name.
    Key(&'static str),
    /// A key made of this prefix followed by 0 or 1.
    OneOfTwoKeys(&'static str),
    /// A key made of this prefix followed by a number from 1 to [`COUNT_MAX`].
    OneOfManyKeys(&'static str),
    /// This prefix followed by a number below [`ELEMENTS`].
    Element(&'static str),
    /// This prefix followed by a number from 1 to [`COUNT_MAX`].
    Count(&'static str),
    /// A number in this inclusive range.
    Between(u64, u64),
    /// One of [`FIELDS`] field names.
    Field,
    /// An offset into a large string.
    Offset,
    /// A string of up to this many bytes.
    Filler(u64),
    /// These words, concatenated without spaces.
    Joined(&'static [Word]),
    /// One of two stream consumers.
    Consumer,
    /// A value that is a few kilobytes long.
    LargeValue,
    /// These arguments, generated [`REPEATS`] times.
    Repeated(&'static [Word]),
    /// The number [`REPEATS`].
    RepeatCount,
}

const NUMBER: Word = Element("");
const MEMBER: Word = Element("m");
const COUNT: Word = Count("");

const SHORT_TEXT: Word = Filler(60);
const JSON_TEXT: Word = Joined(&[Text("\""), Filler(400), Text("\"")]);

pub(super) const AGING_WORKLOADS: [AgingWorkload; 17] = [
    SORTED_SETS,
    SETS,
    LISTS,
    HASHES,
    STREAMS,
    STRINGS,
    QUEUES,
    PACKED_HASHES,
    PACKED_LISTS_AND_ZSETS,
    LARGE_STRINGS,
    JSON_DOCUMENTS,
    BLOOM_FILTERS,
    LONG_NAMES,
    HYPERLOGLOGS,
    INLINE_LIMIT_STRINGS,
    LONG_LISTS,
    BULK_COMMANDS,
];

const SORTED_SETS: AgingWorkload = &[
    &[Text("zadd"), OneOfTwoKeys("sort"), Repeated(&[NUMBER, MEMBER])],
    &[Text("zadd"), OneOfTwoKeys("sort"), NUMBER, MEMBER],
    &[Text("zpopmin"), OneOfTwoKeys("sort"), COUNT],
    &[Text("zpopmax"), OneOfTwoKeys("sort"), COUNT],
    &[Text("zrem"), OneOfTwoKeys("sort"), MEMBER, MEMBER, MEMBER],
    &[Text("zrank"), OneOfTwoKeys("sort"), MEMBER],
    &[Text("zrange"), OneOfTwoKeys("sort"), Text("0"), COUNT],
    &[Text("zcount"), OneOfTwoKeys("sort"), NUMBER, NUMBER],
    &[Text("zremrangebyrank"), OneOfTwoKeys("sort"), COUNT, NUMBER],
];

const SETS: AgingWorkload = &[
    &[Text("sadd"), OneOfTwoKeys("set"), Repeated(&[MEMBER])],
    &[Text("spop"), OneOfTwoKeys("set")],
    &[Text("spop"), OneOfTwoKeys("set")],
    &[Text("srandmember"), OneOfTwoKeys("set")],
    &[Text("srem"), OneOfTwoKeys("set"), Repeated(&[MEMBER])],
    &[Text("sadd"), OneOfTwoKeys("set"), Repeated(&[MEMBER])],
    &[Text("spop"), OneOfTwoKeys("set"), COUNT],
];

const LISTS: AgingWorkload = &[
    &[Text("rpush"), OneOfTwoKeys("list"), Repeated(&[MEMBER])],
    &[Text("lrange"), OneOfTwoKeys("list"), Text("0"), COUNT],
    &[Text("lrange"), OneOfTwoKeys("list"), Count("-"), Text("-1")],
    &[Text("lpop"), OneOfTwoKeys("list"), COUNT],
    &[Text("lset"), OneOfTwoKeys("list"), COUNT, Text("x")],
    &[Text("lrem"), OneOfTwoKeys("list"), Text("1"), MEMBER],
    &[Text("lrem"), OneOfTwoKeys("list"), Count("-"), Text("x")],
    &[Text("lpos"), OneOfTwoKeys("list"), Text("x RANK -1 COUNT"), COUNT],
    &[Text("ltrim"), OneOfTwoKeys("list"), COUNT, Text("200")],
    &[Text("linsert"), OneOfTwoKeys("list"), Text("BEFORE"), MEMBER, Text("x")],
];

const HASHES: AgingWorkload = &[
    &[Text("hset"), OneOfTwoKeys("hash"), Repeated(&[MEMBER, COUNT])],
    &[Text("hpexpire"), OneOfTwoKeys("hash"), NUMBER, Text("FIELDS"), RepeatCount, Repeated(&[MEMBER])],
    &[Text("hlen"), OneOfTwoKeys("hash")],
    &[Text("hincrbyfloat"), OneOfTwoKeys("hash"), MEMBER, Text("1.5")],
    &[Text("hpersist"), OneOfTwoKeys("hash"), Text("FIELDS 1"), MEMBER],
    &[Text("hdel"), OneOfTwoKeys("hash"), MEMBER],
];

const STREAMS: AgingWorkload = &[
    &[Text("xgroup create"), OneOfTwoKeys("stre"), Text("g 0 MKSTREAM")],
    &[Text("xadd"), OneOfTwoKeys("stre"), Text("9-* f"), NUMBER],
    &[Text("xadd"), OneOfTwoKeys("stre"), Text("9-* f"), NUMBER],
    &[Text("xreadgroup GROUP g"), Consumer, Text("COUNT"), COUNT, Text("STREAMS"), OneOfTwoKeys("stre"), Text(">")],
    &[Text("xack"), OneOfTwoKeys("stre"), Text("g"), Repeated(&[Element("9-")])],
    &[Text("xpending"), OneOfTwoKeys("stre"), Text("g - +"), COUNT],
    &[Text("xdel"), OneOfTwoKeys("stre"), Count("9-"), Count("9-")],
    &[Text("xclaim"), OneOfTwoKeys("stre"), Text("g"), Consumer, Text("0"), Count("9-"), Count("9-")],
    &[Text("xnack"), OneOfTwoKeys("stre"), Text("g SILENT IDS 2"), Count("9-"), Count("9-")],
    &[
        Text("xreadgroup GROUP g"),
        Consumer,
        Text("CLAIM"),
        COUNT,
        Text("STREAMS"),
        Key("stre0"),
        Key("stre1"),
        Text("> >"),
    ],
    &[Text("xtrim"), OneOfTwoKeys("stre"), Text("MAXLEN ~"), COUNT],
    &[Text("xautoclaim"), OneOfTwoKeys("stre"), Text("g"), Consumer, Text("0 0")],
];

const STRINGS: AgingWorkload = &[
    &[Text("set"), OneOfTwoKeys("stri"), NUMBER],
    &[Text("set"), OneOfTwoKeys("stri"), LargeValue, Text("keepttl")],
    &[Text("get"), OneOfTwoKeys("stri")],
    &[Text("get"), OneOfTwoKeys("stri")],
    &[Text("append"), OneOfTwoKeys("stri"), NUMBER],
    &[Text("pexpire"), OneOfTwoKeys("stri"), COUNT],
    &[Text("set"), OneOfManyKeys("big"), NUMBER, Text("PX"), NUMBER],
    &[Text("persist"), OneOfManyKeys("big")],
    &[Text("del"), OneOfManyKeys("big"), OneOfTwoKeys("stri")],
];

const QUEUES: AgingWorkload = &[
    &[Text("rpush"), OneOfTwoKeys("list"), MEMBER],
    &[Text("blmove"), Key("list0"), Key("list1"), Text("LEFT RIGHT 0.02")],
    &[Text("blmove"), Key("list1"), Key("list2"), Text("RIGHT LEFT 0.02")],
    &[Text("blpop"), Key("list2"), OneOfTwoKeys("list"), Text("0.02")],
];

/// Hashes that stay packed but are too large to be rewritten on every change.
const PACKED_HASHES: AgingWorkload = &[
    &[Text("hset"), OneOfTwoKeys("hash"), Repeated(&[Field, SHORT_TEXT])],
    &[Text("hset"), OneOfTwoKeys("hash"), Field, SHORT_TEXT],
    &[Text("hset"), OneOfTwoKeys("hash"), Field, SHORT_TEXT],
    &[Text("hset"), OneOfTwoKeys("hash"), Field, NUMBER],
    &[Text("hincrby"), OneOfTwoKeys("hash"), Field, COUNT],
    &[Text("hdel"), OneOfTwoKeys("hash"), Field],
    &[Text("hget"), OneOfTwoKeys("hash"), Field],
    &[Text("hgetall"), OneOfTwoKeys("hash")],
    &[Text("pexpire"), OneOfTwoKeys("hash"), Text("900000")],
    &[Text("copy"), OneOfTwoKeys("hash"), OneOfManyKeys("hash"), Text("REPLACE")],
];

/// Like [`PACKED_HASHES`], but for a list and a sorted set.
const PACKED_LISTS_AND_ZSETS: AgingWorkload = &[
    &[Text("rpush"), Key("list0"), Repeated(&[SHORT_TEXT])],
    &[Text("ltrim"), Key("list0"), COUNT, Text("90")],
    &[Text("lset"), Key("list0"), COUNT, SHORT_TEXT],
    &[Text("lpush"), Key("list0"), SHORT_TEXT],
    &[Text("lpush"), Key("list0"), Text("x"), SHORT_TEXT, Text("x"), SHORT_TEXT],
    &[Text("lrem"), Key("list0"), Count("-"), Text("x")],
    &[Text("lmove"), Key("list0"), Key("list0"), Text("LEFT RIGHT")],
    &[Text("zadd"), Key("sort0"), Repeated(&[NUMBER, Joined(&[Field, Text("-with-a-longer-name")])])],
    &[Text("zincrby"), Key("sort0"), COUNT, Joined(&[Field, Text("-with-a-longer-name")])],
    &[Text("zpopmin"), Key("sort0")],
    &[Text("zrange"), Key("sort0"), Text("0"), COUNT],
];

const LARGE_STRINGS: AgingWorkload = &[
    &[Text("set"), OneOfTwoKeys("stri"), Filler(OFFSET_MAX)],
    &[Text("setrange"), OneOfTwoKeys("stri"), Offset, SHORT_TEXT],
    &[Text("setrange"), OneOfTwoKeys("stri"), Offset, LargeValue],
    &[Text("setrange"), OneOfTwoKeys("stri"), Offset, Filler(OFFSET_MAX)],
    &[Text("bitop XOR"), OneOfTwoKeys("stri"), Key("stri0"), Key("stri1")],
    &[Text("append"), OneOfTwoKeys("stri"), SHORT_TEXT],
    &[Text("setbit"), OneOfTwoKeys("stri"), Joined(&[Offset, Text("3")]), Text("1")],
    &[Text("getrange"), OneOfTwoKeys("stri"), Offset, Offset],
    &[Text("bitcount"), OneOfTwoKeys("stri"), Offset, Offset],
    &[Text("pexpire"), OneOfTwoKeys("stri"), Text("900000")],
    &[Text("copy"), OneOfTwoKeys("stri"), OneOfTwoKeys("stri"), Text("REPLACE")],
];

/// JSON documents that span multiple leaves.
const JSON_DOCUMENTS: AgingWorkload = &[
    &[Text("json.set"), OneOfTwoKeys("json"), Text(r#"$ {"o":{},"a":[],"n":1,"s":"s*17000"} NX"#)],
    &[Text("json.set"), OneOfTwoKeys("json"), Text(r#"$ {"s":"","n":1,"a":["a*9000","b*9000"],"o":{}} NX"#)],
    &[Text("json.arrappend"), OneOfTwoKeys("json"), Text("$.a"), Repeated(&[JSON_TEXT])],
    &[Text("json.arrtrim"), OneOfTwoKeys("json"), Text("$.a"), COUNT, NUMBER],
    &[Text("json.arrinsert"), OneOfTwoKeys("json"), Text("$.a"), COUNT, JSON_TEXT],
    &[Text("json.arrpop"), OneOfTwoKeys("json"), Text("$.a"), NUMBER],
    &[Text("json.set"), OneOfTwoKeys("json"), Joined(&[Text("$.o."), Field]), JSON_TEXT],
    &[Text("json.del"), OneOfTwoKeys("json"), Joined(&[Text("$.o."), Field])],
    &[Text("json.numincrby"), OneOfTwoKeys("json"), Text("$.n"), NUMBER],
    &[Text("json.set"), Key("json2"), Text(r#"$ {"s":"s*3000"}"#)],
    &[Text("pexpire"), Key("json2"), Text("900000")],
    &[Text("json.strappend"), OneOfTwoKeys("json"), Text("$.s"), JSON_TEXT],
    &[Text("json.get"), OneOfTwoKeys("json"), Joined(&[Text("$.a["), NUMBER, Text("]")]), Text("$.n")],
];

/// Bloom filters with multiple chunks and layers.
const BLOOM_FILTERS: AgingWorkload = &[
    &[Text("bf.reserve"), OneOfManyKeys("bloo"), Text("0.001 1000")],
    &[Text("bf.reserve"), OneOfManyKeys("bloo"), Text("0.0001 40 EXPANSION 4")],
    &[Text("bf.madd"), OneOfManyKeys("bloo"), Repeated(&[Joined(&[MEMBER, COUNT])])],
    &[Text("bf.add"), OneOfManyKeys("bloo"), MEMBER],
    &[Text("bf.mexists"), OneOfManyKeys("bloo"), MEMBER, MEMBER, MEMBER],
    &[Text("copy"), OneOfManyKeys("bloo"), OneOfManyKeys("bloo"), Text("REPLACE")],
    &[Text("del"), OneOfManyKeys("bloo")],
];

/// A name that falls on either side of the 1,024 bytes from which its store key is shortened.
const LONG_NAME: Word = Joined(&[Text("n*1020\""), Count("m"), COUNT]);

/// Names around the length limits that are part of the storage format, and that a seed therefore cannot lower.
const LONG_NAMES: AgingWorkload = &[
    &[Text("sadd"), Key("set0"), LONG_NAME, LONG_NAME, MEMBER],
    &[Text("srem"), Key("set0"), LONG_NAME, LONG_NAME],
    &[Text("hset"), Key("hash0"), LONG_NAME, COUNT, LONG_NAME, COUNT],
    &[Text("hpexpire"), Key("hash0"), NUMBER, Text("FIELDS 2"), LONG_NAME, LONG_NAME],
    &[Text("zadd"), Key("sort0"), Text("1"), LONG_NAME, COUNT, LONG_NAME],
    &[Text("zrank"), Key("sort0"), LONG_NAME],
    &[Text("zpopmin"), Key("sort0"), Text("1")],
    &[Text("zunionstore"), Key("sort1"), Text("2"), Key("sort0"), Key("set0")],
    &[Text("xadd"), OneOfTwoKeys("stre"), Text("9-*"), Filler(1500), COUNT],
];

const VISITORS: Word = Repeated(&[Joined(&[MEMBER, MEMBER]), Joined(&[NUMBER, MEMBER])]);

/// HyperLogLogs that outgrow the sparse encoding, whose limit is visible to clients.
const HYPERLOGLOGS: AgingWorkload = &[
    &[Text("pfadd"), Key("hype0"), VISITORS],
    &[Text("pfadd"), Key("hype1"), MEMBER],
    &[Text("pfcount"), OneOfTwoKeys("hype"), OneOfTwoKeys("hype")],
    &[Text("pfmerge"), OneOfTwoKeys("hype"), OneOfTwoKeys("hype")],
    &[Text("del"), Key("hype1")],
];

/// A length or offset within a few bytes of 16 KiB.
const NEAR_INLINE_LIMIT: Word = Between(16_380, 16_388);

/// Strings that cross the inline size limit, which is part of the storage format.
const INLINE_LIMIT_STRINGS: AgingWorkload = &[
    &[Text("set"), OneOfTwoKeys("stri"), Joined(&[Text("v*"), NEAR_INLINE_LIMIT])],
    &[Text("set"), OneOfTwoKeys("stri"), Text("w*16381")],
    &[Text("append"), OneOfTwoKeys("stri"), COUNT],
    &[Text("append"), OneOfTwoKeys("stri"), COUNT],
    &[Text("setrange"), OneOfTwoKeys("stri"), NEAR_INLINE_LIMIT, COUNT],
    &[Text("setbit"), OneOfTwoKeys("stri"), Between(131_060, 131_084), Text("1")],
    &[Text("getrange"), OneOfTwoKeys("stri"), Text("16370"), NEAR_INLINE_LIMIT],
    &[Text("bitop OR"), OneOfTwoKeys("stri"), Key("stri0"), Key("stri1")],
    &[Text("pexpire"), OneOfTwoKeys("stri"), Text("900000")],
    &[Text("rename"), OneOfTwoKeys("stri"), OneOfTwoKeys("stri")],
];

const LIST_INDEX: Word = Between(0, 600);

/// A list that spans several stretches, whose length of 256 positions is part of the storage format.
const LONG_LISTS: AgingWorkload = &[
    &[Text("rpush"), Key("list0"), Repeated(&[MEMBER, MEMBER, MEMBER])],
    &[Text("lpush"), Key("list0"), Repeated(&[MEMBER])],
    &[Text("linsert"), Key("list0"), Text("AFTER"), MEMBER, Text("x")],
    &[Text("linsert"), Key("list0"), Text("BEFORE x y")],
    &[Text("linsert"), Key("list0"), Text("AFTER y x")],
    &[Text("lrem"), Key("list0"), Count("-"), MEMBER],
    &[Text("lindex"), Key("list0"), LIST_INDEX],
    &[Text("lset"), Key("list0"), Joined(&[Text("-"), Between(1, 600)]), Text("x")],
    &[Text("rpop"), Key("list0"), NUMBER],
    &[Text("ltrim"), Key("list0"), NUMBER, Text("700")],
];

/// Commands that build or remove many elements, which on disk they do in steps.
const BULK_COMMANDS: AgingWorkload = &[
    &[Text("restore"), Key("list0"), Text("0 LIST_PAYLOAD REPLACE")],
    &[Text("restore"), Key("set0"), Text("0 SET_PAYLOAD REPLACE")],
    &[Text("zadd"), Key("sort0"), Repeated(&[NUMBER, MEMBER])],
    &[Text("zunionstore"), OneOfTwoKeys("sort"), Text("2"), Key("sort0"), Key("set0")],
    &[Text("sunionstore"), Key("set1"), Key("set0"), Key("set1")],
    &[Text("sort"), Key("set1"), Text("ALPHA STORE"), Key("list1")],
    &[Text("zremrangebyrank"), OneOfTwoKeys("sort"), COUNT, NUMBER],
    &[Text("zpopmax"), OneOfTwoKeys("sort"), NUMBER],
    &[Text("spop"), Key("set1"), NUMBER],
];

/// Generates a request for an aging workload. Its keys start with the hash `tag`.
pub(super) fn generate(aging_workload: AgingWorkload, tag: &str, random: &mut Salted) -> String {
    let template = random.pick(aging_workload);
    generate_words(template, tag, random)
}

fn generate_words(words: &[Word], tag: &str, random: &mut Salted) -> String {
    let generated: Vec<String> = words.iter().map(|word| generate_word(*word, tag, random)).collect();
    generated.join(" ")
}

fn generate_word(word: Word, tag: &str, random: &mut Salted) -> String {
    match word {
        Text(text) => text.to_owned(),
        Key(name) => format!("{tag}{name}"),
        OneOfTwoKeys(name) => format!("{tag}{name}{}", random.below(2)),
        OneOfManyKeys(name) => format!("{tag}{name}{}", generate_count(random)),
        Element(prefix) => format!("{prefix}{}", random.below(ELEMENTS)),
        Count(prefix) => format!("{prefix}{}", generate_count(random)),
        Between(low, high) => (low + random.below(high - low + 1)).to_string(),
        Field => format!("f{}", random.below(FIELDS)),
        Offset => random.below(OFFSET_MAX).to_string(),
        Filler(bytes_max) => format!("v{}*{}", random.below(ELEMENTS), 1 + random.below(bytes_max)),
        Joined(words) => words.iter().map(|word| generate_word(*word, tag, random)).collect(),
        Consumer => format!("c{}", random.below(2)),
        LargeValue => format!("v*{}", 1000 * generate_count(random)),
        Repeated(words) => {
            let generated: Vec<String> = (0..REPEATS).map(|_| generate_words(words, tag, random)).collect();
            generated.join(" ")
        }
        RepeatCount => REPEATS.to_string(),
    }
}

fn generate_count(random: &mut Salted) -> u64 {
    1 + random.below(COUNT_MAX)
}
