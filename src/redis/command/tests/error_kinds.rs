//! Checks the declared kind of each error against how the command behaves on different data.

use super::*;
use crate::command::model::failure::FailureKind;

/// Each line sets up a different initial state for key `k`.
const STATES: &str = r#"DEL k
    SET k 1
    SET k text
    SET k inf
    SET k 9223372036854775807
    RPUSH k 1 2 3
    RPUSH k text
    HSET k f text
    HSET k f 9223372036854775807
    ZADD k inf other
    GEOADD k 1 1 m
    PFADD k a
    PFADD k a;PFDEBUG TODENSE k
    XADD k 1-1 f v;XGROUP CREATE k g 0
    XADD k 1-1 f v;XADD k 2-1 f v
    XADD k 9-1 f v;XDEL k 9-1
    XADD k 18446744073709551615-18446744073709551615 f v
    BF.RESERVE k 0.001 1 NONSCALING;BF.ADD k a
    BF.RESERVE k 0.001 1000
    JSON.SET k $ []
    JSON.SET k $ [1,2,3]
    JSON.SET k $ [9223372036854775807]
    JSON.SET k $ [1e308]
    JSON.SET k $ {"a":"x","b":true}"#;

const REQUESTS: &str = r#"INCR k;INCRBYFLOAT k 1;INCREX k BYFLOAT 1;DELEX k IFEQ 1;LCS k none;RENAME k to;LSET k 2 x;
    SORT k STORE to;HINCRBY k f 1;HINCRBYFLOAT k f 1;ZINCRBY k -inf other;PFADD k b;PFDEBUG DECODE k;
    GEOSEARCHSTORE to k FROMMEMBER m BYRADIUS 1 m;XADD k 5-1 f v;XSETID k 5-1 ENTRIESADDED 1;XGROUP CREATE k g 0;
    XGROUP SETID k g 0;BF.RESERVE k 0.1 5;BF.ADD k b;BF.LOADCHUNK k 500 x;JSON.SET k $[2] 1;JSON.SET k $..a 1;
    JSON.MERGE k $[2] 1;JSON.ARRINSERT k $ 2 0;JSON.ARRAPPEND k . 1;JSON.ARRPOP k;JSON.ARRTRIM k . 0 1;
    JSON.NUMINCRBY k [0] 1;JSON.NUMMULTBY k $[0] 10.5;JSON.STRAPPEND k .a "y";JSON.TOGGLE k .b"#;

#[test]
fn a_request_that_can_succeed_fails_only_with_data_errors() {
    let mut client = memory();
    for request in REQUESTS.split(';').map(str::trim) {
        let mut has_succeeded = false;
        for state in STATES.lines().map(str::trim) {
            client.run_all(&format!("DEL k;{state}"));
            match client.run_all(request).trim_end().strip_prefix('-') {
                Some(error) => assert_eq!(FailureKind::of(error), FailureKind::Data, "{state};{request}: {error}"),
                None => has_succeeded = true,
            }
        }
        assert!(has_succeeded, "{request}");
    }
}

#[test]
fn quoted_text_does_not_change_the_error_kind() {
    assert_eq!(FailureKind::of("ERR Unsupported option WRONGTYPE"), FailureKind::Request);
    assert_eq!(FailureKind::of("ERR storage: no such key"), FailureKind::Store { cause: "no such key" });
    assert_eq!(FailureKind::of("ERR no such key script: f, on @user_script:1."), FailureKind::Data);
}
