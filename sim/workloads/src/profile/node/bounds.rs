//! Checks disk and memory bounds under continuous load and data churn.
//!
//! **Invariants**, after a turnover (a step that writes, reads and removes data in bulk) and at the end of each run,
//! however busy a server is:
//!
//! - Its tables and value files take at most one and a half times the live data, plus the garbage that the manual
//!   allows. The simulated disk gives the sizes. **Tripped by** `space_waits_for_idle`.
//! - With data in memory, it counts at most twice the live data. With data on disk, it stays within `maxmemory`. These
//!   figures are the server's own. **Tripped by** `server_budget_ignored`.
//! - Its heap, as measured by the allocator, is at most twice the memory that it reports, plus a fixed allowance.
//!   **Tripped by** `server_garbage_kept`.
//! - Its append-only file has no superseded parts, except those that the manifest still references.

use super::case::{MASTER, Removal};
use super::client::{Client, command, count_field};
use super::data::noise;
use super::disks::{BALLAST_BYTES, SECOND, SHORT_TIMEOUT_MS};
use super::shared::world;
use super::supervisor::setting;
use crate::check::server::CheckResult;
use crate::profile::steps::StepId;
use aidb_sim::Simulated;
use aidb_sim::runtime::disk::DATA_DIR;
use aidb_sim::runtime::exemptions::{DISK, Nodes, applies, count, since};
use std::time::Duration;

/// The interval between the background writes that keep the server from going idle.
const PULSE_INTERVAL: Duration = Duration::from_millis(50);
/// The minimum memory budget for an on-disk server, and the flag that sets it.
pub(super) const BUDGET_FLAG: &str = "maxmemory 4mb";
const BUDGET_BYTES: u64 = 4 << 20;
/// Permitted garbage is the larger of this many memtables and the minimum below.
const GARBAGE_MEMTABLES: u64 = 4;
const GARBAGE_BYTES_MIN: u64 = 1 << 20;
/// Additional garbage that memtable deletes may cover before they justify a flush.
const UNFLUSHED_BYTES: u64 = 1 << 20;
/// Allowance for indexes, filters and empty structures.
const SLACK_BYTES: u64 = 256 << 10;
/// Allowances for the heap that a server does not report, such as its log buffers, tasks and statistics.
const UNREPORTED_BYTES_IN_MEMORY: u64 = 5 << 20;
const UNREPORTED_BYTES_ON_DISK: u64 = 24 << 20;
/// The default memtable size.
const DEFAULT_MEMTABLE_BYTES: u64 = 64 << 20;
/// Time limits for the caches to shrink to their budget and for disk space to be reclaimed.
const MEMORY_SECONDS_MAX: u32 = 5;
const SPACE_SECONDS_MAX: u32 = 30;

/// Parses the type and sequence number from an AOF part name such as `appendonly.aof.3.incr.aof`.
fn parse_aof_name(name: &str) -> Option<(&str, u64)> {
    let mut components = name.rsplit('.').skip(1);
    let kind = components.next().filter(|kind| ["base", "incr"].contains(kind))?;
    Some((kind, components.next()?.parse().ok()?))
}

/// Checks that older incremental AOFs are synced before a new one is started, because a power loss would otherwise
/// leave a hole.
pub(super) fn check_previous_increments(node: u8) -> CheckResult {
    if !applies("an increment is synced before the next one", DISK, Nodes::One(node), since(0)) {
        return Ok(());
    }
    let incr_number = |path: &str| parse_aof_name(path).filter(|(kind, _)| *kind == "incr").map(|(_, number)| number);

    let world = world();
    let disk = world.disks[usize::from(node)].borrow();
    let newest = disk.file_paths().iter().filter_map(|path| incr_number(path)).max();
    if disk.has_unsynced(disk.seq, |path| incr_number(path).is_some_and(|number| Some(number) < newest)) {
        return Err((
            "lost-write",
            format!("a new incremental AOF was started before the previous one was synced; node {node}"),
        ));
    }
    Ok(())
}

impl Client {
    /// Starts a client that makes a small write every 50 ms, until the end of the run.
    pub(super) fn pulse(&self) {
        let mut client = Client::new(&self.env, &self.shared, self.number);
        client.is_quiet = true;
        client.patience_ms = SHORT_TIMEOUT_MS;

        self.shared.with(|state| state.background_writers += 1);
        self.env.spawn_local("client that never rests", move || {
            while !client.shared.with(|state| state.has_stopped_clients) {
                if !client.shared.with(|state| state.is_pulse_paused) {
                    client.route_one(client.shared.pick(MASTER), command("INCR pulse"));
                }
                client.env.sleep(PULSE_INTERVAL);
            }
            client.shared.with(|state| state.background_writers -= 1);
        });
    }

    /// Writes, reads and removes the given number of `pages`.
    pub(super) fn churn(&mut self, step: StepId, pages: u8, keys_per_page: u8, removal: Removal) {
        let master = self.shared.pick(MASTER);
        let count = u32::from(pages) * u32::from(keys_per_page);
        let bytes = BALLAST_BYTES / u32::from(keys_per_page);
        let keys: Vec<String> = (0..count).map(|number| format!("page{step}.{number}")).collect();
        self.tell(master, || format!("writes {count} values of {bytes} bytes, and removes them: {removal:?}"));
        let was_quiet = std::mem::replace(&mut self.is_quiet, true);

        for (number, key) in (0..).zip(&keys) {
            self.route_one(master, vec!["SET".to_owned(), key.clone(), noise(number, bytes)]);
        }
        if setting(&self.shared, master, "maxmemory") == "4mb" {
            self.fill_caches(master, &keys);
        }

        for key in &keys {
            let request = match removal {
                Removal::Delete => format!("DEL {key}"),
                Removal::Overwrite => format!("SET {key} gone"),
                Removal::Expire => format!("PEXPIRE {key} 500"),
            };
            self.route_one(master, command(request));
        }

        // Check now, because a restart would flush and compact, hiding space that a running server fails to reclaim.
        for node in self.shared.members() {
            self.await_bound("space comes back", SPACE_SECONDS_MAX, |client| client.check_table_bytes(node));
        }
        self.is_quiet = was_quiet;
    }

    /// Checks that a bound is met within `seconds`.
    fn await_bound(&mut self, rule: &'static str, seconds: u32, check: impl Fn(&mut Client) -> CheckResult) {
        for _ in 0..seconds {
            if check(self).is_ok() {
                break;
            }
            self.env.sleep(SECOND);
        }
        if self.is_calm(rule)
            && let Err((kind, reason)) = check(self)
        {
            self.env.violation(kind, reason);
        }
    }

    /// Reads all `keys` and checks that the caches stay within the memory budget.
    fn fill_caches(&mut self, node: u8, keys: &[String]) {
        for key in keys {
            self.route_one(node, command(format!("GET {key}")));
        }
        self.await_bound("caches keep to the budget", MEMORY_SECONDS_MAX, |client| client.check_memory(node));
    }

    /// Fails if the node uses more disk space or memory than its live data justifies.
    pub(super) fn check_bounds(&mut self, node: u8) -> CheckResult {
        self.check_table_bytes(node)?;
        self.check_aof_parts(node)?;
        self.check_memory(node)
    }

    /// Kills all nodes, and compares each one's heap with the memory that it last reported.
    pub(super) fn check_heaps(&mut self) {
        let mut reports = Vec::new();
        for node in self.shared.members() {
            reports.extend(
                self.ask_node(node, "INFO memory").text().map(|info| (node, count_field(&info, "used_memory"))),
            );
        }
        for (node, reported_bytes) in reports {
            self.kill(Some(node), false);
            let heap_bytes = world().machines.borrow_mut().get(node).last_heap_bytes;

            let is_in_memory = setting(&self.shared, node, "engine") == "memory";
            let allowance = if is_in_memory { UNREPORTED_BYTES_IN_MEMORY } else { UNREPORTED_BYTES_ON_DISK };
            if count("a server reports the memory that it holds", heap_bytes > 0)
                && heap_bytes > 2 * reported_bytes + allowance
            {
                // Omit the heap size, which is not deterministic.
                let reason = format!(
                    "a server holds far more memory than it reports; node {node} reports {reported_bytes} bytes"
                );
                self.env.violation("unbounded", reason);
            }
        }
    }

    fn check_table_bytes(&self, node: u8) -> CheckResult {
        let is_table = |path: &str| path.starts_with(DATA_DIR) && (path.ends_with(".sst") || path.ends_with(".val"));
        let disk_bytes = world().disks[usize::from(node)].borrow().bytes_of(is_table);

        let live_bytes = self.shared.with(|state| state.model.live_bytes());
        let memtable_bytes = setting(&self.shared, node, "memtable-bytes").parse().unwrap_or(DEFAULT_MEMTABLE_BYTES);
        let garbage_bytes = GARBAGE_BYTES_MIN.max(GARBAGE_MEMTABLES * memtable_bytes) + UNFLUSHED_BYTES;
        if disk_bytes > live_bytes * 3 / 2 + garbage_bytes + SLACK_BYTES {
            let reason = format!(
                "disk space was not reclaimed; node {node} uses {disk_bytes} bytes for {live_bytes} live bytes"
            );
            return Err(("unbounded", reason));
        }
        Ok(())
    }

    fn check_aof_parts(&self, node: u8) -> CheckResult {
        let world = world();
        let disk = world.disks[usize::from(node)].borrow();
        let paths = disk.file_paths();
        let Some(manifest) = paths.iter().find(|path| path.ends_with(".aof.manifest")) else { return Ok(()) };
        if setting(&self.shared, node, "appendonly") != "yes" || setting(&self.shared, node, "engine") != "memory" {
            // The AOF is not in use, so nothing cleans it up.
            return Ok(());
        }

        let text = String::from_utf8_lossy(&disk.content(manifest.as_ref()).unwrap_or_default()).into_owned();
        let referenced: Vec<&str> = text.split_whitespace().collect();
        for path in &paths {
            let name = path.rsplit('/').next().unwrap_or_default();
            let Some((kind, number)) = parse_aof_name(name) else { continue };

            // A part newer than those in the manifest is left over from an interrupted rewrite, and the next rewrite
            // replaces it.
            let is_obsolete =
                referenced.iter().filter_map(|name| parse_aof_name(name)).any(|part| part.0 == kind && part.1 > number);
            if is_obsolete && !referenced.contains(&name) {
                return Err(("unbounded", format!("an obsolete AOF part was not deleted; {path} on node {node}")));
            }
        }
        Ok(())
    }

    fn check_memory(&mut self, node: u8) -> CheckResult {
        let bytes_max = if setting(&self.shared, node, "engine") == "memory" {
            2 * self.shared.with(|state| state.model.live_bytes())
        } else if setting(&self.shared, node, "maxmemory") == "4mb" {
            BUDGET_BYTES
        } else {
            return Ok(());
        };

        let info = self.ask_node(node, "INFO memory").text().unwrap_or_default();
        let used_bytes = count_field(&info, "used_memory_dataset");
        if used_bytes > bytes_max + SLACK_BYTES {
            return Err((
                "unbounded",
                format!("memory exceeds its bound; node {node} uses {used_bytes} of {bytes_max}"),
            ));
        }
        Ok(())
    }
}
