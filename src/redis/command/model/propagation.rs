//! Rewrites requests from a log or master so that they neither depend on the clock nor block. Other servers may log
//! requests that do.
//!
//! | request | applied as |
//! |---|---|
//! | `SET`, `GETEX` and others with the option `EX` or `PX` | the same with `PXAT` |
//! | `SETEX`, `PSETEX` | `SET` with `PXAT` |
//! | `EXPIRE`, `PEXPIRE` | `PEXPIREAT`, with the same conditions |
//! | `HEXPIRE`, `HPEXPIRE` | `HPEXPIREAT` |
//! | `RESTORE` with a time to live | the same with `ABSTTL` |
//! | `BLPOP`, `BRPOP`, `BZPOPMIN`, `BZPOPMAX` | `LMPOP` and `ZMPOP` on the same keys |
//! | `BLMPOP`, `BZMPOP`, `BLMOVE`, `BRPOPLPUSH` | the same without a B and a timeout |
//!
//! Releases up to d9d3cbf logged `EX 50 EX 1000` as `PXAT t EX 1000`. That request ran before `t`, so counting its last
//! option from `t` ensures that the key never expires early.
//!
//! Malformed requests stay unchanged, since they fail in any case.

use super::expiry::When;
use super::number::parse_integer;
use std::borrow::Cow;
use std::ops::Range;

type Words<'a> = Vec<Cow<'a, [u8]>>;

/// Rewrites the request `args` for command `name`, received at `now_ms`. Returns `None` if it needs no change.
pub(in crate::command) fn request<'a>(name: &str, args: &[&'a [u8]], now_ms: u64) -> Option<Words<'a>> {
    match name.as_bytes() {
        [b'b', ..] => to_non_blocking(name, args),
        _ => to_absolute_expiry(name, args, now_ms),
    }
}

/// Builds the argument list `name key rest...`.
pub(in crate::command) fn words<'a>(
    name: &'a [u8],
    key: &'a [u8],
    rest: impl IntoIterator<Item = &'a [u8]>,
) -> Vec<&'a [u8]> {
    [name, key].into_iter().chain(rest).collect()
}

fn word<'a>(word: &'static str) -> Cow<'a, [u8]> {
    Cow::Borrowed(word.as_bytes())
}

fn borrow_all<'a>(args: &[&'a [u8]]) -> Words<'a> {
    args.iter().copied().map(Cow::Borrowed).collect()
}

fn to_non_blocking<'a>(name: &str, args: &[&'a [u8]]) -> Option<Words<'a>> {
    let (rewritten, end) = match name {
        "blpop" => ("LMPOP", "LEFT"),
        "brpop" => ("LMPOP", "RIGHT"),
        "bzpopmin" => ("ZMPOP", "MIN"),
        "bzpopmax" => ("ZMPOP", "MAX"),
        "blmpop" | "bzmpop" => {
            let mut words = borrow_all(args.get(1..)?);
            *words.first_mut()? = word(if name == "blmpop" { "LMPOP" } else { "ZMPOP" });
            return Some(words);
        }
        "blmove" | "brpoplpush" => {
            let mut words = borrow_all(args.split_last()?.1);
            *words.first_mut()? = word(if name == "blmove" { "LMOVE" } else { "RPOPLPUSH" });
            return Some(words);
        }
        _ => return None,
    };

    let [_, keys @ .., _timeout] = args else { return None };
    let mut words = vec![word(rewritten), Cow::Owned(keys.len().to_string().into_bytes())];
    words.extend(borrow_all(keys));
    words.push(word(end));
    Some(words)
}

fn to_absolute_expiry<'a>(name: &str, args: &[&'a [u8]], now_ms: u64) -> Option<Words<'a>> {
    let time = |when: When, text: &[u8]| {
        let is_relative = matches!(when, When::InSeconds | When::InMillis);
        if !is_relative {
            return None;
        }
        let at = when.resolve(parse_integer(text)?, now_ms)?;
        Some(Cow::Owned(at.to_string().into_bytes()))
    };
    let (when, rewritten) = match name {
        "set" | "getex" | "increx" | "msetex" | "hsetex" | "hgetex" => {
            return rewrite_expiry_options(name, args, now_ms);
        }
        "setex" | "psetex" => {
            let when = if name == "setex" { When::InSeconds } else { When::InMillis };
            let [_, key, text, value] = args else { return None };
            let key = Cow::Borrowed(*key);
            let value = Cow::Borrowed(*value);
            return Some(vec![word("SET"), key, value, word("PXAT"), time(when, text)?]);
        }
        "restore" => {
            let is_absolute = args.iter().skip(4).any(|option| option.eq_ignore_ascii_case(b"absttl"));
            if is_absolute || *args.get(2)? == b"0" {
                return None;
            }
            let mut words = borrow_all(args);
            words[2] = time(When::InMillis, args[2])?;
            words.push(word("ABSTTL"));
            return Some(words);
        }
        "expire" => (When::InSeconds, "PEXPIREAT"),
        "pexpire" => (When::InMillis, "PEXPIREAT"),
        "hexpire" => (When::InSeconds, "HPEXPIREAT"),
        "hpexpire" => (When::InMillis, "HPEXPIREAT"),
        _ => return None,
    };

    let mut words = borrow_all(args);
    words[0] = word(rewritten);
    words[2] = time(when, args.get(2)?)?;
    Some(words)
}

/// If the last expiry option is relative, replaces all expiry options with a single `PXAT`.
fn rewrite_expiry_options<'a>(name: &str, args: &[&'a [u8]], now_ms: u64) -> Option<Words<'a>> {
    let data = data_positions(name, args)?;
    let mut positions = (2..args.len()).filter(|at| !data.contains(at));
    let mut options = Vec::new();
    while let Some(at) = positions.next() {
        let when = When::from_option(args[at]);
        // The operand of `IFEQ` and similar conditions can also look like an option.
        if when.is_some() || args[at].get(..2).is_some_and(|front| front.eq_ignore_ascii_case(b"if")) {
            positions.next()?;
        }
        options.extend(when.map(|when| (at, when)));
    }

    let (&(last, when @ (When::InSeconds | When::InMillis)), earlier) = options.split_last()? else { return None };
    let logged = earlier.first().filter(|(_, when)| *when == When::AtMillis);
    let logged = logged.and_then(|(at, _)| u64::try_from(parse_integer(args[at + 1])?).ok());
    let expiry = when.resolve(parse_integer(args[last + 1])?, logged.map_or(now_ms, |logged| logged.min(now_ms)))?;
    let mut words = borrow_all(args);
    (words[last], words[last + 1]) = (word("PXAT"), Cow::Owned(expiry.to_string().into_bytes()));
    for (at, _) in earlier.iter().rev() {
        words.drain(*at..at + 2);
    }
    Some(words)
}

/// Returns the argument range that holds values, additional keys and fields, which must not be mistaken for options.
fn data_positions(name: &str, args: &[&[u8]]) -> Option<Range<usize>> {
    let counted_range = |at: usize, step: usize| {
        let count = usize::try_from(parse_integer(args.get(at)?)?).ok()?;
        Some(at..count.checked_mul(step)?.checked_add(at + 1)?)
    };
    let fields = || (2..args.len()).find(|at| args[*at].eq_ignore_ascii_case(b"fields"));
    match name {
        "set" => Some(2..3),
        "msetex" => counted_range(1, 2),
        "hsetex" => counted_range(fields()? + 1, 2),
        "hgetex" => counted_range(fields()? + 1, 1),
        _ => Some(0..0),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn rewritten_requests_neither_block_nor_depend_on_the_clock() {
        for (request, rewritten) in [
            ("set k v EX 5 GET", "set k v PXAT 6000 GET"),
            ("set k v nx px 5", "set k v nx PXAT 1005"),
            ("set k v EX x NX EX 7", "set k v NX PXAT 8000"),
            ("set k v IFEQ ex EX 7", "set k v IFEQ ex PXAT 8000"),
            ("set k v PXAT 900 EX 1 EX 7", "set k v PXAT 7900"),
            ("getex k PXAT 51000 PX 7", "getex k PXAT 1007"),
            ("set k v KEEPTTL", ""),
            ("set ex px", ""),
            ("set k v pxat 5", ""),
            ("getex k EX 1", "getex k PXAT 2000"),
            ("getex k PERSIST", ""),
            ("setex k 7 v", "SET k v PXAT 8000"),
            ("psetex k 7 v", "SET k v PXAT 1007"),
            ("expire k 1 GT", "PEXPIREAT k 2000 GT"),
            ("expire k -3", "PEXPIREAT k -2000"),
            ("expireat k 1", ""),
            ("hpexpire h 1 FIELDS 1 f", "HPEXPIREAT h 1001 FIELDS 1 f"),
            ("restore k 5 payload REPLACE", "restore k 1005 payload REPLACE ABSTTL"),
            ("restore k 0 payload", ""),
            ("restore k 5 payload absttl", ""),
            ("blpop a b 0", "LMPOP 2 a b LEFT"),
            ("bzpopmax z 1.5", "ZMPOP 1 z MAX"),
            ("blmpop 0 2 a b RIGHT COUNT 3", "LMPOP 2 a b RIGHT COUNT 3"),
            ("blmove a b LEFT RIGHT 0", "LMOVE a b LEFT RIGHT"),
            ("brpoplpush a b 0", "RPOPLPUSH a b"),
            ("incr k", ""),
            ("msetex 2 ex 1 px 2 NX EX 3", "msetex 2 ex 1 px 2 NX PXAT 4000"),
            ("hsetex h FIELDS 1 ex 1 PX 5", "hsetex h FIELDS 1 ex 1 PXAT 1005"),
            ("hsetex h FIELDS 1 ex 1", ""),
            ("hgetex h EX 1 FIELDS 1 f", "hgetex h PXAT 2000 FIELDS 1 f"),
        ] {
            let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
            let name = request.split(' ').next().unwrap();
            let words = super::request(name, &args, 1000).unwrap_or_default();
            let words: Vec<_> = words.iter().map(|word| String::from_utf8_lossy(word)).collect();
            assert_eq!(words.join(" "), rewritten, "{request}");
        }
    }
}
