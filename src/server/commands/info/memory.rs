//! The memory section of `INFO`, with Redis-compatible fields.
//!
//! `used_memory` covers the data and its overhead, client buffers and Lua. With the disk engine, the memory budget's
//! components take the place of the data. `used_memory_rss` comes from the OS and includes memory retained by the
//! allocator.
//!
//! Source: `genRedisInfoString` of Redis 7.0, for the fields and their relations.

use std::fmt::Write as _;

use super::InfoSources;
use crate::Server;
use crate::config::parameters::Parameter;
use crate::metrics::figures::FigureList;
use crate::metrics::figures::FigureValue::Decimal;
use crate::os::allocator;
use crate::os::allocator::Figures;

#[rustfmt::skip]
pub(super) fn section(server: &InfoSources<'_>, list: &mut FigureList) {
    let parts = server.engine_statistics().map(|engine| server.backend.parts_with(engine));
    let used = server.memory.note_peak_with(parts);
    let (resident, allocator) = server.process_memory();
    let resident = resident.unwrap_or(used.total());
    let peak = server.stats.memory_peak.get();
    let total = server.system_bytes().unwrap_or(0);
    let config = server.config();
    let percent = |part: u64, whole: u64| format!("{:.2}%", 100.0 * part as f64 / whole.max(1) as f64);
    let ratio = |a: u64, b: u64| Decimal(a as f64 / b.max(1) as f64, 2);
    list.gauge("used_memory", used.total(), "Bytes that count against maxmemory.").named(&["memory_used_bytes"]);
    list.field("used_memory_human", human(used.total()));
    list.gauge("used_memory_rss", resident, "Bytes of the process in physical memory.").named(&["memory_used_rss_bytes"]);
    list.field("used_memory_rss_human", human(resident));
    list.gauge("used_memory_peak", peak, "Peak memory usage in bytes.").named(&["memory_used_peak_bytes"]);
    list.field("used_memory_peak_human", human(peak));
    list.field("used_memory_peak_perc", percent(used.total(), peak));
    list.gauge("used_memory_overhead", used.buffers + used.lua, "Bytes of buffers and of Lua.").named(&["memory_used_overhead_bytes"]);
    list.gauge("used_memory_startup", 0, "Always 0, since the program itself is not counted.").named(&["memory_used_startup_bytes"]);
    list.gauge("used_memory_dataset", used.data, "Bytes of the data in memory, or of the engine.").named(&["memory_used_dataset_bytes"]);
    list.field("used_memory_dataset_perc", percent(used.data, used.total()));
    let allocator = allocator.unwrap_or_else(|| {
        // Like Redis without allocator statistics, use the resident size excluding Lua.
        let pages = resident.saturating_sub(used.lua);
        Figures { allocated: used.total(), active: pages, resident: pages, retained: 0 }
    });
    list.gauge("allocator_allocated", allocator.allocated, "Bytes that the server has allocated.").named(&["allocator_allocated_bytes"]);
    list.gauge("allocator_active", allocator.active, "Bytes in pages that hold an allocation.").named(&["allocator_active_bytes"]);
    list.gauge("allocator_resident", allocator.resident, "Bytes of the allocator in physical memory.").named(&["allocator_resident_bytes"]);
    list.gauge("total_system_memory", total, "Bytes of memory in the machine.").named(&["total_system_memory_bytes"]);
    list.field("total_system_memory_human", human(total));
    scripts(server, used.lua, list);
    list.gauge("maxmemory", config.max_memory().bytes, "The limit for used memory in bytes, or 0.")
        .named(&["memory_max_bytes", "config_maxmemory"]);
    list.field("maxmemory_human", human(config.max_memory().bytes));
    let policy = Parameter::find("maxmemory-policy").map(|parameter| config.get(parameter).to_ascii_lowercase());
    list.field("maxmemory_policy", policy.unwrap_or_default());
    let excess = |a: u64, b: u64| a as i64 - b as i64;
    list.gauge("allocator_frag_ratio", ratio(allocator.active, allocator.allocated), "Active bytes of the allocator per allocated byte.");
    list.gauge("allocator_frag_bytes", excess(allocator.active, allocator.allocated),
        "Active bytes of the allocator that are not allocated.");
    list.gauge("allocator_rss_ratio", ratio(allocator.resident, allocator.active), "Resident bytes of the allocator per active byte.");
    list.gauge("allocator_rss_bytes", excess(allocator.resident, allocator.active), "Resident bytes of the allocator that are not active.");
    list.field("rss_overhead_ratio", ratio(resident, allocator.resident));
    list.field("rss_overhead_bytes", excess(resident, allocator.resident));
    list.gauge("mem_fragmentation_ratio", ratio(resident, used.total()), "Resident bytes of the process per used byte.");
    list.gauge("mem_fragmentation_bytes", excess(resident, used.total()), "Resident bytes of the process beyond the used ones.");
    list.gauge("mem_clients_normal", used.buffers, "Bytes in client buffers.");
    list.field("mem_allocator", allocator::name());
    list.zeros(&["mem_not_counted_for_evict", "mem_replication_backlog", "mem_total_replication_buffers"]);
    list.gauge("mem_clients_slaves", 0, "Always 0, since replicas share the backlog.");
    list.zeros(&["mem_cluster_links", "mem_aof_buffer", "active_defrag_running", "lazyfree_pending_objects", "lazyfreed_objects"]);
    budget(server, list);
    pool(server, list);
}

/// Adds the transient memory pool's statistics.
#[rustfmt::skip]
fn pool(server: &Server, list: &mut FigureList) {
    let pool = &server.pressure.pool;
    let limit = |bytes: usize| if server.pressure.is_limited() { bytes } else { 0 };
    list.gauge("aidb_pool_used_bytes", pool.used(), "Bytes reserved for requests, replies and messages.");
    list.gauge("aidb_pool_peak_bytes", pool.peak(), "Peak usage of the memory pool in bytes.");
    list.gauge("aidb_pool_shared_bytes", limit(pool.shared_limit()), "Pool usage above which large requests take turns; 0 for none.");
    list.gauge("aidb_pool_limit_bytes", limit(pool.hard_limit()), "The current size of the memory pool; 0 if it is unlimited.");
    list.gauge("aidb_pool_waiting_clients", server.pressure.waiting_clients(), "Clients waiting for memory.");
    list.gauge("aidb_client_state_bytes", server.clients.state_bytes(), "Bytes of subscriptions, users, scripts and similar state.");
    list.counter("aidb_pool_waits", server.stats.memory_waits.get(), "Waits for memory.");
    list.counter("aidb_pool_rejections", server.stats.memory_rejections.get(), "Requests rejected for lack of memory.");
    list.counter("aidb_pool_cache_shrinks", server.stats.cache_shrinks.get(), "Times that the caches were shrunk for requests.");
}

/// Adds the disk engine's breakdown of `used_memory_dataset`.
#[rustfmt::skip]
fn budget(server: &InfoSources<'_>, list: &mut FigureList) {
    let Some(parts) = server.engine_statistics().map(|engine| server.backend.parts_with(engine)) else { return };
    list.gauge("aidb_memory_budget_bytes", parts.budget, "The limit for used memory, from maxmemory or the container; 0 for none.");
    list.gauge("aidb_memory_memtable_bytes", parts.memtables, "Bytes of memtables.");
    list.gauge("aidb_memory_block_bytes", parts.blocks, "Bytes of cached blocks.");
    list.gauge("aidb_memory_index_bytes", parts.indexes, "Bytes of indexes and filters.");
    list.gauge("aidb_memory_compaction_bytes", parts.compactions, "Bytes for the running flushes and compactions.");
    list.gauge("aidb_memory_record_bytes", parts.records, "Bytes of cached records of hot keys.");
    list.gauge("aidb_memory_collection_bytes", parts.companions, "Bytes of cached parts of large collections.");
    list.gauge("aidb_memory_raft_log_bytes", parts.raft_log, "Bytes of the Raft log in memory.");
}

/// Lua states run both scripts and functions. Their memory is reported under scripts.
#[rustfmt::skip]
fn scripts(server: &Server, lua: u64, list: &mut FigureList) {
    let known = server.scripts.known();
    list.gauge("used_memory_lua", lua, "Bytes that Lua uses.").named(&["memory_used_lua_bytes"]);
    list.field("used_memory_vm_eval", lua);
    list.field("used_memory_lua_human", human(lua));
    list.field("used_memory_scripts_eval", known.script_bytes);
    list.gauge("number_of_cached_scripts", known.scripts, "Scripts that EVALSHA can call.");
    list.gauge("number_of_functions", known.functions, "Functions that FCALL can call.");
    list.gauge("number_of_libraries", known.libraries, "Loaded libraries of functions.");
    list.field("used_memory_vm_functions", 0);
    list.field("used_memory_vm_total", lua);
    list.field("used_memory_vm_total_human", human(lua));
    list.gauge("used_memory_functions", known.library_bytes, "Size of function library source code in bytes.").named(&["memory_used_functions_bytes"]);
    list.gauge("used_memory_scripts", known.script_bytes + known.library_bytes, "Size of script and library source code in bytes.")
        .named(&["memory_used_scripts_bytes"]);
    list.field("used_memory_scripts_human", human((known.script_bytes + known.library_bytes) as u64));
}

/// Formats a number of bytes with its unit.
fn human(bytes: u64) -> String {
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
