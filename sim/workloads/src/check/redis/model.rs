//! The model: numbered databases as plain maps. It is written from the documented behaviour of the commands, and shares
//! no code with the product.
//!
//! **Limits:** it implements the common forms of the common commands; `known_form` rejects everything else.

use super::reply::Reply;
use super::stream::Stream;
use super::{bitfield, bits, geo, hash, keys, list, set, sketch, stream, string, zset, zset_algebra};
use crate::check::text::{ByText, Text, texts};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

/// The value stored at a key.
#[derive(Clone, PartialEq)]
pub enum Value {
    /// A string.
    String(Vec<u8>),
    /// A list, from left to right.
    List(Vec<Vec<u8>>),
    /// A hash.
    Hash(hash::Hash),
    /// A set.
    Set(BTreeSet<Vec<u8>>),
    /// A sorted set: members and their scores.
    Zset(BTreeMap<Vec<u8>, f64>),
    /// A stream.
    Stream(Stream),
    /// A HyperLogLog.
    Sketch(sketch::Sketch),
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::String(text) => write!(f, "String({:?})", Text(text)),
            Value::List(list) => write!(f, "List({:?})", texts(list)),
            Value::Hash(hash) => write!(f, "Hash({:?})", ByText(hash)),
            Value::Set(set) => write!(f, "Set({:?})", texts(set)),
            Value::Zset(zset) => write!(f, "Zset({:?})", ByText(zset)),
            Value::Stream(stream) => write!(f, "{stream:?}"),
            Value::Sketch(registers) => write!(f, "Sketch({registers:?})"),
        }
    }
}

/// A key's value and expiry time.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// The stored value.
    pub value: Value,
    /// The expiry time in milliseconds, if any.
    pub expiry: Option<u64>,
}

/// One database.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Db {
    /// The keys. Copies of a database share their unchanged entries.
    pub keys: BTreeMap<Vec<u8>, Rc<Entry>>,
}

/// All databases.
pub type Model = Vec<Db>;

/// An error code, such as `WRONGTYPE`.
pub type Code = &'static str;
/// The result of a command.
pub type Outcome = Result<Reply, Code>;

/// The key has another type.
pub(super) const WRONG_TYPE: Code = "WRONGTYPE";
/// Most other errors.
pub(super) const ERR: Code = "ERR";

/// One command.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// The command name and arguments.
    pub args: &'a [Vec<u8>],
    /// The time at which the command runs.
    pub now_ms: u64,
    /// The server's reply. For commands with random results, the model adopts it if it is valid.
    pub given: &'a Reply,
}

impl Call<'_> {
    /// Returns argument `at` in lowercase, or an empty string if it is missing.
    pub(super) fn word(&self, at: usize) -> String {
        self.args.get(at).map_or_else(String::new, |arg| String::from_utf8_lossy(arg).to_lowercase())
    }

    /// Reads an argument as a number.
    pub(super) fn number(&self, at: usize) -> Result<i64, Code> {
        number(&self.args[at])
    }

    /// Returns the index of `option`, searching from argument `from`.
    pub(super) fn find(&self, option: &str, from: usize) -> Option<usize> {
        (from..self.args.len()).find(|at| self.args[*at] == option.as_bytes())
    }

    /// Parses the number after `option`, searching from argument `from`. Returns `None` if the option is absent.
    pub(super) fn option(&self, option: &str, from: usize) -> Result<Option<i64>, Code> {
        self.find(option, from).map(|at| self.number(at + 1)).transpose()
    }

    /// Parses `numkeys key...` at `at`, returning the keys and the index of the next argument.
    pub(super) fn counted_keys(&self, at: usize) -> Result<(&[Vec<u8>], usize), Code> {
        let end = at + 1 + self.number(at)? as usize;
        Ok((self.args.get(at + 1..end).ok_or(ERR)?, end))
    }
}

/// Parses an integer in canonical decimal form, as Redis requires.
pub(super) fn number(bytes: &[u8]) -> Result<i64, Code> {
    let text = std::str::from_utf8(bytes).map_err(|_| ERR)?;
    text.parse::<i64>().ok().filter(|number| number.to_string() == text).ok_or(ERR)
}

/// Checks the reply length for a command `key [count [option]]` that samples a collection with `len` members. The
/// option adds a value to each member, and a negative count allows repeats.
pub(super) fn sample(len: usize, call: Call<'_>) -> Outcome {
    if call.args.len() == 2 {
        return Ok(if len == 0 { Reply::Null } else { Reply::maybe(call.given.bytes().or(Some(b"a member"))) });
    }

    let count = call.number(2)?;
    let members = if count < 0 && len > 0 { count.unsigned_abs() as usize } else { len.min(count as usize) };
    let elements = members * (call.args.len() - 2);
    let has_expected_len = matches!(call.given, Reply::Array(given) if given.len() == elements);
    Ok(if has_expected_len { call.given.clone() } else { Reply::bulks(vec!["a member or its value"; elements]) })
}

/// A container type whose key is deleted when its last element is removed.
pub(super) trait Collection: Default {
    /// Downcasts `value`, returning `None` if it has another type.
    fn of(value: &mut Value) -> Option<&mut Self>;
    fn into_value(self) -> Value;
    fn is_empty(&self) -> bool;
}

/// Implements [`Collection`] for a type named after its [`Value`] variant.
macro_rules! collection {
    ($name:ident) => {
        impl super::model::Collection for $name {
            fn of(value: &mut Value) -> Option<&mut $name> {
                if let Value::$name(inner) = value { Some(inner) } else { None }
            }

            fn into_value(self) -> Value {
                Value::$name(self)
            }

            fn is_empty(&self) -> bool {
                $name::is_empty(self)
            }
        }
    };
}
pub(super) use collection;

impl Db {
    /// Returns a key's entry for modification.
    pub(super) fn entry_mut(&mut self, key: &[u8]) -> Option<&mut Entry> {
        self.keys.get_mut(key).map(Rc::make_mut)
    }

    /// Sets a key.
    pub fn insert(&mut self, key: &[u8], value: Value, expiry: Option<u64>) {
        self.keys.insert(key.to_vec(), Rc::new(Entry { value, expiry }));
    }

    /// Calls `work` with the collection at `key`, or with an empty one if the key is absent.
    pub(super) fn collection<C: Collection, R>(
        &mut self,
        key: &[u8],
        work: impl FnOnce(&mut C) -> Result<R, Code>,
    ) -> Result<R, Code> {
        if self.entry_mut(key).and_then(|entry| C::of(&mut entry.value)).is_some_and(|old| old.is_empty()) {
            // A command that reads an empty hash removes it.
            self.keys.remove(key);
        }
        let Some(entry) = self.entry_mut(key) else {
            let mut new = C::default();
            let result = work(&mut new)?;
            if !new.is_empty() {
                self.insert(key, new.into_value(), None);
            }
            return Ok(result);
        };

        let collection = C::of(&mut entry.value).ok_or(WRONG_TYPE)?;
        let result = work(collection)?;
        if collection.is_empty() {
            self.keys.remove(key);
        }
        Ok(result)
    }
}

/// Executes one command in database `db`. A command that fails changes nothing.
///
/// # Panics
/// The model does not know the command.
pub fn run(model: &mut Model, db: usize, call: Call<'_>) -> Reply {
    let name = call.word(0);
    let result = string::run(&mut model[db], &name, call)
        .or_else(|| list::run(&mut model[db], &name, call))
        .or_else(|| hash::run(&mut model[db], &name, call))
        .or_else(|| set::run(&mut model[db], &name, call))
        .or_else(|| zset::run(&mut model[db], &name, call))
        .or_else(|| zset_algebra::run(&mut model[db], &name, call))
        .or_else(|| bitfield::run(&mut model[db], &name, call))
        .or_else(|| bits::run(&mut model[db], &name, call))
        .or_else(|| stream::run(&mut model[db], &name, call))
        .or_else(|| geo::run(&mut model[db], &name, call))
        .or_else(|| sketch::run(&mut model[db], &name, call))
        .or_else(|| keys::run(model, db, &name, call));
    result
        .unwrap_or_else(|| panic!("the model does not implement {name}"))
        .unwrap_or_else(|code| Reply::Error(code.into()))
}

/// Removes the keys and hash fields that have expired by `now_ms`. A hash without fields stays until a command reads
/// it.
pub fn expire(model: &mut Model, now_ms: u64) {
    let is_alive = |expiry: Option<u64>| expiry.is_none_or(|expiry| expiry > now_ms);
    for db in model {
        db.keys.retain(|_, entry| is_alive(entry.expiry));
        for entry in db.keys.values_mut().filter(|entry| matches!(entry.value, Value::Hash(_))) {
            if let Some(hash) = hash::Hash::of(&mut Rc::make_mut(entry).value) {
                hash.retain(|_, field| is_alive(field.expiry));
            }
        }
    }
}

const ZSET_ALGEBRA_OPTIONS: &[&str] = &["WEIGHTS", "AGGREGATE", "SUM", "MIN", "MAX", "WITHSCORES"];

/// The commands that the model supports, and their supported options.
const SUPPORTED_COMMANDS: &[(&str, &[&str])] = &[
    // Strings.
    ("get", &[]),
    ("set", &["NX", "XX", "GET", "PX", "KEEPTTL"]),
    ("getex", &["PX", "PERSIST"]),
    ("getset", &[]),
    ("getdel", &[]),
    ("append", &[]),
    ("strlen", &[]),
    ("incrby", &[]),
    ("incr", &[]),
    ("decr", &[]),
    ("decrby", &[]),
    ("getrange", &[]),
    ("setrange", &[]),
    ("mget", &[]),
    ("mset", &[]),
    ("msetnx", &[]),
    // Lists.
    ("lpush", &[]),
    ("rpush", &[]),
    ("lpushx", &[]),
    ("rpushx", &[]),
    ("lpop", &[]),
    ("rpop", &[]),
    ("llen", &[]),
    ("lrange", &[]),
    ("ltrim", &[]),
    ("lindex", &[]),
    ("lset", &[]),
    ("lrem", &[]),
    ("linsert", &["BEFORE", "AFTER"]),
    ("lmove", &["LEFT", "RIGHT"]),
    ("blmove", &["LEFT", "RIGHT"]),
    ("blpop", &[]),
    ("brpop", &[]),
    ("lmpop", &["LEFT", "RIGHT", "COUNT"]),
    ("blmpop", &["LEFT", "RIGHT", "COUNT"]),
    ("lpos", &["RANK", "COUNT", "MAXLEN"]),
    // Hashes.
    ("hset", &[]),
    ("hmset", &[]),
    ("hsetnx", &[]),
    ("hgetdel", &["FIELDS"]),
    ("hdel", &[]),
    ("hget", &[]),
    ("hmget", &[]),
    ("hexists", &[]),
    ("hlen", &[]),
    ("hstrlen", &[]),
    ("hkeys", &[]),
    ("hvals", &[]),
    ("hgetall", &[]),
    ("hincrby", &[]),
    ("hrandfield", &["WITHVALUES"]),
    ("hpexpire", &["NX", "XX", "GT", "LT", "FIELDS"]),
    ("hpersist", &["FIELDS"]),
    ("httl", &["FIELDS"]),
    ("hpttl", &["FIELDS"]),
    ("hexpiretime", &["FIELDS"]),
    ("hpexpiretime", &["FIELDS"]),
    // Sets.
    ("sadd", &[]),
    ("srem", &[]),
    ("smembers", &[]),
    ("scard", &[]),
    ("sismember", &[]),
    ("smismember", &[]),
    ("srandmember", &[]),
    ("spop", &[]),
    ("smove", &[]),
    ("sinter", &[]),
    ("sintercard", &["LIMIT"]),
    ("sunion", &[]),
    ("sdiff", &[]),
    ("sinterstore", &[]),
    ("sunionstore", &[]),
    ("sdiffstore", &[]),
    // Sorted sets.
    ("bzpopmin", &[]),
    ("bzpopmax", &[]),
    ("zadd", &["NX", "XX", "GT", "LT", "CH"]),
    ("zincrby", &[]),
    ("zrem", &[]),
    ("zpopmin", &[]),
    ("zpopmax", &[]),
    ("zcard", &[]),
    ("zscore", &[]),
    ("zcount", &[]),
    ("zrank", &[]),
    ("zrevrank", &[]),
    ("zrange", &["BYSCORE", "REV", "LIMIT", "WITHSCORES"]),
    ("zrevrange", &["WITHSCORES"]),
    ("zrangebyscore", &["LIMIT", "WITHSCORES"]),
    ("zrevrangebyscore", &["LIMIT", "WITHSCORES"]),
    ("zrangestore", &["BYSCORE", "REV", "LIMIT"]),
    ("zremrangebyrank", &[]),
    ("zremrangebyscore", &[]),
    ("zmscore", &[]),
    ("zrandmember", &["WITHSCORES"]),
    ("zmpop", &["MIN", "MAX", "COUNT"]),
    ("bzmpop", &["MIN", "MAX", "COUNT"]),
    ("zunion", ZSET_ALGEBRA_OPTIONS),
    ("zinter", ZSET_ALGEBRA_OPTIONS),
    ("zdiff", ZSET_ALGEBRA_OPTIONS),
    ("zunionstore", ZSET_ALGEBRA_OPTIONS),
    ("zinterstore", ZSET_ALGEBRA_OPTIONS),
    ("zdiffstore", &[]),
    ("zintercard", &["LIMIT"]),
    // Bits.
    ("setbit", &[]),
    ("getbit", &[]),
    ("bitcount", &["BYTE", "BIT"]),
    ("bitpos", &["BYTE", "BIT"]),
    ("bitop", &["AND", "OR", "XOR", "NOT"]),
    ("bitfield", &["GET", "SET", "INCRBY", "OVERFLOW", "WRAP", "SAT", "FAIL"]),
    ("bitfield_ro", &["GET"]),
    // Streams.
    ("xadd", &["NOMKSTREAM", "~", "LIMIT", "MAXLEN", "MINID", "KEEPREF", "DELREF", "ACKED"]),
    ("xlen", &[]),
    ("xrange", &["COUNT"]),
    ("xrevrange", &["COUNT"]),
    ("xdel", &[]),
    ("xtrim", &["~", "LIMIT", "MAXLEN", "MINID", "KEEPREF", "DELREF", "ACKED"]),
    ("xdelex", &["IDS", "KEEPREF", "DELREF", "ACKED"]),
    ("xackdel", &["IDS", "KEEPREF", "DELREF", "ACKED"]),
    ("xsetid", &["ENTRIESADDED", "MAXDELETEDID"]),
    ("xread", &["COUNT", "BLOCK", "STREAMS"]),
    ("xgroup", &["MKSTREAM", "ENTRIESREAD"]),
    ("xreadgroup", &["GROUP", "COUNT", "BLOCK", "CLAIM", "NOACK", "STREAMS"]),
    ("xack", &[]),
    ("xnack", &["SILENT", "FAIL", "FATAL", "IDS", "RETRYCOUNT", "FORCE"]),
    ("xpending", &["IDLE"]),
    ("xclaim", &["IDLE", "TIME", "RETRYCOUNT", "FORCE", "JUSTID", "LASTID"]),
    ("xautoclaim", &["COUNT", "JUSTID"]),
    // Geospatial indexes.
    ("geoadd", &[]),
    ("geopos", &[]),
    ("geodist", &[]),
    ("geosearch", &["FROMLONLAT", "BYRADIUS", "KM"]),
    // HyperLogLogs.
    ("pfadd", &[]),
    ("pfcount", &[]),
    ("pfmerge", &[]),
    // Keys and databases.
    ("del", &[]),
    ("unlink", &[]),
    ("exists", &[]),
    ("type", &[]),
    ("pexpire", &["NX", "XX", "GT", "LT"]),
    ("persist", &[]),
    ("ttl", &[]),
    ("pttl", &[]),
    ("expiretime", &[]),
    ("pexpiretime", &[]),
    ("rename", &[]),
    ("renamenx", &[]),
    ("copy", &["DB", "REPLACE"]),
    ("move", &[]),
    ("keys", &[]),
    ("flushdb", &["SYNC", "ASYNC"]),
    ("flushall", &["SYNC", "ASYNC"]),
    ("swapdb", &[]),
];

/// Describes how to convert an expiry argument to a relative time in milliseconds.
struct ExpiryFormat {
    unit_ms: i64,
    /// Whether the argument is a Unix timestamp.
    is_absolute: bool,
    /// The equivalent command or option that takes relative milliseconds.
    replacement: &'static str,
}

impl ExpiryFormat {
    /// Returns the format that a command or option uses, or `None` if it needs no conversion.
    fn of(word: &[u8]) -> Option<ExpiryFormat> {
        let (unit_ms, is_absolute, replacement) = match word {
            b"EX" => (1000, false, "PX"),
            b"EXAT" => (1000, true, "PX"),
            b"PXAT" => (1, true, "PX"),
            b"expire" => (1000, false, "pexpire"),
            b"expireat" => (1000, true, "pexpire"),
            b"pexpireat" => (1, true, "pexpire"),
            b"hexpire" => (1000, false, "hpexpire"),
            b"hexpireat" => (1000, true, "hpexpire"),
            b"hpexpireat" => (1, true, "hpexpire"),
            _ => return None,
        };
        Some(ExpiryFormat { unit_ms, is_absolute, replacement })
    }
}

/// Rewrites an alias such as `SETEX` to the equivalent command that the model implements.
fn resolve_alias(args: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let words: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let canonical: Vec<&[u8]> = match words[..] {
        [b"substr", key, start, end] => vec![b"getrange", key, start, end],
        [b"setnx", key, value] => vec![b"msetnx", key, value],
        [b"setex", key, time, value] => vec![b"set", key, value, b"EX", time],
        [b"psetex", key, time, value] => vec![b"set", key, value, b"PX", time],
        [b"rpoplpush", from, to] | [b"brpoplpush", from, to, _] => vec![b"lmove", from, to, b"RIGHT", b"LEFT"],
        [b"zpopmin" | b"zpopmax", key] => vec![words[0], key, b"1"],
        [b"xadd" | b"xtrim", ..] => words.iter().copied().filter(|word| *word != b"=").collect(),
        [b"touch", ..] => [&[&b"exists"[..]], &words[1..]].concat(),
        _ => return args.to_vec(),
    };
    canonical.into_iter().map(<[u8]>::to_vec).collect()
}

/// Normalizes a valid request, converting expiry times to relative milliseconds. Returns `None` if the model does not
/// support the command or one of its options. The name must be in lower case, and the options in capitals.
pub(crate) fn known_form(args: &[Vec<u8>], now_ms: u64) -> Option<Vec<Vec<u8>>> {
    let mut args = resolve_alias(args);
    for at in 0..args.len() {
        let Some(expiry_format) = ExpiryFormat::of(&args[at]) else { continue };
        // The time argument follows the option or, for a command, the key.
        let time = args.get_mut((at + 1).max(2))?;
        let origin_ms = if expiry_format.is_absolute { now_ms as i64 } else { 0 };
        let from_now_ms = number(time).ok()? * expiry_format.unit_ms - origin_ms;
        *time = from_now_ms.max(0).to_string().into();
        args[at] = expiry_format.replacement.into();
    }

    let (name, options) = SUPPORTED_COMMANDS.iter().find(|(name, _)| name.as_bytes() == args[0])?;
    let is_supported = match *name {
        "copy" => args.len() > 4,
        "keys" => args[1] == b"*",
        "xgroup" => args[1] != b"help",
        "geosearch" => args.len() == 8,
        _ => true,
    };
    if !is_supported {
        return None;
    }

    for arg in &mut args {
        let is_option = arg.first().is_some_and(|first| first.is_ascii_uppercase() || b"=~".contains(first));
        if !is_option {
            continue;
        }
        if !options.iter().any(|option| option.as_bytes() == arg.as_slice()) {
            return None;
        }
        arg.make_ascii_lowercase();
    }
    Some(args)
}
