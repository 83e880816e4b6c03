//! Invariant checkers. Each file states its invariant and the planted bugs that trip it.
//!
//! | checker | file | kinds of violation |
//! |---|---|---|
//! | durability oracle | `durability.rs`, `survival.rs`, `witness.rs` | `lost-write`, `not-a-prefix` |
//! | versioned model | `model.rs` | `wrong-read`, `sequence`, and at the read itself `wrong-bytes`, `cursor`, `iterator-after-error` |
//! | expiry clock | `env.rs` | `clock` |
//! | keyspaces | `profile/engine/opened.rs` | `keyspaces-apart` |
//! | async ordering | `profile/engine/write.rs` | `async-order` |
//! | watches | `watches.rs`, `watched_expiries.rs` | `wrong-event` |
//! | moved directories | `profile/moved_dirs.rs`, `runtime/disk/held.rs` | `wrong-directory`, `deleted-write`, `moved-dir` |
//! | repairs | `profile/engine/repair.rs` | `repair` |
//! | sequences and closures | `profile/engine/mistakes.rs` | `repeated-id`, `escaped-write` |
//! | structure scrub | `scrub.rs` | `scrub` |
//! | format markers | `format_markers.rs` | `old-node-misreads` |
//! | encryption | `secrets.rs`, `profile/engine/maintain.rs` | `secrets`, `old-key` |
//! | quiescence | `quiescence.rs` | `deadlock`, `livelock`, `leak`, `drop-blocks` |
//! | events | `events.rs` | `events` |
//! | errors | `errors.rs` | `error-without-cause`, `unavailable` |
//! | engine assertions | | `panic` |
//!
//! Profile `aof`:
//!
//! | checker | file | kinds of violation |
//! |---|---|---|
//! | recovery oracle | `aof_recovery.rs` | `lost-record`, `wrong-record`, `front` |
//! | readers | `profile/aof/reader.rs`, `client.rs` | `wrong-read`, `cursor`, `past-durable` |
//! | answers | `profile/aof/client.rs` | `ids`, `ack`, `fence`, `watch`, `two-opens` |
//! | leftover files | `profile/aof/leftover_files.rs` | `kept`, `reserve`, `stray-file`, `stray-object` |
//!
//! Transactions, in the profiles `engine` and `txn`:
//!
//! | checker | file | kinds of violation |
//! |---|---|---|
//! | bank | `bank.rs` | `bank` |
//! | serial replay | `serial.rs` | `not-serial` |
//! | dependency cycles | `cycles.rs` | `cycle` |
//! | locks | `locks.rs`, `profile/engine/attempt.rs` | `two-holders`, `refused-lock`, `deadlock-missed`, `lock-left` |
//! | counter | `profile/engine/counter.rs` | `lost-increment` |
//! | own writes, conflicts | `profile/engine/attempt.rs` | `own-write`, `conflict-without-cause` |
//!
//! Profile `cluster`:
//!
//! | checker | file | kinds of violation |
//! |---|---|---|
//! | linearizability | `linear.rs` | `not-linearizable` |
//! | promises | `promise.rs` | `broken-promise` |
//! | replies | `confirmed.rs` | `unproved-reply`, `unsaved-reply` |
//! | replicas | `replicas.rs` | `two-leaders`, `replicas-apart` |
//! | versions | `versions.rs`, `profile/cluster/raft/inspect.rs` | `not-linearizable`, `replicas-apart`, `unbounded` |
//! | snapshot chunks | `snapshot_chunks.rs` | `part-out-of-turn` |
//! | liveness | `profile/cluster/raft/recovery.rs` | `no-progress` |
//! | database self-checks | `profile/cluster/raft/commands.rs` | `databases-apart` |
//!
//! The `node` profile's checkers are listed in `server/mod.rs` and `profile/node/mod.rs`, and their exemptions come
//! from `sim/src/runtime/exemptions.rs`. The quiescence, error and assertion checks apply to all profiles.

pub mod aof_history;
pub mod aof_recovery;
pub mod bank;
#[cfg(target_os = "linux")]
pub mod confirmed;
pub mod cut;
pub mod cycles;
pub mod durability;
pub mod errors;
pub mod events;
pub mod evidence;
pub(crate) mod format_markers;
pub mod history;

pub mod linear;
pub mod locks;
#[cfg(target_os = "linux")]
pub(crate) mod metadata;
pub mod model;
#[cfg(target_os = "linux")]
pub mod promise;
#[cfg(target_os = "linux")]
pub(crate) mod snapshot_chunks;

pub mod aof_record;
pub mod quiescence;
pub mod redis;
pub(crate) mod register;
#[cfg(target_os = "linux")]
pub mod replicas;
#[cfg(target_os = "linux")]
pub(crate) mod replicated;
pub mod scrub;
pub mod secrets;
pub mod serial;
pub(crate) mod server;
pub(crate) mod survival;
pub(crate) mod text;
pub mod txn_history;
#[cfg(target_os = "linux")]
pub(crate) mod typed_rows;
pub mod value;
#[cfg(target_os = "linux")]
pub(crate) mod versions;
mod watched_expiries;
pub(crate) mod watches;
pub(crate) mod witness;

/// Per-run counters for the summary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Client operations executed.
    pub operations: u64,
    /// Operations that no checker could verify.
    pub unjudged: u64,
    /// Recoveries that were checked.
    pub recoveries: u64,
}

/// How much of a history a checker verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Thoroughness {
    Complete,
    /// The search reached its limit, and only a weaker condition was checked.
    Partial,
}

impl Counts {
    /// Counts the `operations` of a partially verified history as unchecked.
    pub(crate) fn note(&mut self, thoroughness: Thoroughness, operations: usize) {
        if thoroughness == Thoroughness::Partial {
            aidb_sim::runtime::env::tell(|| format!("a checker reached its search limit on {operations} operations"));
            self.unjudged += operations as u64;
        }
    }
}

/// Returns the checker that reports violations of this kind.
pub fn checker(kind: &str) -> &'static str {
    match kind {
        "lost-write" | "not-a-prefix" | "position-lost" => "durability oracle",
        "lost-record" | "wrong-record" | "front" => "recovery oracle",
        "past-durable" => "readers",
        "ids" | "ack" | "fence" | "watch" | "two-opens" => "answers",
        "kept" | "reserve" | "stray-file" | "stray-object" => "leftover files",
        "wrong-read" | "sequence" | "wrong-bytes" | "cursor" | "iterator-after-error" => "versioned model",
        "clock" => "expiry clock",
        "keyspaces-apart" => "keyspaces",
        "async-order" => "async ordering",
        "wrong-event" => "watches",
        "repair" => "repairs",
        "bank" => "bank",
        "not-serial" => "serial replay",
        "lost-increment" => "counter",
        "cycle" => "dependency cycles",
        "two-holders" | "refused-lock" | "deadlock-missed" | "lock-left" => "locks",
        "own-write" | "conflict-without-cause" => "transaction client",
        "wrong-reply" | "wrong-scan" | "wrong-watch" | "wrong-wait" | "lost-key" | "time-goes-back" | "starved" => {
            "command model"
        }
        "databases-apart" => "database self-check",
        "not-linearizable" => "linearizability",
        "unproved-reply" | "unsaved-reply" => "replies",
        "backup-gap" => "backup consistency",
        "lost-backup" => "restores",
        "repeated-id" | "escaped-write" => "sequences and closures",
        "false-readiness" | "unsynced-too-long" => "probes",
        "part-out-of-turn" => "snapshot chunks",
        "broken-promise" => "promises",
        "two-leaders" | "replicas-apart" | "copy-dropped" | "empty-voter" => "replicas",
        "copy-apart" | "wait-broken" => "write history",
        "lost-reply" | "stale-cache" | "wrong-rights" | "broken-pause" => "session model",
        "lost-message" | "messages-apart" => "subscribers",
        "lost-lease" | "false-holder" | "idle-lock" => "leases",
        "wrong-outcome" | "wrong-revision" | "wrong-expiry" | "wrong-change" | "wrong-cache" => "map model",
        "stale-metadata" | "lost-setting" => "registers",
        "false-refusal" | "stranger-admitted" => "members",
        "old-node-misreads" => "releases",
        "wrong-report" => "audits",
        "no-progress" => "liveness",
        "unbounded" => "disk and memory bounds",
        "data-given-up" => "automatic repairs",
        "scrub" => "structure scrub",
        "secrets" | "old-key" => "encryption",
        "events" => "events",
        "error-without-cause" | "unavailable" => "errors",
        "panic" => "engine assertions",
        kind if quiescence::judges(kind) => "quiescence",
        _ => "simulator",
    }
}
