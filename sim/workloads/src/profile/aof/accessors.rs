//! Checks what the log reports about itself.
//!
//! **Invariant:** the recovery report, positions, segment list and counters agree with the records.

use super::shared::Shared;
use aidb::aof::{Aof, CursorStart};
use aidb_engine::aof::store::RecoveryReport;
use aidb_engine::log::LogError;
use aidb_env::Env;
use aidb_sim::host::block_on;
use aidb_sim::runtime::env::is_damaged;
use std::time::Duration;

/// Checks a log that was just opened. The recovery oracle then checks its next ID.
pub(super) fn check_recovered(shared: &Shared, aof: &Aof, report: &RecoveryReport) {
    let next_id = aof.next_id();
    shared.expect("path", aof.path(), super::process::DIR.as_ref());
    shared.expect("the recovery report's next_id", report.next_id, next_id);
    shared.expect("the recovery report's first_id is in range", report.first_id <= aof.first_id(), true);
    shared.expect("durable_id after a recovery", aof.durable_id(), next_id);
    shared.expect("DurableWatch::id after a recovery", aof.watch_durable().id(), next_id);

    let segments = aof.segments();
    let is_ordered = segments.windows(2).all(|pair| pair[0].next_id <= pair[1].base_id);
    shared.expect("the segments are in order", is_ordered || is_damaged(), true);
}

/// Checks the positions and pins of a log that other clients may be changing.
pub(super) fn check_running(env: &Env, shared: &Shared, aof: &Aof) {
    let (first_min, durable_min, next_min, pins) = shared.with(|state| {
        let history = &state.history;
        (history.first_min, history.durable, history.next_known(), history.pins.clone())
    });
    let first = aof.first_id();
    let durable = aof.durable_id();
    let next = aof.next_id();
    let first_max = shared.oldest_required_id(env).max(first_min);
    let is_right =
        (first_min..=first_max).contains(&first) && (durable_min..=next).contains(&durable) && next >= next_min;
    if !is_right {
        let expected = format!("{first_min} to {first_max}, at least {durable_min} and at least {next_min}");
        let message = format!("the first, durable and next IDs are {first}, {durable} and {next}, expected {expected}");
        shared.fail_unless_damaged("wrong-report", message);
    }

    let reported = aof.pins();
    let is_alone = shared.plan().segments[0].clients.len() == 1;
    if is_alone && pins.iter().any(|(name, id)| reported.get(&pin_name(*name)) != Some(id)) {
        shared.fail_unless_damaged("wrong-report", format!("the pins are {reported:?}, expected {pins:?}"));
    }
}

pub(super) fn pin_name(name: u8) -> String {
    format!("pin-{name}")
}

/// Appends a batch during the final open, and checks that every accessor notices it.
pub(super) fn check_appends(shared: &Shared, aof: &Aof) {
    match append_and_compare(shared, aof) {
        // Retention may remove the previous records before the pin is in place.
        Err(error) if !matches!(LogError::of(&error), Some(LogError::Truncated { .. })) => {
            shared.record_error(|| "the accessor check".into(), &error);
        }
        _ => {}
    }
}

fn append_and_compare(shared: &Shared, aof: &Aof) -> aidb::Result<()> {
    const PIN: &str = "accessors";
    const WAIT: Duration = Duration::from_millis(1);

    let first = aof.next_id();
    aof.pin(PIN, first)?;
    shared.expect("pins", aof.pins().get(PIN), Some(&first));
    let before = aof.performance_metrics();
    let mut watch = aof.watch_durable();
    let mut cursor = aof.cursor(CursorStart::Id(first))?;
    shared.expect("open cursors", aof.reader_stats().cursors, 1);

    shared.expect("append_batch_sync", aof.append_batch_sync(&["one", "", "three"])?, first..first + 3);
    block_on(watch.changed())?;
    shared.expect("durable_id", (aof.durable_id(), watch.id()), (first + 3, first + 3));
    for expected in [Some(first), Some(first + 1), Some(first + 2), None] {
        shared.expect("next_within", cursor.next_within(WAIT).transpose()?.map(|record| record.id), expected);
    }

    let after = aof.performance_metrics();
    shared.expect("records_appended", after.records_appended, before.records_appended + 3);
    shared.expect("a sync is counted", after.syncs > before.syncs, true);
    shared.expect("unpin", (aof.unpin(PIN)?, aof.unpin(PIN)?), (true, false));
    Ok(())
}
