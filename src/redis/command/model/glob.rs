//! Glob patterns for `KEYS` and `SCAN MATCH`: `*`, `?`, `[a-z]`, `[^a]` and `\`.
//!
//! On a mismatch, the matcher backtracks only to the last `*`, which suffices because every other token matches exactly
//! one byte. The cost is therefore at most the product of the two lengths, never exponential.
//!
//! Source: `stringmatchlen` in Redis' `util.c`, including its handling of malformed patterns.

/// Returns whether the whole of `text` matches `pattern`.
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let mut p = 0;
    let mut t = 0;
    let mut star: Option<(usize, usize)> = None;
    loop {
        if pattern.get(p) == Some(&b'*') {
            p += 1;
            if p == pattern.len() {
                return true;
            }
            star = Some((p, t));
            continue;
        }

        let step = match (pattern.get(p), text.get(t)) {
            (None, None) => return true,
            (Some(_), Some(&byte)) => match_token(&pattern[p..], byte),
            _ => None,
        };
        match (step, &mut star) {
            (Some(len), _) => {
                p += len;
                t += 1;
            }
            (None, Some((after, from))) if *from < text.len() => {
                *from += 1;
                p = *after;
                t = *from;
            }
            (None, _) => return false,
        }
    }
}

/// Returns the bytes that every match starts with, and whether they are the only match.
pub(in crate::command) fn literal_prefix(mut pattern: &[u8]) -> (Vec<u8>, bool) {
    let mut prefix = Vec::new();
    loop {
        let (literal, rest) = match pattern {
            // Some clients escape a character by putting it in a class.
            [b'[', literal, b']', rest @ ..] if !b"^]\\".contains(literal) => (literal, rest),
            [] | [b'*' | b'?' | b'[', ..] => return (prefix, pattern.is_empty()),
            [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (literal, rest),
        };
        prefix.push(*literal);
        pattern = rest;
    }
}

/// Matches `byte` against the first token in `pattern`, which must not be `*`. Returns the token's length on a match.
fn match_token(pattern: &[u8], byte: u8) -> Option<usize> {
    match pattern {
        [b'?', ..] => Some(1),
        [b'[', class @ ..] => {
            let (len, matched) = in_class(class, byte);
            matched.then_some(1 + len)
        }
        [b'\\', literal, ..] => (*literal == byte).then_some(2),
        [literal, ..] => (*literal == byte).then_some(1),
        [] => None,
    }
}

/// Parses a character class, starting after its `[`. Returns its length and whether it contains `byte`. An unterminated
/// class extends to the end of the pattern.
fn in_class(class: &[u8], byte: u8) -> (usize, bool) {
    let negated = class.first() == Some(&b'^');
    let mut at = usize::from(negated);
    let mut found = false;
    loop {
        match &class[at..] {
            [] => return (at, found != negated),
            [b'\\', literal, ..] => {
                found |= *literal == byte;
                at += 2;
            }
            [b']', ..] => return (at + 1, found != negated),
            [from, b'-', to, ..] => {
                // Compare as signed chars, as the reference implementation does.
                let (from, to) = (*from as i8, *to as i8);
                found |= (from.min(to)..=from.max(to)).contains(&(byte as i8));
                at += 3;
            }
            [literal, ..] => {
                found |= *literal == byte;
                at += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns() {
        let matching = [
            ("", ""),
            ("*", ""),
            ("*", "abc"),
            ("a*", "a"),
            ("a*c", "abbc"),
            ("?", "x"),
            ("h[ae]llo", "hallo"),
            ("[^a]", "b"),
            ("[a-c]", "b"),
            ("[c-a]", "b"),
            ("\\*", "*"),
            ("a\\", "a\\"),
            ("[\\]]", "]"),
            ("[a", "a"),
            ("**a**", "xax"),
            ("*ab*ab", "abcab"),
            ("[^]", "a"),
            ("[a-", "-"),
            ("*a?c", "aabcabc"),
        ];
        for (pattern, text) in matching {
            assert!(matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }

        let non_matching = [
            ("", "a"),
            ("a", ""),
            ("?", ""),
            ("a*c", "ab"),
            ("h[ae]llo", "hillo"),
            ("[^a]", "a"),
            ("[]", "a"),
            ("[", "["),
            ("\\*", "a"),
            ("*a", "ab"),
            ("[a]b", "a"),
        ];
        for (pattern, text) in non_matching {
            assert!(!matches(pattern.as_bytes(), text.as_bytes()), "{pattern} {text}");
        }
    }

    #[test]
    fn literal_prefix_agrees_with_matching() {
        const BYTES: &[u8; 8] = b"a*?[]\\^-";
        let all = |len_max: u32| {
            let of_len =
                |len| (0..8_usize.pow(len)).map(move |code| (0..len).map(|at| BYTES[code >> (3 * at) & 7]).collect());
            (0..=len_max).flat_map(of_len).collect::<Vec<Vec<u8>>>()
        };
        let texts = all(2);
        for pattern in all(4) {
            let (prefix, is_exact) = literal_prefix(&pattern);
            for text in texts.iter().filter(|text| matches(&pattern, text)) {
                assert!(if is_exact { *text == prefix } else { text.starts_with(&prefix) }, "{pattern:?} {text:?}");
            }
        }
    }

    #[test]
    fn many_stars_stay_cheap() {
        let pattern = "a*".repeat(40) + "b";
        assert!(!matches(pattern.as_bytes(), &[b'a'; 10_000]));
    }
}
