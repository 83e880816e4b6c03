//! [`AuditProbe`]: a connection whose replies an audit checks, instead of the session model.

use super::{AuditResult, expect_equal};
use crate::check::redis::reply::Reply;
use crate::check::server::errors::code;
use crate::profile::node::client::{Connection, count_field, deadline, encode};
use crate::profile::node::healing::RECOVERY_TIMEOUT_MS;
use std::io::ErrorKind;

pub(super) struct AuditProbe {
    connection: Connection,
    pub(super) sent_bytes: u64,
}

/// Flattens a reply into space-separated words. An error becomes its code, such as `-ERR`.
pub(super) fn flatten(reply: &Reply) -> String {
    match reply {
        Reply::Error(text) => format!("-{}", code(text)),
        Reply::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Reply::Null => "nil".to_owned(),
        Reply::Array(items) => Vec::from_iter(items.iter().map(flatten)).join(" "),
        other => other.to_string(),
    }
}

impl AuditProbe {
    pub(super) fn open(address: (u8, u16)) -> AuditResult<AuditProbe> {
        let connection = Connection::open(address, deadline(RECOVERY_TIMEOUT_MS));
        Ok(AuditProbe { connection: connection.map_err(|error| format!("cannot connect; {error}"))?, sent_bytes: 0 })
    }

    /// Sends a request. Spaces separate its arguments, and a tab stands for a space within one.
    pub(super) fn send(&mut self, request: &str) {
        self.send_bytes(&encode(&[request.split(' ').map(|word| word.replace('\t', " ")).collect()]));
    }

    pub(super) fn send_bytes(&mut self, bytes: &[u8]) {
        self.sent_bytes += bytes.len() as u64;
        // Ignore the result: the next read reports a closed connection.
        let _ = self.connection.write_bytes(bytes, deadline(RECOVERY_TIMEOUT_MS));
    }

    /// Reads the next reply or message, which `what` names in an error.
    pub(super) fn read(&mut self, what: &str) -> AuditResult<Reply> {
        self.connection.read(deadline(RECOVERY_TIMEOUT_MS)).map_err(|error| format!("no reply to {what:.60}; {error}"))
    }

    pub(super) fn expect_next(&mut self, what: &str, expected: &str) -> AuditResult {
        expect_equal(&format!("the reply to {what:.60}"), flatten(&self.read(what)?).as_str(), expected)
    }

    pub(super) fn expect(&mut self, request: &str, expected: &str) -> AuditResult {
        self.send(request);
        self.expect_next(request, expected)
    }

    /// Sends a request that must succeed.
    pub(super) fn run(&mut self, request: &str) -> AuditResult<Reply> {
        self.send(request);
        match self.read(request)? {
            Reply::Error(text) => Err(format!("{request:.60} was rejected; {text}")),
            reply => Ok(reply),
        }
    }

    pub(super) fn text(&mut self, request: &str) -> AuditResult<String> {
        self.run(request).map(|reply| flatten(&reply))
    }

    /// Returns the flattened elements of a reply.
    pub(super) fn list(&mut self, request: &str) -> AuditResult<Vec<String>> {
        Ok(self.run(request)?.elements().iter().map(flatten).collect())
    }

    /// Returns a numeric `INFO` field.
    pub(super) fn number(&mut self, section: &str, name: &str) -> AuditResult<u64> {
        Ok(count_field(&self.text(&format!("info {section}"))?, name))
    }

    /// Checks that the server closes the connection, whatever it sends first.
    pub(super) fn expect_closed(&mut self, cause: &str) -> AuditResult {
        loop {
            match self.connection.fill(deadline(RECOVERY_TIMEOUT_MS)) {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::TimedOut => return Err(format!("a client survives {cause}")),
                Err(_) => return Ok(()),
            }
        }
    }
}
