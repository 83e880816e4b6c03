//! Tests ACL rule parsing and formatting, permission checks, and the access control invariants with their planted bugs.

use crate::commands::COMMANDS;
use crate::config::Config;
use crate::session::tests::{Talk, server};
use crate::user::User;
use crate::user::selector::Denial;
use aidb_env::testing::plant;

fn words(line: &str) -> Vec<&[u8]> {
    line.split(' ').map(str::as_bytes).collect()
}

/// Applies `rules` to a new user and returns its description, or the `ACL SETUSER` error reply.
fn describe_rules(rules: &str) -> String {
    let mut user = User::new(b"u", false);
    let text = match user.apply_all(&words(rules), Config::default().rule_context(&COMMANDS)) {
        Ok(()) => user.describe(),
        Err(refusal) => refusal.reply(),
    };
    String::from_utf8(text).unwrap()
}

#[test]
fn rules_apply_in_order() {
    let abc = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    for (rules, expected) in [
        ("on", "on sanitize-payload resetchannels -@all"),
        ("ON nopass skip-sanitize-payload ALLKEYS", "on nopass skip-sanitize-payload ~* resetchannels -@all"),
        (">abc >abc nopass >abc", &format!("off sanitize-payload #{abc} resetchannels -@all")),
        (">abc <abc", "off sanitize-payload resetchannels -@all"),
        ("~a %R~b %W~b %W~c &x &x", "off sanitize-payload ~a ~b %W~c resetchannels &x -@all"),
        ("~a %RW~* ~b", "off sanitize-payload ~* resetchannels -@all"),
        ("%R~* ~a %W~*", "off sanitize-payload ~* resetchannels -@all"),
        ("(~a[)])", "off sanitize-payload resetchannels -@all (~a[)] resetchannels -@all)"),
        ("+GET +@read -get -@read +@read", "off sanitize-payload resetchannels -@all -get +@read"),
        (
            "+config|get +config +select|0 +select|1",
            "off sanitize-payload resetchannels -@all +config +select|0 +select|1",
        ),
        ("+get allcommands -config|get &* ~*", "off sanitize-payload ~* &* +@all -config|get"),
        (
            "+get (+set ~a:* ) (%R~b)",
            "off sanitize-payload resetchannels -@all +get (~a:* resetchannels -@all +set) (%R~b resetchannels -@all)",
        ),
        ("(+set) clearselectors +get nocommands", "off sanitize-payload resetchannels -@all"),
        (
            "alldbs +@json +json.set -hotkeys (alldbs)",
            "off sanitize-payload resetchannels -@all +@json +json.set -hotkeys (resetchannels -@all)",
        ),
        ("on >abc ~a +get (~b) reset", "off sanitize-payload resetchannels -@all"),
    ] {
        assert_eq!(describe_rules(rules), expected, "{rules}");
        // The description must round-trip.
        assert_eq!(describe_rules(expected), expected);
    }
}

#[test]
fn errors_quote_the_invalid_rule() {
    for (rules, expected) in [
        ("+foo", "'+foo': Unknown command or category name in ACL"),
        ("+@foo", "'+@foo': Unknown command or category name in ACL"),
        ("-select|0", "'-select|0': Unknown command or category name in ACL"),
        ("+config|foo", "'+config|foo': Unknown command or category name in ACL"),
        ("+config|get|x", "'+config|get|x': Allowing first-arg of a subcommand is not supported"),
        ("+select|", "'+select|': Syntax error"),
        ("%~a", "'%~a': Syntax error"),
        ("%RR~a", "'%RR~a': Syntax error"),
        ("%R", "'%R': Syntax error"),
        ("hello", "'hello': Syntax error"),
        ("(+get on)", "'(+get on)': Syntax error"),
        ("(+get ~a))", "'(+get ~a))': A rule in a selector cannot end with ')'. In a pattern, write '[)]' instead"),
        ("<x", "'<x': The password you are trying to remove from the user does not exist"),
        (
            "#AB",
            "'#AB': The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters",
        ),
        (
            "~* ~a",
            "'~a': Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid and does not have any effect. Try 'resetkeys' to start with an empty list of patterns",
        ),
        (
            "&* &a",
            "'&a': Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid and does not have any effect. Try 'resetchannels' to start with an empty list of channels",
        ),
    ] {
        assert_eq!(describe_rules(rules), format!("ERR Error in ACL SETUSER modifier {expected}"));
    }

    for rule in ["db=0,1", "resetdbs", "(db=0)"] {
        assert!(describe_rules(rule).contains(&format!("'{rule}': Per-database permissions")), "{rule}");
    }
    assert_eq!(describe_rules("+get (+set ~a"), "ERR Unmatched parenthesis in acl selector starting at '(+set'.");
}

#[test]
fn a_single_selector_must_permit_the_whole_request() {
    let check = |rules: &str, request: &str| {
        let mut user = User::new(b"u", false);
        user.apply_all(&words(rules), Config::default().rule_context(&COMMANDS))
            .unwrap_or_else(|refusal| panic!("{}", refusal.explain()));
        let request = words(request);
        user.check(COMMANDS.get(request[0]).unwrap().called(&request).unwrap(), &request)
    };

    for (rules, request, expected) in [
        ("", "get a", Err(Denial::Command)),
        ("", "auth a", Ok(())),
        ("+get ~a:*", "GET a:1", Ok(())),
        ("+get ~a:*", "GET b", Err(Denial::Key(1))),
        ("+@all -@dangerous ~*", "keys *", Err(Denial::Command)),
        ("+@all %R~a* %W~b*", "copy a b", Ok(())),
        ("+@all %R~a* %W~b*", "copy b a", Err(Denial::Key(1))),
        ("+@all %R~a* %W~b*", "set a 1 get", Err(Denial::Key(1))),
        ("+@all %R~a* %W~b*", "set b 1 get", Err(Denial::Key(1))),
        ("+@all %R~a* %W~b*", "exists a b c", Err(Denial::Key(3))),
        ("+@all ~a", "mset a 1 b 2", Err(Denial::Key(3))),
        ("+get ~a (+set ~b)", "set b 1", Ok(())),
        ("+get ~a (+set ~b)", "set a 1", Err(Denial::Key(1))),
        ("+get ~a (+set ~b)", "del a", Err(Denial::Command)),
        ("+select|0", "select 0", Ok(())),
        ("+select|0", "select 1", Err(Denial::Command)),
        ("+config|get", "config get x", Ok(())),
        ("+config -config|set", "config set x 1", Err(Denial::Command)),
        ("+@all &n:*", "publish n:1 x", Ok(())),
        ("+@all &n:*", "subscribe n:1 m", Err(Denial::Channel(2))),
        ("+@all &n:*", "psubscribe n:*", Ok(())),
        ("+@all &n:*", "psubscribe n:1*", Err(Denial::Channel(1))),
        ("+@all &n:*", "unsubscribe m", Ok(())),
        ("+@all &n:*", "ssubscribe n:1", Ok(())),
        ("+@all ~* &n:*", "spublish m x", Err(Denial::Channel(1))),
    ] {
        assert_eq!(check(rules, request), expected, "{rules}: {request}");
    }
}

/// Asserts that `scenario` passes normally and fails with each of the planted `bugs`.
fn assert_detects(bugs: &[&'static str], scenario: fn() -> bool) {
    assert!(scenario());
    for bug in bugs {
        plant(bug);
        let passed = scenario();
        plant("");
        assert!(!passed, "{bug} was not detected");
    }
}

/// Logs a client in as the new user `u` with `rules`.
fn log_in(server: &std::sync::Arc<crate::Server>, admin: &mut Talk, rules: &str) -> Talk {
    assert_eq!(admin.say(&format!("ACL SETUSER u on nopass {rules}")), "+OK ");
    let mut client = Talk::begin(server);
    assert_eq!(client.say("AUTH u x"), "+OK ");
    client
}

#[tokio::test]
async fn no_command_starts_with_stale_permissions() {
    assert_detects(&["acl_old_rights"], || {
        let server = server();
        let mut admin = Talk::begin(&server);
        let mut client = log_in(&server, &mut admin, "+@all ~*");
        assert_eq!(client.say("SET a 1"), "+OK ");
        assert_eq!(admin.say("ACL SETUSER u resetkeys"), "+OK ");
        client.say("GET a") == "-NOPERM No permissions to access a key "
    });
}

#[tokio::test]
async fn a_blocked_client_is_not_served_with_stale_permissions() {
    assert_detects(&["acl_waits_on"], || {
        let server = server();
        let mut admin = Talk::begin(&server);
        let mut client = log_in(&server, &mut admin, "+@all ~*");
        assert_eq!(client.say("BLPOP a 0"), "");
        assert_eq!(admin.say("ACL SETUSER u -blpop"), "+OK ");
        admin.say("RPUSH a 1\nLLEN a") == ":1 :1 "
    });
}

#[tokio::test]
async fn exec_checks_each_command_again() {
    assert_detects(&["acl_exec_free"], || {
        let server = server();
        let mut admin = Talk::begin(&server);
        let mut client = log_in(&server, &mut admin, "+@all ~*");
        assert_eq!(client.say("MULTI\nSET a 1\nPING"), "+OK +QUEUED +QUEUED ");
        assert_eq!(admin.say("ACL SETUSER u -set"), "+OK ");
        let reply = client.say("EXEC");
        reply.starts_with("*2 -NOPERM ACLs rules changed between") && reply.ends_with("subcommand +PONG ")
    });
}

#[tokio::test]
async fn scripts_have_their_clients_permissions() {
    assert_detects(&["acl_script_free"], || {
        let server = server();
        let mut admin = Talk::begin(&server);
        let mut client = log_in(&server, &mut admin, "+eval ~a");
        client
            .say("EVAL \"return redis.call('get','a')\" 0")
            .starts_with("-ERR ACL failure in script: User u has no permissions")
    });
}

#[tokio::test]
async fn sort_patterns_require_read_access_to_all_keys() {
    assert_detects(&["acl_sort_free"], || {
        let server = server();
        let mut admin = Talk::begin(&server);
        let mut client = log_in(&server, &mut admin, "+@all ~a");
        assert_eq!(client.say("SORT a"), "*0 ");
        client.say("SORT a BY b*").contains("BY option of SORT denied")
            && client.say("SORT a GET b*").contains("denied")
    });
}

#[tokio::test]
async fn a_refused_change_has_no_effect() {
    assert_detects(&["acl_half_set"], || {
        let server = server();
        let mut admin = Talk::begin(&server);
        let before = admin.say("ACL LIST");
        let refusal = "-ERR Error in ACL SETUSER modifier '+foo'";
        assert!(admin.say("ACL SETUSER new on >secret +foo").starts_with(refusal));
        assert!(admin.say("ACL SETUSER default resetchannels +foo").starts_with(refusal));
        admin.say("ACL LIST") == before
    });
}

#[tokio::test]
async fn sessions_track_user_identity() {
    let server = server();
    let mut admin = Talk::begin(&server);
    let mut client = log_in(&server, &mut admin, "+@connection +acl|whoami");
    assert_eq!(client.say("ACL WHOAMI"), "$1 u ");
    assert!(admin.say("CLIENT LIST").contains(" user=u "));
    assert!(client.say("GET a").contains("User u has no permissions to run the 'get' command"));
    assert!(admin.say("ACL LOG").contains("$6 object $3 get $8 username $1 u "));
    assert_eq!(admin.say("ACL SETUSER u off"), "+OK ");
    assert_eq!(client.say("ACL WHOAMI"), "$1 u ", "the client should stay logged in");
    assert!(client.say("AUTH u x").starts_with("-WRONGPASS"));
    assert_eq!(admin.say("ACL DELUSER u nobody"), ":1 ");
    assert_eq!(admin.say("ACL SETUSER u on nopass +@all"), "+OK ");
    assert_eq!(client.say("ACL WHOAMI"), "", "a recreated user must not inherit sessions");
    assert!(admin.say("ACL DELUSER default").starts_with("-ERR The 'default' user cannot be removed"));
}

#[test]
#[cfg(target_os = "linux")]
fn snapshots_detect_a_recreated_user() {
    use super::users::{Users, UsersSnapshot};

    let users = Users::new(&crate::commands::COMMANDS, crate::user::set::default_alone(""));
    let before_creation = UsersSnapshot::take(&users);
    assert!(users.set(b"ada", &[b"on"]).is_ok());
    let after_creation = UsersSnapshot::take(&users);
    assert!(after_creation.reused_names(&before_creation).is_empty());

    users.delete(&[b"ada"]);
    assert!(users.set(b"ada", &[b"on"]).is_ok());
    for earlier in [before_creation, after_creation] {
        assert_eq!(UsersSnapshot::take(&users).reused_names(&earlier), [b"ada"]);
    }
}
