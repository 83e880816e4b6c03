//! `ACL LOG`: recent access denials, newest first. Identical events within a minute share an entry.
//!
//! **Invariant:** an entry names a command, a key or a channel, never a password. **No checker:** no test searches the
//! entries for a password.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use aidb_env::Mutex;

/// Identical events within this window are merged into one entry.
const MERGE_WINDOW_MS: u64 = 60_000;
/// How many of the newest entries are searched for a match.
const MERGE_SEARCH_DEPTH: usize = 10;
/// Each text in an entry is truncated to this many bytes.
const TEXT_BYTES_MAX: usize = 4 << 10;

/// Why access was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Auth,
    Command,
    Key,
    Channel,
}

impl Reason {
    pub(crate) fn name(self) -> &'static str {
        ["auth", "command", "key", "channel"][self as usize]
    }
}

/// Where a command was refused: `toplevel`, `multi` or `lua`.
pub(crate) type Context = &'static str;

/// A denied request.
#[derive(Clone, Debug)]
pub(crate) struct Event {
    pub(crate) reason: Reason,
    pub(crate) context: Context,
    pub(crate) object: Vec<u8>,
    pub(crate) user: Vec<u8>,
    /// The client as `CLIENT LIST` shows it.
    pub(crate) client: String,
}

/// A log entry, which merges identical events.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) id: u64,
    pub(crate) count: u64,
    pub(crate) event: Event,
    /// When the first and last events occurred, in Unix milliseconds.
    pub(crate) first_ms: u64,
    pub(crate) last_ms: u64,
}

/// A bounded log of access denials.
#[derive(Debug)]
pub(crate) struct AclLog {
    entries: Mutex<(u64, VecDeque<Entry>)>,
    /// `acllog-max-len`.
    entries_max: AtomicUsize,
    /// Denial counts for `INFO`, indexed by [`Reason`].
    counts: [AtomicU64; 4],
}

impl Default for AclLog {
    fn default() -> AclLog {
        AclLog {
            entries: Mutex::new((0, VecDeque::new())),
            entries_max: AtomicUsize::new(128),
            counts: Default::default(),
        }
    }
}

impl AclLog {
    /// Sets the maximum log length. The log is trimmed when the next event is recorded.
    pub(super) fn set_entries_max(&self, max: usize) {
        self.entries_max.store(max, Ordering::Relaxed);
    }

    /// Returns the denial counts, indexed by [`Reason`].
    pub(crate) fn counts(&self) -> [u64; 4] {
        self.counts.each_ref().map(|count| count.load(Ordering::Relaxed))
    }

    /// Resets the denial counts (`CONFIG RESETSTAT`).
    pub(crate) fn reset_counts(&self) {
        for count in &self.counts {
            count.store(0, Ordering::Relaxed);
        }
    }

    pub(super) fn note(&self, mut event: Event, now_ms: u64) {
        for text in [&mut event.object, &mut event.user] {
            text.truncate(TEXT_BYTES_MAX);
            text.shrink_to(TEXT_BYTES_MAX);
        }
        event.client.truncate(event.client.floor_char_boundary(TEXT_BYTES_MAX));
        event.client.shrink_to(TEXT_BYTES_MAX);

        self.counts[event.reason as usize].fetch_add(1, Ordering::Relaxed);
        let (next_id, entries) = &mut *self.entries.lock();
        let can_merge = |entry: &Entry| {
            let existing = &entry.event;
            (existing.reason, existing.context, &existing.object, &existing.user)
                == (event.reason, event.context, &event.object, &event.user)
                && now_ms.saturating_sub(entry.last_ms) <= MERGE_WINDOW_MS
        };

        let entry = match entries.iter().take(MERGE_SEARCH_DEPTH).position(can_merge).and_then(|at| entries.remove(at))
        {
            Some(existing) => Entry { count: existing.count + 1, event, last_ms: now_ms, ..existing },
            None => {
                let id = *next_id;
                *next_id += 1;
                Entry { id, count: 1, event, first_ms: now_ms, last_ms: now_ms }
            }
        };
        entries.push_front(entry);
        entries.truncate(self.entries_max.load(Ordering::Relaxed));
    }

    /// Returns the newest entries.
    pub(crate) fn newest(&self, count: usize) -> Vec<Entry> {
        self.entries.lock().1.iter().take(count).cloned().collect()
    }

    pub(crate) fn reset(&self) {
        self.entries.lock().1.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_identical_events_within_a_minute() {
        let log = AclLog::default();
        let note = |object: &str, now_ms| {
            let object = object.as_bytes().to_vec();
            let user = b"reader".to_vec();
            log.note(Event { reason: Reason::Key, context: "toplevel", object, user, client: String::new() }, now_ms);
        };
        for (object, now_ms) in [("a", 1000), ("b", 2000), ("a", 60_000), ("a", 130_000)] {
            note(object, now_ms);
        }

        let entries: Vec<_> = log.newest(9).into_iter().map(|entry| (entry.id, entry.count, entry.first_ms)).collect();
        assert_eq!(entries, [(2, 1, 130_000), (0, 2, 1000), (1, 1, 2000)]);
        log.set_entries_max(1);
        note("c", 130_000);
        assert_eq!(log.newest(9).len(), 1);
        assert_eq!(log.counts(), [0, 0, 5, 0]);
    }
}
