//! The section of `INFO` about memory, in the fields of Redis.
//!
//! `used_memory` is the memory that `maxmemory` counts: the data with its overhead, buffers of clients, and Lua. With the data on disk it
//! includes the memory of the engine instead of the data. `used_memory_rss` is the system's figure, and also has the memory that the
//! allocator retains.
//!
//! Source: `genRedisInfoString` of Redis 7.0, for the fields and their relations.

use std::fmt::Write as _;

use super::{field, resident_bytes};
use crate::server::Server;
use crate::server::config::parameters::Parameter;
use crate::server::os::allocator::{self, Figures};
use crate::server::os::system_memory;

pub(crate) fn section(server: &Server, text: &mut String) {
    let used = server.memory.note_memory_peak();
    let resident = resident_bytes(server).unwrap_or(used.total());
    let (peak, total) = (server.stats.memory_peak.get(), system_memory::memory_bytes(&server.env).unwrap_or(0));
    let config = server.config();
    let sized = |text: &mut String, name: &str, bytes: u64| {
        field(text, name, bytes);
        field(text, &format!("{name}_human"), human(bytes));
    };
    let percent = |part: u64, whole: u64| format!("{:.2}%", 100.0 * part as f64 / whole.max(1) as f64);
    let ratio = |a: u64, b: u64| format!("{:.2}", a as f64 / b.max(1) as f64);
    sized(text, "used_memory", used.total());
    sized(text, "used_memory_rss", resident);
    sized(text, "used_memory_peak", peak);
    field(text, "used_memory_peak_perc", percent(used.total(), peak));
    field(text, "used_memory_overhead", used.buffers + used.lua);
    field(text, "used_memory_startup", 0);
    field(text, "used_memory_dataset", used.data);
    field(text, "used_memory_dataset_perc", percent(used.data, used.total()));
    let allocator = allocator::figures().unwrap_or_else(|| {
        // As Redis does with an allocator without figures, count the process without Lua.
        let pages = resident.saturating_sub(used.lua);
        Figures { allocated: used.total(), active: pages, resident: pages, retained: 0 }
    });
    field(text, "allocator_allocated", allocator.allocated);
    field(text, "allocator_active", allocator.active);
    field(text, "allocator_resident", allocator.resident);
    sized(text, "total_system_memory", total);
    scripts(server, used.lua, text);
    sized(text, "maxmemory", config.max_memory().bytes);
    let policy = Parameter::find("maxmemory-policy").map(|parameter| config.get(parameter).to_ascii_lowercase());
    field(text, "maxmemory_policy", policy.unwrap_or_default());
    let over = |a: u64, b: u64| a as i64 - b as i64;
    field(text, "allocator_frag_ratio", ratio(allocator.active, allocator.allocated));
    field(text, "allocator_frag_bytes", over(allocator.active, allocator.allocated));
    field(text, "allocator_rss_ratio", ratio(allocator.resident, allocator.active));
    field(text, "allocator_rss_bytes", over(allocator.resident, allocator.active));
    field(text, "rss_overhead_ratio", ratio(resident, allocator.resident));
    field(text, "rss_overhead_bytes", over(resident, allocator.resident));
    field(text, "mem_fragmentation_ratio", ratio(resident, used.total()));
    field(text, "mem_fragmentation_bytes", over(resident, used.total()));
    field(text, "mem_clients_normal", used.buffers);
    field(text, "mem_allocator", allocator::name());
    for name in [
        "mem_not_counted_for_evict",
        "mem_replication_backlog",
        "mem_total_replication_buffers",
        "mem_clients_slaves",
        "mem_cluster_links",
        "mem_aof_buffer",
        "active_defrag_running",
        "lazyfree_pending_objects",
        "lazyfreed_objects",
    ] {
        field(text, name, 0);
    }
}

/// Lua states run both scripts and functions. Their memory is reported under scripts.
fn scripts(server: &Server, lua: u64, text: &mut String) {
    let known = server.scripts.known();
    field(text, "used_memory_lua", lua);
    field(text, "used_memory_vm_eval", lua);
    field(text, "used_memory_lua_human", human(lua));
    field(text, "used_memory_scripts_eval", known.script_bytes);
    field(text, "number_of_cached_scripts", known.scripts);
    field(text, "number_of_functions", known.functions);
    field(text, "number_of_libraries", known.libraries);
    field(text, "used_memory_vm_functions", 0);
    field(text, "used_memory_vm_total", lua);
    field(text, "used_memory_vm_total_human", human(lua));
    field(text, "used_memory_functions", known.library_bytes);
    field(text, "used_memory_scripts", known.script_bytes + known.library_bytes);
    field(text, "used_memory_scripts_human", human((known.script_bytes + known.library_bytes) as u64));
}

/// Formats a number of bytes with its unit.
pub(crate) fn human(bytes: u64) -> String {
    let mut text = String::new();
    let (size, unit) = match bytes {
        0..1024 => return format!("{bytes}B"),
        1024..1_048_576 => (10, 'K'),
        1_048_576..1_073_741_824 => (20, 'M'),
        _ => (30, 'G'),
    };
    let _ = write!(text, "{:.2}{unit}", bytes as f64 / (1_u64 << size) as f64);
    text
}
