//! `MEMORY` subcommands about the whole server. `MEMORY USAGE` is a data command.

use super::info::resident_bytes;
use super::{COMMANDS as ALL, Command, Flow, SessionState};
use crate::Server;
use crate::os::allocator;
use crate::os::allocator::Figures;
use aidb_redis::command::registry::{Keys, LOADING, SERVER, STALE, help_lines};

#[rustfmt::skip]
pub(super) const COMMANDS: &[Command] = &[
    Command::new("memory|doctor", doctor, "", Keys::NONE, 0)
        .docs(SERVER, "4.0.0", "O(1)", "Checks memory usage for problems.")
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"]),
    Command::new("memory|help", subcommands, "", Keys::NONE, LOADING | STALE)
        .docs(SERVER, "4.0.0", "O(1)", "Lists the subcommands."),
    Command::new("memory|malloc-stats", malloc_stats, "", Keys::NONE, 0)
        .docs(SERVER, "4.0.0", "O(1)", "Returns statistics of the allocator, if it keeps any.")
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"]),
    Command::new("memory|purge", |_, state, _| state.ok(), "", Keys::NONE, 0)
        .docs(SERVER, "4.0.0", "O(1)", "Has no effect: the allocator releases memory automatically.")
        .tips(&["request_policy:all_shards", "response_policy:all_succeeded"]),
    Command::new("memory|stats", stats, "", Keys::NONE, 0)
        .docs(SERVER, "4.0.0", "O(clients)", "Returns a breakdown of memory usage.")
        .tips(&["nondeterministic_output", "request_policy:all_shards", "response_policy:special"]),
];

fn subcommands(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let all = ALL.get(b"memory").map(|memory| &memory.subcommands[..]).unwrap_or_default();
    let usage = |name: &str, syntax: &str| format!("{} {syntax}", name["memory|".len()..].to_uppercase());
    let lines: Vec<(String, &str)> =
        all.iter().map(|sub| (usage(sub.name, sub.syntax).trim_end().to_owned(), sub.summary)).collect();
    help_lines(&mut state.out, "memory", lines.iter().map(|(usage, summary)| (usage.as_str(), *summary)));
    Flow::Continue
}

fn malloc_stats(_: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let Some(Figures { allocated, active, resident, retained }) = allocator::figures() else {
        state.out.bulk(b"Stats not supported for the current allocator");
        return Flow::Continue;
    };
    let name = allocator::name();
    let text =
        format!("{name}: allocated {allocated}, active {active}, resident {resident}, retained {retained} bytes\n");
    state.out.verbatim("txt", text.as_bytes());
    Flow::Continue
}

fn doctor(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let used = server.memory.note_memory_peak();
    let peak = server.stats.memory_peak.get();
    let mut text = String::new();
    if peak > used.total() + used.total() / 2 && peak > 64 << 20 {
        text +=
            "- Memory usage was much higher at the peak than it is now. This is harmless if the peak was expected.\n";
    }
    if used.buffers > used.total() / 4 && used.buffers > 64 << 20 {
        text += "- Client buffers use much of the memory: see `tot-mem` in CLIENT LIST.\n";
    }

    if let Some(copy) = server.saves.copy_under_way() {
        text +=
            &format!("- {copy} is being written: old versions of modified values stay in memory until it finishes.\n");
    }

    if text.is_empty() {
        text += "No memory problems detected.\n";
    }
    state.out.verbatim("txt", text.as_bytes());
    Flow::Continue
}

fn stats(server: &Server, state: &mut SessionState, _: &[&[u8]]) -> Flow {
    let used = server.memory.note_memory_peak();
    let peak = server.stats.memory_peak.get();
    let resident = resident_bytes(server).unwrap_or(used.total());
    let keys: u64 = server.backend.keyspace().iter().map(|(keys, _)| keys).sum();
    let estimate = || Figures { allocated: used.total(), active: resident, resident, retained: 0 };
    let allocator = allocator::figures().unwrap_or_else(estimate);
    let difference = |a: u64, b: u64| a as i64 - b as i64;
    let unsigned = [
        ("peak.allocated", peak),
        ("total.allocated", used.total()),
        ("startup.allocated", 0),
        ("replication.backlog", 0),
        ("clients.slaves", 0),
        ("clients.normal", used.buffers),
        ("cluster.links", 0),
        ("aof.buffer", 0),
        ("lua.caches", used.lua),
        ("functions.caches", 0),
        ("overhead.total", used.buffers + used.lua),
        ("keys.count", keys),
        ("keys.bytes-per-key", used.data.checked_div(keys).unwrap_or(0)),
        ("dataset.bytes", used.data),
        ("allocator.allocated", allocator.allocated),
        ("allocator.active", allocator.active),
        ("allocator.resident", allocator.resident),
    ];

    let percent = |part: u64, denominator: u64| 100.0 * part as f64 / denominator.max(1) as f64;
    let signed = [
        ("allocator-fragmentation.bytes", difference(allocator.active, allocator.allocated)),
        ("allocator-rss.bytes", difference(allocator.resident, allocator.active)),
        ("rss-overhead.bytes", difference(resident, allocator.resident)),
        ("fragmentation.bytes", difference(resident, used.total())),
    ];

    let ratio = |a: u64, b: u64| a as f64 / b.max(1) as f64;
    let ratios = [
        ("dataset.percentage", percent(used.data, used.total())),
        ("peak.percentage", percent(used.total(), peak)),
        ("allocator-fragmentation.ratio", ratio(allocator.active, allocator.allocated)),
        ("allocator-rss.ratio", ratio(allocator.resident, allocator.active)),
        ("rss-overhead.ratio", ratio(resident, allocator.resident)),
        ("fragmentation", ratio(resident, used.total())),
    ];
    state.out.map(unsigned.len() + signed.len() + ratios.len());
    for (name, number) in unsigned.map(|(name, number)| (name, number as i64)).into_iter().chain(signed) {
        state.out.bulk(name.as_bytes());
        state.out.integer(number);
    }

    for (name, number) in ratios {
        state.out.bulk(name.as_bytes());
        state.out.double(number);
    }
    Flow::Continue
}
