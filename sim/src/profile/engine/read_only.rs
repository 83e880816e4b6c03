//! A read-only instance that runs alongside the writer and shares only its disk.
//!
//! **Invariant.** The instance shows a single point in the commit order across all keyspaces, including every commit
//! previously acknowledged as written to the OS or synced. It modifies nothing, which the other checkers verify.
//!
//! It may show a commit that the writer's own readers do not see yet, because the log receives it before the memtable.
//! So it does not constrain later views.
//!
//! **Tripped by** `read_only_looks_once`, `read_only_without_log`, `read_only_removes_orphans`.

use super::Shared;
use crate::SimEnv;
use crate::check::durability::Content;
use crate::check::history::{Promise, Sight, Time, View};
use crate::check::value::StepId;
use crate::profile::database::DIR;
use aidb::lsm::Engine;

/// Opens a view, reads every entry, and adds it to the history.
pub(super) fn read_and_record(env: &SimEnv, shared: &Shared, step: StepId) {
    let min_seq = shared.with(|state| {
        state.history.tick();
        let is_written = |promise: Promise| promise >= Promise::Process;
        let commits = state.history.commits.iter().filter(|commit| is_written(state.history.promise(commit)));
        commits.filter_map(|commit| commit.seqs()).map(|(_, last)| last).max().unwrap_or(0)
    });

    match read(env, shared) {
        Ok(None) => {}
        Ok(Some((_, seq))) if seq < min_seq => {
            let message =
                format!("step {step}: the read-only view ends at sequence {seq}, but {min_seq} was acknowledged");
            shared.fail("wrong-read", message);
        }
        Ok(Some((content, seq))) => {
            let end = shared.keys().count();
            let sights = vec![Sight { start: 0, end, found: content.into_iter().collect() }];
            shared.with(|state| {
                // Opening skips a failed ingest's sequence numbers, but on a full disk it cannot record that for
                // readers.
                let seq = Some(seq.max(state.history.base_seq));
                state.history.views.push(View { step, called: 0, opened: Time::MAX, seq, late: true, sights });
            });
        }
        Err(error) => shared.record_error(|| format!("the read-only view of step {step}"), &error),
    }
}

fn read(env: &SimEnv, shared: &Shared) -> aidb::Result<Option<(Content, u64)>> {
    let options = &shared.plan().workload.options;
    let view = Engine::open_read_only_in(env.clone(), DIR, options.options(env.incarnation()))?;
    let Some(content) = shared.read_once(view.iter(), false)? else { return Ok(None) };
    if options.twin_memtable_bytes > 0 {
        let twin = view.keyspace("twin")?;
        let Some(other) = shared.read_once(twin.iter(), true)? else { return Ok(None) };
        if content != other {
            let message =
                format!("a read-only keyspace contains {other:?}, but the default keyspace contains {content:?}");
            shared.fail("keyspaces-apart", message);
            return Ok(None);
        }
    }
    Ok(Some((content, view.visible_seq().0)))
}
