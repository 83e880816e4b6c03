//! Tests that in-place updates to large in-memory collections are fully rolled back unless their batch commits.

use super::*;
use crate::command::db::DatabaseSnapshot;
use crate::command::transfer::dump::digest;

/// Writes to the keys that [`fill`] creates, covering single elements, ranges and whole collections.
const WRITES: &[&str] = &[
    "LPUSH l new",
    "RPOP l 3",
    "LTRIM l 290 -10",
    "LSET l 5 other",
    "LREM l 0 m300",
    "LINSERT l BEFORE m400 new",
    "HSET h m5 other new v",
    "HDEL h m1 m2",
    "HPEXPIRE h 500 FIELDS 2 m3 m4",
    "SADD s new",
    "SPOP s 100",
    "SUNIONSTORE l s s",
    "ZADD z -1 m7 5 new",
    "ZPOPMAX z 2",
    "ZREMRANGEBYRANK z 20 400",
    "ZRANGESTORE s z 0 -1",
    "XADD x * f v",
    "XTRIM x MAXLEN 10",
    "XREADGROUP GROUP g c STREAMS x >",
    "XGROUP DESTROY x g",
    "SETRANGE t 4090 across-two-chunks",
    "APPEND t more",
    "COPY z h REPLACE",
    "RENAME h z",
    "DEL l h s z x t",
    "FLUSHALL",
];

fn fill(client: &mut Client) {
    let entries: Vec<_> = (1..=600).map(|id| words(&format!("XADD x {id}-0 f v"))).collect();
    client.batch(&entries);
    client.batch(&[
        words(&numbered("RPUSH l", 600, "m#")),
        words(&numbered("HSET h", 600, "m# v")),
        words(&numbered("SADD s", 600, "m#")),
        words(&numbered("ZADD z", 600, "# m#")),
        words(&(0..600).fold("SET t ".to_owned(), |line, n| line + &format!("{n:040}"))),
        words("XGROUP CREATE x g 0"),
    ]);
}

/// Runs `lines` in one batch, then either drops the batch or rolls everything back and commits. Returns a snapshot
/// taken while the batch was still open.
fn run_and_discard(client: &mut Client, lines: &[&str], is_dropped: bool) -> DatabaseSnapshot {
    let script: CommandFn = |ctx, lines, out| {
        let undo_point = ctx.mark();
        for line in &lines[1..] {
            let args: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
            let command = called(&args).expect("valid");
            // Ignore errors, because an earlier write may have changed the key's type.
            let _ = ctx.call(command.run, command, &args, out);
        }
        if lines[0] == b"undo" {
            ctx.undo_to(undo_point);
        }
        Ok(())
    };

    let mode = if is_dropped { "keep" } else { "undo" };
    let args: Vec<&[u8]> = [&mode].into_iter().chain(lines).map(|line| line.as_bytes()).collect();
    let exclusive = called(&[b"flushall"]).expect("valid");
    let mut batch = client.databases.begin(client.plan.only(&[split("flushall")]), client.context);
    let mut out = Encoder::new(Protocol::Resp2);
    assert_eq!(batch.execute(0, script, exclusive, &args, &mut out), Executed::Done);
    assert!(!out.bytes().starts_with(b"-"), "{lines:?}");
    let snapshot = DatabaseSnapshot::of(client.databases.store().freeze().unwrap(), 0).unwrap();
    if !is_dropped {
        batch.commit().expect("the in-memory store does not fail");
    }
    snapshot
}

proptest! {
    #![proptest_config(ProptestConfig { cases: scaled(1, 40) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn undone_and_dropped_changes_leave_no_trace(lines in Just(WRITES.to_vec()).prop_shuffle()) {
        let mut client = memory();
        fill(&mut client);
        let state = |client: &Client| digest(&client.databases.freeze(0).unwrap()).unwrap();
        let before = state(&client);
        for (lines, is_dropped) in lines.chunks(7).flat_map(|lines| [(lines, true), (lines, false)]) {
            let snapshot = run_and_discard(&mut client, lines, is_dropped);
            prop_assert_eq!(digest(&snapshot).unwrap(), before, "snapshot taken during {:?}", lines);
            client.check();
            prop_assert_eq!(state(&client), before, "{:?}", lines);
        }
    }
}
