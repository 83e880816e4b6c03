//! Requests that have crashed, stalled or confused Redis or Valkey, according to their published advisories.
//!
//! Those about Lua itself are in `src/server/script/tests/standard.rs`. The fuzz targets cover the parsers of `RESTORE`
//! payloads, HyperLogLogs and the replication stream.

use crate::support::{InProcess, Process, request};

/// Each row has an advisory, the requests that prepare it, and the last request with the start of its reply.
const CASES: &[(&str, &str, &str, &str)] = &[
    ("CVE-2025-62507", "XADD k 1-1 a b;XGROUP CREATE k g 0", "XACKDEL k g IDS 9999999999 1-1", "-ERR"),
    ("CVE-2024-51741", "", "ACL SETUSER u %", "-ERR"),
    ("CVE-2024-31227", "", "ACL SETUSER u \"(%\" \")\"", "-ERR"),
    ("CVE-2023-28856", "HSET k f 1", "HINCRBYFLOAT k f nan", "-ERR"),
    ("CVE-2023-28856", "", "HINCRBYFLOAT k f inf", "-ERR"),
    ("CVE-2023-28425", "", "MSETNX k 1 k 2", ":1"),
    ("CVE-2023-25155", "SADD k a", "SRANDMEMBER k -9223372036854775808", "-ERR"),
    ("CVE-2023-22458", "HSET k f 1", "HRANDFIELD k -9223372036854775807 WITHVALUES", "-ERR"),
    ("CVE-2023-22458", "ZADD k 1 a", "ZRANDMEMBER k -9223372036854775807 WITHSCORES", "-ERR"),
    ("CVE-2022-35977", "", "SETRANGE k 9223372036854775807 a", "-ERR"),
    ("CVE-2022-35977", "RPUSH k 1", "SORT k LIMIT 9223372036854775807 9223372036854775807", "*0"),
    ("CVE-2022-35951", "XADD k 1-1 a b;XGROUP CREATE k g 0", "XAUTOCLAIM k g c 0 0 COUNT 8070450532247928833", "-ERR"),
    ("CVE-2021-32761", "", "BITFIELD k SET u8 #9223372036854775807 1", "-ERR"),
    ("CVE-2021-32761", "", "SETBIT k 18446744073709551615 1", "-ERR"),
    ("CVE-2021-32672", "", "SCRIPT DEBUG YES", "-ERR"),
    ("CVE-2018-12453", "SET k a", "XGROUP CREATE k g $", "-WRONGTYPE"),
    ("CVE-2016-8339", "", "CONFIG SET client-output-buffer-limit \"master 1 1 1\"", "-ERR"),
];

#[test]
fn extreme_arguments_get_a_reply_on_both_engines() {
    for engine in ["aidb", "memory"] {
        let dir = tempfile::tempdir().expect("a directory");
        let server = Process::start(dir.path(), &["--engine", engine]);
        let mut client = server.connect();
        for (advisory, preparation, line, start) in CASES {
            for line in preparation.split_terminator(';') {
                if client.line_after(line).starts_with('$') {
                    client.line();
                }
            }
            let reply = client.line_after(line);
            assert!(reply.starts_with(start), "{advisory}, {engine}: {reply}");
            client.ask("FLUSHALL", "+OK\r\n");
        }
    }
}

/// CVE-2022-36021 and CVE-2024-31228.
#[test]
fn a_glob_pattern_neither_backtracks_nor_recurses() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    client.send(request(&["SET", &"a".repeat(50_000), "1"]));
    client.expect("+OK\r\n");
    for pattern in ["a*".repeat(40) + "b", "*?".repeat(50_000) + "b"] {
        client.send(request(&["KEYS", &pattern]));
        client.expect("*0\r\n");
    }
}

/// CVE-2025-32023: the run lengths of a sparse HyperLogLog overflow the register index.
#[test]
fn a_hyperloglog_with_too_many_registers_is_rejected() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    let forge =
        r"return redis.call('set', 'k', 'HYLL\1' .. ('\0'):rep(10) .. '\128' .. ('\127\255'):rep(2^17) .. '\255')";
    client.send(request(&["EVAL", forge, "0"]));
    client.expect("+OK\r\n");
    for line in ["PFCOUNT k", "PFCOUNT k k", "PFMERGE other k"] {
        assert!(client.line_after(line).starts_with('-'), "{line}");
    }
}

/// CVE-2025-67733: a line break in an error would let a script forge the replies that follow.
#[test]
fn a_script_cannot_inject_a_reply() {
    let server = InProcess::start(&[]);
    let mut client = server.connect();
    for script in [
        r"error('a\0b\r\n+OK')",
        r"error({err = 'a\r\n+OK'})",
        r"return redis.error_reply('a\r\n+OK')",
        r"return redis.status_reply('a\r\n+OK')",
        r"return redis.call('a\r\n+OK')",
    ] {
        client.send(request(&["EVAL", script, "0"]));
        client.line();
        client.ask("PING", "+PONG\r\n");
    }
}

/// CVE-2021-32675: a client without a password announces a huge request.
#[test]
fn an_unauthenticated_client_gets_no_large_buffer() {
    let server = InProcess::start(&[("requirepass", "secret")]);
    for header in ["*1000000\r\n", "*1\r\n$500000000\r\n"] {
        let mut client = server.connect();
        client.send(header);
        assert!(client.rest().starts_with("-ERR Protocol error"), "{header}");
    }
}
