//! Enforces `maxmemory`: accounts for non-data memory and decides when to evict keys.
//!
//! Before commands that allocate, keys are evicted until their arguments fit. After a write, keys are evicted until
//! usage is within the limit again. The limit therefore holds whenever a reply is sent, provided that the policy allows
//! eviction. Eviction itself is implemented by [`Databases::evict`](aidb_redis::command::Databases::evict).
//!
//! A session never blocks on the keys that it evicts. If all candidates are locked, its request queues for a lock on
//! all keys and evicts afterwards. Script garbage and requests larger than the limit are not counted, since eviction
//! need not compensate for them.
//!
//! Under `noeviction`, unread replies count for only a sixteenth of `maxmemory` while the process has room for the
//! rest.

use std::sync::Arc;

use super::backend::Backend;
use super::budget::MemoryParts;
use crate::clients::notify::Notifier;
use crate::clients::pause::Pause;
use crate::clients::{Client, Clients};
use crate::metrics::stats::Stats;
use aidb_env::Env;
use aidb_env::planted;
use aidb_redis::command::Context;
use aidb_redis::command::db::{Eviction, bytes_of};
use aidb_redis::command::registry::{DENYOOM, REACHES, Spec};

/// Maximum number of input bytes to make room for at once. Longer pipelines are processed in several rounds.
const INCOMING_BYTES_MAX: u64 = 64 << 10;
/// Client buffers up to this size always count toward the limit.
const COUNTED_BYTES_MIN: u64 = 1 << 20;
/// The most buffers and messages that a client holds outside the memory pool.
const UNPOOLED_BYTES_MAX: u64 = 32 << 10;

/// The result of evicting keys before a batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Before {
    /// Whether eviction freed enough memory.
    pub(crate) made: Eviction,
    /// The number of requests covered. The rest must wait for the next call.
    pub(crate) requests_max: usize,
    /// Whether the requests may run even if other sessions use the freed memory first, since those also evict.
    pub(crate) is_granted: bool,
    /// Whether the batch must lock all keys, because every eviction candidate is locked by an earlier request.
    pub(crate) locks_all: bool,
    counted_bytes: u64,
}

/// Memory in use, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct UsedMemory {
    /// The dataset, or the part of it that the engine keeps in memory.
    pub(crate) data: u64,
    /// Client buffers.
    pub(crate) buffers: u64,
    /// Lua states.
    pub(crate) lua: u64,
}

impl UsedMemory {
    pub(crate) fn total(self) -> u64 {
        self.data + self.buffers + self.lua
    }
}

/// Keeps memory usage within `maxmemory`.
pub(crate) struct MemoryLimit {
    pub(crate) backend: Arc<Backend>,
    pub(crate) clients: Arc<Clients>,
    pub(crate) pause: Arc<Pause>,
    pub(crate) notifier: Notifier,
    pub(crate) stats: Arc<Stats>,
}

impl MemoryLimit {
    /// Evicts keys to make room for requests before they are executed.
    pub(crate) fn evict_before<'a>(
        &self,
        context: Context,
        requests: impl Iterator<Item = (&'a Spec, &'a [&'a [u8]])>,
    ) -> Before {
        let databases = self.backend.databases();
        if !databases.is_limited() {
            return Before {
                made: Eviction::Enough,
                requests_max: usize::MAX,
                is_granted: false,
                locks_all: false,
                counted_bytes: 0,
            };
        }

        let mut incoming = 0;
        let mut requests_max = usize::MAX;
        // Include scripts, because they may call commands that allocate.
        for (number, (_, args)) in requests.enumerate().filter(|(_, (spec, _))| spec.flags & (DENYOOM | REACHES) != 0) {
            let bytes = bytes_of(args);
            if incoming > 0 && incoming + bytes > INCOMING_BYTES_MAX {
                requests_max = number;
                break;
            }
            incoming += bytes;
        }

        if incoming > INCOMING_BYTES_MAX && databases.bytes_beside() >= incoming {
            // The request was already counted as a client buffer, so avoid counting it twice.
            databases.set_bytes_beside(self.overhead_bytes().saturating_sub(incoming));
        }

        let made = if incoming == 0 { Some(Eviction::Enough) } else { self.make_room(context, incoming, incoming) };
        let locks_all = made.is_none();
        let made = made.unwrap_or(Eviction::Some);
        let is_granted = incoming > 0 && made != Eviction::Nothing && databases.evicts();
        planted!("server_room_taken_by_others" => let is_granted = made == Eviction::Some);
        Before { made, requests_max, is_granted, locks_all, counted_bytes: databases.counted_bytes() }
    }

    /// If the limit is exceeded, evicts as many bytes as the commands have added.
    pub(crate) fn evict_after(&self, context: Context, before: Before) {
        let databases = self.backend.databases();
        if !databases.fits_memory(0) {
            let added = databases.counted_bytes().saturating_sub(before.counted_bytes);
            self.make_room(context.next(), 0, added);
        }
    }

    /// Returns true if a command needs memory and no room can be made for it.
    pub(crate) fn is_full_for(&self, context: Context, command: &Spec, args: &[&[u8]]) -> bool {
        command.has(DENYOOM) && self.evict_before(context, std::iter::once((command, args))).made == Eviction::Nothing
    }

    /// Returns whether a write of ordinary size would be refused under `noeviction`.
    pub(crate) fn is_used_up(&self) -> bool {
        const WRITE_BYTES: u64 = 4 << 10;
        !self.backend.databases().fits_memory(WRITE_BYTES) && !self.backend.databases().evicts()
    }

    /// Evicts keys to fit `incoming` more bytes. Returns `None` if the candidates are locked.
    fn make_room(&self, context: Context, incoming: u64, bytes_max: u64) -> Option<Eviction> {
        if self.pause.blocks_writes(&Env::current()) {
            // Keys must not be evicted while writes are paused.
            return Some(Eviction::Enough);
        }
        let databases = self.backend.databases();
        let made = databases.try_evict(context, incoming, bytes_max, &mut |plan| self.notifier.evicted(plan));
        // Ignore a failed log write: the next commands will hit the same error and report it.
        made.unwrap_or(Some(Eviction::Some))
    }

    /// Returns the memory in use.
    fn used_memory(&self, parts: Option<MemoryParts>) -> UsedMemory {
        let buffers = self.clients.active().iter().map(|client| client.held_bytes()).sum();
        UsedMemory { data: self.backend.held_bytes_with(parts), buffers, lua: self.backend.scripts.held_bytes() as u64 }
    }

    /// Updates the peak memory usage and returns the current usage.
    pub(crate) fn note_memory_peak(&self) -> UsedMemory {
        self.note_peak_with(self.backend.memory_parts())
    }

    /// Like [`note_memory_peak`](Self::note_memory_peak), given the disk engine's current memory breakdown.
    pub(crate) fn note_peak_with(&self, parts: Option<MemoryParts>) -> UsedMemory {
        let used = self.used_memory(parts);
        self.stats.memory_peak.set(self.stats.memory_peak.get().max(used.total()));
        used
    }

    /// Returns the non-data memory that counts toward the limit.
    fn overhead_bytes(&self) -> u64 {
        let limit = self.notifier.settings.get().max_memory().bytes;
        let counted =
            self.clients.active().into_iter().filter(|client| client.notes(|notes| notes.input_bytes as u64 <= limit));
        let buffers: Vec<u64> = counted.map(|client| client.held_bytes()).collect();
        self.counted_part(&buffers, limit) + self.backend.scripts.lasting_bytes() as u64
    }

    /// Returns how much of the clients' `buffers` counts toward `limit`. They displace keys, as in Redis, but should
    /// not make other clients' writes fail while the process has room for them.
    fn counted_part(&self, buffers: &[u64], limit: u64) -> u64 {
        let databases = self.backend.databases();
        let bytes: u64 = buffers.iter().sum();
        let share = if databases.evicts() { limit / 8 * 7 } else { limit / 16 }.max(COUNTED_BYTES_MIN);
        let Some(allowed) = self.backend.process_limit() else { return bytes };
        if bytes <= share {
            return bytes;
        }

        // The pool counts a message only once, however many clients share it.
        let unpooled_bytes: u64 = buffers.iter().map(|bytes| UNPOOLED_BYTES_MAX.min(*bytes)).sum();
        let bytes = bytes.min(databases.memory_pool().used() as u64 + unpooled_bytes);
        let room = (allowed / 4 * 3).saturating_sub(limit);
        bytes.saturating_sub(room).max(share)
    }

    /// Recomputes non-data memory usage and evicts keys until usage is within the limit. Called periodically from a
    /// thread that may block on locks.
    pub(crate) fn enforce_limit(&self, now_ms: u64) {
        let databases = self.backend.databases();
        self.note_memory_peak();
        self.backend.scripts.collect_garbage();
        databases.set_bytes_beside(self.overhead_bytes());
        if databases.bytes_beside() > COUNTED_BYTES_MIN && self.is_used_up() {
            let limit = self.notifier.settings.get().max_memory().bytes;
            if self.backend.held_bytes() < limit / 8 * 7 {
                // Writes are failing because of buffers rather than data.
                self.clients.evict_largest(&Client::is_stalled);
            }
        }
        if !self.pause.blocks_writes(&Env::current()) {
            let context = Context { now_ms, seed: Env::current().rand_u64() };
            // Ignore a failed log write: the next commands will hit the same error and report it.
            let _ = databases.evict(context, 0, u64::MAX, &mut |plan| self.notifier.evicted(plan));
        }
    }
}
