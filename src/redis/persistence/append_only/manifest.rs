//! [`Manifest`]: the ordered list of files that make up a log.
//!
//! ```text
//! file appendonly.aof.2.base.rdb seq 2 type b        the data at the last rewrite: RDB, or commands
//! file appendonly.aof.2.incr.aof seq 2 type i        commands since then, in any number of files
//! file appendonly.aof.1.incr.aof seq 1 type h        no longer needed, to be removed
//! ```
//!
//! Each line consists of key-value pairs in any order. Unknown keys are skipped for forward compatibility, lines that
//! start with `#` are comments, and names with spaces or special bytes are quoted.
//!
//! **Invariants:** there is at most one base. The incremental files (*increments*) are in the order of their numbers.
//! All files are in the same directory. The manifest is replaced atomically, so a crash leaves the old or the new one.
//! **Checked by** `errors_report_the_malformed_line` and `a_rewrite_keeps_the_data_at_every_step`.
//!
//! Source: `aofLoadManifestFromFile` in `aof.c` of Redis 7.0.

use aidb_engine::base::{Error, Result};
use std::fmt::Write as _;
use std::path::Path;

/// Maximum line length, including the terminator.
const LINE_BYTES_MAX: usize = 1024;

/// A file listed in the manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    /// The file name, relative to the log directory.
    pub name: String,
    /// The sequence number among files of the same type.
    pub number: u64,
}

/// The list of a log's base, incremental and obsolete files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// The base file, which is loaded first.
    pub base: Option<Part>,
    /// The files after the base, in order.
    pub increments: Vec<Part>,
    /// Files that are no longer needed.
    pub history: Vec<Part>,
}

impl Manifest {
    /// Parses a manifest. `path` is only used in errors.
    ///
    /// # Errors
    /// [`Persistence`](aidb_engine::ErrorKind::Persistence) with the offset of the malformed line.
    pub fn decode(path: &Path, bytes: &[u8]) -> Result<Manifest> {
        const REMEDY: &str = "restore it from a backup, or rewrite it with the line `file NAME seq N type b` for the \
                              base, then `file NAME seq N type i` for each incremental file in order";

        let mut manifest = Manifest::default();
        let mut offset = 0;
        for line in bytes.split_inclusive(|&byte| byte == b'\n') {
            let malformed =
                |what: &str| Error::persistence(path, offset as u64, format_args!("bad manifest: {what}; {REMEDY}"));
            if line.len() > LINE_BYTES_MAX {
                return Err(malformed("line exceeds 1,024 bytes"));
            }
            let text = line.strip_suffix(b"\n").ok_or_else(|| malformed("unterminated line"))?;
            if !text.starts_with(b"#") {
                let text = std::str::from_utf8(text).map_err(|_| malformed("line is not valid UTF-8"))?;
                manifest.add_line(text).map_err(|what| malformed(&what))?;
            }
            offset += line.len();
        }

        if manifest == Manifest::default() {
            return Err(Error::persistence(path, 0, format_args!("bad manifest: no files listed; {REMEDY}")));
        }
        Ok(manifest)
    }

    fn add_line(&mut self, line: &str) -> Result<(), String> {
        let words = words(line).ok_or("unbalanced quotes")?;
        let (pairs, unpaired) = words.as_chunks::<2>();
        if pairs.is_empty() || !unpaired.is_empty() {
            return Err("expected key-value pairs".to_owned());
        }

        let find = |name: &str| pairs.iter().find(|[word, _]| word.eq_ignore_ascii_case(name)).map(|[_, value]| value);
        let name = find("file").ok_or("missing file name")?.clone();
        if name.is_empty() || name.contains('/') || name == ".." || name == "." {
            return Err(format!("{name:?} is not the name of a file in this directory"));
        }

        let number = find("seq").ok_or("missing sequence number")?;
        let number = number.parse().ok().filter(|&number| number > 0);
        let part = Part { name, number: number.ok_or("sequence number is not a positive integer")? };
        match find("type").map(String::as_str) {
            Some("b") if self.base.is_some() => return Err("more than one base file".to_owned()),
            Some("b") => self.base = Some(part),
            Some("i") if self.increments.last().is_some_and(|last| last.number >= part.number) => {
                return Err("incremental files are out of order".to_owned());
            }
            Some("i") => self.increments.push(part),
            Some("h") => self.history.push(part),
            _ => return Err("unknown file type: expected b, i or h".to_owned()),
        }
        Ok(())
    }

    /// Serializes the manifest.
    pub fn encode(&self) -> Vec<u8> {
        let mut text = String::new();
        let bases = self.base.iter().map(|part| (part, 'b'));
        let history = self.history.iter().map(|part| (part, 'h'));
        for (part, kind) in bases.chain(history).chain(self.increments.iter().map(|part| (part, 'i'))) {
            let _ = writeln!(text, "file {} seq {} type {kind}", quote(&part.name), part.number);
        }
        text.into_bytes()
    }

    /// Returns the data files in load order.
    pub fn parts(&self) -> impl Iterator<Item = &Part> {
        self.base.iter().chain(&self.increments)
    }
}

/// Splits a line into whitespace-separated, optionally quoted words. Returns `None` if the quoting is malformed.
fn words(line: &str) -> Option<Vec<String>> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let mut word = String::new();
        if first == '"' {
            let mut chars = rest[1..].char_indices();
            let end = loop {
                match chars.next()? {
                    (at, '"') => break at,
                    (_, '\\') => word.push(unescape(&mut chars)?),
                    (_, other) => word.push(other),
                }
            };
            rest = &rest[end + 2..];
            if !rest.is_empty() && !rest.starts_with(char::is_whitespace) {
                return None;
            }
        } else {
            let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
            word.push_str(&rest[..end]);
            rest = &rest[end..];
        }
        words.push(word);
        rest = rest.trim_start();
    }
    Some(words)
}

/// Decodes the escape sequence that follows a backslash.
fn unescape(chars: &mut std::str::CharIndices<'_>) -> Option<char> {
    Some(match chars.next()?.1 {
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'x' => {
            let digits = [chars.next()?.1, chars.next()?.1].map(|digit| digit.to_digit(16));
            // We never escape non-ASCII bytes this way.
            char::from_u32(digits[0]? * 16 + digits[1]?).filter(char::is_ascii)?
        }
        other => other,
    })
}

/// Quotes and escapes a file name if necessary.
fn quote(name: &str) -> String {
    let is_plain = |c: char| !c.is_ascii_control() && !c.is_whitespace() && !"\"'\\".contains(c);
    if name.chars().all(is_plain) {
        return name.to_owned();
    }

    let mut text = "\"".to_owned();
    for c in name.chars() {
        match c {
            '"' | '\\' => text.extend(['\\', c]),
            c if c.is_ascii_control() => {
                write!(text, "\\x{:02x}", u32::from(c)).expect("writing to a String cannot fail")
            }
            c => text.push(c),
        }
    }
    text + "\""
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(text: &str) -> Result<Manifest> {
        Manifest::decode(Path::new("m"), text.as_bytes())
    }

    #[test]
    fn files_are_read_in_order_and_written_back() {
        let text = "file a.2.base.rdb seq 2 type b\nfile a.1.incr.aof seq 1 type h\nfile a.2.incr.aof seq 2 type i\n\
                    file a.3.incr.aof seq 3 type i\n";
        let manifest = decode(text).unwrap();
        let names: Vec<&str> = manifest.parts().map(|part| part.name.as_str()).collect();
        assert_eq!(names, ["a.2.base.rdb", "a.2.incr.aof", "a.3.incr.aof"]);
        assert_eq!(manifest.encode(), text.as_bytes());
        assert_eq!(decode(&format!("# annotation\n{text}")).unwrap(), manifest);
    }

    #[test]
    fn accepts_quoted_names_and_unknown_keys() {
        let manifest = decode("TYPE i startoffset 5 seq 7 file \"my \\\"log\\\" \\x01.aof\"\n").unwrap();
        assert_eq!(manifest.increments, [Part { name: "my \"log\" \u{1}.aof".to_owned(), number: 7 }]);
        assert_eq!(Manifest::decode(Path::new("m"), &manifest.encode()).unwrap(), manifest);
    }

    #[test]
    fn errors_report_the_malformed_line() {
        let good = "file a seq 1 type i\n";
        for (line, what) in [
            ("file b seq x type i\n", "not a positive integer"),
            ("file b seq 1 type i\n", "out of order"),
            ("file b seq 2 type x\n", "unknown file type: expected b, i or h"),
            ("file ../b seq 2 type i\n", "not the name of a file"),
            ("file b seq 2 type\n", "key-value pairs"),
            ("seq 2 type i\n", "missing file name"),
            ("file \"b seq 2 type i\n", "quotes"),
            ("\n", "key-value pairs"),
            ("file b seq 2 type i", "unterminated line"),
        ] {
            let error = decode(&format!("{good}{line}")).unwrap_err().to_string();
            assert!(error.contains("offset 20") && error.contains(what), "{line:?}: {error}");
        }
        assert!(decode("").unwrap_err().to_string().contains("no files listed"));
        assert!(decode("file a seq 1 type b\nfile b seq 2 type b\n").is_err());
    }
}
