//! Counts the changes that a command has made, for save points and `INFO`.
//!
//! As in Redis, each key or element that is added, removed or overwritten counts as one change. When the reply does not
//! contain the count, it is estimated from the request and may be slightly too high.

/// Returns how many changes command `name` made, given its arguments and its `reply`.
#[inline]
pub(in crate::command::db) fn changes(name: &str, args: &[&[u8]], reply: &[u8]) -> u64 {
    // Fast path: most commands make a single change.
    if args.len() <= 3 && !may_count_several(reply) {
        return 1;
    }

    let argc = args.len() as u64;
    let count = match name {
        "lpush" | "rpush" | "lpushx" | "rpushx" | "pfadd" => argc - 2,
        "hset" | "hmset" => (argc - 2) / 2,
        "zadd" => (argc - 2 - option_count(&args[2..])) / 2,
        "geoadd" => (argc - 2 - option_count(&args[2..])) / 3,
        "mset" | "msetnx" => (argc - 1) / 2,
        "msetex" => (argc - 2) / 2,
        "hsetex" => (argc - 4) / 2,
        "sadd" | "srem" | "spop" | "hdel" | "zrem" | "zremrangebyscore" | "zremrangebyrank" | "zremrangebylex"
        | "lrem" | "lpop" | "rpop" | "xdel" | "xtrim" | "xack" | "del" | "unlink" | "sort" => reply_count(reply),
        "hexpire" | "hpexpire" | "hexpireat" | "hpexpireat" | "hpersist" => reply_count(reply),
        "hgetex" | "hgetdel" | "xdelex" | "xackdel" | "xnack" => reply_count(reply),
        "zpopmin" | "zpopmax" => reply_count(reply).div_ceil(2),
        _ => 1,
    };
    count.max(1)
}

/// Returns whether a reply is an aggregate, or an integer other than 0 and 1.
#[inline]
fn may_count_several(reply: &[u8]) -> bool {
    matches!(reply, [b'*' | b'~' | b'%', ..] | [b':', b'2'..=b'9', ..] | [b':', _, b'0'..=b'9', ..])
}

/// Returns the number of options before the first score.
fn option_count(args_after_key: &[&[u8]]) -> u64 {
    let is_option =
        |word: &&&[u8]| ["nx", "xx", "gt", "lt", "ch"].iter().any(|name| word.eq_ignore_ascii_case(name.as_bytes()));
    args_after_key.iter().take_while(is_option).count() as u64
}

/// Parses the number at the start of a reply, which is either an integer or an array length.
fn reply_count(reply: &[u8]) -> u64 {
    let [b':' | b'*' | b'~', rest @ ..] = reply else { return 1 };
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit());
    digits.fold(0u64, |sum, digit| sum.saturating_mul(10).saturating_add(u64::from(digit - b'0')))
}

#[cfg(test)]
mod tests {
    #[test]
    fn counts_one_change_per_element() {
        for (request, reply, count) in [
            ("set k v", "+OK", 1),
            ("incr k", ":57", 1),
            ("rpush l a", ":57", 1),
            ("rpush l a b c", ":57", 3),
            ("sadd s a b c", ":2", 2),
            ("srem s a", ":1", 1),
            ("spop s 20", "*12", 12),
            ("spop s", "$1", 1),
            ("hset h a 1 b 2", ":0", 2),
            ("zadd z 1 a 2 b", ":0", 2),
            ("zadd z xx ch 1 a", ":1", 1),
            ("zpopmin z 2", "*4", 2),
            ("mset a 1 b 2", "+OK", 2),
            ("del a b c", ":3", 3),
            ("sinterstore d a b", ":9", 1),
        ] {
            let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
            assert_eq!(
                super::changes(request.split(' ').next().unwrap(), &args, format!("{reply}\r\n").as_bytes()),
                count,
                "{request}"
            );
        }
    }
}
