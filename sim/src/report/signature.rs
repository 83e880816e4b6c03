//! [`Violation::signature`]: groups violations by likely cause.
//!
//! Thousands of seeds can hit the same bug with different keys, steps and offsets. A signature consists of the
//! violation's kind and its message with the run-specific details removed:
//! - only the first clause is kept, up to a semicolon or newline;
//! - numbers, words containing digits, quoted strings and anything in brackets become `..`, and a path is reduced to
//!   its last component;
//! - an unexplained error is identified by its message, not by the operation that returned it;
//! - a panic is identified by its message and source location, not by its thread.
//!
//! One bug may still produce several signatures, and two bugs with the same message share one. Fuzzers that deduplicate
//! by stack trace have the same limitation.

use crate::Violation;

/// Stands in for any text that varies between runs.
const PLACEHOLDER: &str = "..";

impl Violation {
    /// Returns a deduplication key: the violation's kind and message without run-specific details.
    pub fn signature(&self) -> String {
        let Violation { kind, message } = self;
        let text = match kind.as_str() {
            Violation::PANIC | Violation::BODY | Violation::DIES => panic_signature(message),
            Violation::DEADLOCK | Violation::LEAK => threads_signature(message),
            _ => normalize(message.split_once(" explains it: ").map_or(message, |(_, error)| error)),
        };
        format!("{kind}: {text}")
    }
}

/// Normalizes a panic message such as `thread 3 'client 0': TEXT at FILE:LINE`.
fn panic_signature(message: &str) -> String {
    let message = match message.strip_prefix("thread ").and_then(|rest| rest.split_once("': ")) {
        Some((_, text)) => text,
        None => message,
    };
    match message.rsplit_once(" at ") {
        Some((text, location)) if location.contains(".rs:") => format!("{} at {location}", normalize(text)),
        _ => normalize(message),
    }
}

/// Normalizes, sorts and deduplicates a thread list such as `3 'client 0' waits for X; 4 'client 1' waits for Y`.
fn threads_signature(message: &str) -> String {
    let mut threads: Vec<String> = message.split("; ").map(normalize).collect();
    threads.sort_unstable();
    threads.dedup();
    threads.join("; ")
}

/// Returns the first clause of `text`, with run-specific details masked.
fn normalize(text: &str) -> String {
    let mut words: Vec<String> = Vec::new();
    for word in mask_literals(text).split_whitespace() {
        let bare = word.trim_end_matches([',', ':', '.']);
        let suffix = if word.ends_with(':') { ":" } else { "" };
        let name = bare.rsplit('/').next().unwrap_or(bare);
        let masked = if bare.contains('/') {
            name.split(|c: char| c.is_ascii_digit())
                .filter(|part| !part.is_empty())
                .collect::<Vec<_>>()
                .join(PLACEHOLDER)
        } else if bare.contains(|c: char| c.is_ascii_digit()) || matches!(bare, "" | "None" | "Some" | "nothing") {
            PLACEHOLDER.to_owned()
        } else {
            bare.to_owned()
        };
        let word = masked + suffix;

        // Collapse consecutive placeholders, so that the length of a list does not matter.
        if !(word.starts_with(PLACEHOLDER) && words.last().is_some_and(|last| last == PLACEHOLDER)) {
            words.push(word);
        } else if !suffix.is_empty() {
            words.pop();
            words.push(word);
        }
    }
    words.join(" ")
}

/// Returns the first clause of `text`, with each quoted string and bracketed group replaced by `0`.
fn mask_literals(text: &str) -> String {
    let mut out = String::new();
    let mut depth = 0_u32;
    let mut quoted = false;
    for c in text.chars() {
        match c {
            '"' => {
                quoted = !quoted;
                if quoted && depth == 0 {
                    out.push_str(" 0 ");
                }
            }
            _ if quoted => {}
            '(' | '[' | '{' => {
                if depth == 0 {
                    out.push_str(" 0 ");
                }
                depth += 1;
            }
            ')' | ']' | '}' => depth = depth.saturating_sub(1),
            ';' | '\n' if depth == 0 => break,
            _ if depth == 0 => out.push(c),
            _ => {}
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use crate::Violation;

    fn signature(kind: &str, message: &str) -> String {
        Violation { kind: kind.into(), message: message.into() }.signature()
    }

    /// Each row lists a violation kind, the expected signature, and messages that share one cause.
    #[test]
    fn one_cause_has_one_signature() {
        for (kind, expected, messages) in [
            (
                "wrong-read",
                "step .. read key ..: it has the value of step .. which is not there or has expired",
                &[
                    "step 45 read key 0: it has the value of step 43, which is not there or has expired",
                    "step 7 read key 12: it has the value of step 1, which is not there or has expired; versions: none",
                ][..],
            ),
            (
                "error-without-cause",
                "corruption in .log at offset ..: frame is blank",
                &[
                    "the cursor of step 42 before id None failed, and no fault explains it: corruption in /log/0005.log at offset 6608: frame is blank",
                    "verify in step 12 failed, and no fault explains it: corruption in /log/0001.log at offset 4288: frame is blank",
                ],
            ),
            (
                "panic",
                "an entry goes back: Entry .. at src/aof/table.rs:40",
                &[
                    "thread 27 'aidb-aof-back': an entry goes back: Entry(Segment { number: 4 }) at src/aof/table.rs:40",
                    "thread 3 'client 1': an entry goes back: Entry(Segment { number: 5, key: \"a;b\" }) at src/aof/table.rs:40",
                ],
            ),
            (
                "deadlock",
                ".. 'client .. joins .. 'main'; .. 'client .. waits for mutex .. held by .. 'main'",
                &[
                    "3 'client 0' waits for mutex 7 held by 0 'main'; 4 'client 1' joins 0 'main'",
                    "5 'client 2' joins 0 'main'; 6 'client 1' waits for mutex 9 held by 0 'main'; 7 'client 3' joins 0 'main'",
                ],
            ),
        ] {
            for message in messages {
                assert_eq!(signature(kind, message), format!("{kind}: {expected}"), "{message}");
            }
        }
    }

    #[test]
    fn different_causes_have_different_signatures() {
        let damage = |what| signature("error-without-cause", &format!("open failed, and no fault explains it: {what}"));
        assert_ne!(damage("corruption in /db/000006.sst at offset 0: the table is missing"), damage("no space"));
        assert_ne!(signature("panic", "boom at src/a.rs:1"), signature("panic", "boom at src/a.rs:2"));
        assert_ne!(signature("panic", "boom at src/a.rs:1"), signature("body", "boom at src/a.rs:1"));
    }
}
