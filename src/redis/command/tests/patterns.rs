//! Tests that `KEYS` and `SCAN` read only the slot or position that a pattern allows.

use crate::command::testing::Counted;

#[test]
fn literal_and_tagged_patterns_skip_other_keys() {
    let mut client = Counted::new();
    let others: String = (0..200).map(|at| format!(" key:{at} v")).collect();
    // The tag `39296` hashes to the last slot.
    assert_eq!(crate::command::model::slot::slot(b"39296"), 16383);
    client.words(&format!("MSET {{a}}1 v {{a}}2 v x{{a}}3 v {{b}}{{a}} v {{}}{{a}}4 v a*b v {{39296}}1 v{others}"));

    for (pattern, matches, is_narrow) in [
        ("key:7", 1, true),
        ("missing", 0, true),
        ("a\\*b", 1, true),
        ("a[*]b", 1, true),
        ("{a}*", 2, true),
        ("\\{a\\}[12]", 2, true),
        ("x{a}?", 1, true),
        ("{39296}*", 1, true),
        ("*{a}*", 5, false),
        ("{?}*", 3, false),
        ("{}{a}*", 1, false),
    ] {
        let (keys, cost) = client.words(&format!("KEYS {pattern}"));
        assert!(keys.starts_with(&format!("*{matches}\r\n")), "{pattern}: {keys}");
        assert_eq!(cost.steps <= 3, is_narrow, "{pattern}: {cost:?}");

        let mut cursor = "0".to_owned();
        let mut scanned = Vec::new();
        for calls in 1.. {
            let count = if is_narrow { 1 } else { 100 };
            let reply = client.words(&format!("SCAN {cursor} MATCH {pattern} COUNT {count}")).0;
            scanned.extend(reply.lines().skip(4).map(str::to_owned));
            cursor = reply.lines().nth(2).unwrap().to_owned();
            assert!(calls <= 3, "{pattern}");
            if cursor == "0" {
                break;
            }
        }
        assert!(keys.lines().skip(1).eq(&scanned), "{pattern}: {scanned:?}");
    }
}
