//! Renders a run as an HTML timeline, with a row per thread and the violation scrolled into view.
//!
//! The page is self-contained. Events are stored as columnar JSON with interned strings, so that a run of 100,000
//! events fits in a few megabytes. Application strings are only ever inserted as text, so a key cannot inject markup.

pub mod nodes;

use crate::{Event, Outcome, TraceEvent};
use aidb_engine::base::hash::Map;
use serde::Serialize;

const PAGE: &str = include_str!("page.html");

/// Renders a failed run's trace for the test report.
#[derive(Clone, Copy)]
pub(crate) struct View {
    /// Returns extra lines to append to the failure message.
    pub(crate) summary: fn(&Outcome) -> String,
    /// Renders the HTML page with the given title.
    pub(crate) page: fn(&str, &Outcome) -> String,
}

/// The view for single-process tests.
pub(crate) const VIEW: View = View { summary: |_| String::new(), page };

/// How an event is drawn. Where events overlap, the variant declared last is drawn on top.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Thread,
    Lock,
    Read,
    Write,
    Sync,
    /// A coverage point in the storage engine.
    Mark,
    /// An application message or coverage point.
    Told,
    Fault,
    Violation,
}

/// Maximum number of lines in the page's failure summary.
const SUMMARY_LINES_MAX: usize = 60;

/// The data passed to the page's script, with one column per event property.
#[derive(Default, Serialize)]
struct Run<'a> {
    title: &'a str,
    violation: Option<String>,
    /// The events that led to the violation.
    story: Vec<usize>,
    /// Thread names, indexed by thread number.
    threads: Vec<&'a str>,
    texts: Vec<String>,
    /// Nanoseconds since the previous event.
    after: Vec<u64>,
    /// Each event's thread number plus one, or 0 for the world itself.
    who: Vec<u32>,
    kind: Vec<u8>,
    text: Vec<usize>,
    /// Indices of the annotations, which do not count as events.
    annotations: Vec<usize>,
    /// Indices of the events that affect every thread.
    lines: Vec<usize>,
}

/// Renders a run as a self-contained HTML page. Requires
/// [`WorldConfig::record_trace`](crate::WorldConfig::record_trace).
pub fn page(title: &str, outcome: &Outcome) -> String {
    let violation = outcome.violation.as_ref().map(ToString::to_string);
    let mut run = Run { title, violation: violation.clone(), story: summary_events(&outcome.trace), ..Run::default() };
    // Whole-run checkers report their violations after the last event.
    let is_in_trace = outcome.trace.iter().any(|event| event.event == Event::Violation);
    let final_violation = if is_in_trace { None } else { violation };
    let final_violation = final_violation.map(|note| TraceEvent {
        index: outcome.events,
        ns: outcome.sim_ns,
        fiber: None,
        event: Event::Violation,
        a: 0,
        b: 0,
        note,
    });

    let mut text_ids: Map<String, usize> = Map::default();
    let mut previous_ns = 0;
    for (index, event) in outcome.trace.iter().chain(&final_violation).enumerate() {
        if event.event == Event::Spawn {
            let number = event.a as usize;
            run.threads.resize(run.threads.len().max(number + 1), "");
            run.threads[number] = &event.note;
        }

        if matches!(event.event, Event::Told | Event::Violation) {
            run.annotations.push(index);
        }
        if matches!(event.event, Event::Start | Event::Finish | Event::Crash) {
            run.lines.push(index);
        }

        run.after.push(event.ns.saturating_sub(previous_ns));
        previous_ns = event.ns.max(previous_ns);
        run.who.push(event.fiber.map_or(0, |fiber| fiber + 1));
        run.kind.push(kind(event) as u8);
        run.text.push(*text_ids.entry(describe(event)).or_insert_with_key(|text| {
            run.texts.push(text.clone());
            run.texts.len() - 1
        }));
    }

    run.story.extend(final_violation.is_some().then_some(outcome.trace.len()));
    // Escape `<` so that the data cannot close the enclosing script element.
    let data = serde_json::to_string(&run).expect("the trace serializes to JSON").replace('<', "\\u003c");
    PAGE.replacen("RUN", &data, 1)
}

/// Returns the indices of the events that explain the violation: process starts and exits, each fault with the disk
/// change that preceded it, and the program's last message, which identifies the key or commit involved.
fn summary_events(trace: &[TraceEvent]) -> Vec<usize> {
    let mut summary = Vec::new();
    let mut last_annotation = None;
    let mut last_writes: Map<Option<u32>, usize> = Map::default();
    for (index, event) in trace.iter().enumerate() {
        match kind(event) {
            Kind::Told if event.fiber.is_some() => last_annotation = Some(index),
            Kind::Write | Kind::Sync => {
                last_writes.insert(event.fiber, index);
            }
            Kind::Fault | Kind::Violation => {
                summary.extend(last_annotation.take());
                let last_change = last_writes.remove(&event.fiber);
                if event.event == Event::Fault {
                    summary.extend(last_change);
                }
                summary.push(index);
                if event.event == Event::Violation {
                    break;
                }
            }
            // Annotations made outside any fiber report how the program exited.
            Kind::Told => summary.push(index),
            Kind::Thread if matches!(event.event, Event::Start | Event::Finish) => summary.push(index),
            _ => {}
        }
    }
    summary.sort_unstable();
    summary.split_off(summary.len().saturating_sub(SUMMARY_LINES_MAX))
}

/// Returns whether this coverage point belongs to the storage engine rather than the application.
fn is_engine_point(point: &str) -> bool {
    let declared =
        [aidb_engine::aof::MARKS, aidb_engine::aof::STORE_MARKS, aidb_engine::lsm::MARKS, aidb_engine::lsm::TXN_MARKS];
    declared.iter().any(|points| points.contains(&point))
}

fn kind(event: &TraceEvent) -> Kind {
    match event.event {
        Event::Start | Event::Finish | Event::Restart | Event::Spawn | Event::Exit | Event::Join => Kind::Thread,
        Event::Switch
        | Event::Lock
        | Event::Unlock
        | Event::ReadLock
        | Event::ReadUnlock
        | Event::Wait
        | Event::Woken
        | Event::Notify
        | Event::NotifyAll
        | Event::Sleep
        | Event::Yield
        | Event::Now
        | Event::Wall
        | Event::Random
        | Event::Buggify => Kind::Lock,
        // Disk errors are not highlighted: injected ones directly follow their fault event, and the rest are just
        // attempts to open missing files.
        Event::DiskError | Event::Open | Event::Read | Event::List | Event::LockDir | Event::Receive => Kind::Read,
        Event::Write
        | Event::Truncate
        | Event::Rename
        | Event::Link
        | Event::Remove
        | Event::MakeDir
        | Event::Remote
        | Event::Send => Kind::Write,
        Event::Sync | Event::SyncDir => Kind::Sync,
        Event::Mark if is_engine_point(&event.note) => Kind::Mark,
        Event::Mark | Event::Note | Event::Told => Kind::Told,
        Event::Crash | Event::Fault => Kind::Fault,
        Event::Violation => Kind::Violation,
    }
}

/// Describes an event.
fn describe(event: &TraceEvent) -> String {
    let TraceEvent { a, b, note, .. } = event;
    match event.event {
        Event::Start => format!("process {a} starts"),
        Event::Finish => format!("process {a} ends"),
        Event::Crash if *b == 2 => format!("{a} unsynced changes survived the power loss"),
        Event::Crash => format!("process {a} is killed"),
        Event::Restart => format!("restart {a}"),
        Event::Spawn => format!("starts thread {a} '{note}'"),
        Event::Exit if *a == 1 => "panics".into(),
        Event::Exit => "ends".into(),
        Event::Switch => "runs".into(),
        Event::Lock => lock("lock", *a, *b),
        Event::ReadLock => lock("read lock", *a, *b),
        Event::Unlock => format!("releases lock {a}"),
        Event::ReadUnlock => format!("releases read lock {a}"),
        Event::Wait if *b == u64::MAX => format!("waits for condition {a}"),
        Event::Wait => format!("waits for condition {a}, {} us at most", b / 1000),
        Event::Woken if *b == 1 => format!("times out waiting for condition {a}"),
        Event::Woken => format!("wakes from condition {a}"),
        Event::Notify if *b == 0 => format!("signals condition {a} (no waiters)"),
        Event::Notify => format!("wakes thread {} from condition {a}", b - 1),
        Event::NotifyAll => format!("wakes all waiters on condition {a}"),
        Event::Join => format!("joins thread {a}"),
        Event::Sleep => format!("sleeps for {} us", a / 1000),
        Event::Yield => "yields".into(),
        Event::Now => "reads the clock".into(),
        Event::Wall => format!("reads the wall clock: {a} us"),
        Event::Random => "generates a random number".into(),
        Event::Buggify => if *b == 1 { "takes a rare path" } else { "takes the usual path" }.into(),
        Event::Mark => format!("reaches {note}"),
        Event::Open => format!("opens {note}"),
        Event::Write => format!("writes {note}"),
        Event::Read => format!("reads {note}"),
        Event::Sync => format!("syncs {note}: {}", describe_synced(*b)),
        Event::SyncDir => format!("syncs directory {note}: {}", describe_synced(*b)),
        Event::Truncate => format!("truncates {note}"),
        Event::Rename => format!("renames {note}"),
        Event::Link => format!("links {note}"),
        Event::Remove => format!("removes {note}"),
        Event::MakeDir => format!("creates directory {note}"),
        Event::List => format!("lists {note}: {b} entries"),
        Event::LockDir => format!("locks directory {note}"),
        Event::DiskError => format!("error: {note}"),
        Event::Remote => format!("archive: {note}"),
        Event::Send => format!("sends {note}"),
        Event::Receive if *a == 0 => "times out waiting for a frame".into(),
        Event::Receive => format!("receives a frame from {a}"),
        Event::Note if note.is_empty() => format!("notes {a}"),
        Event::Fault | Event::Note | Event::Told | Event::Violation => note.clone(),
    }
}

fn describe_synced(count: u64) -> String {
    if count == 1 { "1 change is durable".into() } else { format!("{count} changes are durable") }
}

fn lock(lock_kind: &str, lock: u64, outcome: u64) -> String {
    match outcome {
        0 => format!("acquires {lock_kind} {lock}"),
        1 => format!("acquires {lock_kind} {lock} after a wait"),
        2 => format!("fails to acquire {lock_kind} {lock} with try_lock"),
        _ => format!("acquires {lock_kind} {lock} with try_lock"),
    }
}
