//! Changes the server from another session while a transaction is halfway through.
#![allow(clippy::disallowed_methods, reason = "the transaction runs on a real thread")]

use std::sync::Arc;

use crate::Server;
use crate::session::tests::{Talk, server};
use aidb_env::testing::plant;

/// The SHA-1 of `return 1`.
const DIGEST: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
const LIBRARY: &str =
    r##""#!lua name=bank\nredis.register_function('credit', function() return redis.call('incr', 'to') end)""##;
const CREDIT: &str = r#"EVAL "return redis.call('incr', 'to')" 0"#;
const BALANCES: &str = "MGET from to";
const ALL: &str = "*2 $2 -1 $1 1 ";
const NOTHING: &str = "*2 $-1 $-1 ";

/// Starts a server with a user, a script and a function. Returns an administrator's session.
fn bank() -> (Arc<Server>, Talk) {
    let server = server();
    let mut admin = Talk::begin(&server);
    let setup = format!("ACL SETUSER teller on >secret +@all ~*\nSCRIPT LOAD \"return 1\"\nFUNCTION LOAD {LIBRARY}");
    assert_eq!(admin.say(&setup), format!("+OK $40 {DIGEST} $4 bank "));
    (server, admin)
}

/// Starts a transaction on another thread, as `teller` and with the planted `bug`. Joining it returns the `EXEC` reply.
fn start(server: &Arc<Server>, requests: &str, bug: &'static str) -> std::thread::JoinHandle<String> {
    let mut client = Talk::begin(server);
    let queued = client.say(&format!("AUTH teller secret\nMULTI\nDECR from\n{requests}"));
    assert!(!queued.contains('-'), "{queued}");
    let runtime = tokio::runtime::Handle::current();
    std::thread::spawn(move || {
        let _runtime = runtime.enter();
        plant(bug);
        client.say("EXEC")
    })
}

/// Returns whether a transaction takes full effect if `change` happens before its `rest`.
fn survives(change: &str, rest: &str, bug: &'static str) -> bool {
    let (server, mut admin) = bank();
    // `FUNCTION STATS` waits for this lock.
    let gate = server.scripts.running.lock();
    let transaction = start(&server, &format!("CLIENT SETNAME midway\nFUNCTION STATS\n{rest}"), bug);
    while !admin.say("CLIENT LIST").contains(" name=midway ") {
        std::thread::yield_now();
    }

    let changed = admin.say(change);
    assert!(!changed.starts_with('-'), "{change}: {changed}");
    drop(gate);
    let reply = transaction.join().unwrap();
    admin.say("CONFIG SET replica-serve-stale-data yes");
    let has_errors = reply.split(' ').any(|word| word.starts_with('-'));
    !has_errors && admin.say(BALANCES) == ALL
}

#[tokio::test]
async fn other_clients_do_not_affect_a_running_transaction() {
    let evalsha = format!("EVALSHA {DIGEST} 0\nINCR to");
    let asks = r#"EVAL "if redis.acl_check_cmd('incr', 'to') then redis.call('incr', 'to') end" 0"#;
    for (change, rest, bug) in [
        ("ACL SETUSER teller -@write", "INCR to", "acl_revoked_in_exec"),
        ("ACL DELUSER teller", "INCR to", "acl_revoked_in_exec"),
        ("ACL SETUSER teller resetkeys", CREDIT, "acl_revoked_in_script"),
        ("ACL SETUSER teller -incr", asks, "acl_revoked_in_script"),
        ("ACL SETUSER teller -incr", "ACL SETUSER teller -get\nINCR to", "acl_revoked_in_exec"),
        ("ACL SETUSER teller resetpass -incr", "AUTH teller secret\nINCR to", "acl_revoked_in_exec"),
        ("SCRIPT FLUSH", &evalsha, "server_scripts_change_in_exec"),
        ("FUNCTION FLUSH", "FCALL credit 0", "server_scripts_change_in_exec"),
        ("CLIENT KILL USER teller", asks, ""),
        ("CONFIG SET min-replicas-to-write 1", CREDIT, ""),
        ("REPLICAOF 127.0.0.1 1", "FUNCTION DELETE bank\nINCR to", ""),
        ("CONFIG SET replica-serve-stale-data no\nREPLICAOF 127.0.0.1 1", CREDIT, ""),
    ] {
        assert!(survives(change, rest, ""), "{change} before {rest}");
        assert!(bug.is_empty() || !survives(change, rest, bug), "{bug} was not detected");
    }
}

#[tokio::test]
async fn a_transaction_sees_its_own_changes() {
    let evalsha = format!("EVALSHA {DIGEST} 0");
    for (requests, last_reply) in [
        ("ACL SETUSER teller -incr\nINCR to", "-NOPERM"),
        (&format!("ACL SETUSER teller -incr\n{CREDIT}"), "-ERR ACL failure in script"),
        (&format!("ACL SETUSER other on nopass +eval\nAUTH other any\n{CREDIT}"), "-ERR ACL failure in script"),
        ("ACL DELUSER teller\nINCR to", "-NOPERM"),
        (&format!("SCRIPT FLUSH\n{evalsha}"), "-NOSCRIPT"),
        (&format!("SCRIPT FLUSH\nSCRIPT LOAD \"return 1\"\n{evalsha}"), &format!("{DIGEST} :1 ")),
        (&format!("SCRIPT FLUSH\nEVAL \"return 1\" 0\n{evalsha}"), ":1 :1 "),
        ("FUNCTION DELETE bank\nFCALL credit 0", "-ERR Function not found"),
        (&format!("FUNCTION FLUSH\nFUNCTION LOAD {LIBRARY}\nFCALL credit 0"), "bank :1 "),
    ] {
        let (server, _) = bank();
        let reply = start(&server, requests, "").join().unwrap();
        assert!(reply.contains(last_reply), "{requests}: {reply}");
    }
}

#[tokio::test]
async fn a_killed_script_discards_its_transaction() {
    for bug in ["", "server_interrupted_exec_commits"] {
        let (server, mut admin) = bank();
        let transaction = start(&server, "EVAL \"while true do end\" 0\nINCR to", bug);
        while admin.say("SCRIPT KILL") != "+OK " {
            std::thread::yield_now();
        }

        let reply = transaction.join().unwrap();
        assert_eq!(reply.starts_with("-EXECABORT") && admin.say(BALANCES) == NOTHING, bug.is_empty(), "{reply}");
    }
}
