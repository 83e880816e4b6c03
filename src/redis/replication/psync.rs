//! [`Handshake`], the replica's side of the replication handshake, up to the start of the snapshot or command stream.
//! It performs no I/O.
//!
//! ```text
//! replica                                    master
//! PING                                       +PONG, or an error that asks for a password
//! AUTH [user] password                       +OK                                           only with a password
//! REPLCONF listening-port 6380               +OK, or an error, which has no effect
//! REPLCONF capa eof capa psync2 capa condition   +OK [restore=<number>] [damaged] [dataset=<number>]
//!     capa dataset                               anything else leaves the restore ID unknown
//! REPLCONF version 9.0.0                     +OK, or an error, which has no effect
//! REPLCONF ip-address 10.0.0.7               the same                                      only with an announced address
//! PSYNC <id> <next offset> [FAILOVER] | PSYNC ? -1
//!                                            +CONTINUE [<id>]               partial resync
//!                                            +FULLRESYNC <id> <offset>      then empty lines until the snapshot is ready, then one of
//!                                            $<bytes>                       a snapshot of this length, then the stream
//!                                            $EOF:<40 bytes>                a snapshot, these 40 bytes, then the stream
//! ```
//!
//! The caller sends [`take_output`](Handshake::take_output) after each step, and passes received bytes to
//! [`receive`](Handshake::receive). That consumes whole lines, and nothing beyond the last line of the handshake.
//!
//! **Limits:** a line may be at most `LINE_BYTES_MAX` bytes long.
//!
//! Source: `syncWithMaster` and `readSyncBulkPayload` in `replication.c` of Redis 7.0.

use crate::persistence::append_only::format::put_command;

/// Maximum length of a line from the master. Error replies are the longest.
const LINE_BYTES_MAX: usize = 4 << 10;
/// The Valkey version whose snapshots we can read. Valkey aborts a snapshot with field expiry if the replica announces
/// no version.
const VALKEY_VERSION: &str = "9.0.0";
/// Length of a replication ID, and of the EOF marker after a snapshot.
pub const ID_BYTES: usize = 40;
/// The restore ID of a master whose answer was missing, malformed or ambiguous.
pub(crate) const UNKNOWN_RESTORE: u64 = u64::MAX;

/// The parameters that a replica sends to its master.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Greeting {
    /// The user to authenticate as, or empty for the default user.
    pub user: String,
    /// The password, or empty if the master does not require one.
    pub password: String,
    /// The port at which clients reach this server.
    pub port: u16,
    /// The address to announce, if it differs from the connection's source address.
    pub address: String,
    /// The replication ID and next offset to request for a partial resync.
    pub known: Option<(String, u64)>,
    /// Whether to send `PSYNC ... FAILOVER`, which promotes the other server to master.
    pub promotes: bool,
}

/// The dataset status that a master reports to a replica. Only `aikv` reports it, and the default applies to other
/// servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct MasterCondition {
    /// ID of the last backup restore in the dataset's history, 0 for none, or `u64::MAX` if it is unknown.
    pub restore: u64,
    /// The master has corrupt files, so a full resync may abort.
    pub is_damaged: bool,
}

impl MasterCondition {
    /// The capability that a replica announces to request this status.
    pub const CAPABILITY: &str = "condition";

    /// Returns the reply text that reports this status.
    pub fn reply(self) -> String {
        let restore = if self.restore == 0 { String::new() } else { format!(" restore={:016x}", self.restore) };
        format!("OK{restore}{}", if self.is_damaged { " damaged" } else { "" })
    }

    /// Parses the reply to the `REPLCONF` that asks for the status. Returns it with the dataset ID, or 0.
    fn parse(line: &[u8]) -> (MasterCondition, u64) {
        let line = String::from_utf8_lossy(line);
        let (line, dataset) = split_id(&line, " dataset=");
        let undamaged = line.strip_suffix(" damaged");
        let restore = match split_id(undamaged.unwrap_or(line), " restore=") {
            ("+OK", restore) => restore,
            _ => UNKNOWN_RESTORE,
        };
        (MasterCondition { restore, is_damaged: undamaged.is_some() }, dataset)
    }
}

/// Splits a field with 16 hexadecimal digits off the end of `text`. The ID is 0 if there is no such field.
fn split_id<'t>(text: &'t str, name: &str) -> (&'t str, u64) {
    let is_id = |digits: &str| digits.len() == 16 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let field = text.rsplit_once(name).filter(|(_, digits)| is_id(digits));
    field.and_then(|(rest, digits)| Some((rest, u64::from_str_radix(digits, 16).ok()?))).unwrap_or((text, 0))
}

/// How the master delimits the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotEnd {
    /// The snapshot is this many bytes long.
    After(u64),
    /// The snapshot is terminated by this marker.
    Before([u8; ID_BYTES]),
}

/// The result of a handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Partial resync: the stream continues at the requested offset, possibly under a new ID.
    Continue {
        /// The master's current replication ID, if it sent one.
        id: Option<String>,
    },
    /// Full resync: a snapshot follows, and then the stream.
    Copy {
        /// The master's replication ID.
        id: String,
        /// The offset of the last byte that the snapshot includes.
        offset: u64,
        /// How the snapshot is delimited.
        end: SnapshotEnd,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ExpectedReply {
    Pong,
    Auth,
    /// This many `REPLCONF` replies. Errors are not fatal, because older masters do not support every option.
    Replconf(usize),
    Psync,
    Snapshot {
        id: String,
        offset: u64,
    },
}

/// The replica's handshake state machine. The caller performs all I/O.
#[derive(Clone, Debug)]
pub struct Handshake {
    greeting: Greeting,
    output: Vec<u8>,
    expected: ExpectedReply,
    condition: MasterCondition,
    dataset: u64,
    is_denied: bool,
}

impl Handshake {
    /// Starts a handshake by queuing a `PING`.
    pub fn new(greeting: Greeting) -> Handshake {
        let mut output = Vec::new();
        put_command(&mut output, &["PING"]);
        let condition = MasterCondition::default();
        Handshake { greeting, output, expected: ExpectedReply::Pong, condition, dataset: 0, is_denied: false }
    }

    /// Returns the status reported by the master.
    #[doc(hidden)]
    pub fn condition(&self) -> MasterCondition {
        self.condition
    }

    /// Returns the ID of the master's dataset, or 0 if it has reported none.
    pub(crate) fn dataset(&self) -> u64 {
        self.dataset
    }

    /// Takes the bytes that are waiting to be sent to the master.
    pub fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// Returns whether the master is preparing a snapshot, which may take a long time.
    pub fn awaits_snapshot(&self) -> bool {
        matches!(self.expected, ExpectedReply::Snapshot { .. })
    }

    /// Returns whether the handshake has failed for lack of a password or permission, so that `PSYNC` has not run.
    pub(crate) fn is_denied(&self) -> bool {
        self.is_denied
    }

    /// Processes the complete lines in `bytes`. Returns the number of bytes consumed, and the outcome if the handshake
    /// has finished.
    ///
    /// # Errors
    /// Fails if the master rejects the handshake or violates the protocol. The message gives the cause and any remedy.
    pub fn receive(&mut self, bytes: &[u8]) -> Result<(usize, Option<Outcome>), String> {
        let mut consumed = 0;
        while let Some(end) = bytes[consumed..].iter().take(LINE_BYTES_MAX).position(|byte| *byte == b'\n') {
            let line = &bytes[consumed..consumed + end];
            consumed += end + 1;
            let line = line.strip_suffix(b"\r").unwrap_or(line);
            // Empty lines are keepalives.
            if !line.is_empty()
                && let Some(outcome) = self.read(line)?
            {
                return Ok((consumed, Some(outcome)));
            }
        }

        if bytes.len() - consumed >= LINE_BYTES_MAX {
            return Err(unexpected(&bytes[consumed..]));
        }
        Ok((consumed, None))
    }

    fn read(&mut self, line: &[u8]) -> Result<Option<Outcome>, String> {
        match &mut self.expected {
            ExpectedReply::Pong => self.read_pong(line)?,
            ExpectedReply::Auth if line.starts_with(b"+") => {
                self.expected = ExpectedReply::Replconf(self.send_replconf())
            }
            ExpectedReply::Auth => {
                self.is_denied = true;
                let advice = "set masteruser and masterauth to valid credentials for the master";
                return Err(format!("authentication failed: {}; {advice}", text(line)));
            }
            ExpectedReply::Replconf(remaining) if matches!(line[0], b'+' | b'-') => {
                *remaining -= 1;
                // The capabilities are followed by the version, and by the address if there is one.
                if *remaining == 1 + usize::from(!self.greeting.address.is_empty()) {
                    (self.condition, self.dataset) = MasterCondition::parse(line);
                }
                if *remaining == 0 {
                    self.send_psync();
                }
            }
            ExpectedReply::Replconf(_) => return Err(unexpected(line)),
            ExpectedReply::Psync => return self.read_psync_reply(line),
            ExpectedReply::Snapshot { id, offset } => {
                let end = snapshot_end(line).ok_or_else(|| rejection_message(line))?;
                return Ok(Some(Outcome::Copy { id: std::mem::take(id), offset: *offset, end }));
            }
        }
        Ok(None)
    }

    fn read_pong(&mut self, line: &[u8]) -> Result<(), String> {
        let needs_auth = [&b"-NOAUTH"[..], b"-NOPERM", b"-ERR operation not permitted"];
        let needs_auth = needs_auth.iter().any(|error| line.starts_with(error));
        if !line.starts_with(b"+") && !needs_auth {
            return Err(rejection_message(line));
        }

        if self.greeting.password.is_empty() {
            if needs_auth {
                self.is_denied = true;
                return Err(
                    "the master requires a password: set masterauth, and masteruser unless the user is default"
                        .to_owned(),
                );
            }
            self.expected = ExpectedReply::Replconf(self.send_replconf());
            return Ok(());
        }

        let Greeting { user, password, .. } = &self.greeting;
        let credentials = [user, password].into_iter().filter(|word| !word.is_empty()).map(String::as_str);
        put_command(&mut self.output, &["AUTH"].into_iter().chain(credentials).collect::<Vec<_>>());
        self.expected = ExpectedReply::Auth;
        Ok(())
    }

    /// Queues the `REPLCONF` commands and returns how many replies to expect.
    fn send_replconf(&mut self) -> usize {
        let Greeting { port, address, .. } = &self.greeting;
        put_command(&mut self.output, &["REPLCONF", "listening-port", &port.to_string()]);
        put_command(
            &mut self.output,
            &["REPLCONF", "capa", "eof", "capa", "psync2", "capa", MasterCondition::CAPABILITY, "capa", "dataset"],
        );
        put_command(&mut self.output, &["REPLCONF", "version", VALKEY_VERSION]);
        if address.is_empty() {
            return 3;
        }
        put_command(&mut self.output, &["REPLCONF", "ip-address", address]);
        4
    }

    fn send_psync(&mut self) {
        let known = self.greeting.known.as_ref();
        let (id, next) = known.map_or(("?", "-1".to_owned()), |(id, next)| (id, next.to_string()));
        let words = ["PSYNC", id, &next, "FAILOVER"];
        put_command(&mut self.output, if self.greeting.promotes { &words } else { &words[..3] });
        self.expected = ExpectedReply::Psync;
    }

    fn read_psync_reply(&mut self, line: &[u8]) -> Result<Option<Outcome>, String> {
        let words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        match words[..] {
            [b"+CONTINUE"] if self.greeting.known.is_some() => Ok(Some(Outcome::Continue { id: None })),
            [b"+CONTINUE", id] if self.greeting.known.is_some() => {
                let id = parse_id(id).ok_or_else(|| unexpected(line))?;
                Ok(Some(Outcome::Continue { id: Some(id) }))
            }
            [b"+FULLRESYNC", id, offset] => {
                let (id, offset) = parse_id(id).zip(parse_number(offset)).ok_or_else(|| unexpected(line))?;
                self.expected = ExpectedReply::Snapshot { id, offset };
                Ok(None)
            }
            _ => {
                self.is_denied = matches!(words[0], b"-NOAUTH" | b"-NOPERM");
                Err(rejection_message(line))
            }
        }
    }
}

fn snapshot_end(line: &[u8]) -> Option<SnapshotEnd> {
    let end = line.strip_prefix(b"$")?;
    match end.strip_prefix(b"EOF:") {
        Some(marker) => marker.try_into().ok().map(SnapshotEnd::Before),
        None => parse_number(end).map(SnapshotEnd::After),
    }
}

fn parse_id(id: &[u8]) -> Option<String> {
    let is_id = id.len() == ID_BYTES && id.iter().all(u8::is_ascii_hexdigit);
    is_id.then(|| String::from_utf8_lossy(id).into_owned())
}

fn parse_number(text: &[u8]) -> Option<u64> {
    let is_decimal = !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    if !is_decimal {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn text(line: &[u8]) -> String {
    String::from_utf8_lossy(&line[..line.len().min(200)]).trim_start_matches('-').to_owned()
}

fn unexpected(line: &[u8]) -> String {
    format!("unexpected handshake reply from the master: {:?}", text(line))
}

/// Formats the error message for a rejected handshake.
fn rejection_message(line: &[u8]) -> String {
    if line.starts_with(b"-") { format!("the master refused to sync: {}", text(line)) } else { unexpected(line) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const ID: &str = "0123456789abcdef0123456789abcdef01234567";

    /// Runs a handshake against a master that replies with `lines`. Returns the replica's requests and the result.
    fn run_handshake(greeting: Greeting, lines: &[&str]) -> (String, Result<Option<Outcome>, String>) {
        let mut handshake = Handshake::new(greeting);
        let mut sent = handshake.take_output();
        for line in lines {
            match handshake.receive(line.as_bytes()) {
                Ok((consumed, None)) => assert_eq!(consumed, line.len()),
                done => return (words(&sent), done.map(|(_, outcome)| outcome)),
            }
            sent.extend(handshake.take_output());
        }
        (words(&sent), Ok(None))
    }

    /// Formats RESP requests as space-separated words, with a `;` before each request.
    fn words(sent: &[u8]) -> String {
        let text = String::from_utf8_lossy(sent);
        let lines = text.split("\r\n").filter(|line| !line.starts_with('$'));
        lines.map(|line| if line.starts_with('*') { ";" } else { line }).collect::<Vec<_>>().join(" ").trim_end().into()
    }

    #[test]
    fn a_new_replica_gets_a_full_resync() {
        let greeting = Greeting { port: 7, ..Greeting::default() };
        let answer = format!("+FULLRESYNC {ID} 14\r\n");
        let marker = format!("$EOF:{ID}\r\n");
        let (sent, outcome) = run_handshake(
            greeting,
            &["+PONG\r\n", "+OK\r\n+OK\r\n-ERR no such option\r\n", "\n\n", &answer, "\n", &marker],
        );
        let requests = "; PING ; REPLCONF listening-port 7 ; REPLCONF capa eof capa psync2 capa condition capa dataset ; \
            REPLCONF version 9.0.0 ; PSYNC ? -1";
        assert_eq!(sent, requests);
        let end = SnapshotEnd::Before(ID.as_bytes().try_into().unwrap());
        assert_eq!(outcome, Ok(Some(Outcome::Copy { id: ID.to_owned(), offset: 14, end })));
    }

    #[test]
    fn a_known_replica_authenticates_and_partially_resyncs() {
        let greeting = Greeting {
            user: "copier".to_owned(),
            password: "secret".to_owned(),
            address: "10.0.0.7".to_owned(),
            port: 7,
            known: Some((ID.to_owned(), 91)),
            promotes: false,
        };

        let lines =
            ["-NOAUTH Authentication required.\r\n", "+OK\r\n", "+OK\r\n+OK\r\n+OK\r\n+OK\r\n", "+CONTINUE\r\n"];
        let (sent, outcome) = run_handshake(greeting, &lines);
        assert!(sent.starts_with("; PING ; AUTH copier secret ; REPLCONF listening-port 7"), "{sent}");
        assert!(sent.ends_with(&format!("; REPLCONF ip-address 10.0.0.7 ; PSYNC {ID} 91")), "{sent}");
        assert_eq!(outcome, Ok(Some(Outcome::Continue { id: None })));
    }

    #[test]
    fn parses_master_condition_from_replconf_reply() {
        for condition in [MasterCondition::default(), MasterCondition { restore: 0xab, is_damaged: true }] {
            for (field, dataset) in [("", 0), (" dataset=00000000000000cd", 0xcd)] {
                let mut handshake = Handshake::new(Greeting::default());
                let replies = format!("+PONG\r\n+OK\r\n+{}{field}\r\n-ERR damaged\r\n", condition.reply());
                handshake.receive(replies.as_bytes()).unwrap();
                assert_eq!((handshake.condition(), handshake.dataset()), (condition, dataset));
            }
        }
    }

    #[test]
    fn an_unreadable_condition_is_unknown() {
        let id = "restore=00000000000000ab";
        let twice = format!("+OK {id} {id}");
        for reply in ["-NOPERM no", "-LOADING soon", "+", "+OK restore=", "+OK restore=0", "+OK other", &twice] {
            for address in ["", "10.0.0.7"] {
                let mut handshake = Handshake::new(Greeting { address: address.to_owned(), ..Greeting::default() });
                handshake.receive(format!("+PONG\r\n+OK\r\n{reply}\r\n+OK {id}\r\n").as_bytes()).unwrap();
                assert_eq!(handshake.condition().restore, UNKNOWN_RESTORE, "{reply}");
            }
        }
    }

    #[test]
    fn errors_include_cause_and_remedy() {
        let with_password = |password: &str| Greeting { password: password.to_owned(), ..Greeting::default() };
        let refused = |greeting, lines: &[&str]| run_handshake(greeting, lines).1.unwrap_err();
        assert!(refused(with_password(""), &["-NOAUTH Authentication required.\r\n"]).contains("set masterauth"));
        assert!(
            refused(with_password("x"), &["+PONG\r\n", "-WRONGPASS no\r\n"]).contains("WRONGPASS no; set masteruser")
        );
        assert!(refused(with_password(""), &["-LOADING soon\r\n"]).contains("refused to sync: LOADING soon"));
        assert!(refused(with_password(""), &["HTTP/1.1 400 Bad Request\r\n"]).contains("unexpected handshake reply"));
        let options = "+OK\r\n+OK\r\n+OK\r\n";
        assert!(refused(with_password(""), &["+PONG\r\n", options, "-NOMASTERLINK no\r\n"]).contains("NOMASTERLINK"));
        assert!(
            refused(with_password(""), &["+PONG\r\n", options, "+CONTINUE\r\n"]).contains("unexpected handshake reply"),
            "the replica requested a full resync"
        );
        assert!(refused(with_password(""), &[&"x".repeat(LINE_BYTES_MAX)]).contains("unexpected handshake reply"));
    }

    #[test]
    fn bytes_after_the_handshake_are_not_consumed() {
        let mut handshake = Handshake::new(Greeting::default());
        let answer = format!("+PONG\r\n+OK\r\n+OK\r\n+OK\r\n+FULLRESYNC {ID} 0\r\n$3\r\nREDIS");
        let (consumed, outcome) = handshake.receive(answer.as_bytes()).unwrap();
        assert_eq!(&answer[consumed..], "REDIS");
        assert!(matches!(outcome, Some(Outcome::Copy { end: SnapshotEnd::After(3), .. })));
    }

    proptest! {
        #[test]
        fn arbitrary_replies_do_not_panic(bytes: Vec<u8>, known: bool) {
            let known = known.then(|| (ID.to_owned(), 1));
            let mut handshake = Handshake::new(Greeting { known, ..Greeting::default() });
            if let Ok((consumed, _)) = handshake.receive(&bytes) {
                prop_assert!(consumed <= bytes.len());
            }
        }
    }
}
