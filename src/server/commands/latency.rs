//! `LATENCY`: slow events, and how long commands take.

use super::{COMMANDS as ALL, Command, Flow, SessionState};
use crate::Server;
use aidb_redis::command::registry::tags::{REPEATABLE, tagged};
use aidb_redis::command::registry::{ADMIN, Flags, Keys, LOADING, NOSCRIPT, SERVER, STALE, help};

const FLAGS: Flags = ADMIN | NOSCRIPT | LOADING | STALE;
const TIPS: &[&str] = &["nondeterministic_output", "request_policy:all_nodes", "response_policy:special"];

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::container("latency", SUBCOMMANDS)
        .docs(SERVER, "2.8.13", "", "Inspects latency spikes."),
];

#[rustfmt::skip]
const SUBCOMMANDS: &[Command] = &[
    Command::new("latency|doctor", doctor, "", Keys::NONE, FLAGS)
        .docs(SERVER, "2.8.13", "O(1)", "Explains the recorded latency spikes and suggests remedies.").tips(TIPS),
    Command::new("latency|graph", graph, "event", Keys::NONE, FLAGS)
        .docs(SERVER, "2.8.13", "O(1)", "Draws the latency spikes of an event as text.").tips(TIPS),
    Command::new("latency|help", subcommands, "", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "2.8.13", "O(1)", "Lists the subcommands."),
    Command::new("latency|histogram", histogram, "[command]+", Keys::NONE, FLAGS)
        .docs(SERVER, "7.0.0", "O(commands)", "Returns a latency histogram for each command.").tips(TIPS),
    Command::new("latency|history", history, "event", Keys::NONE, FLAGS)
        .docs(SERVER, "2.8.13", "O(1)", "Returns the time and duration of each spike of an event.").tips(TIPS),
    tagged(REPEATABLE, Command::new("latency|latest", latest, "", Keys::NONE, FLAGS))
        .docs(SERVER, "2.8.13", "O(1)", "Returns the latest and the longest spike of each event.").tips(TIPS),
    Command::new("latency|reset", reset, "[event]+", Keys::NONE, FLAGS)
        .docs(SERVER, "2.8.13", "O(1)", "Clears the spikes of the given events, or of all.")
        .tips(&["request_policy:all_nodes", "response_policy:all_succeeded"]),
];

fn subcommands(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    help(&mut state.out, SUBCOMMANDS);
    Flow::Continue
}

fn latest(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let events = server.latency.events();
    state.out.array(events.len());
    for (name, event) in events {
        let Some(last) = event.samples.back() else { continue };
        state.out.array(4);
        state.out.bulk(name.as_bytes());
        for number in [last.at, last.millis, event.millis_max] {
            state.out.integer(number as i64);
        }
    }
    Flow::Continue
}

fn history(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let events = server.latency.events();
    let event = events.iter().find(|(name, _)| args[2].eq_ignore_ascii_case(name.as_bytes()));
    let samples = event.map(|(_, event)| event.samples.clone()).unwrap_or_default();
    state.out.array(samples.len());
    for sample in samples {
        state.out.array(2);
        state.out.integer(sample.at as i64);
        state.out.integer(sample.millis as i64);
    }
    Flow::Continue
}

fn graph(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let events = server.latency.events();
    match events.iter().find(|(name, _)| args[2].eq_ignore_ascii_case(name.as_bytes())) {
        None => state.refuse([&b"ERR No samples available for event '"[..], args[2], b"'"].concat()),
        Some((name, event)) => {
            let text = event.graph(name, server.env.wall().0 / 1_000_000);
            state.out.verbatim("txt", text.as_bytes());
            Flow::Continue
        }
    }
}

fn reset(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    state.out.integer(server.latency.reset(&args[2..]) as i64);
    Flow::Continue
}

fn doctor(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let threshold = server.latency.threshold();
    let events = server.latency.events();
    let mut text = match threshold {
        0 => "Latency monitoring is disabled. CONFIG SET latency-monitor-threshold 100 records events of 100 \
             milliseconds or more.\n"
            .to_owned(),
        _ if events.is_empty() => format!("No event has reached {threshold} milliseconds since the last reset.\n"),
        _ => format!("Events of {threshold} milliseconds or more since the last reset:\n"),
    };

    for (name, event) in &events {
        let count = event.samples.len();
        let mean = event.samples.iter().map(|sample| sample.millis).sum::<u64>() / count.max(1) as u64;
        text += &format!("- {name}: in {count} seconds, {mean} ms on average, {} ms at worst. ", event.millis_max);
        text += match *name {
            "expire-cycle" => "Many keys expire at once: add jitter to their TTLs.\n",
            "fsync" => {
                "Disk syncs are slow: check whether another process writes to the same device. With appendfsync \
                 everysec, clients do not wait for each sync.\n"
            }
            "write-stall" => {
                "Writes stalled on compaction because the disk cannot keep up. A larger memtable-bytes helps \
                 with short bursts.\n"
            }
            "fast-command" => "These commands are normally fast: check whether the machine is short of CPU.\n",
            _ => "SLOWLOG GET lists the slow commands: look for ones that touch many elements.\n",
        };
    }

    if let Some(copy) = server.saves.copy_under_way() {
        text += &format!("{copy} is being written, which competes with clients for CPU and disk.\n");
    }
    state.out.verbatim("txt", text.as_bytes());
    Flow::Continue
}

/// Writes the latency histograms for the given commands, expanding containers to their subcommands. Commands that were
/// never called are omitted.
fn histogram(server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
    let mut calls = server.stats.calls();
    calls.retain(|_, calls| calls.histogram.calls() > 0);
    if args.len() > 2 {
        let named: Vec<&str> = args[2..].iter().filter_map(|name| ALL.find(name)).map(|command| command.name).collect();
        calls.retain(|name, _| {
            let container = name.split('|').next().unwrap_or_default();
            named.iter().any(|named| named == name || *named == container)
        });
    }

    state.out.map(calls.len());
    for (name, calls) in calls {
        state.out.bulk(name.as_bytes());
        state.out.map(2);
        state.out.bulk(b"calls");
        state.out.integer(calls.histogram.calls() as i64);
        state.out.bulk(b"histogram_usec");
        let steps = calls.histogram.steps();
        state.out.map(steps.len());
        for (microseconds, count) in steps {
            state.out.integer(microseconds as i64);
            state.out.integer(count as i64);
        }
    }
    Flow::Continue
}
