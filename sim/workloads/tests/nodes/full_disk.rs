//! A transaction or script is atomic if the disk fills up while it runs, both before and after a restart.

use crate::server::{Client, serve};
use aidb::env::OpenMode;
use aidb_sim::story::{told, world};
use aidb_sim::test_scale::sampled;
use aidb_sim::{At, Fault, FaultEvent, Harness, Loss, LossMode, WorldConfig, run};
use std::ops::Range;
use std::time::Duration;

const DISK_ENGINE: &str = "--engine aidb --memtable-bytes 64kb --compression none";
const MEMORY_ENGINE: &str = "--engine memory --appendonly yes";
const ROUNDS: u64 = 4;
/// Each round writes a value of this size, which is about half a memtable, and more than a block of any log.
const VALUE_BYTES: u64 = 40_000;
/// The rounds span one sync of `everysec`, and leave the last of them unsynced.
const ROUND_PAUSE: Duration = Duration::from_millis(400);
const LIFETIME: Duration = Duration::from_millis(1800);
const CAPACITY_STEP_BYTES: u64 = 16 << 10;
const FOREVER: u64 = 1 << 20;

/// Returns the commands of a round. The even rounds are transactions, and the odd ones scripts.
fn commands(round: u64) -> [String; 7] {
    [
        "INCR first".into(),
        format!("SET large{round} {}", "x".repeat(VALUE_BYTES as usize)),
        format!("RPUSH list {round}"),
        "SORT list STORE sorted".into(),
        format!("DEL old{round}"),
        format!("HSET hash {round} x"),
        "INCR last".into(),
    ]
}

fn run_round(client: &mut Client, round: u64) -> Option<String> {
    let commands = commands(round);
    if round % 2 == 1 {
        let calls = commands.map(|command| format!("redis.call('{}')", command.replace(' ', "','")));
        return client.ask(&format!("EVAL \"{} return 1\" 0", calls.join(" ")));
    }
    client.order("MULTI")?;
    for command in commands {
        client.ask(&command)?;
    }
    client.ask("EXEC")
}

/// Returns the rounds that have taken effect, and asserts that the others have left no trace.
fn committed_rounds(client: &mut Client) -> Option<Vec<u64>> {
    if !client.ask("DBSIZE")?.starts_with("-MISCONF") {
        return read_rounds(client);
    }

    // Writes that cannot be synced are hidden, so look at them as the manual advises.
    assert_eq!(client.order("CONFIG GET appendfsync")?, "appendfsync always");
    client.order("CONFIG SET appendfsync no")?;
    let rounds = read_rounds(client);
    client.order("CONFIG SET appendfsync always")?;
    rounds
}

fn read_rounds(client: &mut Client) -> Option<Vec<u64>> {
    let list = client.order("LRANGE list 0 -1")?;
    let rounds = Vec::from_iter(list.split_whitespace().map(|round| round.parse().unwrap()));
    assert_eq!(client.order("LRANGE sorted 0 -1")?, list);
    for request in ["GET first", "HLEN hash", "GET last"] {
        assert_eq!(client.order(request)?.replace("nil", "0"), rounds.len().to_string(), "{request}");
    }
    for round in 0..ROUNDS {
        let is_committed = u64::from(rounds.contains(&round));
        assert_eq!(client.order(&format!("STRLEN large{round}"))?, (is_committed * VALUE_BYTES).to_string());
        assert_eq!(client.order(&format!("EXISTS old{round}"))?, (1 - is_committed).to_string());
    }
    Some(rounds)
}

fn prepare(harness: &mut Harness, flags: &str) {
    let session = |client: &mut Client| client.order("MSET old0 x old1 x old2 x old3 x");
    serve(harness, &format!("{flags} --appendfsync always"), ROUND_PAUSE, session).unwrap().unwrap();
}

/// Returns the reply to each round.
fn run_rounds(client: &mut Client) -> Option<Vec<String>> {
    let mut replies = Vec::new();
    for round in 0..ROUNDS {
        let reply = run_round(client, round)?;
        let is_committed = committed_rounds(client)?.contains(&round);
        assert!(has_unknown_outcome(&reply) || is_committed == is_success(&reply), "round {round}: {reply}");
        replies.push(reply);
        client.env.sleep(ROUND_PAUSE);
    }
    Some(replies)
}

/// Runs the rounds, kills the server or cuts its power, and restarts it. Returns the number of rejected rounds.
fn count_rejections(config: &WorldConfig, flags: &str, loss: Option<Loss>) -> usize {
    let mut rejections = 0;
    let outcome = run(config, |harness| {
        prepare(harness, flags);
        let replies = serve(harness, flags, LIFETIME, run_rounds).unwrap().expect("the connection stays open");
        if let Some(loss) = loss {
            harness.power_loss(loss);
        }

        let while_full = serve(harness, flags, ROUND_PAUSE, committed_rounds).ok().flatten();
        harness.set_faults(false);
        let healed = serve(harness, flags, ROUND_PAUSE, committed_rounds).or_else(|refusal| {
            assert!(loss.is_some(), "{refusal}");
            truncate_at_hole(harness, &refusal);
            serve(harness, flags, ROUND_PAUSE, committed_rounds)
        });
        let healed = healed.unwrap().unwrap();
        assert!(while_full.is_none_or(|rounds| rounds == healed));

        // With `everysec`, a sync that fails for lack of space loses as much as a power loss.
        let is_durable = flags.contains("always");
        for (round, reply) in (0..).zip(&replies) {
            match is_success(reply) {
                true => assert!(healed.contains(&round) || !is_durable, "round {round} is lost"),
                false => assert!(!healed.contains(&round) || has_unknown_outcome(reply), "round {round}: {reply}"),
            }
        }
        rejections = replies.iter().filter(|reply| !is_success(reply)).count();
    });
    assert_eq!(outcome.violation, None, "{flags}, {:?}, {:?}, {loss:?}", config.plan, config.faults);
    rejections
}

/// Follows the advice of a server whose AOF has lost some unsynced sectors and kept later ones.
fn truncate_at_hole(harness: &mut Harness, refusal: &str) {
    let (_, advice) = refusal.split_once("truncate it to ").expect(refusal);
    let bytes = advice.split(' ').next().unwrap().parse().unwrap();
    harness.run_process(move |env| {
        let path = "/data/appendonlydir/appendonly.aof.1.incr.aof".as_ref();
        env.disk().open(path, OpenMode::ReadWrite).unwrap().truncate(bytes).unwrap();
    });
}

fn is_success(reply: &str) -> bool {
    !reply.contains('-')
}

fn has_unknown_outcome(reply: &str) -> bool {
    reply.starts_with("-MISCONF") && reply.contains("sync")
}

fn fill_at_each_operation(flags: &str) {
    let count_ios = |lifetime, session: fn(&mut Client) -> Option<Vec<String>>| {
        let scenario = |harness: &mut _| {
            prepare(harness, flags);
            serve(harness, flags, lifetime, session).unwrap();
        };
        told(Vec::new(), scenario).mutating_ios
    };
    let ios = count_ios(ROUND_PAUSE, |_| None)..count_ios(LIFETIME, run_rounds);

    let mut rejections = 0;
    for case in sampled(8 * ios.start..8 * ios.end, 8) {
        // The disk has room again after one operation, or never. The salt decides how much of a write fits.
        let fault = Fault::NoSpace { ios: if case & 2 == 0 { 1 } else { FOREVER }, salt: case * 7919 };
        let mut config = world(vec![FaultEvent { at: At::Io(case / 8), fault }]);
        config.faults.copy_on_write = case & 4 == 0;
        rejections += count_rejections(&config, flags, loss(case));
    }
    assert!(rejections > 0, "no fault has met a transaction");
}

/// Runs the rounds on disks of several sizes, in units of [`CAPACITY_STEP_BYTES`].
fn limit_capacity(flags: &str, capacities: Range<u64>) {
    let mut rejections = 0;
    for case in sampled(capacities, 2) {
        let mut config = world(Vec::new());
        config.faults.capacity_bytes = Some(case * CAPACITY_STEP_BYTES);
        rejections += count_rejections(&config, flags, loss(case));
    }
    assert!(rejections > 0, "the disks are too large");
}

fn loss(case: u64) -> Option<Loss> {
    (case % 2 == 1).then_some(Loss { mode: LossMode::Sectors, salt: case })
}

#[test]
fn the_disk_engine_commits_all_or_nothing() {
    for policy in ["always", "everysec"] {
        fill_at_each_operation(&format!("{DISK_ENGINE} --appendfsync {policy}"));
    }
}

#[test]
fn the_memory_engine_logs_all_or_nothing() {
    for policy in ["always", "everysec"] {
        fill_at_each_operation(&format!("{MEMORY_ENGINE} --appendfsync {policy}"));
    }
}

#[test]
fn transactions_are_atomic_on_a_disk_that_is_too_small_for_them() {
    for policy in ["always", "everysec"] {
        limit_capacity(&format!("{DISK_ENGINE} --appendfsync {policy}"), 13..33);
        limit_capacity(&format!("{MEMORY_ENGINE} --appendfsync {policy}"), 1..12);
    }
}

#[test]
fn a_stale_replica_accepts_a_rewrite_only_if_its_log_has_failed() {
    let rewrite_as_replica = |client: &mut Client| {
        // No machine has this address.
        client.order("REPLICAOF 192.0.2.1 6379")?;
        let reply = client.ask("BGREWRITEAOF")?;
        client.order("REPLICAOF NO ONE")?;
        Some(reply)
    };
    let session = move |client: &mut Client| {
        let while_healthy = rewrite_as_replica(client)?;
        let write = format!("SET large {}", "x".repeat(VALUE_BYTES as usize));
        while is_success(&client.ask(&write)?) {}
        Some((while_healthy, rewrite_as_replica(client)?))
    };

    let mut config = world(Vec::new());
    config.faults.capacity_bytes = Some(6 * CAPACITY_STEP_BYTES);
    let outcome = run(&config, |harness| {
        let flags = format!("{MEMORY_ENGINE} --appendfsync always --replica-serve-stale-data no");
        let (while_healthy, while_failed) = serve(harness, &flags, LIFETIME, session).unwrap().unwrap();
        assert!(while_healthy.starts_with("-MASTERDOWN"), "{while_healthy}");
        assert!(while_failed.contains("rewriting started"), "{while_failed}");
    });
    assert_eq!(outcome.violation, None);
}
