//! Compares the memory that a connection really takes with what the server charges for it.
//!
//! At the end of some runs, a client makes the server hold about a megabyte in one of several ways, and disconnects.
//! The checkers allocate on the same thread, so only memory that both comes and goes with the client is attributed to
//! it.
//!
//! **Invariant:** the memory pool and the budget for client state cover a connection's heap, up to a factor of 1.5 and
//! a small allowance. **Tripped by** `server_state_uncharged`.

use super::case::Topology;
use super::client::{Client, Connection, command, count_field, deadline};
use super::disks::SECOND;
use super::shared::world;
use super::supervisor::setting;
use aidb_sim::runtime::exemptions::count;
use aidb_sim::runtime::host::heap_balance;
use aidb_sim::{Simulated, roll};
use std::io;

/// The ways to hold memory: an opening request, and one to repeat in which `#` stands for a new name.
const HOLDINGS: [(&str, &str); 6] = [
    ("PING", "SUBSCRIBE #"),
    ("PING", "PSUBSCRIBE #"),
    ("PING", "SSUBSCRIBE #"),
    ("PING", "WATCH #"),
    ("PING", "CLIENT TRACKING ON BCAST PREFIX #"),
    ("MULTI", "SET # #"),
];
const NAMES: usize = 48;
const NAME_BYTES: usize = 8 << 10;
/// Covers a session's task, its uncharged small buffers and the simulated socket.
const ALLOWANCE_BYTES: u64 = 256 << 10;
pub(super) const NODE: u8 = 1;

/// Returns all charges in a reply to `INFO memory`.
pub(super) fn charged_bytes(info: &str) -> u64 {
    count_field(info, "aidb_pool_used_bytes") + count_field(info, "aidb_client_state_bytes")
}

impl Client {
    /// Runs the comparison if the only node keeps its data in memory, so that no background work disturbs the heap.
    pub(super) fn check_client_memory(&mut self) {
        if self.shared.topology() != Topology::Single || setting(&self.shared, NODE, "engine") != "memory" {
            return;
        }

        // Backups go to a simulated disk, which is on the same heap.
        if !["", "0"].contains(&&*setting(&self.shared, NODE, "backup-every")) {
            self.ask_node(NODE, "CONFIG SET backup-every 0");
        }

        let (opening, repeated) = HOLDINGS[(roll(world().seed(), "holding", 0) % HOLDINGS.len() as u64) as usize];
        let before = heap_balance();
        let connection = self.hold(opening, repeated);
        // An idle session frees its buffers within a second.
        self.env.sleep(2 * SECOND);
        let info = self.ask_node(NODE, "INFO memory").text();
        let with_client = heap_balance();
        let is_measured = connection.is_ok() && info.is_some() && with_client != 0;
        drop(connection);
        self.env.sleep(SECOND);

        if count("a server charges the memory that a client holds", is_measured) {
            let held_bytes = with_client - before.max(heap_balance());
            self.compare_charge(held_bytes, charged_bytes(&info.unwrap_or_default()), repeated);
        }
        count("a server answers the probes for uncharged memory", self.probe_commands().is_ok());
    }

    /// Reports a violation if `request` has taken far more memory than it was charged.
    pub(super) fn compare_charge(&self, held_bytes: isize, charged_bytes: u64, request: &str) {
        if held_bytes.max(0) as u64 > charged_bytes / 2 * 3 + ALLOWANCE_BYTES {
            // Omit the heap size, which is not deterministic.
            let reason =
                format!("a client holds far more memory than it is charged; {charged_bytes} bytes for {request}");
            self.env.violation("unbounded", reason);
        }
    }

    /// Opens a connection that holds memory. This fails if the server's settings do not allow that much.
    fn hold(&self, opening: &str, repeated: &str) -> io::Result<Connection> {
        let mut connection = Connection::open(self.own_port(NODE), deadline(self.patience_ms))?;
        let requests = (0..NAMES).map(|number| repeated.replace('#', &format!("{number:_<NAME_BYTES$}")));
        for request in std::iter::once(opening.to_owned()).chain(requests) {
            connection.write(&[command(request)], deadline(self.patience_ms))?;
            connection.read(deadline(self.patience_ms))?;
        }
        Ok(connection)
    }
}
