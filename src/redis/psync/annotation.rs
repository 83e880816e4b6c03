//! An [`Annotation`] records the replication position as a comment line in an append-only file.
//!
//! An in-memory dataset loses its [`position`](super::position) records when the process exits. The command log
//! therefore records each change to them as an annotation, and [`AnnotatedPosition`] reconstructs them during loading.
//! Redis and releases without replication skip annotations.
//!
//! | annotation | meaning |
//! |---|---|
//! | `#PLACE:90:0` | after the next command or transaction, the data is at offset 90 with database 0 selected |
//! | `#REACHED:90:0` | the data is at this position; the last bytes of the stream have changed nothing |
//! | `#HISTORY:<id>,<former id>=<end>,.. <host> <port>` | the history; a master has no host and port |
//! | `#HISTORY:` | the data belongs to no stream |
//! | `#REPLACED` | all data was replaced, and this log lacks the new data |
//!
//! **Invariant:** a log yields a position only if replaying it produces exactly the data at that position. A command
//! without `#PLACE`, such as one appended by another program, makes the position unknown. Annotations after `#REPLACED`
//! are ignored until a rewrite removes that file. **Checked by** `position_holds_only_with_its_commands`.

use super::position::{FORMER_IDS_MAX, parse_master};
use super::{FormerId, History, ReplicationId, StreamPosition};
use crate::resp::decimal;

/// Maximum length of a master's host name, chosen so that an annotation fits Redis' 1,024-byte line limit.
pub const HOST_BYTES_MAX: usize = 255;

/// A command log comment that records replication state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Annotation {
    /// The position after the next batch.
    Place(StreamPosition),
    /// The current position.
    Reached(StreamPosition),
    /// The replication history, or `None` if the dataset belongs to no stream.
    History(Option<History>),
    /// The dataset was replaced, and the log does not contain the new data.
    Replaced,
}

impl Annotation {
    /// Encodes the annotation as a line and appends it to `out`.
    pub fn put(&self, out: &mut Vec<u8>) {
        match self {
            Annotation::Place(position) => put_position(out, b"#PLACE", position),
            Annotation::Reached(position) => put_position(out, b"#REACHED", position),
            Annotation::History(history) => {
                out.extend_from_slice(b"#HISTORY:");
                if let Some(history) = history {
                    put_history(out, history);
                }
            }
            Annotation::Replaced => out.extend_from_slice(b"#REPLACED"),
        }
        out.extend_from_slice(b"\r\n");
    }

    /// Parses a line, including its terminator. Returns `None` for unrelated or malformed annotations.
    pub fn parse(line: &[u8]) -> Option<Annotation> {
        let line = std::str::from_utf8(line).ok()?.strip_suffix("\r\n")?;
        match line.split_once(':') {
            Some(("#PLACE", text)) => parse_position(text).map(Annotation::Place),
            Some(("#REACHED", text)) => parse_position(text).map(Annotation::Reached),
            // Treat a malformed history as `None`, so that it still invalidates the previous one.
            Some(("#HISTORY", text)) => Some(Annotation::History(parse_history(text))),
            _ => (line == "#REPLACED").then_some(Annotation::Replaced),
        }
    }
}

fn put_position(out: &mut Vec<u8>, name: &[u8], position: &StreamPosition) {
    out.extend_from_slice(name);
    for number in [i64::try_from(position.offset).unwrap_or(i64::MAX), position.database.into()] {
        out.push(b':');
        out.extend_from_slice(decimal(number, &mut [0; 20]));
    }
}

fn parse_position(text: &str) -> Option<StreamPosition> {
    let (offset, database) = text.split_once(':')?;
    Some(StreamPosition { offset: offset.parse().ok()?, database: database.parse().ok()? })
}

fn put_history(out: &mut Vec<u8>, history: &History) {
    out.extend_from_slice(history.id.to_string().as_bytes());
    for FormerId { id, end } in &history.former {
        out.extend_from_slice(format!(",{id}={end}").as_bytes());
    }
    let fits = |(host, _): &&(String, u16)| host.len() <= HOST_BYTES_MAX && !host.contains('\n');
    if let Some((host, port)) = history.master.as_ref().filter(fits) {
        out.extend_from_slice(format!(" {host} {port}").as_bytes());
    }
}

fn parse_history(text: &str) -> Option<History> {
    let (ids, master) = match text.split_once(' ') {
        Some((ids, master)) => (ids, Some(parse_master(master.as_bytes())?)),
        None => (text, None),
    };
    let mut ids = ids.split(',');
    let id = ReplicationId::parse(ids.next()?.as_bytes())?;
    let former = |text: &str| {
        let (id, end) = text.split_once('=')?;
        Some(FormerId { id: ReplicationId::parse(id.as_bytes())?, end: end.parse().ok().filter(|end| *end > 0)? })
    };
    let former = ids.map(former).collect::<Option<Vec<_>>>()?;
    (former.len() <= FORMER_IDS_MAX).then_some(History { id, former, master })
}

/// Tracks the replication position from annotations while a log is loaded.
#[derive(Debug, Default)]
pub struct AnnotatedPosition {
    history: Option<History>,
    position: Option<StreamPosition>,
    /// The position that takes effect once the next batch is loaded.
    pending: Option<StreamPosition>,
    is_replaced: bool,
}

impl AnnotatedPosition {
    /// Processes the next annotation line.
    pub fn annotate(&mut self, line: &[u8]) {
        self.pending = None;
        match Annotation::parse(line) {
            Some(Annotation::Place(position)) => self.pending = Some(position),
            Some(Annotation::Reached(position)) => self.position = Some(position),
            Some(Annotation::History(None)) => {
                self.history = None;
                self.position = None;
            }
            Some(Annotation::History(history)) => self.history = history,
            Some(Annotation::Replaced) => self.is_replaced = true,
            None => {}
        }
    }

    /// Records that a command or transaction was loaded. `has_data` is false for a lone `SELECT`.
    pub fn end_batch(&mut self, has_data: bool) {
        // A crash may truncate a batch but leave its annotation. The next process starts by logging a `SELECT`, which
        // discards the stale annotation here.
        let pending = self.pending.take();
        if has_data {
            self.position = pending;
        }
    }

    /// Returns whether the log contains a `#REPLACED` annotation.
    pub fn is_replaced(&self) -> bool {
        self.is_replaced
    }

    /// Returns the loaded dataset's history and, if known, its position.
    pub fn finish(self) -> Option<(History, Option<StreamPosition>)> {
        let position = if self.is_replaced { None } else { self.position };
        Some((self.history?, position))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn line(annotation: &Annotation) -> String {
        let mut out = Vec::new();
        annotation.put(&mut out);
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn golden_lines() {
        let position = StreamPosition { offset: 90, database: 3 };
        let former = vec![FormerId { id: ReplicationId([0xbb; 20]), end: 9 }];
        let history = History { id: ReplicationId([0xaa; 20]), former, master: Some(("::1".to_owned(), 6379)) };
        for (annotation, text) in [
            (Annotation::Place(position), "#PLACE:90:3".to_owned()),
            (Annotation::Reached(position), "#REACHED:90:3".to_owned()),
            (Annotation::History(Some(history)), format!("#HISTORY:{},{}=9 ::1 6379", "a".repeat(40), "b".repeat(40))),
            (Annotation::History(None), "#HISTORY:".to_owned()),
            (Annotation::Replaced, "#REPLACED".to_owned()),
        ] {
            assert_eq!(line(&annotation), format!("{text}\r\n"));
            assert_eq!(Annotation::parse(line(&annotation).as_bytes()), Some(annotation));
        }
    }

    #[test]
    fn longest_history_fits_redis_line_limit() {
        let former = vec![FormerId { id: ReplicationId([1; 20]), end: u64::MAX }; FORMER_IDS_MAX];
        let master = Some(("h".repeat(HOST_BYTES_MAX), u16::MAX));
        let annotation = Annotation::History(Some(History { id: ReplicationId([2; 20]), former, master }));
        assert!(line(&annotation).len() < 1024);
        assert_eq!(Annotation::parse(line(&annotation).as_bytes()), Some(annotation));
    }

    /// Replays `log`, a space-separated list of annotations and commands, from offset 1 and returns the final offset.
    fn offset_after(log: &str) -> Option<u64> {
        let mut annotated = AnnotatedPosition::default();
        for word in format!("#HISTORY:{} #REACHED:1:0 {log}", "a".repeat(40)).split_whitespace() {
            match word.starts_with('#') {
                true => annotated.annotate(format!("{word}\r\n").as_bytes()),
                false => annotated.end_batch(word != "SELECT"),
            }
        }
        Some(annotated.finish()?.1?.offset)
    }

    #[test]
    fn position_holds_only_with_its_commands() {
        for (log, offset) in [
            ("", Some(1)),
            ("#TS:5 SELECT #PLACE:9:0 SET #REACHED:20:0", Some(20)),
            ("#PLACE:9:0 SET #PLACE:20:0", Some(9)),
            ("#PLACE:9:0 SET #PLACE:20:0 SELECT", Some(9)),
            ("#PLACE:9:0 SELECT SET", None),
            ("#PLACE:9:0 SET SET", None),
            ("#PLACE:x:0 SET", None),
            ("#HISTORY: #REACHED:9:0", None),
            ("#REPLACED #PLACE:9:0 SET #REACHED:20:0", None),
        ] {
            assert_eq!(offset_after(log), offset, "{log}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(name in "#(PLACE|REACHED|HISTORY):", text in "[0-9a-f:,= ]{0,100}") {
            if let Some(annotation) = Annotation::parse(format!("{name}{text}\r\n").as_bytes()) {
                prop_assert!(Annotation::parse(line(&annotation).as_bytes()).is_some());
            }
        }
    }
}
