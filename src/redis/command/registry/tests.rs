//! Tests the registry with its own family of commands: lookup, arity, keys, arguments, and the replies of `COMMAND`.

use super::keys::{Begin, Find, KeySpec, OnKey};
use super::syntax::{Kind, parse};
use super::*;
use crate::command::testing::split;

type Run = fn() -> u32;
type Command = super::Command<Run>;

/// Finds the keys of a command whose destination key follows a keyword.
fn sort_keys(args: &[&[u8]], found: OnKey<'_>) {
    if args.len() > 1 {
        found(1, "RO access");
    }
    if let Some(at) = args.iter().position(|word| word.eq_ignore_ascii_case(b"store")).filter(|at| at + 1 < args.len())
    {
        found(at + 1, "OW update");
    }
}

const SORT_KEY_SPECS: &[KeySpec] = &[
    KeySpec { uses: "RO access", begin: Begin::Index(1), find: Find::Range { last: 0, step: 1, limit: 0 } },
    KeySpec { uses: "OW update", begin: Begin::Unknown, find: Find::Unknown },
];

const FAMILY: &[Command] = &[
    Command::new("hset", || 1, "key (field value)+", Keys::FIRST, WRITE | DENYOOM | FAST)
        .docs(HASH, "2.0.0", "O(1)", "x"),
    Command::new("keys", || 2, "pattern", Keys::NONE, READONLY).categories(acl::KEYSPACE | acl::DANGEROUS),
    Command::new("blpop", || 3, "(key)+ timeout", Keys::Range { first: 1, last: -2, step: 1 }, WRITE | BLOCKING)
        .key_flags(&["RW access delete"]),
    Command::new("mset", || 4, "(key value)+", Keys::Range { first: 1, last: -1, step: 2 }, WRITE),
    Command::new("bitop", || 5, "op destkey (key)+", Keys::Range { first: 2, last: -1, step: 1 }, WRITE)
        .key_flags(&["OW update", "RO access"]),
    Command::new("zunion", || 6, "numkeys (key)+ [WEIGHTS (weight)+]", Keys::Counted(1), READONLY),
    Command::new("zunionstore", || 7, "destination numkeys (key)+", Keys::FirstAndCounted(2), WRITE)
        .key_flags(&["OW update", "RO access"]),
    Command::new("sort", || 8, "key [STORE destination]", Keys::Found(sort_keys), WRITE).key_specs(SORT_KEY_SPECS),
    Command::container(
        "object",
        &[
            Command::new("object|encoding", || 9, "key", Keys::SECOND, READONLY).key_flags(&["RO"]),
            Command::new("object|help", || 10, "", Keys::NONE, LOADING | STALE),
        ],
    ),
    Command::new("quit", || 11, "", Keys::NONE, FAST).arity(-1),
];

fn registry() -> Registry<Run> {
    Registry::new(&[FAMILY])
}

#[test]
fn a_command_is_found_in_any_case() {
    let registry = registry();
    for row in FAMILY {
        let upper = row.spec.name.to_uppercase();
        assert_eq!(registry.get(upper.as_bytes()).map(|found| found.name), Some(row.spec.name));
    }
    for unknown in [&b""[..], b"hse", b"hsett", b"h\x13et", &[b'a'; 40], "\u{212a}eys".as_bytes(), b"object|help"] {
        assert!(registry.get(unknown).is_none(), "{unknown:?}");
    }
    assert_eq!(registry.find(b"OBJECT|Help").map(|found| found.name), Some("object|help"));
    assert!(registry.find(b"hset|help").is_none() && registry.find(b"|").is_none());
    assert!(Registry::<Run>::new(&[]).get(b"get").is_none());
}

#[test]
fn a_name_with_the_fingerprint_of_a_command_is_unknown() {
    for (known, unknown) in [("hset", "\0hset"), ("zunionstore", "ounionstzre")] {
        assert_eq!(fingerprint(known.as_bytes()), fingerprint(unknown.as_bytes()));
        assert!(registry().get(unknown.as_bytes()).is_none(), "{unknown:?}");
    }
}

#[test]
fn handlers_of_different_types_share_a_registry() {
    const OTHER: &[super::Command<&str>] = &[super::Command::new("ping", "pong", "[message]", Keys::NONE, FAST)];
    let both = Registry::new(&[FAMILY]).and(&[OTHER], |_| || 99);
    let run = |name: &[u8]| (both.get(name).expect("known").run)();
    assert_eq!([run(b"hset"), run(b"ping")], [1, 99]);
}

#[test]
#[should_panic(expected = "hset is registered twice")]
fn a_name_taken_twice_is_refused() {
    Registry::new(&[FAMILY, FAMILY]);
}

#[test]
fn arity_follows_from_the_syntax() {
    let registry = registry();
    let arity = |name: &[u8]| registry.find(name).expect("known").arity;
    assert_eq!([arity(b"hset"), arity(b"keys"), arity(b"blpop"), arity(b"zunion")], [-4, 2, -3, -3]);
    assert_eq!([arity(b"object"), arity(b"object|encoding"), arity(b"object|help"), arity(b"quit")], [-2, 3, 2, -1]);
    let hset = registry.get(b"HSET").expect("known");
    assert!(hset.accepts(4) && hset.accepts(5) && !hset.accepts(3));
    assert_eq!(hset.arity_error(), "ERR wrong number of arguments for 'hset' command");
}

#[test]
fn resolves_commands_and_subcommands() {
    let registry = registry();
    let called = |request: &str| {
        let args = split(request);
        let called = registry.get(args[0]).expect("known").called(&args);
        called.map(|called| (called.run)()).map_err(|text| String::from_utf8(text).unwrap())
    };
    assert_eq!(called("hset k f v"), Ok(1));
    assert_eq!(called("object ENCODING k"), Ok(9));
    assert_eq!(called("OBJECT encoding").unwrap_err(), "ERR wrong number of arguments for 'object|encoding' command");
    assert_eq!(called("object").unwrap_err(), "ERR wrong number of arguments for 'object' command");
    assert_eq!(called("object x\0y k").unwrap_err(), "ERR unknown subcommand 'x'. Try OBJECT HELP.");
}

#[test]
fn keys_are_found_by_position() {
    let registry = registry();
    let keys = |request: &str| {
        let args = split(request);
        let mut found = Vec::new();
        let command = registry.get(args[0]).expect("known").called(&args).expect("valid");
        command.key_positions(&args, &mut |at| found.push(at));
        found
    };
    assert_eq!(keys("hset k f v"), [1]);
    assert_eq!(keys("blpop a b 0"), [1, 2]);
    assert_eq!(keys("mset a 1 b 2"), [1, 3]);
    assert_eq!(keys("bitop and d a b"), [2, 3, 4]);
    assert_eq!(keys("zunion 2 a b WEIGHTS 1 2"), [2, 3]);
    assert_eq!(keys("zunionstore d 1 a"), [1, 3]);
    assert_eq!(keys("sort k store d"), [1, 3]);
    assert_eq!(keys("object encoding k"), [2]);
    for keyless in
        ["quit", "zunion 3 a b", "zunion -1 a", "zunion x a", "zunion 18446744073709551615 a", "zunionstore d 9 a"]
    {
        assert!(keys(keyless).is_empty(), "{keyless}");
    }
}

/// Key positions must be in bounds for any input, even one that dispatch would reject.
#[test]
fn positions_stay_within_any_request() {
    let registry = registry();
    let candidates: [&[u8]; 5] = [b"", b"1", b"4", b"store", b"18446744073709551615"];
    for command in registry.all().iter().flat_map(|command| std::iter::once(command).chain(&command.subcommands)) {
        for length in 1..5_u32 {
            for mut choice in 0..5_usize.pow(length) {
                let request: Vec<&[u8]> = (0..length)
                    .map(|_| {
                        let word = candidates[choice % 5];
                        choice /= 5;
                        word
                    })
                    .collect();
                let assert_in_bounds = |at: usize| assert!(at < request.len(), "{} {request:?}: {at}", command.name);
                command.key_positions(&request, &mut |at| assert_in_bounds(at));
                command.key_uses(&request, &mut |at, _| assert_in_bounds(at));
            }
        }
    }
}

#[test]
fn key_specs_follow_from_positions_and_uses() {
    let registry = registry();
    let specs = |name: &[u8]| format!("{:?}", registry.get(name).expect("known").key_specs());
    let one = "find: Range { last: 0, step: 1, limit: 0 }";
    assert_eq!(specs(b"hset"), format!("[KeySpec {{ uses: \"RW update\", begin: Index(1), {one} }}]"));
    let sources = "KeySpec { uses: \"RO access\", begin: Index(3), find: Range { last: -1, step: 1, limit: 0 } }";
    assert_eq!(specs(b"bitop"), format!("[KeySpec {{ uses: \"OW update\", begin: Index(2), {one} }}, {sources}]"));
    let range = |name: &[u8]| registry.get(name).expect("known").key_range();
    assert_eq!([range(b"bitop"), range(b"blpop"), range(b"zunion")], [(2, -1, 1), (1, -2, 1), (0, 0, 0)]);
    assert_eq!([range(b"zunionstore"), range(b"sort"), range(b"quit")], [(1, 1, 1), (1, 1, 1), (0, 0, 0)]);
    let mut uses = Vec::new();
    registry
        .get(b"bitop")
        .expect("known")
        .key_uses(&split("bitop or d a b"), &mut |at, access| uses.push((at, access)));
    assert_eq!(uses, [(2, "OW update"), (3, "RO access"), (4, "RO access")]);
}

#[test]
fn categories_derive_from_flags_and_group() {
    let registry = registry();
    let names = |name: &[u8]| category_names(registry.find(name).expect("known").categories()).collect::<Vec<_>>();
    assert_eq!(names(b"hset"), ["write", "hash", "fast"]);
    assert_eq!(names(b"keys"), ["keyspace", "read", "slow", "dangerous"]);
    assert_eq!(names(b"object"), ["slow"]);
    assert_eq!(names(b"object|help"), ["keyspace", "slow"]);
    let flags = |name: &[u8]| registry.get(name).expect("known").flag_names().collect::<Vec<_>>();
    assert_eq!(flags(b"zunion"), ["readonly", "movablekeys"]);
}

/// Renders parsed arguments with their inferred types spelled out.
fn render(arguments: &[super::syntax::Argument]) -> String {
    let one = |argument: &super::syntax::Argument| {
        let inner = match argument.kind {
            Kind::PureToken => argument.token.to_owned(),
            Kind::OneOf => format!("oneof({})", render(&argument.arguments)),
            Kind::Block => format!("block({})", render(&argument.arguments)),
            kind => format!("{}:{}", argument.name, kind.name()),
        };
        let token = if argument.kind == Kind::PureToken { "" } else { argument.token };
        let flags = [(argument.optional, "?"), (argument.multiple, "+"), (argument.multiple_token, "+")];
        let flags: String = flags.iter().filter(|(set, _)| *set).map(|(_, flag)| *flag).collect();
        format!("{token}{}{inner}{flags}", if token.is_empty() { "" } else { " " })
    };
    arguments.iter().map(one).collect::<Vec<_>>().join(", ")
}

#[test]
fn syntax_describes_names_types_tokens_and_groups() {
    for (syntax, expected) in [
        ("", ""),
        ("key (field value)+", "key:key, block(field:string, value:string)+"),
        ("[NX|XX] [GET]", "oneof(NX, XX)?, GET?"),
        ("[WEIGHTS (weight)+] [AGGREGATE SUM|MIN]", "WEIGHTS weight:integer?+, AGGREGATE oneof(SUM, MIN)?"),
        ("[GET pattern]+", "GET pattern:pattern?++"),
        ("[LIMIT offset count]", "LIMIT block(offset:integer, count:integer)?"),
        ("[EX seconds | KEEPTTL]", "oneof(EX seconds:integer, KEEPTTL)?"),
        ("(name port | NO ONE)", "oneof(block(name:string, port:integer), block(NO, ONE))"),
        ("[MAXLEN|MINID [=|~] limit:string]", "block(oneof(MAXLEN, MINID), oneof(=, ~)?, limit:string)?"),
        ("(STREAMS (key)+ (id)+)", "STREAMS block(key:key+, id:string+)"),
        ("*|id key|\"\"", "oneof(*, id:string), oneof(key:key, \"\")"),
        (
            "[protover [AUTH username password]]",
            "block(protover:integer, AUTH block(username:string, password:string)?)?",
        ),
    ] {
        assert_eq!(parse(syntax).map(|arguments| render(&arguments)).as_deref(), Ok(expected), "{syntax}");
    }
}

#[test]
fn rejects_malformed_syntax() {
    for syntax in ["(key", "key)", "[key)", "()", "a | b", "key:nonsense", "a||b", "(a | )"] {
        assert!(parse(syntax).is_err(), "{syntax}");
    }
}
