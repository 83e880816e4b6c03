//! Command flags, groups and ACL categories, with the names that clients see.
//!
//! Flags and categories are bits, joined with `|` in constants. Each table lists its names in the order of `COMMAND`'s
//! replies.

/// A command's flag bits, such as `WRITE | DENYOOM | FAST`.
pub type Flags = u32;

/// Changes data.
pub const WRITE: Flags = 1;
/// Reads data without changing it.
pub const READONLY: Flags = 1 << 1;
/// Rejected when the memory limit is reached.
pub const DENYOOM: Flags = 1 << 2;
/// Administers the server.
pub const ADMIN: Flags = 1 << 3;
/// Publishes messages or subscribes to them.
pub const PUBSUB: Flags = 1 << 4;
/// Not allowed in scripts.
pub const NOSCRIPT: Flags = 1 << 5;
/// May block.
pub const BLOCKING: Flags = 1 << 6;
/// Allowed while a data set is loading.
pub const LOADING: Flags = 1 << 7;
/// Allowed on a replica with stale data.
pub const STALE: Flags = 1 << 8;
/// Not allowed in a transaction.
pub const NO_MULTI: Flags = 1 << 9;
/// Not shown by `MONITOR`.
pub const SKIP_MONITOR: Flags = 1 << 10;
/// Not recorded in the slow log.
pub const SKIP_SLOWLOG: Flags = 1 << 11;
/// Allowed on a slot that is being imported.
pub const ASKING: Flags = 1 << 12;
/// Takes constant or logarithmic time.
pub const FAST: Flags = 1 << 13;
/// Allowed before authentication.
pub const NO_AUTH: Flags = 1 << 14;
/// Rejected while a replica loads new data in the background.
pub const NO_ASYNC_LOADING: Flags = 1 << 15;
/// May be called without any key.
pub const NO_MANDATORY_KEYS: Flags = 1 << 16;
/// Allowed while a script blocks the server.
pub const ALLOW_BUSY: Flags = 1 << 17;
/// Not intended for applications; only `COMMAND DOCS` reports it.
pub const SYSCMD: Flags = 1 << 18;
/// Needs the exclusive lock. An internal flag that is not reported.
pub const EXCLUSIVE: Flags = 1 << 20;
/// May access undeclared keys. An internal flag that is not reported.
pub const REACHES: Flags = 1 << 21;
/// Operates on every key in one or all databases. An internal flag that is not reported.
pub const WHOLE: Flags = 1 << 22;
/// Sets key expiry by its own rules. Other writes preserve a key's expiry, or clear it if the key is flagged `OW`. This
/// flag is internal and not reported.
pub const SETS_EXPIRY: Flags = 1 << 23;
/// The key positions depend on the arguments. The registry sets this flag automatically.
pub(super) const MOVABLEKEYS: Flags = 1 << 19;

const FLAG_NAMES: &[(Flags, &str)] = &[
    (WRITE, "write"),
    (READONLY, "readonly"),
    (DENYOOM, "denyoom"),
    (ADMIN, "admin"),
    (PUBSUB, "pubsub"),
    (NOSCRIPT, "noscript"),
    (BLOCKING, "blocking"),
    (LOADING, "loading"),
    (STALE, "stale"),
    (SKIP_MONITOR, "skip_monitor"),
    (SKIP_SLOWLOG, "skip_slowlog"),
    (ASKING, "asking"),
    (FAST, "fast"),
    (NO_AUTH, "no_auth"),
    (NO_ASYNC_LOADING, "no_async_loading"),
    (NO_MULTI, "no_multi"),
    (NO_MANDATORY_KEYS, "no_mandatory_keys"),
    (ALLOW_BUSY, "allow_busy"),
    (MOVABLEKEYS, "movablekeys"),
];

/// Returns the flag names for `COMMAND INFO`.
pub(super) fn flag_names(flags: Flags) -> impl Iterator<Item = &'static str> {
    FLAG_NAMES.iter().filter(move |(flag, _)| flags & flag != 0).map(|(_, name)| *name)
}

/// A command's group in `COMMAND DOCS`. Most groups have a matching ACL category.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Group {
    /// The name that clients see.
    pub name: &'static str,
    pub(super) category: Categories,
}

const fn group(name: &'static str, category: Categories) -> Group {
    Group { name, category }
}

/// Commands on strings.
pub const STRING: Group = group("string", acl::STRING);
/// Commands on keys of any type.
pub const GENERIC: Group = group("generic", acl::KEYSPACE);
/// Commands on hashes.
pub const HASH: Group = group("hash", acl::HASH);
/// Commands on lists.
pub const LIST: Group = group("list", acl::LIST);
/// Commands on sets.
pub const SET: Group = group("set", acl::SET);
/// Commands on sorted sets.
pub const SORTED_SET: Group = group("sorted-set", acl::SORTEDSET);
/// Commands on streams.
pub const STREAM: Group = group("stream", acl::STREAM);
/// Commands on bitmaps.
pub const BITMAP: Group = group("bitmap", acl::BITMAP);
/// Commands on HyperLogLogs.
pub const HYPERLOGLOG: Group = group("hyperloglog", acl::HYPERLOGLOG);
/// Commands on geographic points.
pub const GEO: Group = group("geo", acl::GEO);
/// Commands on JSON documents.
pub const JSON: Group = group("json", acl::JSON);
/// Commands on Bloom filters.
pub const BLOOM: Group = group("bf", acl::BLOOM);
/// Pub/Sub commands.
pub const MESSAGES: Group = group("pubsub", acl::PUBSUB);
/// Transactions.
pub const TRANSACTIONS: Group = group("transactions", acl::TRANSACTION);
/// Scripts and functions.
pub const SCRIPTING: Group = group("scripting", acl::SCRIPTING);
/// Connection management commands.
pub const CONNECTION: Group = group("connection", acl::CONNECTION);
/// Server management commands.
pub const SERVER: Group = group("server", 0);
/// Cluster management commands.
pub const CLUSTER: Group = group("cluster", 0);

/// ACL categories as bits.
pub type Categories = u32;

/// The ACL categories. A command definition lists only those not implied by its flags or group.
#[expect(missing_docs, reason = "each is the category of that name")]
pub mod acl {
    use super::Categories;

    pub const KEYSPACE: Categories = 1;
    pub const READ: Categories = 1 << 1;
    pub const WRITE: Categories = 1 << 2;
    pub const SET: Categories = 1 << 3;
    pub const SORTEDSET: Categories = 1 << 4;
    pub const LIST: Categories = 1 << 5;
    pub const HASH: Categories = 1 << 6;
    pub const STRING: Categories = 1 << 7;
    pub const BITMAP: Categories = 1 << 8;
    pub const HYPERLOGLOG: Categories = 1 << 9;
    pub const GEO: Categories = 1 << 10;
    pub const STREAM: Categories = 1 << 11;
    pub const PUBSUB: Categories = 1 << 12;
    pub const ADMIN: Categories = 1 << 13;
    pub const FAST: Categories = 1 << 14;
    pub const SLOW: Categories = 1 << 15;
    pub const BLOCKING: Categories = 1 << 16;
    pub const DANGEROUS: Categories = 1 << 17;
    pub const CONNECTION: Categories = 1 << 18;
    pub const TRANSACTION: Categories = 1 << 19;
    pub const SCRIPTING: Categories = 1 << 20;
    pub const JSON: Categories = 1 << 21;
    pub const BLOOM: Categories = 1 << 22;
}

const CATEGORY_NAMES: [&str; 23] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
    "json",
    "bloom",
];

/// Returns the category names, without the leading `@`.
pub fn category_names(categories: Categories) -> impl Iterator<Item = &'static str> {
    CATEGORY_NAMES.iter().enumerate().filter(move |(bit, _)| categories >> bit & 1 == 1).map(|(_, name)| *name)
}

/// Returns the categories implied by `flags`.
pub(super) fn categories_of(flags: Flags) -> Categories {
    let implied = [
        (WRITE, acl::WRITE),
        (READONLY, acl::READ),
        (ADMIN, acl::ADMIN | acl::DANGEROUS),
        (PUBSUB, acl::PUBSUB),
        (BLOCKING, acl::BLOCKING),
    ];
    let speed = if flags & FAST != 0 { acl::FAST } else { acl::SLOW };
    implied.iter().filter(|(flag, _)| flags & flag != 0).fold(speed, |all, (_, categories)| all | categories)
}
