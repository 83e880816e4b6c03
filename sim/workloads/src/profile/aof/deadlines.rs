//! Checks the work that the log must do without being asked.
//!
//! **Invariants.** Records are synced as the flush strategy promises. Once the disk and archive are healthy, segments
//! that are expired or beyond the size limit are removed unless they are pinned, all sealed segments are archived, and
//! at most the configured number of those stay local.
//!
//! **Tripped by** `aof_ttl_uses_wall_only`.

use super::shared::Shared;
use super::workload::Strategy;
use aidb::aof::{Aof, SegmentStatus};
use aidb::env::Env;
use aidb_sim::runtime::env::{has_bad_sectors, is_damaged};
use aidb_sim::{Fault, FaultEvent, Simulated};
use std::time::Duration;

/// The time that a sync may take beyond the strategy's own delay, unless a fault holds it up.
const SYNC_TIME: Duration = Duration::from_secs(1);
const SYNC_POLLS: u32 = 20;
/// How many seconds the background maintenance may take without archiving another segment.
const MAINTENANCE_SECONDS_MAX: u32 = 60;

/// Waits until the records appended so far are as durable as the flush strategy makes them.
pub(super) fn check_syncs(env: &Env, shared: &Shared, aof: &Aof) {
    let next = shared.with(|state| state.history.next_known());
    let (due, delay_ms) = match shared.plan().workload.options.strategy {
        Strategy::Sync => (next, 0),
        Strategy::Async => (next, 1000),
        Strategy::Batched(records) => (next.saturating_sub(records - 1), 0),
        Strategy::Periodic(ms) | Strategy::Both { ms, .. } => (next, ms),
    };

    let deadline = Duration::from_millis(delay_ms) + SYNC_TIME;
    for _ in 0..=SYNC_POLLS {
        let durable = aof.durable_id();
        if durable >= due {
            return shared.promise(durable);
        }
        env.sleep(deadline / SYNC_POLLS);
    }

    let delays_syncs = |event: &FaultEvent| {
        use Fault::{NoSpace, ReadError, Stall, SyncFail, WriteFail};
        matches!(event.fault, Stall { .. } | SyncFail { .. } | WriteFail { .. } | NoSpace { .. } | ReadError { .. })
    };
    if !env.fired().iter().any(delays_syncs) {
        let message = format!("only the records before {} are durable after {deadline:?}, not {due}", aof.durable_id());
        shared.fail_unless_damaged("no-progress", message);
    }
}

/// Polls until the background thread has truncated and archived what it should.
pub(super) fn check_maintenance(env: &Env, shared: &Shared, aof: &Aof) {
    let pinned = aof.pins().into_values().min().unwrap_or(u64::MAX);
    let due = expired_id(env, shared, aof).max(oversized_id(shared, aof)).min(pinned);
    env.sleep(Duration::from_micros(shared.plan().workload.options.background_us * 40));

    let unfinished = || {
        let first = aof.first_id();
        let kept =
            (first < due).then(|| format!("the log begins with id {first}; everything before {due} should be gone"));
        kept.or_else(|| unarchived(shared, aof))
    };
    let mut backlog_min = u64::MAX;
    let mut seconds_left = MAINTENANCE_SECONDS_MAX;
    while seconds_left > 0 {
        if unfinished().is_none() {
            return;
        }
        let backlog = aof.performance_metrics().segments_unarchived;
        if backlog < backlog_min {
            backlog_min = backlog;
            seconds_left = MAINTENANCE_SECONDS_MAX;
        }
        env.sleep(Duration::from_secs(1));
        seconds_left -= 1;
    }

    // The background thread gives up after a permanent error.
    if let Some(message) = unfinished()
        && aof.background_errors().is_empty()
    {
        shared.fail_unless_damaged("kept", message);
    }
}

/// Returns the ID below which all records have expired, and which the next maintenance pass should truncate to.
fn expired_id(env: &Env, shared: &Shared, aof: &Aof) -> u64 {
    let Some(age) = shared.plan().workload.options.retention_age_us else { return 0 };
    let last_ts = shared.with(|state| state.history.known.last_key_value().map_or(0, |(_, last)| last.ts));
    let wall = env.wall().0;
    // Age is measured on the wall clock, or on the log's own clock if the timestamp is in the future.
    let age_of = |ts: u64| if ts > wall { last_ts.saturating_sub(ts) } else { wall - ts };
    let segments = aof.segments();
    let expired = segments.windows(2).take_while(|pair| age_of(pair[1].base_ts) > age).last();
    expired.map_or(0, |pair| pair[1].base_id)
}

/// Returns the first ID of the newest segment from which on the log still has its minimum size.
fn oversized_id(shared: &Shared, aof: &Aof) -> u64 {
    let Some(bytes) = shared.plan().workload.options.retention_bytes else { return 0 };
    let end = aof.durable().0;
    let is_enough = |segment: &&aidb::aof::SegmentEntry| end.saturating_sub(segment.base_lsn.0) >= bytes;
    aof.segments().iter().rfind(is_enough).map_or(0, |segment| segment.base_id)
}

/// Describes the local segments that should be in the archive only.
fn unarchived(shared: &Shared, aof: &Aof) -> Option<String> {
    let options = &shared.plan().workload.options;
    let is_intact = shared.with(|state| state.own.manifest_always_kept && !state.own.archive_lost);
    if !options.archive || !is_intact || is_damaged() || has_bad_sectors() {
        return None;
    }

    let statuses = Vec::from_iter(aof.segments().iter().map(|segment| segment.status));
    let count = |wanted| statuses.iter().filter(|status| **status == wanted).count();
    let is_done = count(SegmentStatus::Sealed) + count(SegmentStatus::UploadIntent) == 0
        && count(SegmentStatus::Archived) <= options.local_segments;
    (!is_done).then(|| format!("the segments are {statuses:?}, but only {} may stay local", options.local_segments))
}
