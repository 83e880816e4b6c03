//! Tests the order of elements in replies, which applications rely on even where Redis does not guarantee it.

use crate::command::model::limits::Limit;
use crate::command::testing::Counted;

/// Returns the strings in a reply.
fn strings(client: &mut Counted, request: &str) -> Vec<String> {
    let (reply, _) = client.words(request);
    reply.split("\r\n").skip(2).step_by(2).map(str::to_owned).collect()
}

#[test]
fn small_sets_are_returned_in_redis_order() {
    let mut client = Counted::new();
    for request in ["SADD ids 30 4 100 7", "SADD one z a m b", "SADD two a m x", "SADD mixed 9 2 b 1"] {
        client.words(request);
    }

    for (request, expected_order) in [
        ("SMEMBERS ids", "4 7 30 100"),
        ("SINTER one two", "a m"),
        ("SUNION one two", "z a m b x"),
        ("SUNION ids mixed", "2 4 7 9 30 100 b 1"),
        ("SDIFF one two", "z b"),
    ] {
        assert_eq!(strings(&mut client, request).join(" ").trim(), expected_order, "{request}");
    }
}

#[test]
fn long_members_sort_by_their_full_contents() {
    let mut client = Counted::new();
    let long = |number: usize| format!("{}{number}", "x".repeat(1100));
    // 7 and 40 have no common factor, so each number occurs once.
    let members: Vec<usize> = (0..40).map(|at| 10 + at * 7 % 40).collect();
    for number in &members {
        client.words(&format!("ZADD z 0 {}", long(*number)));
    }

    client.words("ZADD z 0 a 0 z 1 a2");
    let numbers = |names: Vec<String>| -> Vec<String> {
        names.iter().map(|name| name.trim_start_matches('x').to_owned()).filter(|name| !name.is_empty()).collect()
    };
    let expected = |numbers: std::ops::Range<usize>| numbers.map(|number| number.to_string()).collect::<Vec<_>>();
    let all = [vec!["a".to_owned()], expected(10..50), vec!["z".to_owned(), "a2".to_owned()]].concat();
    assert_eq!(numbers(strings(&mut client, "ZRANGE z 0 -1")), all);
    assert_eq!(numbers(strings(&mut client, "ZRANGE z 5 9")), all[5..10]);
    let mut reversed = all.clone();
    reversed.reverse();
    assert_eq!(numbers(strings(&mut client, "ZREVRANGE z 0 -1")), reversed);
    assert_eq!(numbers(strings(&mut client, "ZREVRANGE z 3 7")), reversed[3..8]);
    client.words("ZREM z a2");
    let lex = format!("[{} [{}", long(20), long(25));
    assert_eq!(numbers(strings(&mut client, &format!("ZRANGEBYLEX z {lex}"))), expected(20..26));
    assert_eq!(client.words(&format!("ZLEXCOUNT z ({} +", long(20))).0, ":30\r\n");
    assert_eq!(client.words(&format!("ZRANK z {}", long(33))).0, ":24\r\n");
    assert_eq!(client.words("ZREMRANGEBYRANK z 0 20").0, ":21\r\n");
    assert_eq!(numbers(strings(&mut client, "ZPOPMIN z")), ["30", "0"]);
    assert_eq!(numbers(strings(&mut client, &format!("ZRANGEBYLEX z - ({}", long(33)))), expected(31..33));
    client.check();
}

#[test]
fn lex_ranges_work_when_score_and_member_order_agree() {
    let mut client = Counted::new();
    client.words("ZADD index 1 ada 2 bob 3 cleo 4 dan");
    assert_eq!(strings(&mut client, "ZRANGEBYLEX index [b [d")[..2], ["bob", "cleo"]);
    assert_eq!(strings(&mut client, "ZREVRANGEBYLEX index [d [b")[..2], ["cleo", "bob"]);
    assert_eq!(client.words("ZLEXCOUNT index (bob +").0, ":2\r\n");
    assert_eq!(client.words("ZREMRANGEBYLEX index - [bob").0, ":2\r\n");
}

#[test]
fn approximate_trim_uses_the_node_entry_limit() {
    let mut client = Counted::new();
    client.databases.limits().set(Limit::StreamNode, 10);
    for id in 1..=100 {
        client.words(&format!("XADD log {id}-0 n 1"));
    }
    assert_eq!(client.words("XTRIM log MAXLEN ~ 55").0, ":40\r\n");
    client.words("XADD log MAXLEN ~ 35 LIMIT 20 * n 1");
    assert_eq!(client.words("XLEN log").0, ":41\r\n");
}

#[test]
fn approximate_trim_uses_the_node_byte_limit() {
    for (node_bytes, longest) in [(4096, 38), (1000, 23), (0, 119)] {
        let mut client = Counted::new();
        client.databases.limits().set_stream_node_bytes(node_bytes);
        let lengths = (1..=130).map(|id| {
            client.words(&format!("XADD log MAXLEN ~ 20 {id}-0 f {}", "x".repeat(200)));
            client.words("XLEN log").0[1..].trim().parse::<u64>().unwrap()
        });
        assert_eq!(lengths.max(), Some(longest), "nodes of {node_bytes} bytes");
    }
}

#[test]
fn collections_keep_redis_order_up_to_the_encoding_limits() {
    for (add, scan, limit, len) in [
        ("HSET k # v", "HSCAN k 0 NOVALUES", Limit::HashFields, 600),
        ("SADD k #", "SSCAN k 0", Limit::SetIntegers, 512),
        ("SADD k m#", "SSCAN k 0", Limit::SetMembers, 128),
        ("ZADD k # #", "ZSCAN k 0 NOSCORES", Limit::ZsetMembers, 128),
    ] {
        let mut client = Counted::new();
        client.databases.limits().set(limit, len);
        let mut numbers: Vec<_> = (0..len).map(|at| at * 7 % len).collect();
        for number in &numbers {
            client.words(&add.replace('#', &number.to_string()));
        }

        if matches!(limit, Limit::SetIntegers | Limit::ZsetMembers) {
            numbers.sort_unstable();
        }
        let scanned = |client: &mut Counted| -> Vec<u64> {
            client.words(scan).0.lines().skip(3).filter_map(|line| line.trim_start_matches('m').parse().ok()).collect()
        };
        assert_eq!(scanned(&mut client), numbers, "{add}");
        client.check();
        client.words(&add.replace('#', "1000"));
        assert!(scanned(&mut client).len() < 20, "{add}: one more member splits it");
        client.check();
    }
}
