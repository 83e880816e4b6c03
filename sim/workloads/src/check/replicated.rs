//! [`MapHistory`]: a model of the replicated map that tracks deadlines, revisions and leases, and retains the state
//! after every write.
//!
//! Write order comes from the log, as reported by the first node to apply each entry. The model takes user-key writes,
//! the time and deadlines from the entries, derives revisions itself, and learns about TTLs and leases from client
//! calls. Every put writes a unique value, which identifies its call. A put that repeats a value is identified by the
//! unique put before it in the same batch.
//!
//! | subject | rule | violation |
//! |---|---|---|
//! | a write | an acknowledged one took effect once, during its call; a refused one never does | `wrong-outcome` |
//! | its edits | each key that it edits ends up as its last edit says, and no other key changes | `wrong-outcome` |
//! | a pipeline | the async writes of one thread take effect in call order | `wrong-outcome` |
//! | `call_once` | a second call with its key has no effect and the same reply, until the map may forget the key | `wrong-outcome` |
//! | a transaction | its conditions chose the batch, in the state before its first write | `wrong-outcome` |
//! | a read | it returns the values and revisions of a state during its call | `wrong-read`, `wrong-revision` |
//! | a view | it has the keys, deadlines and revisions of its own revision | `wrong-read`, `wrong-revision` |
//! | a time to live | the time never goes back; a key lasts that long, and no call sees it afterwards | `wrong-expiry` |
//! | a wrong clock | if only one is wrong, a key with a TTL of a minute lasts at least half of that in real time | `wrong-expiry` |
//! | a deadline | after each entry, exactly the keys whose last put had a time to live have one | `wrong-expiry` |
//! | a lease, a lock | a lease lasts as long as its holder was promised; until then, no later fencing token holds its lock | `false-holder` |
//! | a watch | it yields the next write under its prefix and skips none | `wrong-change` |
//! | a cache | it has the keys of its revision | `wrong-cache` |

use super::text::Text;
use super::typed_rows::MAP_PREFIX;
use aidb::replicated::{Change, ChangeKind, Revision, Versioned};
use aidb_consensus::cluster::format::{Write, writes};
use aidb_consensus::raft::Entry;
use aidb_consensus::replicated::format::{USER_KEYS, attached, revision_of, session_of, split_number};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A violation's kind and message.
pub(crate) type Finding = (&'static str, String);

/// The internal key that stores the cluster time, and the key prefixes for deadlines and the expiry schedule.
const TIME: &[u8] = b"c";
const DEADLINE: &[u8] = b"d";
const SCHEDULE: &[u8] = b"e";
/// The key prefix for leases.
const LEASE: &[u8] = b"w";
/// The key prefix for stored `call_once` replies.
const ONCE: &[u8] = b"o";
/// The key that stores the revision at which revision tracking began.
const RECORDING: &[u8] = b"u";
/// A run does not wait for keys and leases with at least this TTL to expire.
const LONG_TTL_MS: u64 = 60_000;

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn repetition_after(value: &str) -> String {
    format!("{value} again")
}

pub(super) fn revision_at(index: u64, writes: u32) -> Revision {
    format!("{index}.{writes}@0").parse().expect("a formatted revision parses")
}

/// A key in the model.
#[derive(Clone, Debug)]
pub(crate) struct ModelKey {
    pub(crate) value: String,
    /// Identifies the last put. This equals `value` unless the put rewrote an existing value.
    put: String,
    pub(crate) created: Revision,
    pub(crate) modified: Revision,
    deadline_ms: Option<u64>,
}

/// A committed write to user keys.
#[derive(Clone, Debug)]
struct CommittedWrite {
    revision: Revision,
    key: String,
    value: Option<String>,
    kind: ChangeKind,
    /// The cluster time before and after the log entry.
    time_ms: (u64, u64),
    /// The map's contents after this write.
    keys: BTreeMap<String, ModelKey>,
    /// The leases that were live.
    leases: Vec<u64>,
}

impl CommittedWrite {
    /// Returns the key and change kind that a watch on `prefix` sees for this write. `prefix` must not end with 0xff.
    fn seen_from(&self, prefix: &str) -> Option<(String, ChangeKind)> {
        let ChangeKind::DeleteRange { end } = &self.kind else {
            return self.key.starts_with(prefix).then(|| (self.key.clone(), self.kind.clone()));
        };
        let prefix_end = prefix.as_bytes().split_last().map(|(last, rest)| [rest, &[last + 1]].concat());
        let end = [end.clone(), prefix_end].into_iter().flatten().min();
        let from = self.key.as_str().max(prefix);
        let overlaps = end.as_ref().is_none_or(|end| from.as_bytes() < &end[..]);
        overlaps.then(|| (from.to_owned(), ChangeKind::DeleteRange { end }))
    }
}

/// How a call asked for its key to expire.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Lifetime {
    Lasting,
    TtlMs(u64),
    Lease(u64),
}

/// One write of a call. The model finds a call in the log by its first and last edit, which must be puts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum MapEdit {
    Put { key: String, value: String, lifetime: Lifetime },
    Delete(String),
    DeleteRange(String, Option<String>),
}

impl MapEdit {
    fn value(&self) -> Option<&str> {
        if let MapEdit::Put { value, .. } = self { Some(value) } else { None }
    }
}

/// Returns the edit that decides the state of `key`.
pub(crate) fn last_edit_of<'a>(edits: &'a [MapEdit], key: &str) -> Option<&'a MapEdit> {
    edits.iter().rfind(|edit| match edit {
        MapEdit::Put { key: edited, .. } | MapEdit::Delete(edited) => edited == key,
        MapEdit::DeleteRange(from, to) => from.as_str() <= key && to.as_deref().is_none_or(|to| key < to),
    })
}

/// Returns the value of a call's first put.
fn name_of(edits: &[MapEdit]) -> &str {
    edits[0].value().expect("a call begins with a put")
}

/// A point in a run, identified by the writes committed so far.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MapMoment {
    writes: usize,
    time_ms: u64,
}

/// A model of the replicated map that retains the state after every write.
#[derive(Default)]
pub(crate) struct MapHistory {
    /// Whether at most one of three clocks is wrong.
    trusts_clocks: bool,
    last_index: u64,
    time_ms: u64,
    /// The simulated time of the last entry, and the real time that outages have skipped.
    now_ns: u64,
    skipped_ns: u64,
    recording: Revision,
    writes: Vec<CommittedWrite>,
    keys: BTreeMap<String, ModelKey>,
    /// The group's keys that store a deadline.
    deadlines: BTreeSet<Vec<u8>>,
    /// The group's keys for sessions and for the replies of `call_once`.
    dedup_keys: BTreeSet<Vec<u8>>,
    /// The name of the next put, if it repeats a value.
    repetition: Option<String>,
    /// The requested lifetime of every put issued so far, by put name.
    lifetimes: BTreeMap<String, Lifetime>,
    /// The real time at which each put was issued.
    issued_ns: BTreeMap<String, u64>,
    refused: BTreeSet<String>,
    /// For each pipelined call, the calls that must not take effect before it.
    successors: BTreeMap<String, Vec<String>>,
    /// For each `call_once`, its idempotency key and how long the map must remember that.
    once_keys: BTreeMap<String, (String, Duration)>,
    /// The cluster time before the last call that ran for each idempotency key.
    once_ran_ms: BTreeMap<String, u64>,
    /// Maps each committed put's name to its index in `writes`.
    puts: BTreeMap<String, usize>,
    /// The TTL of each lease, which is 0 while it is being removed, and the leases with at least one expired key.
    leases: BTreeMap<u64, u64>,
    expired_leases: BTreeSet<u64>,
    /// For each lease that a holder relies on, the simulated time until which it must last.
    promises: BTreeMap<u64, u64>,
    /// The leases that were given up or revoked, so that no promise applies to them.
    released: BTreeSet<u64>,
    /// The leases whose handle was dropped, and the node that must revoke each.
    dropped: BTreeMap<u64, u8>,
    /// The highest token that has held each lock.
    tokens: BTreeMap<String, u64>,
    /// The tokens that each node's latest process has held.
    tokens_by_node: BTreeMap<u8, Vec<u64>>,
}

impl MapHistory {
    pub(crate) fn new(trusts_clocks: bool) -> MapHistory {
        MapHistory { trusts_clocks, ..MapHistory::default() }
    }

    pub(crate) fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    pub(crate) fn now(&self) -> MapMoment {
        MapMoment { writes: self.writes.len(), time_ms: self.time_ms }
    }

    /// Records that a call is about to put `value`.
    pub(crate) fn announce(&mut self, value: &str, lifetime: Lifetime, now_ns: u64) {
        self.lifetimes.insert(value.to_owned(), lifetime);
        self.issued_ns.insert(value.to_owned(), now_ns + self.skipped_ns);
    }

    /// Records that the put after `first` rewrites a key's existing value, and returns a name for that put.
    pub(crate) fn announce_repetition(&mut self, first: &MapEdit, lifetime: Lifetime, now_ns: u64) -> String {
        let name = repetition_after(first.value().expect("a put"));
        self.announce(&name, lifetime, now_ns);
        name
    }

    /// Records that one thread is about to start these calls in order.
    pub(crate) fn announce_order<'a>(&mut self, calls: impl Iterator<Item = &'a [MapEdit]>) {
        let names = Vec::from_iter(calls.map(|edits| name_of(edits).to_owned()));
        for (at, name) in names.iter().enumerate() {
            self.successors.insert(name.clone(), names[at + 1..].to_vec());
        }
    }

    /// Records that a call is about to use an idempotency key.
    pub(crate) fn announce_once(&mut self, edits: &[MapEdit], key: &str, retention: Duration) {
        self.once_keys.insert(name_of(edits).to_owned(), (key.to_owned(), retention));
    }

    /// Records that real time has advanced by `time` while the simulated time stood still.
    pub(crate) fn note_outage(&mut self, time: Duration) {
        self.skipped_ns += time.as_nanos() as u64;
    }

    /// Records that a holder relies on its lease until `until_ns`, even if its process exits.
    pub(crate) fn note_promise(&mut self, lease: u64, until_ns: u64) {
        if !self.released.contains(&lease) {
            let promised_ns = self.promises.entry(lease).or_default();
            *promised_ns = until_ns.max(*promised_ns);
        }
    }

    pub(crate) fn is_promised(&self, lease: u64, now_ns: u64) -> bool {
        self.promises.get(&lease).is_some_and(|until_ns| now_ns < *until_ns)
    }

    /// Records that a lease is about to be revoked.
    pub(crate) fn release(&mut self, lease: u64) {
        self.promises.remove(&lease);
        self.released.insert(lease);
    }

    /// Records that `node` is about to drop or close the handle of a lease.
    pub(crate) fn note_drop(&mut self, node: u8, lease: u64) {
        self.release(lease);
        self.dropped.insert(lease, node);
    }

    /// Records that a node restarts, which gives up its locks but not its plain leases.
    pub(crate) fn note_restart(&mut self, node: u8) {
        for token in self.tokens_by_node.remove(&node).unwrap_or_default() {
            self.release(token);
        }
        self.dropped.retain(|_, revoker| *revoker != node);
    }

    /// Applies a log entry at `now_ns`. Does nothing if another node has already applied it.
    pub(crate) fn apply(&mut self, entry: &Entry, now_ns: u64) -> Result<(), Finding> {
        if entry.mark.index <= self.last_index {
            return Ok(());
        }
        self.last_index = entry.mark.index;
        self.now_ns = now_ns;

        let single = |write| match write {
            Write::DeleteRange(key, Some(end)) if end.strip_suffix(&[0]) == Some(key) => Write::Delete(key),
            write => write,
        };
        let all: Vec<Write<'_>> = writes(&entry.data).flatten().map(single).collect();
        let before_ms = self.time_ms;

        for write in &all {
            if let Write::Put(TIME, value) = write {
                let time_ms = split_number(value).expect("a time").0;
                if time_ms < self.time_ms {
                    return Err(("wrong-expiry", format!("time went backwards by {} ms", self.time_ms - time_ms)));
                }
                self.time_ms = time_ms;
            }
        }

        for (at, write) in all.iter().enumerate() {
            let revision = revision_at(entry.mark.index, at as u32 + 1);
            let previous = at.checked_sub(1).map(|at| all[at]);
            self.apply_write(*write, previous, revision, (before_ms, self.time_ms))?;
        }
        self.check_lifetimes(now_ns)
    }

    /// Checks deadlines and leases right after an entry, because a client would notice an error only by reading at the
    /// right time later.
    fn check_lifetimes(&self, now_ns: u64) -> Result<(), Finding> {
        for (key, model) in &self.keys {
            let has_deadline = self.deadlines.contains(&[DEADLINE, key.as_bytes()].concat());
            let wants_deadline = matches!(self.lifetimes.get(&model.put), Some(Lifetime::TtlMs(_)));
            if has_deadline != wants_deadline {
                let how = if has_deadline { "has an unexpected deadline" } else { "lacks its deadline" };
                return Err(("wrong-expiry", format!("a key {how} after a put; {key}, put {}", model.put)));
            }
        }

        for stored in &self.deadlines {
            let key = text(&stored[DEADLINE.len()..]);
            if !self.keys.contains_key(&key) {
                return Err(("wrong-expiry", format!("a deadline outlived its key; {key}")));
            }
        }

        for (lease, until_ns) in &self.promises {
            let has_ended = !self.leases.contains_key(lease) || self.expired_leases.contains(lease);
            if has_ended && now_ns < *until_ns {
                let early_ms = (until_ns - now_ns) / 1_000_000;
                return Err((
                    "false-holder",
                    format!("a lease expired earlier than its holder was promised; {lease}, by {early_ms} ms"),
                ));
            }
        }
        Ok(())
    }

    fn apply_write(
        &mut self,
        write: Write<'_>,
        previous: Option<Write<'_>>,
        revision: Revision,
        time_ms: (u64, u64),
    ) -> Result<(), Finding> {
        let (Write::Put(stored, _) | Write::Delete(stored) | Write::DeleteRange(stored, _)) = write;
        // Typed maps have their own model, which covers their deadlines too.
        if stored.get(1..).is_some_and(|key| key.starts_with(&MAP_PREFIX[1..])) {
            return Ok(());
        }
        let Some(key) = stored.strip_prefix(USER_KEYS.0).map(text) else { return self.apply_record(write, time_ms) };

        let mut value = None;
        let kind = match write {
            Write::Put(_, put) => {
                self.apply_put(&key, value.insert(text(put)), revision, time_ms)?;
                ChangeKind::Put
            }
            Write::Delete(_) => {
                let announces = |record: &[u8]| {
                    attached(record) == Some(stored) || record.starts_with(SCHEDULE) && record[9..] == *key.as_bytes()
                };
                let removed = self.keys.remove(&key);
                if matches!(previous, Some(Write::Delete(record)) if announces(record)) {
                    self.check_expiry(&key, removed, time_ms.1)?;
                    ChangeKind::Expire
                } else {
                    ChangeKind::Delete
                }
            }
            Write::DeleteRange(_, end) => {
                let end = end.and_then(|end| end.strip_prefix(USER_KEYS.0)).map(<[u8]>::to_vec);
                self.keys.retain(|existing, _| {
                    *existing < key || end.as_ref().is_some_and(|end| existing.as_bytes() >= &end[..])
                });
                ChangeKind::DeleteRange { end }
            }
        };
        let leases = self.leases.iter().filter(|(_, ttl_ms)| **ttl_ms > 0).map(|(lease, _)| *lease).collect();
        self.writes.push(CommittedWrite { revision, key, value, kind, time_ms, keys: self.keys.clone(), leases });
        Ok(())
    }

    fn apply_put(&mut self, key: &str, value: &str, revision: Revision, time_ms: (u64, u64)) -> Result<(), Finding> {
        let put = self.repetition.take().unwrap_or_else(|| value.to_owned());
        let repetition = repetition_after(&put);
        self.repetition = self.lifetimes.contains_key(&repetition).then_some(repetition);

        if self.refused.contains(&put) {
            return Err(("wrong-outcome", format!("put {put} was rejected but took effect")));
        }
        if self.puts.insert(put.clone(), self.writes.len()).is_some() {
            return Err(("wrong-outcome", format!("put {put} took effect twice")));
        }

        if self.successors.get(&put).is_some_and(|later| later.iter().any(|later| self.puts.contains_key(later))) {
            return Err(("wrong-outcome", format!("put {put} took effect after a later call of its pipeline")));
        }
        if let Some((key, retention)) = self.once_keys.get(&put)
            && let Some(ran_ms) = self.once_ran_ms.insert(key.clone(), time_ms.0)
            && Duration::from_millis(time_ms.1 - ran_ms) < *retention
        {
            return Err(("wrong-outcome", format!("call_once ran again after {} ms", time_ms.1 - ran_ms)));
        }

        if let Some(Lifetime::Lease(lease)) = self.lifetimes.get(&put)
            && !self.leases.contains_key(lease)
        {
            return Err(("wrong-outcome", format!("put {put} attached a key to a lease that had ended")));
        }

        let created = self.keys.get(key).map_or(revision, |former| former.created);
        self.keys.insert(
            key.to_owned(),
            ModelKey { value: value.to_owned(), put, created, modified: revision, deadline_ms: None },
        );
        Ok(())
    }

    /// Applies a write to an internal key, such as a deadline, lease or deduplication record.
    fn apply_record(&mut self, write: Write<'_>, (before_ms, after_ms): (u64, u64)) -> Result<(), Finding> {
        let lease_of = |key: &[u8]| Some(u64::from_be_bytes(key.strip_prefix(LEASE)?.try_into().ok()?));
        match write {
            Write::Put(stored, record) if stored.starts_with(DEADLINE) => {
                self.deadlines.insert(stored.to_vec());
                let key = text(&stored[1..]);
                let deadline_ms = split_number(record).expect("a deadline").0;
                let Some(model) = self.keys.get_mut(&key) else {
                    return Err(("wrong-expiry", format!("{key} got a deadline but does not exist")));
                };

                // An outage or clock disagreement may extend a deadline.
                let is_valid = match (self.lifetimes.get(&model.put), model.deadline_ms.replace(deadline_ms)) {
                    (Some(Lifetime::TtlMs(_)), Some(previous_ms)) => deadline_ms > previous_ms,
                    (Some(Lifetime::TtlMs(ttl_ms)), None) => {
                        (before_ms + ttl_ms..=after_ms + ttl_ms).contains(&deadline_ms)
                    }
                    _ => false,
                };
                if !is_valid {
                    return Err(("wrong-expiry", format!("{key} got a deadline that its put did not request")));
                }

                // Backfill the new deadline into every state recorded since the put.
                for committed in &mut self.writes[self.puts[&model.put]..] {
                    committed.keys.insert(key.clone(), model.clone());
                }
            }
            Write::Put(RECORDING, record) => self.recording = revision_of(record).expect("a revision"),
            Write::Put(stored, _) if stored.starts_with(ONCE) || session_of(stored).is_some() => {
                self.dedup_keys.insert(stored.to_vec());
            }
            Write::Put(stored, record) => {
                self.leases.extend(lease_of(stored).map(|lease| (lease, split_number(record).expect("a TTL").0)));
            }
            Write::Delete(stored) => {
                self.deadlines.remove(stored);
                self.dedup_keys.remove(stored);
                let Some(lease) = lease_of(stored) else { return Ok(()) };
                self.leases.remove(&lease);
                if let Some((key, _)) = self.keys.iter().find(|(_, model)| self.lease_of(model) == Some(lease)) {
                    return Err(("wrong-expiry", format!("{key} outlived its lease")));
                }
            }
            Write::DeleteRange(from, end) => {
                self.deadlines.retain(|stored| &stored[..] < from || end.is_some_and(|end| &stored[..] >= end));
            }
        }
        Ok(())
    }

    fn lease_of(&self, key: &ModelKey) -> Option<u64> {
        match self.lifetimes.get(&key.put) {
            Some(Lifetime::Lease(lease)) => Some(*lease),
            _ => None,
        }
    }

    fn has_long_ttl(&self, key: &ModelKey) -> bool {
        matches!(self.lifetimes.get(&key.put), Some(Lifetime::TtlMs(LONG_TTL_MS..)))
    }

    /// Returns whether a key has a TTL or a lease.
    pub(crate) fn expires(&self, key: &ModelKey) -> bool {
        self.lifetimes.get(&key.put) != Some(&Lifetime::Lasting)
    }

    /// Returns the map's contents after `writes` writes.
    fn keys_after(&self, writes: usize) -> &BTreeMap<String, ModelKey> {
        static EMPTY: BTreeMap<String, ModelKey> = BTreeMap::new();
        writes.checked_sub(1).map_or(&EMPTY, |last| &self.writes[last].keys)
    }

    fn keys_at(&self, revision: Revision) -> &BTreeMap<String, ModelKey> {
        self.keys_after(self.writes.partition_point(|write| write.revision <= revision))
    }

    fn check_expiry(&mut self, key: &str, removed: Option<ModelKey>, time_ms: u64) -> Result<(), Finding> {
        let Some(removed) = removed else { return Err(("wrong-expiry", format!("{key} expired but does not exist"))) };
        if self.trusts_clocks && self.has_long_ttl(&removed) {
            let lasted_ms = (self.now_ns + self.skipped_ns - self.issued_ns[&removed.put]) / 1_000_000;
            if lasted_ms < LONG_TTL_MS / 2 {
                return Err((
                    "wrong-expiry",
                    format!("one wrong clock made a key expire early; {key}, {lasted_ms} ms"),
                ));
            }
        }

        match (self.lease_of(&removed), removed.deadline_ms) {
            (Some(lease), _) => {
                self.expired_leases.insert(lease);
            }
            (None, Some(deadline_ms)) if deadline_ms <= time_ms => {}
            (None, Some(_)) => return Err(("wrong-expiry", format!("{key} expired before its deadline"))),
            (None, None) => return Err(("wrong-expiry", format!("{key} expired without a deadline or a lease"))),
        }
        Ok(())
    }

    /// Lists the states of a key that a caller may see after `writes` writes, within the given time interval.
    fn visible(&self, writes: usize, key: &str, (from_ms, to_ms): (u64, u64)) -> Vec<Option<&ModelKey>> {
        let model = self.keys_after(writes).get(key);
        match model.and_then(|model| model.deadline_ms) {
            Some(deadline_ms) if deadline_ms <= from_ms => vec![None],
            Some(deadline_ms) if deadline_ms <= to_ms => vec![model, None],
            _ => vec![model],
        }
    }

    /// Checks a read of `key` that started at `began` and ends now. `shows` tests whether its result matches a given
    /// state.
    pub(crate) fn check_read(&self, key: &str, began: MapMoment, shows: impl Fn(Option<&ModelKey>) -> bool) -> bool {
        let times = (began.time_ms, self.time_ms);
        (began.writes..=self.writes.len()).flat_map(|writes| self.visible(writes, key, times)).any(shows)
    }

    /// Returns whether a call reports a put's revision as `shown`. Puts that predate revision tracking report the
    /// revision at which tracking began.
    pub(crate) fn shows(&self, put: Revision, shown: Revision) -> bool {
        put.max(self.recording) == shown
    }

    /// Returns whether `versioned` has the value, the revisions and the lease of `key`.
    pub(crate) fn describes(&self, key: &ModelKey, versioned: &Versioned) -> bool {
        key.value == text(&versioned.value)
            && self.shows(key.created, versioned.created)
            && self.shows(key.modified, versioned.modified)
            && self.lease_of(key) == versioned.lease.map(|lease| lease.0)
    }

    /// Lists the numbers of writes that may have preceded a committed call. A command's deletes reach the log before
    /// its first put, where they look like those of earlier calls.
    fn starts(&self, edits: &[MapEdit], is_command: bool) -> std::ops::RangeInclusive<usize> {
        let first_put = self.puts[name_of(edits)];
        let is_logged = |edit: &&MapEdit| match edit {
            MapEdit::Put { .. } => false,
            MapEdit::Delete(key) => last_edit_of(edits, key).is_some_and(|last| std::ptr::eq(last, *edit)),
            MapEdit::DeleteRange(..) => true,
        };
        if !is_command || edits.iter().all(|edit| edit.value().is_some()) {
            return first_put..=first_put;
        }

        let deletes_max = self.writes[..first_put].iter().rev().take_while(|write| write.value.is_none()).count();
        let deletes_min = edits.iter().filter(is_logged).count().min(deletes_max);
        first_put - deletes_max..=first_put - deletes_min
    }

    /// Checks an acknowledged call that started at `began`, and returns the revision of its last write.
    pub(crate) fn check_edits(
        &self,
        edits: &[MapEdit],
        is_command: bool,
        began: MapMoment,
    ) -> Result<Revision, Finding> {
        let name = name_of(edits);
        let position = |value| self.puts.get(value).copied().filter(|at| *at >= began.writes);
        let (Some(first), Some(last)) = (position(name), position(name_of(&edits[edits.len() - 1..]))) else {
            return Err(("wrong-outcome", format!("put {name} was acknowledged but is missing from the log")));
        };

        let after = &self.writes[last].keys;
        let is_explained = |before: &BTreeMap<String, ModelKey>| {
            let edited =
                edits.iter().filter_map(|edit| if let MapEdit::Put { key, .. } = edit { Some(key) } else { None });
            before.keys().chain(after.keys()).chain(edited).all(|key| {
                let put = after.get(key).map(|model| model.put.as_str());
                match (last_edit_of(edits, key), before.get(key)) {
                    (Some(edit), _) => put == edit.value(),
                    (None, Some(old)) => put == Some(&old.put) || put.is_none() && self.has_expired(key, first..last),
                    (None, None) => put.is_none(),
                }
            })
        };
        if !self.starts(edits, is_command).any(|start| is_explained(self.keys_after(start))) {
            return Err(("wrong-outcome", format!("a call's writes differ from its edits; {edits:?}")));
        }
        Ok(self.writes[last].revision)
    }

    fn has_expired(&self, key: &str, writes: std::ops::Range<usize>) -> bool {
        self.writes[writes].iter().any(|write| write.key == key && write.kind == ChangeKind::Expire)
    }

    /// Checks a call that must never take effect.
    pub(crate) fn check_refusal(&mut self, edits: &[MapEdit]) -> Result<(), Finding> {
        for value in edits.iter().filter_map(MapEdit::value) {
            self.refused.insert(value.to_owned());
            if self.puts.contains_key(value) {
                return Err(("wrong-outcome", format!("put {value} was rejected but took effect")));
            }
        }
        Ok(())
    }

    /// Checks a call that got the reply of the call `replayed`.
    pub(crate) fn check_replay(&mut self, edits: &[MapEdit], replayed: &[MapEdit]) -> Result<(), Finding> {
        let key = self.once_keys.get(name_of(edits));
        if key.is_none() || key != self.once_keys.get(name_of(replayed)) {
            return Err(("wrong-outcome", format!("call {} got the reply of an unrelated call", name_of(edits))));
        }
        self.check_refusal(edits)
    }

    /// Checks an acknowledged delete that started at `began`, and that required the value `old` if there is one.
    pub(crate) fn check_delete(&self, key: &str, began: MapMoment, old: Option<&str>) -> Result<(), Finding> {
        let is_delete = |at: usize| {
            let had_value = |old| self.keys_after(at).get(key).is_some_and(|model| model.value == old);
            self.writes[at].key == key && self.writes[at].value.is_none() && old.is_none_or(had_value)
        };
        if (began.writes..self.writes.len()).any(is_delete) {
            return Ok(());
        }
        Err(("wrong-outcome", format!("a delete of {key} was acknowledged but is missing from the log")))
    }

    /// Returns whether the map still stores any session or `call_once` reply.
    pub(crate) fn remembers_calls(&self) -> bool {
        !self.dedup_keys.is_empty()
    }

    /// Returns whether a committed call may have seen a state of `key` for which `holds` is true.
    pub(crate) fn may_have_seen(
        &self,
        edits: &[MapEdit],
        is_command: bool,
        key: &str,
        holds: impl Fn(Option<&ModelKey>) -> bool,
    ) -> bool {
        let time_ms = self.writes[self.puts[name_of(edits)]].time_ms;
        self.starts(edits, is_command).flat_map(|start| self.visible(start, key, time_ms)).any(holds)
    }

    /// Returns whether `lease` was live when a committed call took effect.
    pub(crate) fn had_lease(&self, edits: &[MapEdit], lease: u64) -> bool {
        self.writes[self.puts[name_of(edits)]].leases.contains(&lease)
    }

    /// Returns whether a lease that nobody gave up has an expired key, or has lost `lock` to a newer token.
    pub(crate) fn is_lost(&self, lease: u64, lock: Option<&str>) -> bool {
        let has_successor = lock.is_some_and(|lock| self.last_token(lock) > lease);
        !self.released.contains(&lease) && (has_successor || self.expired_leases.contains(&lease))
    }

    /// Checks a lease whose revocation was acknowledged.
    pub(crate) fn check_ended(&self, lease: u64) -> Result<(), Finding> {
        if self.leases.contains_key(&lease) {
            return Err(("wrong-outcome", format!("lease {lease} survived its revocation")));
        }
        Ok(())
    }

    /// Returns whether the map contains a key or lease that will soon expire, or that one of `nodes` must revoke.
    pub(crate) fn has_transient_data(&self, nodes: &[u8]) -> bool {
        self.has_brief_leases()
            || self.dropped.iter().any(|(lease, node)| nodes.contains(node) && self.leases.contains_key(lease))
            || self.keys.values().any(|key| key.deadline_ms.is_some() && !self.has_long_ttl(key))
    }

    pub(crate) fn has_brief_leases(&self) -> bool {
        self.leases.values().any(|ttl_ms| *ttl_ms < LONG_TTL_MS)
    }

    /// Returns the highest token that has held a lock.
    pub(crate) fn last_token(&self, lock: &str) -> u64 {
        self.tokens.get(lock).copied().unwrap_or(0)
    }

    pub(crate) fn note_holder(&mut self, node: u8, lock: &str, token: u64) {
        self.tokens_by_node.entry(node).or_default().push(token);
        self.tokens.insert(lock.to_owned(), token.max(self.last_token(lock)));
    }

    /// Returns the next change for a watch of `prefix` after a revision.
    fn next_change(&self, prefix: &str, after: Revision) -> Option<(&CommittedWrite, (String, ChangeKind))> {
        let later = &self.writes[self.writes.partition_point(|write| write.revision <= after)..];
        later.iter().find_map(|write| Some((write, write.seen_from(prefix)?)))
    }

    /// Returns the revision of the first change under `prefix` after `after`.
    pub(crate) fn next_revision(&self, prefix: &str, after: Revision) -> Option<Revision> {
        self.next_change(prefix, after).map(|(write, _)| write.revision)
    }

    /// Checks the change that a watch on `prefix` yields after a revision.
    pub(crate) fn check_change(&self, prefix: &str, after: Revision, change: &Change) -> Result<(), Finding> {
        let yielded = (change.revision, text(&change.key), change.kind.clone(), change.value.as_deref().map(text));
        let expected = self
            .next_change(prefix, after)
            .map(|(write, (key, kind))| (write.revision, key, kind, write.value.clone()));
        if expected.as_ref() != Some(&yielded) {
            let yielded = describe(&yielded);
            let expected = expected.as_ref().map_or("nothing".to_owned(), describe);
            return Err(("wrong-change", format!("a watch on {prefix:?} yielded {yielded}, expected {expected}")));
        }

        let index = |revision: Revision| revision.to_string().split('.').next().map(str::to_owned);
        let ends_entry =
            self.next_revision(prefix, change.revision).is_none_or(|next| index(next) != index(change.revision));
        if change.ends_batch != ends_entry {
            let yielded = describe(&yielded);
            return Err((
                "wrong-change",
                format!("a watch on {prefix:?} reported the wrong batch boundary at {yielded}"),
            ));
        }
        Ok(())
    }

    /// Returns whether the model has seen every write up to `revision`.
    pub(crate) fn covers(&self, revision: Revision) -> bool {
        revision <= revision_at(self.last_index + 1, 0)
    }

    /// Checks the keys under `prefix` that a view or cache has at `revision`. Expired keys may be missing.
    pub(crate) fn check_contents(
        &self,
        prefix: &str,
        revision: Revision,
        found: &[(String, String)],
    ) -> Result<(), String> {
        let is_expected = |(key, model): &(&String, &ModelKey)| {
            let is_missing = !found.iter().any(|(found, _)| found == *key);
            key.starts_with(prefix) && !(is_missing && model.deadline_ms.is_some_and(|ms| ms <= self.time_ms))
        };
        let expected = self.keys_at(revision).iter().filter(is_expected);
        let expected = Vec::from_iter(expected.map(|(key, model)| (key.clone(), model.value.clone())));
        if found == expected { Ok(()) } else { Err(format!("of {prefix:?} has {found:?}, expected {expected:?}")) }
    }

    /// Checks what a view at `revision` reports about a key that it has. `versioned` is `None` if that call failed.
    pub(crate) fn check_attributes(
        &self,
        key: &str,
        revision: Revision,
        expires: bool,
        versioned: Option<Option<Versioned>>,
    ) -> Result<(), Finding> {
        let model = &self.keys_at(revision)[key];
        if expires != model.deadline_ms.is_some() {
            return Err(("wrong-expiry", format!("a view is wrong about whether {key} expires")));
        }
        if versioned.as_ref().is_some_and(|found| !found.as_ref().is_some_and(|found| self.describes(model, found))) {
            return Err(("wrong-revision", format!("a view of {key} returned {versioned:?}")));
        }
        Ok(())
    }
}

/// Returns the revision, key, kind and value of a change as text.
fn describe((revision, key, kind, value): &(Revision, String, ChangeKind, Option<String>)) -> String {
    let kind = match kind {
        ChangeKind::DeleteRange { end } => format!("DeleteRange to {:?}", end.as_deref().map(Text)),
        other => format!("{other:?}"),
    };
    format!("({revision}, {key:?}, {kind}, {value:?})")
}
