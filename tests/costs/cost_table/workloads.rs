//! The requests that the cost table measures, by data type.
//!
//! A line is one step of a row: one request, or several with `; ` between them. The keys `key` and `twin` have the same
//! value, and `other` is free.
//!
//! | placeholder | stands for |
//! |---|---|
//! | `<all>` | the arguments that make the whole value |
//! | `<member>`, `<new>` | a member that the value has, and one that it lacks |
//! | `<value>` | 20 bytes that differ in each step |
//! | `<size>`, `<rank>` | the size, and a number below it |
//! | `<step>`, `<later>` | numbers that grow with each step, from 1 and from a million |
//! | `<dump>`, `<chunk>` | the replies of `DUMP` and of the first `BF.SCANDUMP` |

use super::scattered;

pub(super) struct Workload {
    /// The line that creates `key`, and the one that then runs `size` times, if any.
    pub(super) create: &'static str,
    pub(super) grow: &'static str,
    /// A small change that puts a collection into the edited state.
    pub(super) edit: &'static str,
    pub(super) member: fn(usize) -> String,
    pub(super) all: fn(usize) -> Vec<String>,
    pub(super) reads: &'static [&'static str],
    pub(super) writes: &'static [&'static str],
}

fn member(number: usize) -> String {
    format!("member:{number:05}")
}

fn integer(number: usize) -> String {
    (number * 7).to_string()
}

fn pairs(size: usize) -> Vec<String> {
    (0..size).flat_map(|at| [member(at), format!("value:{:014}", scattered(at))]).collect()
}

const PLAIN: Workload = Workload {
    create: "",
    grow: "",
    edit: "",
    member,
    all: |size| (0..size).map(member).collect(),
    reads: &[],
    writes: &[],
};

pub(super) const HASH: Workload = Workload {
    create: "HSET key <all>",
    edit: "HSET key <member> <value>",
    all: pairs,
    reads: &[
        "HGET key <member>",
        "HEXISTS key <new>",
        "HSTRLEN key <member>",
        "HMGET key <member> <member> <member> <member> <member> <member> <member> <member>",
        "HLEN key",
        "HGETALL key",
        "HKEYS key",
        "HVALS key",
        "HRANDFIELD key",
        "HSCAN key 0",
        "HTTL key FIELDS 1 <member>",
        "HPTTL key FIELDS 1 <member>",
        "HEXPIRETIME key FIELDS 1 <member>",
        "HPEXPIRETIME key FIELDS 1 <member>",
        "EXISTS key",
        "MEMORY USAGE key",
        "DUMP key",
    ],
    writes: &[
        "HSET key <member> <value>",
        "HMSET key <member> <value> <member> <value>",
        "HSETNX key <new> <value>",
        "HINCRBY key counter 1",
        "HINCRBYFLOAT key counter 0.5",
        "HSET key <new> <value>; HDEL key <new>",
        "HGETDEL key FIELDS 1 <member>",
        "HGETEX key PX <later> FIELDS 1 <member>",
        "HSETEX key PX <later> FIELDS 1 <member> <value>",
        "HEXPIRE key <later> FIELDS 1 <member>",
        "HEXPIREAT key <later> FIELDS 1 <member>",
        "HPEXPIRE key <later> FIELDS 1 <member>",
        "HPEXPIREAT key <later> FIELDS 1 member:00001; HPERSIST key FIELDS 1 member:00001",
        "PEXPIRE key <later>",
        "RENAME key other; RENAME other key",
        "COPY key other REPLACE",
        "RESTORE other 0 <dump> REPLACE",
        "DEL key; HSET key <all>",
    ],
    ..PLAIN
};

pub(super) const SET: Workload = Workload {
    create: "SADD key <all>",
    edit: "SADD key <new>; SREM key <new>",
    reads: &[
        "SISMEMBER key <member>",
        "SMISMEMBER key <member> <member> <member> <new>",
        "SMISMEMBER key <all>",
        "SCARD key",
        "SMEMBERS key",
        "SRANDMEMBER key",
        "SSCAN key 0",
        "SINTER key twin",
        "SINTERCARD 2 key twin",
        "SDIFF key twin",
        "SUNION key twin",
    ],
    writes: &[
        "SADD key <new>; SREM key <new>",
        "SPOP key; SADD key <new>",
        "SMOVE key other <member>",
        "PEXPIRE key <later>",
        "SINTERSTORE other key twin",
        "SDIFFSTORE other key twin",
        "SUNIONSTORE other key twin",
        "DEL key; SADD key <all>",
    ],
    ..PLAIN
};

pub(super) const INTEGERS: Workload = Workload { member: integer, all: |size| (0..size).map(integer).collect(), ..SET };

pub(super) const SORTED_SET: Workload = Workload {
    create: "ZADD key <all>",
    edit: "ZINCRBY key 1 <member>",
    all: |size| (0..size).flat_map(|at| [at.to_string(), member(at)]).collect(),
    reads: &[
        "ZSCORE key <member>",
        "ZMSCORE key <member> <member> <member> <new>",
        "ZCARD key",
        "ZRANK key <member>",
        "ZREVRANK key <member>",
        "ZRANGE key 0 9",
        "ZRANGE key 0 -1 WITHSCORES",
        "ZREVRANGE key 0 9",
        "ZRANGEBYSCORE key <rank> +inf LIMIT 0 10",
        "ZREVRANGEBYSCORE key <rank> -inf LIMIT 0 10",
        "ZRANGEBYLEX key - + LIMIT 0 10",
        "ZREVRANGEBYLEX key + - LIMIT 0 10",
        "ZCOUNT key <rank> +inf",
        "ZLEXCOUNT key - +",
        "ZRANDMEMBER key",
        "ZSCAN key 0",
        "ZINTER 2 key twin",
        "ZINTERCARD 2 key twin",
        "ZDIFF 2 key twin",
        "ZUNION 2 key twin",
    ],
    writes: &[
        "ZINCRBY key 1 <member>",
        "ZADD key <rank> <new>; ZREM key <new>",
        "ZPOPMIN key; ZADD key <later> <new>",
        "ZPOPMAX key",
        "ZMPOP 1 key MIN",
        "BZPOPMIN key 0",
        "BZPOPMAX key 0",
        "BZMPOP 0 1 key MAX",
        "ZADD key <later> <new>; ZREMRANGEBYRANK key 0 0",
        "ZREMRANGEBYSCORE key <step> <step>",
        "ZREMRANGEBYLEX key - [member:0000<step>",
        "PEXPIRE key <later>",
        "ZRANGESTORE other key 0 9",
        "ZINTERSTORE other 2 key twin",
        "ZDIFFSTORE other 2 key twin",
        "ZUNIONSTORE other 2 key twin",
        "DEL key; ZADD key <all>",
    ],
    ..PLAIN
};

/// The points are on a line, 870 metres apart.
pub(super) const GEO: Workload = Workload {
    create: "GEOADD key <all>",
    all: |size| (0..size).flat_map(|at| [format!("{}", 13.0 + at as f64 / 100.0), "38".into(), member(at)]).collect(),
    reads: &[
        "GEOPOS key <member>",
        "GEOHASH key <member>",
        "GEODIST key <member> <member>",
        "GEORADIUS key 13 38 5 km",
        "GEORADIUS_RO key 13 38 5 km",
        "GEORADIUSBYMEMBER key <member> 5 km",
        "GEORADIUSBYMEMBER_RO key <member> 5 km",
        "GEOSEARCH key FROMLONLAT 13 38 BYBOX 10 10 km",
    ],
    writes: &["GEOADD key 13.3 38.1 <new>", "GEOSEARCHSTORE other key FROMLONLAT 13 38 BYRADIUS 5 km"],
    ..PLAIN
};

pub(super) const LIST: Workload = Workload {
    create: "RPUSH key <all>",
    edit: "RPUSH key an-element-that-ends-with-<step>; LPOP key",
    reads: &[
        "LINDEX key <rank>",
        "LLEN key",
        "LRANGE key 0 9",
        "LRANGE key 0 -1",
        "LPOS key <member>",
        "SORT_RO key ALPHA LIMIT 0 10",
    ],
    writes: &[
        "LSET key <rank> <value>",
        "RPUSH key <value>; LPOP key",
        "LPUSHX key <value>; RPOP key",
        "LPUSH key <value>; LTRIM key 0 -2",
        "RPUSHX key <new>; LREM key -1 <new>",
        "LINSERT key BEFORE <member> <value>",
        "LMOVE key key LEFT RIGHT",
        "RPOPLPUSH key other",
        "LMPOP 1 key LEFT",
        "BLPOP key 0",
        "BRPOP key 0",
        "BLMPOP 0 1 key RIGHT",
        "BLMOVE key other LEFT RIGHT 0",
        "BRPOPLPUSH key other 0",
        "PEXPIRE key <later>",
        "SORT key ALPHA LIMIT 0 10 STORE other",
        "DEL key; RPUSH key <all>",
    ],
    ..PLAIN
};

/// One element in 200 has been removed.
pub(super) const LIST_WITH_HOLES: Workload = Workload {
    create: "RPUSH key <all>; LREM key 0 100",
    all: |size| (0..size).map(|at| (at % 200).to_string()).collect(),
    reads: &["LINDEX key -2", "LINDEX key 2000", "LRANGE key 2000 2009"],
    writes: &["LPOP key", "RPOP key"],
    ..PLAIN
};

fn long_member(number: usize) -> String {
    format!("{number:01030}")
}

/// All members have the same score, and a common prefix that is too long to fit in their store keys.
pub(super) const LONG_MEMBERS: Workload = Workload {
    create: "ZADD key <all>",
    member: long_member,
    all: |size| (0..size).flat_map(|at| ["1".to_owned(), long_member(at)]).collect(),
    reads: &["ZRANK key <member>", "ZRANGE key <rank> <rank>", "ZRANGEBYLEX key [<member> + LIMIT 0 3"],
    writes: &["ZPOPMIN key", "ZADD key 1 <new>; ZPOPMAX key"],
    ..PLAIN
};

/// All entries are pending for the consumer `first` of the group `workers`.
pub(super) const STREAM: Workload = Workload {
    create: "XGROUP CREATE key workers $ MKSTREAM",
    grow: "XADD key <step>-0 job <value>; XREADGROUP GROUP workers first STREAMS key >",
    reads: &[
        "XLEN key",
        "XRANGE key - + COUNT 10",
        "XREVRANGE key + - COUNT 1",
        "XREAD COUNT 1 STREAMS key <rank>-0",
        "XPENDING key workers",
        "XPENDING key workers - + 10",
        "XINFO STREAM key",
        "XINFO GROUPS key",
        "XINFO CONSUMERS key workers",
    ],
    writes: &[
        "XADD key * job <value>",
        "XADD key MAXLEN <size> * job <value>",
        "XADD key * job <value>; XREADGROUP GROUP workers first COUNT 1 STREAMS key >",
        "XACK key workers <step>-0",
        "XNACK key workers FAIL IDS 1 <step>-0",
        "XACKDEL key workers IDS 1 <step>-0",
        "XCLAIM key workers second 0 <step>-0",
        "XAUTOCLAIM key workers second 0 <step>-0 COUNT 1",
        "XDEL key <step>-0",
        "XDELEX key DELREF IDS 1 <step>-0",
        "XTRIM key MINID <step>-1",
        "XSETID key <later>-0",
        "XGROUP SETID key workers <step>-0",
        "XGROUP CREATE key others $; XGROUP DESTROY key others",
        "XGROUP CREATECONSUMER key workers second; XGROUP DELCONSUMER key workers second",
    ],
    ..PLAIN
};

/// The size is in bytes.
pub(super) const STRING: Workload = Workload {
    create: "SET key <all>",
    edit: "BITFIELD key INCRBY u8 #<rank> 1",
    all: |size| vec![(0..size / 8).map(|at| format!("{:08x}", scattered(at))).collect()],
    reads: &[
        "GET key",
        "STRLEN key",
        "GETRANGE key <rank> <rank>",
        "SUBSTR key 0 9",
        "GETBIT key <rank>",
        "BITCOUNT key",
        "BITPOS key 1",
        "BITFIELD_RO key GET u8 <rank>",
    ],
    writes: &[
        "PEXPIRE key <later>",
        "RENAME key other; RENAME other key",
        "SETRANGE key <rank> x",
        "SETBIT key <rank> 1",
        "BITFIELD key INCRBY u8 <rank> 1",
        "APPEND key <value>",
        "SET key <all>",
        "SET key <all>; SETBIT key <rank> 1",
        "GETEX key PX <later>; PERSIST key",
        "BITOP AND other key twin",
    ],
    ..PLAIN
};

/// The commands on short strings, and those on keys of any type.
pub(super) const COUNTER: Workload = Workload {
    create: "SET key 1000",
    reads: &[
        "GET key",
        "GET <new>",
        "MGET key twin key twin key twin key twin",
        "DIGEST key",
        "LCS key twin",
        "TYPE key",
        "TOUCH key",
        "TTL key",
        "PTTL key",
        "EXPIRETIME key",
        "PEXPIRETIME key",
        "OBJECT ENCODING key",
        "OBJECT REFCOUNT key",
        "OBJECT IDLETIME key",
        "OBJECT FREQ <new>",
    ],
    writes: &[
        "INCR key",
        "DECR key",
        "INCRBY key 5",
        "DECRBY key 5",
        "INCRBYFLOAT key 0.5",
        "INCREX key BYINT 2 PX <later>",
        "SET key <value>",
        "SET key <value> PX <later>",
        "SETEX key <later> <value>",
        "PSETEX key <later> <value>",
        "GETSET key <value>",
        "GETEX key PX <later>",
        "MSET key <value> other <value>",
        "MSETEX 2 key <value> other <value> PX <later>",
        "SET other <value>; DEL other",
        "SETNX other <value>; UNLINK other",
        "MSETNX other <value>; GETDEL other",
        "SET other <value>; DELEX other IFEQ <value>",
        "SET other <value>; DELIFEQ other <value>",
        "EXPIRE key <later>; PERSIST key",
        "EXPIREAT key <later>",
        "PEXPIREAT key <later>",
        "RENAMENX key other; RENAMENX other key",
        "SET <new> <value>; MOVE <new> 1",
        "BITOP XOR other key twin",
    ],
    ..PLAIN
};

/// The smaller sketch is sparse, and the larger one dense.
pub(super) const SKETCH: Workload = Workload {
    create: "PFADD key <all>",
    edit: "PFADD key <new>",
    reads: &["PFCOUNT key", "PFCOUNT key twin", "PFDEBUG ENCODING key"],
    writes: &["PFADD key <new>", "PFADD key <new>; PFCOUNT key", "PFMERGE other key twin"],
    ..PLAIN
};

fn document(size: usize) -> Vec<String> {
    let fields: Vec<String> = (0..size).map(|at| format!(r#""field{at}":"value:{:014}""#, scattered(at))).collect();
    vec![format!(
        r#"{{"count":1,"flag":true,"name":"ann","list":[1,2,3,4,5,6,7,8],"fields":{{{}}}}}"#,
        fields.join(",")
    )]
}

pub(super) const JSON: Workload = Workload {
    create: "JSON.SET key $ <all>",
    edit: "PEXPIRE key <later>",
    all: document,
    reads: &[
        "JSON.GET key",
        "JSON.GET key $.fields.field<rank>",
        "JSON.MGET key twin $.name",
        "JSON.TYPE key $.name",
        "JSON.STRLEN key $.name",
        "JSON.ARRLEN key $.list",
        "JSON.ARRINDEX key $.list 5",
        "JSON.OBJLEN key $.fields",
        "JSON.OBJKEYS key $",
        "JSON.RESP key $.list",
        "JSON.DEBUG MEMORY key",
    ],
    writes: &[
        r#"JSON.SET key $.fields.field<rank> "<value>""#,
        "JSON.MSET key $.count <step> key $.flag false",
        r#"JSON.MERGE key $ {"count":<later>}"#,
        "JSON.NUMINCRBY key $.count 1",
        "JSON.NUMMULTBY key $.count 2",
        "JSON.NUMPOWBY key $.count 1",
        "JSON.TOGGLE key $.flag",
        r#"JSON.STRAPPEND key $.name "a""#,
        "JSON.ARRAPPEND key $.list 9; JSON.ARRPOP key $.list",
        "JSON.ARRINSERT key $.list 0 9; JSON.ARRTRIM key $.list 0 7",
        "JSON.SET key $.count 1; JSON.CLEAR key $.count",
        "JSON.DEL key $.fields.field<step>",
        "JSON.FORGET key $.fields.field<step>",
        "PEXPIRE key <later>",
        "JSON.SET key $ <all>",
    ],
    ..PLAIN
};

/// The size is the capacity.
pub(super) const BLOOM: Workload = Workload {
    create: "BF.RESERVE key 0.01 <size>; BF.MADD key <all>",
    all: |_| (0..50).map(member).collect(),
    reads: &[
        "BF.EXISTS key member:00001",
        "BF.MEXISTS key member:00001 member:00002 <new>",
        "BF.CARD key",
        "BF.INFO key",
        "BF.DEBUG key",
        "BF.SCANDUMP key 1",
    ],
    writes: &[
        "BF.ADD key <new>",
        "BF.MADD key a<new> b<new> c<new>",
        "BF.INSERT key ITEMS <new>",
        "DEL other; BF.RESERVE other 0.01 <size>",
        "DEL other; BF.LOADCHUNK other 1 <chunk>",
    ],
    ..PLAIN
};

/// The size is the number of additional keys.
pub(super) const KEYSPACE: Workload = Workload {
    create: "SET key 1; MSET <all>",
    all: pairs,
    reads: &["DBSIZE", "SCAN 0", "KEYS member:0000*", "KEYS <member>", "SCAN 0 MATCH {key}* COUNT 1000", "RANDOMKEY"],
    writes: &["SWAPDB 0 1; SWAPDB 0 1", "FLUSHDB; SET twin 1", "FLUSHALL; SET twin 1"],
    ..PLAIN
};
