//! Redis and Valkey commands and categories that this server does not implement. ACL rules may name them, so that
//! existing ACL files still load.
//!
//! Such rules are stored and listed, but grant nothing.

#[rustfmt::skip]
const COMMANDS: &[&str] = &[
    // Redis 7.4.
    "asking", "cluster|bumpepoch", "cluster|count-failure-reports", "cluster|delslots", "cluster|delslotsrange", "cluster|flushslots",
    "cluster|addslots", "cluster|addslotsrange", "cluster|failover", "cluster|forget", "cluster|meet", "cluster|replicate",
    "cluster|reset", "cluster|saveconfig", "cluster|set-config-epoch", "cluster|setslot", "migrate", "module|load", "module|loadex",
    "module|unload", "restore-asking", "script|debug",
    // Redis 8.8.
    "arcount", "ardel", "ardelrange", "arget", "argetrange", "argrep", "arinfo", "arinsert", "arlastitems", "arlen", "armget", "armset",
    "arnext", "arop", "arring", "arscan", "arseek", "arset", "cluster|migration", "cluster|slot-stats", "cluster|syncslots", "hotkeys",
    "hotkeys|get", "hotkeys|help", "hotkeys|reset", "hotkeys|start", "hotkeys|stop", "trimslots", "vadd", "vcard", "vdim", "vemb",
    "vgetattr", "vinfo", "vismember", "vlinks", "vrandmember", "vrange", "vrem", "vsetattr", "vsim",
    // Valkey 9.1.
    "client|import-source", "cluster|cancelslotmigrations", "cluster|flushslot", "cluster|getslotmigrations", "cluster|migrateslots",
    "clusterscan", "script|show",
];

/// Command prefixes of the modules bundled with Redis 8, such as `ts` in `TS.ADD`.
const MODULES: &[&str] = &["bf", "cf", "cms", "ft", "json", "tdigest", "topk", "ts"];

const CATEGORIES: &[&str] = &["array", "cms", "cuckoo", "search", "tdigest", "timeseries", "topk"];

/// Returns whether the lowercase `name` is a known but unsupported command.
pub(super) fn is_command(name: &str) -> bool {
    let is_word =
        |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_|".contains(&byte));
    COMMANDS.contains(&name)
        || name.split_once('.').is_some_and(|(module, rest)| MODULES.contains(&module) && is_word(rest))
}

/// Returns whether the lowercase `name`, without its `@`, is a known but unsupported category.
pub(super) fn is_category(name: &str) -> bool {
    CATEGORIES.contains(&name)
}
