//! Checks that settings, users and cached scripts read back as they were written, and that admin commands are served.

use super::{Audit, AuditResult, expect_equal};
use crate::profile::node::settings;
use crate::program::specs;
use aidb_redis::command::registry::{READONLY, WRITE};
use std::collections::BTreeMap;

/// Name prefixes of the commands that are not sent without arguments, and why.
const NOT_SENT_BARE: [(&[&str], &str); 5] = [
    (&["cluster", "sentinel", "asking", "readonly", "readwrite", "failover"], "it needs another topology"),
    (&["exec", "discard", "script|kill", "function|kill", "config|rewrite"], "it needs some earlier state"),
    (&["backup", "bg", "save", "compact", "shutdown", "sync", "acl|load"], "another step tracks its effect"),
    (&["info", "memory", "function|stats"], "its reply depends on the host"),
    (&["command|docs", "command|info", "pfselftest"], "it is too slow"),
];

const ACL_RULES: [&str; 16] = [
    "+@all",
    "+@read",
    "+set",
    "-get",
    "-@write",
    "+config|get",
    "-client|id",
    "~audit.*",
    "%R~*",
    "%W~audit.t*",
    "allkeys",
    "resetkeys",
    "&audit.*",
    "allchannels",
    "(+get\t~audit.text)",
    "clearselectors",
];
/// Requests whose outcome depends on [`ACL_RULES`].
const GUARDED_REQUESTS: [&str; 6] = [
    "get audit.text",
    "set audit.text text",
    "strlen audit-other",
    "publish audit.a x",
    "config get port",
    "client id",
];

fn all_settings(audit: &mut Audit<'_>) -> AuditResult<BTreeMap<String, String>> {
    let words = audit.operator.list("config get *")?;
    Ok(words.as_chunks().0.iter().map(|[name, value]| (name.clone(), value.clone())).collect())
}

pub(super) fn check_settings(audit: &mut Audit<'_>) -> AuditResult {
    let before = all_settings(audit)?;
    for _ in 0..6 {
        let change = settings::generate(&mut audit.random);
        let (name, value) = change.split_once(' ').expect("a setting has a value");
        let previous = before.get(name).ok_or_else(|| format!("CONFIG GET omits a setting; {name}"))?;
        let query = format!("config get {name}");

        let invalid =
            audit.random.pick(&["maxclients 0", "maxclients many", "appendfsync often", "databases 3", "unknown 1"]);
        audit.operator.expect(&format!("config set {change} {invalid}"), "-ERR")?;
        audit.operator.expect(&query, &format!("{name} {previous}"))?;

        audit.set(name, value)?;
        let megabytes = value.strip_suffix("mb").and_then(|number| number.parse::<u64>().ok());
        let value = megabytes.map_or(value.to_owned(), |number| (number << 20).to_string());
        audit.operator.expect(&query, &format!("{name} {value}"))?;
        audit.set(name, previous)?;
    }

    let after = all_settings(audit)?;
    for (name, value) in &before {
        expect_equal(name, after.get(name), Some(value))?;
    }
    Ok(())
}

/// Returns which requests a user may send, after checking that `ACL DRYRUN` predicts it.
fn permissions(audit: &mut Audit<'_>, user: &str) -> AuditResult<Vec<bool>> {
    let mut peer = audit.connect()?;
    peer.run(&format!("auth {user} secret"))?;
    let mut allowed = Vec::new();
    for request in GUARDED_REQUESTS {
        let is_allowed = peer.run(request).is_ok();
        expect_equal("ACL DRYRUN", audit.operator.text(&format!("acl dryrun {user} {request}"))? == "OK", is_allowed)?;
        allowed.push(is_allowed);
    }
    Ok(allowed)
}

/// Checks that a random user keeps its permissions when it is copied from `ACL LIST`, or saved and loaded.
pub(super) fn check_users(audit: &mut Audit<'_>) -> AuditResult {
    audit.operator.run("acl setuser auditor reset on >secret")?;
    for _ in 0..8 {
        // Ignore the result: a pattern is rejected if it follows `allkeys` or `allchannels`.
        let _ = audit.operator.run(&format!("acl setuser auditor {}", audit.random.pick(&ACL_RULES)));
    }
    let allowed = permissions(audit, "auditor")?;
    let users = audit.operator.list("acl list")?;
    audit.operator.expect("acl setuser auditor off nocommands +unknown", "-ERR")?;
    audit.operator.run("acl save")?;

    let rules = users.iter().find_map(|line| line.strip_prefix("user auditor ")).ok_or("ACL LIST omits a user")?;
    audit.operator.run(&format!("acl setuser copy {rules}"))?;
    expect_equal("a copied user's permissions", &permissions(audit, "copy")?, &allowed)?;
    let description = audit.operator.text("acl getuser auditor")?;
    audit.operator.expect("acl getuser copy", &description)?;

    for (user, removal) in [("auditor", "acl deluser auditor"), ("copy", "acl load")] {
        let mut peer = audit.connect()?;
        peer.run(&format!("auth {user} secret"))?;
        audit.operator.run(removal)?;
        peer.expect_closed("the removal of its user")?;
        audit.operator.expect(&format!("acl getuser {user}"), "nil")?;
    }
    expect_equal("the reloaded user list", audit.operator.list("acl list")?, users)?;
    expect_equal("a reloaded user's permissions", permissions(audit, "auditor")?, allowed)
}

pub(super) fn check_scripts(audit: &mut Audit<'_>) -> AuditResult {
    /// The SHA-1 of `return 1`.
    const DIGEST: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    const STEPS: [(&str, &str, bool); 4] = [
        ("script load return\t1", DIGEST, true),
        ("eval return\t1 0", "1", true),
        ("script flush", "OK", false),
        ("script flush async", "OK", false),
    ];

    audit.operator.run("script flush")?;
    for _ in 0..3 {
        let (request, reply, is_cached) = audit.random.pick(&STEPS);
        audit.connect()?.expect(request, reply)?;
        audit.operator.expect(&format!("script exists {DIGEST}"), if is_cached { "1" } else { "0" })?;
        audit.operator.expect(&format!("evalsha {DIGEST} 0"), if is_cached { "1" } else { "-NOSCRIPT" })?;
        let scripts = audit.operator.number("memory", "number_of_cached_scripts")?;
        expect_equal("number_of_cached_scripts", scripts, is_cached.into())?;
    }
    Ok(())
}

/// Sends some of the server commands that need no arguments, which covers new ones automatically.
pub(super) fn check_bare_commands(audit: &mut Audit<'_>) -> AuditResult {
    for spec in specs().values().filter(|spec| spec.flags & (READONLY | WRITE) == 0) {
        let is_excluded = NOT_SENT_BARE.iter().flat_map(|(names, _)| *names).any(|name| spec.name.starts_with(name));
        if !is_excluded && spec.accepts(spec.name.split('|').count()) && audit.random.one_in(4) {
            audit.connect()?.run(&spec.name.replace('|', " "))?;
        }
    }
    Ok(())
}
