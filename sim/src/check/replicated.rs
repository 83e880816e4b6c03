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
//! | a delete | its keys are gone at the next put of its call | `wrong-outcome` |
//! | `call_once` | a second call with its key has no effect and the same reply, until the map may forget the key | `wrong-outcome` |
//! | a transaction | its conditions chose the batch, in the state before its first write | `wrong-outcome` |
//! | a read | it returns the values and revisions of a state during its call | `wrong-read`, `wrong-revision` |
//! | a time to live | the time never goes back; a key lasts that long, and no call sees it afterwards | `wrong-expiry` |
//! | a deadline | after each entry, exactly the keys whose last put had a time to live have one | `wrong-expiry` |
//! | a lease, a lock | a lease lasts as long as its holder was promised; until then, no later fencing token holds its lock | `false-holder` |
//! | a watch | it yields the next write under its prefix and skips none | `wrong-change` |
//! | a cache | it has the keys of its revision | `wrong-cache` |

use super::text::Text;
use aidb::cluster::format::{Write, writes};
use aidb::raft::Entry;
use aidb::replicated::format::{USER_KEYS, attached, revision_of, session_of, split_number};
use aidb::replicated::{Cached, Change, ChangeKind, Revision};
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

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn repetition_after(value: &str) -> String {
    format!("{value} again")
}

fn revision_at(index: u64, writes: u32) -> Revision {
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
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Lifetime {
    Lasting,
    TtlMs(u64),
    Lease(u64),
}

/// A point in a run, identified by the writes committed so far.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MapMoment {
    writes: usize,
    time_ms: u64,
}

/// A model of the replicated map that retains the state after every write.
#[derive(Default)]
pub(crate) struct MapHistory {
    last_index: u64,
    time_ms: u64,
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
    refused: BTreeSet<String>,
    /// Maps each committed put's name to its index in `writes`.
    puts: BTreeMap<String, usize>,
    /// The live leases, and the leases with at least one expired key.
    leases: BTreeSet<u64>,
    expired_leases: BTreeSet<u64>,
    /// For each lease that a holder relies on, the simulated time until which it must last.
    promises: BTreeMap<u64, u64>,
    /// The highest token that has held each lock.
    tokens: BTreeMap<String, u64>,
    /// The tokens that each node's latest process has held.
    tokens_by_node: BTreeMap<u8, Vec<u64>>,
}

impl MapHistory {
    pub(crate) fn now(&self) -> MapMoment {
        MapMoment { writes: self.writes.len(), time_ms: self.time_ms }
    }

    /// Records that a call is about to put `value`.
    pub(crate) fn announce(&mut self, value: &str, lifetime: Lifetime) {
        self.lifetimes.insert(value.to_owned(), lifetime);
    }

    /// Records that the batch that puts `value` then rewrites a key's existing value.
    pub(crate) fn announce_repetition(&mut self, value: &str, lifetime: Lifetime) {
        self.announce(&repetition_after(value), lifetime);
    }

    /// Records that a holder relies on its lease until `until_ns`, even if its process exits.
    pub(crate) fn note_promise(&mut self, lease: u64, until_ns: u64) {
        let promised_ns = self.promises.entry(lease).or_default();
        *promised_ns = until_ns.max(*promised_ns);
    }

    /// Records that a holder is about to give its lease up.
    pub(crate) fn release(&mut self, lease: u64) {
        self.promises.remove(&lease);
    }

    /// Records that a node restarts, which gives up its locks but not its plain leases.
    pub(crate) fn note_restart(&mut self, node: u8) {
        for token in self.tokens_by_node.remove(&node).unwrap_or_default() {
            self.release(token);
        }
    }

    /// Applies a log entry at `now_ns`. Does nothing if another node has already applied it.
    pub(crate) fn apply(&mut self, entry: &Entry, now_ns: u64) -> Result<(), Finding> {
        if entry.mark.index <= self.last_index {
            return Ok(());
        }
        self.last_index = entry.mark.index;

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
            let has_ended = !self.leases.contains(lease) || self.expired_leases.contains(lease);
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
        let Some(key) = stored.strip_prefix(USER_KEYS.0).map(text) else { return self.apply_record(write, time_ms) };

        let mut value = None;
        let kind = match write {
            Write::Put(_, put) => {
                self.apply_put(&key, value.insert(text(put)), revision)?;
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
        self.writes.push(CommittedWrite { revision, key, value, kind, time_ms, keys: self.keys.clone() });
        Ok(())
    }

    fn apply_put(&mut self, key: &str, value: &str, revision: Revision) -> Result<(), Finding> {
        let put = self.repetition.take().unwrap_or_else(|| value.to_owned());
        let repetition = repetition_after(&put);
        self.repetition = self.lifetimes.contains_key(&repetition).then_some(repetition);

        if self.refused.contains(&put) {
            return Err(("wrong-outcome", format!("put {put} was rejected but took effect")));
        }
        if self.puts.insert(put.clone(), self.writes.len()).is_some() {
            return Err(("wrong-outcome", format!("put {put} took effect twice")));
        }

        if let Some(Lifetime::Lease(lease)) = self.lifetimes.get(&put)
            && !self.leases.contains(lease)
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
            Write::Put(stored, _) => self.leases.extend(lease_of(stored)),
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

    fn check_expiry(&mut self, key: &str, removed: Option<ModelKey>, time_ms: u64) -> Result<(), Finding> {
        let Some(removed) = removed else { return Err(("wrong-expiry", format!("{key} expired but does not exist"))) };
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
        let model = writes.checked_sub(1).and_then(|last| self.writes[last].keys.get(key));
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

    /// Returns whether a key has this lease.
    pub(crate) fn has_lease(&self, key: &ModelKey, lease: Option<u64>) -> bool {
        self.lease_of(key) == lease
    }

    /// Checks an acknowledged put of `value` that was called at `began`, and returns its revision.
    pub(crate) fn check_put(&self, value: &str, began: MapMoment) -> Result<Revision, Finding> {
        match self.puts.get(value) {
            Some(at) if *at >= began.writes => Ok(self.writes[*at].revision),
            _ => Err(("wrong-outcome", format!("put {value} was acknowledged but is missing from the log"))),
        }
    }

    /// Checks an acknowledged put that rewrote an existing value after the put of `value`. It counts as an ordinary
    /// write.
    pub(crate) fn check_repetition(&self, value: &str, began: MapMoment) -> Result<Revision, Finding> {
        self.check_put(&repetition_after(value), began)
    }

    /// Checks a put that must never take effect.
    pub(crate) fn check_refusal(&mut self, value: &str) -> Result<(), Finding> {
        self.refused.insert(value.to_owned());
        if self.puts.contains_key(value) {
            return Err(("wrong-outcome", format!("put {value} was rejected but took effect")));
        }
        Ok(())
    }

    /// Checks a call that deleted the keys from `from` up to but excluding `to`, and then put `value`.
    pub(crate) fn check_removal(&self, value: &str, from: &str, to: &str) -> Result<(), Finding> {
        for (key, model) in &self.writes[self.puts[value]].keys {
            if (from..to).contains(&key.as_str()) && model.put != value {
                return Err(("wrong-outcome", format!("a key survived its deletion; {key}, before put {value}")));
            }
        }
        Ok(())
    }

    /// Returns whether the log has the put of `value`.
    pub(crate) fn has_put(&self, value: &str) -> bool {
        self.puts.contains_key(value)
    }

    /// Returns an upper bound on the cluster time between two committed puts.
    pub(crate) fn time_between(&self, first: &str, second: &str) -> Duration {
        let from_ms = self.writes[self.puts[first]].time_ms.0;
        let to_ms = self.writes[self.puts[second]].time_ms.1;
        Duration::from_millis(to_ms.saturating_sub(from_ms))
    }

    /// Returns whether the map still stores any session or `call_once` reply.
    pub(crate) fn remembers_calls(&self) -> bool {
        !self.dedup_keys.is_empty()
    }

    /// Returns whether the call that has put `value` may have seen a state of `key` for which `holds` is true.
    pub(crate) fn may_have_seen(&self, value: &str, key: &str, holds: impl Fn(Option<&ModelKey>) -> bool) -> bool {
        let at = self.puts[value];
        self.visible(at, key, self.writes[at].time_ms).into_iter().any(holds)
    }

    /// Returns whether any key attached to `lease` has expired.
    pub(crate) fn has_expired(&self, lease: u64) -> bool {
        self.expired_leases.contains(&lease)
    }

    /// Returns whether the map contains any lease or expiring key.
    pub(crate) fn has_transient_data(&self) -> bool {
        !self.leases.is_empty() || self.keys.values().any(|key| key.deadline_ms.is_some())
    }

    pub(crate) fn has_leases(&self) -> bool {
        !self.leases.is_empty()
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

    /// Checks the keys cached under `prefix`. Expired keys may be missing.
    pub(crate) fn check_cache(&self, prefix: &str, cached: &Cached) -> Result<(), Finding> {
        let writes = self.writes.partition_point(|write| write.revision <= cached.revision());
        let model = writes.checked_sub(1).map(|last| self.writes[last].keys.clone()).unwrap_or_default();
        let is_expected = |key: &str, model: &ModelKey| {
            let is_hidden = cached.get(key).is_none() && model.deadline_ms.is_some_and(|ms| ms <= self.time_ms);
            key.starts_with(prefix) && !is_hidden
        };

        let expected: Vec<_> = model
            .into_iter()
            .filter(|(key, model)| is_expected(key, model))
            .map(|(key, model)| (key, model.value))
            .collect();
        let found: Vec<_> = cached.iter().map(|(key, value)| (text(key), text(value))).collect();
        if found != expected {
            return Err(("wrong-cache", format!("a cache of {prefix:?} has {found:?}, expected {expected:?}")));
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
