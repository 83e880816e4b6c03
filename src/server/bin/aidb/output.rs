//! Command output and byte escaping.
//!
//! [`Output`] treats a closed pipe as a normal end. [`escape`] and [`unescape`] are inverses, so that a
//! printed key can be passed to a command.

use std::io::{self, BufWriter, ErrorKind, StdoutLock, Write};

/// Prints the library's warnings to standard error from now on.
pub(crate) fn show_warnings() {
    let warnings = tracing_subscriber::fmt().with_max_level(tracing::Level::WARN).with_writer(io::stderr);
    let _ = warnings.with_target(false).with_ansi(false).try_init();
}

/// Buffered standard output that tolerates a broken pipe. Once the reader closes the pipe, writes are discarded and
/// [`is_open`](Output::is_open) returns false.
pub(crate) struct Output {
    out: BufWriter<StdoutLock<'static>>,
    open: bool,
}

impl Output {
    /// Locks standard output.
    pub(crate) fn new() -> Output {
        Output { out: BufWriter::new(io::stdout().lock()), open: true }
    }

    /// Returns false once the reader has closed the pipe.
    pub(crate) fn is_open(&self) -> bool {
        self.open
    }

    fn handle_result(&mut self, result: io::Result<()>) -> Result<(), String> {
        match result {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => self.open = false,
            Err(error) => return Err(format!("standard output: {error}")),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Writes bytes unchanged.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), String> {
        if !self.open {
            return Ok(());
        }
        let result = self.out.write_all(bytes);
        self.handle_result(result)
    }

    /// Writes a line.
    pub(crate) fn line(&mut self, line: &str) -> Result<(), String> {
        self.bytes(line.as_bytes())?;
        self.bytes(b"\n")
    }

    /// Flushes the output.
    pub(crate) fn flush(&mut self) -> Result<(), String> {
        if !self.open {
            return Ok(());
        }
        let result = self.out.flush();
        self.handle_result(result)
    }
}

/// Prints one line.
pub(crate) fn print_line(line: &str) -> Result<(), String> {
    let mut out = Output::new();
    out.line(line)?;
    out.flush()
}

/// Prints `line` to standard error, ignoring write errors.
pub(crate) fn print_stderr(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{line}");
}

/// Escapes `bytes` as printable ASCII.
pub(crate) fn escape(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}

/// Decodes the escape sequences that [`escape`] produces. All other characters pass through unchanged.
pub(crate) fn unescape(text: &str) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        (rest, _) = match (first, tail) {
            (b'\\', [b'x', high, low, tail @ ..]) => {
                let digits = [*high, *low];
                let digits = str::from_utf8(&digits).ok().and_then(|digits| u8::from_str_radix(digits, 16).ok());
                let byte = digits.ok_or_else(|| format!("{text:?}: \\x must be followed by two hexadecimal digits"))?;
                (tail, bytes.push(byte))
            }
            (b'\\', [b'n', tail @ ..]) => (tail, bytes.push(b'\n')),
            (b'\\', [b'r', tail @ ..]) => (tail, bytes.push(b'\r')),
            (b'\\', [b't', tail @ ..]) => (tail, bytes.push(b'\t')),
            (b'\\', [other @ (b'\\' | b'\'' | b'"'), tail @ ..]) => (tail, bytes.push(*other)),
            (b'\\', _) => return Err(format!("{text:?}: a backslash must be written as \\\\")),
            (byte, tail) => (tail, bytes.push(*byte)),
        };
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaping_round_trips_every_byte() {
        let all: Vec<u8> = (0..=255).collect();
        assert_eq!(unescape(&escape(&all)).unwrap(), all);
        assert_eq!(unescape("käse").unwrap(), "käse".as_bytes());
        for bad in ["\\", "\\x", "\\x0", "\\xzz", "\\q"] {
            assert!(unescape(bad).is_err(), "{bad}");
        }
    }
}
