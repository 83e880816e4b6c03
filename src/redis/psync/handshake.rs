//! [`Handshake`], the replica's side of the replication handshake, up to the start of the snapshot or command stream.
//! It performs no I/O.
//!
//! ```text
//! replica                                    master
//! PING                                       +PONG, or an error that asks for a password
//! AUTH [user] password                       +OK                                           only with a password
//! REPLCONF listening-port 6380               +OK, or an error, which has no effect
//! REPLCONF capa eof capa psync2              +OK [restore=<number>] [damaged]
//!     capa condition capa ancestry
//! REPLCONF version 9.0.0                     +OK, or an error, which has no effect
//! REPLCONF ip-address 10.0.0.7               the same                                      only with an announced address
//! PSYNC <id> <next offset> [FAILOVER] | PSYNC ? -1
//!                                            +CONTINUE [<id>]               partial resync
//!                                            +FULLRESYNC <id> <offset> [<former id>=<end>].. [cluster=<number>]
//!                                                                           then empty lines until the snapshot is ready, then one of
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

use super::position::{FORMER_IDS_MAX, FormerId, ReplicationId};
use crate::persistence::append_only::format::put_command;

/// Maximum length of a line from the master. Error replies are the longest.
const LINE_BYTES_MAX: usize = 4 << 10;
/// The Valkey version whose snapshots we can read. Valkey aborts a snapshot with field expiry if the replica announces
/// no version.
const VALKEY_VERSION: &str = "9.0.0";
/// Length of a replication ID, and of the EOF marker after a snapshot.
pub const ID_BYTES: usize = 40;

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

/// What a master reports about the past of its snapshot, so that a replica can tell whether that contains its own
/// data. Only `aikv` reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ancestry {
    /// The streams that the snapshot contains, each up to its end.
    pub former: Vec<FormerId>,
    /// The master's ID if it is a cluster, which never loses a write that it has sent. Otherwise 0.
    pub cluster: u64,
}

impl Ancestry {
    /// The capability that a replica announces to request this.
    pub const CAPABILITY: &str = "ancestry";

    /// Returns the words to append to a `FULLRESYNC` reply, each after a space.
    pub fn words(&self) -> String {
        let former = self.former.iter().map(|FormerId { id, end }| format!(" {id}={end}"));
        former.chain((self.cluster != 0).then(|| format!(" cluster={}", self.cluster))).collect()
    }

    fn parse(words: &[&[u8]]) -> Option<Ancestry> {
        let mut ancestry = Ancestry::default();
        for word in words {
            let (name, number) = str::from_utf8(word).ok()?.split_once('=')?;
            let number = parse_number(number.as_bytes()).filter(|number| *number > 0)?;
            match name {
                "cluster" => ancestry.cluster = number,
                _ => ancestry.former.push(FormerId { id: ReplicationId::parse(name.as_bytes())?, end: number }),
            }
        }
        (ancestry.former.len() <= FORMER_IDS_MAX).then_some(ancestry)
    }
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
    is_damaged: bool,
    ancestry: Ancestry,
    is_denied: bool,
}

impl Handshake {
    /// Starts a handshake by queuing a `PING`.
    pub fn new(greeting: Greeting) -> Handshake {
        let mut output = Vec::new();
        put_command(&mut output, &["PING"]);
        let ancestry = Ancestry::default();
        Handshake { greeting, output, expected: ExpectedReply::Pong, is_damaged: false, ancestry, is_denied: false }
    }

    /// Returns whether the master has reported corrupt files, which may abort a full resync.
    pub fn is_damaged(&self) -> bool {
        self.is_damaged
    }

    /// Returns what the master has reported about the past of its snapshot.
    pub fn ancestry(&self) -> &Ancestry {
        &self.ancestry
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
    pub fn is_denied(&self) -> bool {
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
                    self.is_damaged = line.starts_with(b"+") && line.ends_with(b" damaged");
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
            &["REPLCONF", "capa", "eof", "capa", "psync2", "capa", "condition", "capa", Ancestry::CAPABILITY],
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
            [b"+FULLRESYNC", id, offset, ref ancestry @ ..] => {
                self.ancestry = Ancestry::parse(ancestry).ok_or_else(|| unexpected(line))?;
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
        let requests = "; PING ; REPLCONF listening-port 7 ; REPLCONF capa eof capa psync2 capa condition capa ancestry ; \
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
    fn the_master_reports_corruption_and_the_ancestry_of_its_snapshot() {
        let former = vec![FormerId { id: ReplicationId([7; 20]), end: 9 }; 2];
        for (condition, is_damaged, ancestry) in [
            ("+OK", false, Ancestry::default()),
            ("-ERR damaged", false, Ancestry { former: Vec::new(), cluster: 5 }),
            ("+OK restore=00000000000000ab damaged", true, Ancestry { former, cluster: 0 }),
        ] {
            let mut handshake = Handshake::new(Greeting::default());
            let replies = format!("+PONG\r\n+OK\r\n{condition}\r\n+OK\r\n+FULLRESYNC {ID} 9{}\r\n", ancestry.words());
            handshake.receive(replies.as_bytes()).unwrap();
            assert_eq!((handshake.is_damaged(), handshake.ancestry()), (is_damaged, &ancestry));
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
