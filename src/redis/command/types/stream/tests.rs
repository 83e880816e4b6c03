//! Tests streams and groups against a model, exports and imports whole streams, and counts the store accesses of
//! commands.

use super::transfer::{Parts, export};
use crate::command::testing::Counted;
use crate::command::types::transfer::{Importer, Receiver};
use crate::command::{CommandFn, Ctx, Outcome};
use crate::persistence::value::{Piece, Shape, StreamId};
use crate::resp::Encoder;
use aidb_engine::base::test_scale::scaled;
use proptest::prelude::*;
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
enum Step {
    /// Adds entries, optionally with `MAXLEN`.
    Add(u8, Option<u8>),
    Delete(Vec<u8>),
    TrimMaxLen(u8),
    TrimMinId(u8),
    Read(u8, u8),
    /// Moves the group's last delivered id.
    SetId(u8),
    Acknowledge(Vec<u8>),
    Claim(u8, Vec<u8>),
    AutoClaim(u8, u8),
    DeleteConsumer(u8),
    Rebuild,
}

/// The expected state of the stream `s` and its group `g`. Entries have the ids `1-0`, `2-0` and so on.
#[derive(Default)]
struct Model {
    last: u64,
    entries: Vec<u64>,
    delivered: u64,
    /// Maps each pending entry to its owner.
    pending: BTreeMap<u64, u8>,
}

fn step() -> impl Strategy<Value = Step> {
    let ids = || prop::collection::vec(any::<u8>(), 1..6);
    prop_oneof![
        6 => (1u8..90, prop::option::weighted(0.3, 0u8..200)).prop_map(|(count, keep)| Step::Add(count, keep)),
        2 => ids().prop_map(Step::Delete),
        1 => (0u8..200).prop_map(Step::TrimMaxLen),
        1 => any::<u8>().prop_map(Step::TrimMinId),
        6 => (0u8..4, 1u8..90).prop_map(|(consumer, count)| Step::Read(consumer, count)),
        1 => any::<u8>().prop_map(Step::SetId),
        4 => ids().prop_map(Step::Acknowledge),
        2 => (0u8..4, ids()).prop_map(|(consumer, ids)| Step::Claim(consumer, ids)),
        2 => (0u8..4, 1u8..20).prop_map(|(consumer, count)| Step::AutoClaim(consumer, count)),
        1 => (0u8..4).prop_map(Step::DeleteConsumer),
        1 => Just(Step::Rebuild),
    ]
}

impl Model {
    /// Maps a number to the id of an existing or deleted entry.
    fn id(&self, number: u8) -> u64 {
        self.last.saturating_sub(u64::from(number)).max(1)
    }

    fn ids(&self, numbers: &[u8]) -> Vec<u64> {
        numbers.iter().map(|number| self.id(*number)).collect()
    }

    fn apply(&mut self, client: &mut Counted, step: &Step) {
        let format_ids = |ids: &[u64]| ids.iter().map(|id| format!(" {id}")).collect::<String>();
        match step {
            Step::Add(count, keep) => {
                for _ in 0..*count {
                    self.last += 1;
                    self.entries.push(self.last);
                    let trim = keep.map_or(String::new(), |keep| format!("MAXLEN {keep} "));
                    client.words(&format!("XADD s {trim}{} f {}", self.last, self.last));
                    let trimmed = keep.map_or(0, |keep| self.entries.len().saturating_sub(keep.into()));
                    self.entries.drain(..trimmed);
                }
            }
            Step::Delete(numbers) => {
                let ids = self.ids(numbers);
                client.words(&format!("XDEL s{}", format_ids(&ids)));
                self.entries.retain(|id| !ids.contains(id));
            }
            Step::TrimMaxLen(keep) => {
                client.words(&format!("XTRIM s MAXLEN {keep}"));
                self.entries.drain(..self.entries.len().saturating_sub((*keep).into()));
            }
            Step::TrimMinId(number) => {
                let first = self.id(*number);
                client.words(&format!("XTRIM s MINID {first}"));
                self.entries.retain(|id| *id >= first);
            }
            Step::Read(consumer, count) => {
                client.words(&format!("XREADGROUP GROUP g c{consumer} COUNT {count} STREAMS s >"));
                let new = self.entries.iter().copied().filter(|id| *id > self.delivered);
                let new: Vec<u64> = new.take((*count).into()).collect();
                self.delivered = new.last().copied().unwrap_or(self.delivered);
                self.pending.extend(new.into_iter().map(|id| (id, *consumer)));
            }
            Step::SetId(number) => {
                self.delivered = self.id(*number);
                client.words(&format!("XGROUP SETID s g {}", self.delivered));
            }
            Step::Acknowledge(numbers) => {
                let ids = self.ids(numbers);
                client.words(&format!("XACK s g{}", format_ids(&ids)));
                self.pending.retain(|id, _| !ids.contains(id));
            }
            Step::Claim(consumer, numbers) => {
                let ids = self.ids(numbers);
                client.words(&format!("XCLAIM s g c{consumer} 0{} JUSTID", format_ids(&ids)));
                self.claim(*consumer, ids.len(), &ids);
            }
            Step::AutoClaim(consumer, count) => {
                client.words(&format!("XAUTOCLAIM s g c{consumer} 0 0 COUNT {count}"));
                let ids: Vec<u64> = self.pending.keys().copied().collect();
                self.claim(*consumer, (*count).into(), &ids);
            }
            Step::DeleteConsumer(consumer) => {
                client.words(&format!("XGROUP DELCONSUMER s g c{consumer}"));
                self.pending.retain(|_, other| other != consumer);
            }
            Step::Rebuild => {
                assert_eq!(client.run_as(rebuild, &[b"COPY", b"s", b"s2"]).0, b"");
                client.words("RENAME s2 s");
            }
        }
    }

    /// Assigns up to `count` of `ids` to a consumer. Deleted entries are dropped from the pending list instead.
    fn claim(&mut self, consumer: u8, count: usize, ids: &[u64]) {
        for id in ids.iter().take(count) {
            if !self.entries.contains(id) {
                self.pending.remove(id);
            } else if let Some(owner) = self.pending.get_mut(id) {
                *owner = consumer;
            }
        }
    }

    fn compare(&self, client: &mut Counted) {
        let entry = |id: &u64| {
            let value = id.to_string();
            let id = format!("{id}-0");
            format!("*2\r\n${}\r\n{id}\r\n*2\r\n$1\r\nf\r\n${}\r\n{value}\r\n", id.len(), value.len())
        };
        let count = format!("*{}\r\n", self.entries.len());
        let expected: String = self.entries.iter().map(entry).collect();
        assert_eq!(client.words("XRANGE s - +").0, format!("{count}{expected}"));
        let expected: String = self.entries.iter().rev().map(entry).collect();
        assert_eq!(client.words("XREVRANGE s + -").0, format!("{count}{expected}"));

        for consumer in [None, Some(0), Some(1), Some(2), Some(3)] {
            let name = consumer.map_or(String::new(), |consumer| format!(" c{consumer}"));
            let output = client.words(&format!("XPENDING s g - + 100000{name}")).0;
            let owned = self.pending.iter().filter(|(_, owner)| consumer.is_none_or(|consumer| consumer == **owner));
            let expected: Vec<String> = owned.map(|(id, owner)| format!("{id}-0 c{owner}")).collect();
            let lines: Vec<&str> = output.lines().collect();
            let found: Vec<String> = lines[1..].chunks(7).map(|lines| format!("{} {}", lines[2], lines[4])).collect();
            assert_eq!(found, expected, "{name}");
        }
        client.check();
    }
}

/// Records an exported stream as text and as pieces.
#[derive(Default)]
struct ExportRecorder(Vec<String>, Parts);

impl Receiver for ExportRecorder {
    fn begin(&mut self, shape: Shape) {
        self.0.push(format!("{shape:?}"));
    }

    fn piece(&mut self, piece: Piece<'_>) -> aidb_engine::base::Result<()> {
        self.0.push(format!("{piece:?}"));
        self.1.gather(piece);
        Ok(())
    }
}

/// Exports a stream, imports it under another key, and checks that both export identically.
fn rebuild(ctx: &mut Ctx<'_>, args: &[&[u8]], _: &mut Encoder) -> Outcome {
    let mut output = ExportRecorder::default();
    let mut reexported = ExportRecorder::default();
    export(ctx, args[1], &mut output)?;
    output.1.put(ctx, args[2])?;
    export(ctx, args[2], &mut reexported)?;
    assert_eq!(reexported.0, output.0);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scaled(7, 60) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn streams_and_groups_agree_with_a_model(steps in prop::collection::vec(step(), 1..40)) {
        let mut client = Counted::new();
        let mut model = Model::default();
        client.words("XGROUP CREATE s g 0 MKSTREAM");
        for step in &steps {
            model.apply(&mut client, step);
            model.compare(&mut client);
        }
    }
}

#[test]
fn commands_cost_what_they_return_or_change() {
    let mut client = Counted::new();
    for number in 1..=5000 {
        client.words(&format!("XADD s {number} f v"));
    }

    for (request, expected) in [
        ("XADD s 5001 f v", [1, 0, 0, 2]),
        ("XADD s MAXLEN 5001 5002 f v", [1, 1, 1, 3]),
        ("XADD s MAXLEN ~ 5000 5003 f v", [1, 0, 0, 2]),
        ("XLEN s", [1, 0, 0, 0]),
        ("XRANGE s 2500 + COUNT 10", [1, 1, 9, 0]),
        ("XREVRANGE s + - COUNT 10", [1, 1, 9, 0]),
        ("XREAD COUNT 10 STREAMS s 2500", [1, 1, 9, 0]),
        ("XREAD STREAMS s 5003", [1, 0, 0, 0]),
        ("XDEL s 2500", [2, 0, 0, 2]),
        // After 256 entries a trim scans from both ends, so its cost depends on the shorter of the removed and kept
        // parts.
        ("XTRIM s MINID 1000", [1, 2, 1739, 2]),
        ("XTRIM s MAXLEN 100", [1, 2, 456, 2]),
        ("XTRIM s MAXLEN 0", [1, 1, 99, 101]),
        ("XLEN s", [1, 0, 0, 0]),
    ] {
        assert_eq!(client.cost(request), expected, "{request}");
    }
    client.check();
}

/// With `LIMIT`, a backlog is removed in batches without reading past each batch. One extra scan measures the first
/// node.
#[test]
fn approximate_trim_cost_is_bounded_by_limit() {
    let mut client = Counted::new();
    for number in 1..=2000 {
        client.words(&format!("XADD s {number} f v"));
    }
    for _ in 0..3 {
        assert_eq!(client.cost("XTRIM s MINID ~ 1500 LIMIT 100"), [1, 3, 300, 101]);
    }
    assert_eq!(client.words("XTRIM s MINID ~ 1500 LIMIT 0").0, ":1100\r\n");
    client.check();
}

/// The test clock is fixed at 1 ms.
#[test]
fn ids_increase_when_the_clock_goes_backwards() {
    let mut client = Counted::new();
    let mut add = |id: &str| client.words(&format!("XADD s {id} f v")).0;
    assert_eq!(
        [add("*"), add("*"), add("7-7"), add("*")].concat(),
        "$3\r\n1-0\r\n$3\r\n1-1\r\n$3\r\n7-7\r\n$3\r\n7-8\r\n"
    );
}

/// A consumer that acknowledges its entries leaves few tombstones, at the cost of an occasional rewrite.
#[test]
#[ignore = "long: run with --ignored"]
fn acknowledging_most_entries_starts_new_round() {
    let mut client = Counted::new();
    client.words("XGROUP CREATE s g 0 MKSTREAM");
    let mut rewrites = 0;
    for number in 1..=5000 {
        client.words(&format!("XADD s {number} f v"));
        client.words("XREADGROUP GROUP g c STREAMS s >");
        if number > 10 {
            rewrites += u64::from(client.cost(&format!("XACK s g {number}"))[3] > 4);
        }
    }

    assert_eq!(rewrites, 4, "expected a new round every 1,064 entries");
    assert!(client.words("XPENDING s g").0.starts_with("*4\r\n:10\r\n$3\r\n1-0\r\n$4\r\n10-0\r\n"));
    client.check();
}

#[test]
fn inconsistent_imports_are_rejected() {
    const ID: StreamId = StreamId { ms: 5, seq: 0 };
    const GROUP: Piece<'_> = Piece::Group { name: b"g", last: ID, read: None };
    const CONSUMER: Piece<'_> = Piece::Consumer { name: b"c", seen_ms: 1, active_ms: None };
    const CASES: &[(&[Piece<'_>], &str)] = &[
        (&[Piece::Entry(StreamId { ms: 0, seq: 0 }, &[])], "an entry of a stream has no id"),
        (&[GROUP, GROUP], "a stream has a group twice"),
        (&[GROUP, CONSUMER, CONSUMER], "a group has a consumer twice"),
        (&[CONSUMER], "a stream has consumers without a group"),
    ];

    let run: CommandFn = |ctx, args, _| {
        let mut parts = Parts::default();
        for piece in CASES[args[1].len()].0 {
            parts.gather(*piece);
        }
        parts.put(ctx, b"k")
    };

    let mut client = Counted::new();
    for (number, (_, expected)) in CASES.iter().enumerate() {
        let reply = client.run_as(run, &[b"COPY", &vec![b'x'; number], b"k"]).0;
        assert_eq!(String::from_utf8_lossy(&reply), format!("-ERR {expected}\r\n"));
    }
    client.check();
}
