//! [`Syslog`]: mirrors the log to syslog (`syslog-enabled`, `syslog-ident`, `syslog-facility`).
//!
//! Each line is a datagram to the daemon's socket, `<priority>ident[pid]: text`. The daemon adds the time.
//!
//! **Invariant:** logging never blocks. While the daemon is stopped or overloaded, lines are dropped from syslog but
//! still reach `logfile`. **No checker:** no test stops the daemon. The socket is non-blocking.
//!
//! Source: RFC 3164, section 4.1.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use crate::config::{Config, setting};
use crate::error::{ServerError, failure};

/// The syslog daemon's socket.
const SOCKET_PATH: &str = "/dev/log";
/// The `user` and `local0` facility codes.
const USER: u8 = 1;
const LOCAL0: u8 = 16;
/// The default severity for lines without a level.
const INFORMATIONAL: u8 = 6;

/// Sends lines to the log daemon.
pub(super) struct Syslog {
    socket: UnixDatagram,
    daemon: PathBuf,
    facility: u8,
    ident: String,
}

impl Syslog {
    /// Creates the syslog writer, or returns `None` if `syslog-enabled` is off.
    ///
    /// # Errors
    /// Fails if the socket cannot be created.
    pub(super) fn of(config: &Config) -> Result<Option<Syslog>, ServerError> {
        if !config.value(setting::SYSLOG_ENABLED) {
            return Ok(None);
        }
        let syslog = Syslog::new(
            Path::new(SOCKET_PATH),
            &config.value(setting::SYSLOG_IDENT),
            &config.value(setting::SYSLOG_FACILITY),
        );
        syslog.map(Some).map_err(|error| failure!("cannot write to syslog: {error}; see syslog-enabled"))
    }

    fn new(daemon: &Path, ident: &str, facility: &str) -> io::Result<Syslog> {
        let number = facility.to_ascii_lowercase().strip_prefix("local").and_then(|number| number.parse::<u8>().ok());
        let facility = number.map_or(USER, |number| LOCAL0 + number);
        let socket = UnixDatagram::unbound()?;
        socket.set_nonblocking(true)?;
        Ok(Syslog { socket, daemon: daemon.to_owned(), facility, ident: format!("{ident}[{}]", std::process::id()) })
    }
}

/// Writes one line.
pub(super) struct Line<'s> {
    syslog: &'s Syslog,
    severity: u8,
}

impl io::Write for Line<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Syslog { socket, daemon, facility, ident } = self.syslog;
        let mut datagram = format!("<{}>{ident}: ", facility * 8 + self.severity).into_bytes();
        datagram.extend_from_slice(line.trim_ascii());
        // Ignore the result: drop the line rather than block on the daemon.
        let _ = socket.send_to(&datagram, daemon);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'s> MakeWriter<'s> for Syslog {
    type Writer = Line<'s>;

    fn make_writer(&'s self) -> Line<'s> {
        Line { syslog: self, severity: INFORMATIONAL }
    }

    fn make_writer_for(&'s self, line: &Metadata<'_>) -> Line<'s> {
        let severity = match *line.level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => INFORMATIONAL,
            _ => 7,
        };
        Line { syslog: self, severity }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn sends_priority_ident_and_message() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let syslog = Syslog::new(&path, "redis", "local3").unwrap();
        let line = |text: &str| syslog.make_writer().write_all(text.as_bytes()).unwrap();
        line("nobody listens yet\n");
        let daemon = UnixDatagram::bind(&path).unwrap();
        line("ready\n");
        let mut received = [0; 100];
        let len = daemon.recv(&mut received).unwrap();
        let expected = format!("<158>redis[{}]: ready", std::process::id());
        assert_eq!(std::str::from_utf8(&received[..len]), Ok(&*expected));
        assert_eq!(Syslog::new(&path, "redis", "user").unwrap().facility, USER);
    }
}
