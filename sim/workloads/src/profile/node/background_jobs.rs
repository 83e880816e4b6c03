//! Deadlines for the server's background jobs.
//!
//! During a run, clients and restarts often do the same work: a read finds corruption or removes an expired key, and a
//! shutdown saves. These checks therefore run after the clients have finished. Each creates work for one job, and then
//! watches the simulated disk, the network or the model without asking the server.
//!
//! **Invariant:** every job finishes within the recovery timeout. **Tripped by** `scrub_never_starts` and
//! `server_disk_stays_full`.

use super::backups::{TARGET, TARGET_FLAG};
use super::case::{MASTER, Topology};
use super::client::{Client, Connection, deadline};
use super::disks::SECOND;
use super::healing::RECOVERY_TIMEOUT_MS;
use super::operator::saved_file;
use super::shared::{now_ns, ns_after, world};
use super::supervisor::{PORT, engine_dir, setting};
use aidb_sim::base::chooser::Salted;
use aidb_sim::roll;
use aidb_sim::runtime::disk::DATA_DIR;
use aidb_sim::runtime::exemptions::{Cause, DISK, Nodes, count, is_exempt, since};
use std::collections::BTreeMap;
use std::io::ErrorKind;

/// The time that two passes need with `scrub-every 2s`.
const TWO_SCRUBS_MS: u32 = 4_000;

/// Creates work for a job on a node, and waits until it is done.
type JobCheck = fn(&mut Client, u8);

fn paths_on(node: u8, is_match: impl Fn(&str) -> bool) -> Vec<String> {
    let mut paths = world().disks[usize::from(node)].borrow().file_paths();
    paths.retain(|path| is_match(path));
    paths
}

fn overdue_unless(is_done: bool, job: &str) -> Result<(), String> {
    if is_done { Ok(()) } else { Err(format!("a background job missed its deadline: {job}")) }
}

impl Client {
    /// In half of the runs, checks one of the jobs that the master's configuration has.
    pub(super) fn check_background_job(&mut self) {
        let mut random = Salted::new(roll(world().seed(), "job", 0));
        if random.one_in(2) {
            return;
        }

        let node = self.shared.pick(MASTER);
        let value = |name| setting(&self.shared, node, name);
        let is_in_memory = value("engine") == "memory";
        let has_room = value("maxmemory").is_empty();
        let has_true_clock = self.has_true_clock();
        // A failed rewrite is retried only after a minute.
        let may_rewrite = value("appendonly") == "yes" && !is_exempt(DISK, Nodes::One(node), since(now_ns()));
        let keeps_running = self.shared.workload().last_blow.is_none();
        let has_save_point = value("save").starts_with("1 ");
        let has_backups = self.shared.topology() == Topology::Single && self.shared.workload().has_flag(TARGET_FLAG);

        let mut jobs: Vec<(bool, &'static str, JobCheck)> = vec![
            (!is_in_memory, "the scrub reads every table", Client::await_scrub),
            (!is_in_memory && !self.shared.topology().is_cluster(), "a failed flush is retried", Client::await_flush),
            (has_room && has_true_clock, "untouched keys and fields expire", Client::await_expiry),
            (
                is_in_memory && has_room && has_true_clock && has_save_point,
                "a save point is reached",
                Client::await_snapshot,
            ),
            (is_in_memory && has_room && may_rewrite, "a growing AOF is rewritten", Client::await_rewrite),
            (has_backups && has_true_clock, "a scheduled backup is taken", Client::await_backup),
            (!self.shared.topology().is_cluster(), "an idle client is closed", Client::await_idle_timeout),
        ];
        jobs.retain(|(is_enabled, ..)| *is_enabled);
        let (_, rule, check) = random.pick(&jobs);
        count(rule, true);
        check(self, node);

        if is_in_memory && has_room && keeps_running {
            count("deleted collections are freed", true);
            self.leave_garbage();
        }
    }

    pub(super) fn has_true_clock(&self) -> bool {
        self.shared.with(|state| state.stepped.is_empty()) && !is_exempt(&[Cause::Clock], Nodes::All, since(0))
    }

    pub(super) fn configure(&mut self, node: u8, settings: &str) {
        self.retry_until_ok(|client| {
            let outcome = client.ask_node(node, format!("CONFIG SET {settings}"));
            if outcome.is_done() { Ok(()) } else { Err(format!("CONFIG SET keeps failing; {settings}: {outcome:?}")) }
        });
    }

    fn await_scrub(&mut self, node: u8) {
        let dir = engine_dir(&self.shared);
        let is_table =
            |path: &str| path.strip_prefix(dir).is_some_and(|name| name.ends_with(".sst") && !name.contains('/'));
        if paths_on(node, is_table).is_empty() {
            self.ask_node(node, "COMPACT");
        }
        if !["1s", "2s"].contains(&setting(&self.shared, node, "scrub-every").as_str()) {
            self.configure(node, "scrub-every 1s");
        }

        // Ask for two more passes, so that a single one after startup is not enough.
        let mut targets = BTreeMap::new();
        // A server that has reached `maxdisk` flushes every second, so some table is always too new for two passes.
        let excuse_new_ns = ns_after(RECOVERY_TIMEOUT_MS / 4 * 3);
        self.retry_until_ok(|_| {
            let mut is_any_scrubbed = false;
            let mut is_any_awaited = false;
            for path in paths_on(node, is_table) {
                let reads = world().disks[usize::from(node)].borrow().times_read(path.as_ref()).unwrap_or(0);
                let (target, due_ns) = *targets.entry(path).or_insert((reads + 2, ns_after(TWO_SCRUBS_MS)));
                is_any_scrubbed |= reads >= target;
                is_any_awaited |= reads < target && !(excuse_new_ns..due_ns).contains(&now_ns());
            }
            overdue_unless(is_any_scrubbed && !is_any_awaited, "the scrub")
        });
    }

    /// Makes a flush fail on a full disk, and then frees the space.
    fn await_flush(&mut self, node: u8) {
        let tables = || paths_on(node, |path| path.ends_with(".sst"));
        let set_quota = |quota| world().disks[usize::from(node)].borrow_mut().quota = quota;
        self.error_of("incr unflushed");
        let before = tables();
        set_quota(Some((DATA_DIR, 0)));
        self.ask_node(node, "COMPACT");
        self.env.sleep(SECOND / 4);
        set_quota(None);

        self.retry_until_ok(|client| {
            // The first request has no effect if an earlier `COMPACT` is still running.
            client.ask_node(node, "COMPACT");
            client.error_of("incr unflushed");
            overdue_unless(tables().iter().any(|path| !before.contains(path)), "the retry of a flush")
        });
    }

    fn await_expiry(&mut self, _: u8) {
        for request in
            ["set expiring-key 1 PX 100", "hset expiring-field f 1", "hpexpire expiring-field 100 FIELDS 1 f"]
        {
            self.error_of(request);
        }
        for key in ["expiring-key", "expiring-field"] {
            self.retry_until_ok(|client| {
                overdue_unless(!client.shared.with(|state| state.model.stores(key)), "active expiry")
            });
        }
    }

    fn await_snapshot(&mut self, node: u8) {
        let before = saved_file(node);
        self.error_of("mset saved1 1 saved2 2 saved3 3 saved4 4 saved5 5");
        self.retry_until_ok(|_| overdue_unless(saved_file(node) != before, "the save point"));
    }

    fn await_rewrite(&mut self, node: u8) {
        let bases = || paths_on(node, |path| path.contains(".base."));
        let before = bases();
        self.configure(node, "auto-aof-rewrite-min-size 1 auto-aof-rewrite-percentage 1");
        self.retry_until_ok(|client| {
            client.error_of("set growth v*2000");
            overdue_unless(bases() != before, "the automatic AOF rewrite")
        });
        self.configure(node, "auto-aof-rewrite-percentage 0");
    }

    fn await_backup(&mut self, node: u8) {
        let newest = || paths_on(node, |path| path.starts_with(&format!("{TARGET}manifests"))).pop();
        let before = newest();
        self.configure(node, "backup-every 2s");
        self.retry_until_ok(|_| overdue_unless(newest() != before, "the scheduled backup"));
        self.configure(node, "backup-every 0");
    }

    /// Deletes collections that are too large to be freed inline. The final heap check notices if they remain.
    fn leave_garbage(&mut self) {
        self.error_of(&format!("rpush original{}", " v*3000".repeat(100)));
        for _ in 0..24 {
            self.error_of("copy original garbage");
            self.error_of("del garbage");
        }
        self.error_of("del original");
        self.env.sleep(SECOND);
    }

    fn await_idle_timeout(&mut self, node: u8) {
        self.configure(node, "timeout 1");
        self.retry_until_ok(|_| {
            let deadline_ns = deadline(RECOVERY_TIMEOUT_MS);
            let mut idle = Connection::open((node, PORT), deadline_ns).map_err(|error| error.to_string())?;
            let is_closed = idle.read(deadline_ns).is_err_and(|error| error.kind() != ErrorKind::TimedOut);
            overdue_unless(is_closed, "the client timeout")
        });
        self.configure(node, "timeout 0");
    }
}
