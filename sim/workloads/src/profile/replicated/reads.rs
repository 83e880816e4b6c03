//! The operations that read keys: gets, views, backups, watches and caches.

use super::client::{MapClient, call, text};
use super::command::GET;
use super::waits::{await_within, within};
use super::workload::{Api, KEYS, Key, Prefix, ReadMethod, Slot, Span, WatchStart};
use crate::check::replicated::{MapMoment, ModelKey};
use aidb::lsm::DB;
use aidb::replicated::{Cache, Cached, Revision, Versioned, View, Watch};
use aidb::{Entry, ErrorKind, Options, Result};
use aidb_sim::Simulated;
use std::ops::Bound;
use std::rc::Rc;
use std::time::Duration;

/// How many changes a step takes from a watch, so that it often stops within a batch.
const CHANGES_PER_STEP: usize = 3;
const CHANGE_TIMEOUT: Duration = Duration::from_millis(100);

type Pairs = Vec<(String, String)>;

/// A view and what it held when it was first read, which must never change.
pub(super) struct OpenView {
    view: View,
    pairs: Pairs,
}

pub(super) struct OpenCache {
    cache: Cache,
    /// The revision that the cache last reported as changed.
    reported: Revision,
}

fn pairs_of(entries: impl Iterator<Item = Result<Entry>>) -> Result<Pairs> {
    entries.map(|entry| entry.map(|entry| (text(&entry.key), text(&entry.value)))).collect()
}

impl MapClient {
    pub(super) fn get(&self, key: Key, method: ReadMethod, api: Api) -> Result<Option<String>> {
        let began = self.now();
        let value = match method {
            ReadMethod::Get => call!(self, api, get(key.get()))?.map(|value| text(&value)),
            ReadMethod::Versioned => self.get_versioned(key, api)?.map(|found| text(&found.value)),
            ReadMethod::Snapshot => call!(self, api, snapshot())?.get(key.get())?.map(|value| text(&value)),
            ReadMethod::Query => {
                Some(text(&call!(self, api, query(GET, key.get()))?)).filter(|value| !value.is_empty())
            }
        };
        self.require_value(key, began, value.as_ref());
        Ok(value)
    }

    fn require_value(&self, key: Key, began: MapMoment, value: Option<&String>) {
        let shows = |model: Option<&ModelKey>| model.map(|model| &model.value) == value;
        let is_valid = self.history(|history| history.check_read(key.get(), began, shows));
        self.require(is_valid, "wrong-read", || format!("a read of {} returned {value:?}", key.get()));
    }

    pub(super) fn get_versioned(&self, key: Key, api: Api) -> Result<Option<Versioned>> {
        let began = self.now();
        let found = call!(self, api, get_versioned(key.get()))?;
        self.require_value(key, began, found.as_ref().map(|found| text(&found.value)).as_ref());
        let Some(versioned) = &found else { return Ok(None) };

        let is_valid = self.history(|history| {
            history.check_read(key.get(), began, |model| model.is_some_and(|model| history.describes(model, versioned)))
        });
        self.require(is_valid, "wrong-revision", || format!("a read of {} returned {versioned:?}", key.get()));
        Ok(found)
    }

    /// Takes a view and reads it. A snapshot must also be as current as a get.
    pub(super) fn take_view(&self, is_local: bool, api: Api) -> Result<OpenView> {
        let began = self.now();
        let view = if is_local { self.db.local() } else { call!(self, api, snapshot())? };
        let open = OpenView { pairs: pairs_of(view.iter())?, view };
        if !is_local {
            for key in KEYS {
                let found = open.pairs.iter().find(|(stored, _)| stored == key.get());
                self.require_value(key, began, found.map(|(_, value)| value));
            }
        }
        self.check_view(&open)?;
        Ok(open)
    }

    pub(super) fn open_view(&self, slot: Slot, is_local: bool, api: Api) -> Result<()> {
        let open = self.take_view(is_local, api)?;
        drop(self.handles.views[slot.get()].replace(Some(Rc::new(open))));
        Ok(())
    }

    pub(super) fn read_view(&self, slot: Slot) -> Result<()> {
        let open = self.handles.views[slot.get()].borrow().clone();
        open.map_or(Ok(()), |open| self.check_view(&open))
    }

    /// Compares a view with the model, and reads it in every way.
    fn check_view(&self, OpenView { view, pairs }: &OpenView) -> Result<()> {
        let revision = view.revision();
        // A node applies an entry just before it shows it to the model.
        let is_modelled = self.history(|history| history.covers(revision));
        if is_modelled {
            self.check(|history| {
                history.check_contents("", revision, pairs).map_err(|why| ("wrong-read", format!("a view {why}")))
            });
        }
        let require = |how: &str, found: Pairs, is_in: &dyn Fn(&str) -> bool| {
            let expected = Vec::from_iter(pairs.iter().filter(|(key, _)| is_in(key)).cloned());
            self.require(found == expected, "wrong-read", || {
                format!("a view's {how} yields {found:?}, expected {expected:?}")
            });
        };

        // Take entries from both ends in turn, until the ends meet.
        let mut scan = view.iter();
        let mut ends = [Vec::new(), Vec::new()];
        for end in [0, 1].into_iter().cycle() {
            let Some(entry) = (if end == 0 { scan.next() } else { scan.next_back() }) else { break };
            ends[end].push(entry);
        }
        let [front, back] = ends;
        require("two-ended scan", pairs_of(front.into_iter().chain(back.into_iter().rev()))?, &|_| true);

        for prefix in [Prefix::Empty, Prefix::A, Prefix::A2].map(Prefix::get) {
            require("prefix scan", pairs_of(view.prefix(prefix))?, &|key| key.starts_with(prefix));
        }
        for (from, to) in [Span::A2ToB2, Span::FromB].map(Span::get) {
            let bounds = (Bound::Excluded(from), to.map_or(Bound::Unbounded, Bound::Included));
            let mut found = pairs_of(view.range::<&str>(bounds).rev())?;
            found.reverse();
            require("reverse scan", found, &|key| from < key && to.is_none_or(|to| key <= to));
        }

        for key in KEYS.map(Key::get) {
            let found = view.get(key)?.map(|value| (key.to_owned(), text(&value)));
            require("get", Vec::from_iter(found.clone()), &|stored| stored == key);
            if found.is_some() && is_modelled {
                let expires = view.expires_at(key)?.is_some();
                // This fails for a view that predates revision tracking.
                let versioned = view.get_versioned(key).ok();
                self.check(|history| history.check_attributes(key, revision, expires, versioned));
            }
        }
        Ok(())
    }

    /// Checks all that the node can show without asking the leader. Errors only end the check of one handle.
    pub(super) fn check_every_view(&self) {
        let _ = self.take_view(true, Api::Blocking);
        for slot in [Slot::First, Slot::Second] {
            let _ = self.read_view(slot);
        }
        for prefix in self.cached_prefixes() {
            let _ = self.inspect_cache(prefix, false, Api::Blocking);
        }
        let watched = Vec::from_iter(self.handles.watches.borrow().keys().copied());
        for prefix in watched {
            let _ = self.use_watch(prefix, |watch| self.take_changes(prefix, watch, usize::MAX, Duration::ZERO, false));
        }
    }

    /// Checks that a backup has the current keys. Those with a TTL or a lease may have expired in it.
    pub(super) fn backup(&self) -> Result<()> {
        let dir = format!("/backup{}", self.node.env().bits());
        let began = self.now();
        self.db.backup(&dir)?;
        let pairs = pairs_of(DB::open_in(self.node.env(), &dir, Options::default())?.iter())?;

        for key in KEYS.map(Key::get) {
            let value = pairs.iter().find(|(stored, _)| stored == key).map(|(_, value)| value);
            let is_valid = self.history(|history| {
                history.check_read(key, began, |model| {
                    model.map(|model| &model.value) == value
                        || value.is_none() && model.is_some_and(|model| history.expires(model))
                })
            });
            self.require(is_valid, "wrong-read", || format!("a backup has {value:?} in {key}"));
        }
        Ok(())
    }

    pub(super) fn watch(&self, prefix: Prefix, start: WatchStart, requires_leader: bool, is_async: bool) -> Result<()> {
        self.use_watch(prefix, |watch| {
            match start {
                WatchStart::Continue | WatchStart::Resume => {}
                WatchStart::Snapshot => self.note_watched(prefix, self.db.snapshot()?.revision()),
                WatchStart::Beginning => self.note_watched(prefix, Revision::default()),
            }
            if start != WatchStart::Continue {
                let new = self.db.to_async().watch(prefix.get(), self.watched(prefix));
                *watch = if requires_leader { new.require_leader() } else { new };
            }
            self.take_changes(prefix, watch, CHANGES_PER_STEP, CHANGE_TIMEOUT, is_async)
        })
    }

    /// Runs `body` on the node's watch of `prefix`, unless another client is using it.
    fn use_watch(&self, prefix: Prefix, body: impl FnOnce(&mut Watch) -> Result<()>) -> Result<()> {
        let handles = &self.handles;
        if !handles.busy_watches.borrow_mut().insert(prefix) {
            return Ok(());
        }
        let previous = handles.watches.borrow_mut().remove(&prefix);
        let mut watch = previous.unwrap_or_else(|| self.db.watch(prefix.get(), self.watched(prefix)));

        let mut outcome = body(&mut watch);
        match &outcome {
            Ok(()) => drop(handles.watches.borrow_mut().insert(prefix, watch)),
            Err(error) if *error.kind() == ErrorKind::NotFound => {
                outcome = self.db.snapshot().map(|view| self.note_watched(prefix, view.revision()));
            }
            Err(_) => {}
        }
        handles.busy_watches.borrow_mut().remove(&prefix);
        outcome
    }

    fn watched(&self, prefix: Prefix) -> Revision {
        self.run.with(|state| *state.watched.entry((self.handles.number, prefix)).or_default())
    }

    fn note_watched(&self, prefix: Prefix, revision: Revision) {
        self.run.with(|state| state.watched.insert((self.handles.number, prefix), revision));
    }

    fn take_changes(
        &self,
        prefix: Prefix,
        watch: &mut Watch,
        count: usize,
        time: Duration,
        is_async: bool,
    ) -> Result<()> {
        for _ in 0..count {
            let next =
                if is_async { within(&self.node, time, watch.recv()).transpose() } else { watch.next_timeout(time) };
            let Some(change) = next? else { break };
            self.check(|history| history.check_change(prefix.get(), self.watched(prefix), &change));
            self.note_watched(prefix, change.revision);
        }

        let passed = watch.revision();
        let next = self.next_unwatched(prefix);
        let has_missed = next.is_some_and(|next| next <= passed);
        self.require(!has_missed, "wrong-change", || format!("a watch on {prefix:?} skipped the change at {next:?}"));
        self.note_watched(prefix, passed.max(self.watched(prefix)));
        Ok(())
    }

    fn next_unwatched(&self, prefix: Prefix) -> Option<Revision> {
        self.history(|history| history.next_revision(prefix.get(), self.watched(prefix)))
    }

    fn cached_prefixes(&self) -> Vec<Prefix> {
        self.handles.caches.borrow().keys().copied().collect()
    }

    /// Checks the node's cache of `prefix`, and returns whether it has caught up.
    pub(super) fn inspect_cache(&self, prefix: Prefix, reopens: bool, api: Api) -> Result<bool> {
        if reopens {
            self.handles.caches.borrow_mut().remove(&prefix);
        }
        let previous = self.handles.caches.borrow_mut().remove(&prefix);
        let mut open = match previous {
            Some(open) => open,
            None => call!(self, api, cache(prefix.get()))
                .map(|cache| OpenCache { reported: cache.current().revision(), cache })?,
        };

        let mut cached = open.cache.current();
        if cached.revision() != open.reported {
            self.check_cached(prefix, &cached);
            cached =
                await_within(&self.node.env(), Duration::ZERO, "a cache's notification is late", open.cache.changed())?;
        }
        self.check_cached(prefix, &cached);
        self.require(cached.revision() >= open.reported, "wrong-cache", || "a cache went back in time".to_owned());
        open.reported = cached.revision();

        let replaced = self.handles.caches.borrow_mut().insert(prefix, open);
        drop(replaced);
        Ok(self.history(|history| history.next_revision(prefix.get(), cached.revision())).is_none())
    }

    fn check_cached(&self, prefix: Prefix, cached: &Cached) {
        let pairs = Vec::from_iter(cached.iter().map(|(key, value)| (text(key), text(value))));
        let verdict = self.history(|history| history.check_contents(prefix.get(), cached.revision(), &pairs));
        self.run.enforce(verdict.map_err(|why| ("wrong-cache", format!("a cache {why}"))));

        let is_consistent = cached.len() == pairs.len()
            && cached.iter().rev().map(|(key, _)| text(key)).eq(pairs.iter().rev().map(|(key, _)| key.clone()))
            && cached.iter().all(|(key, value)| cached.get(key) == Some(value));
        self.require(is_consistent, "wrong-cache", || "a cache's gets, scans and length disagree".to_owned());
    }

    /// Advances the node's watches and checks its caches, including one of each that every node has at the end. Returns
    /// whether all have seen every change.
    pub(super) fn has_caught_up(&self) -> bool {
        let own = [Prefix::Empty, Prefix::A, Prefix::A2, Prefix::B][usize::from(self.handles.number - 1) % 4];
        let mut watched = self.run.with(|state| Vec::from_iter(state.watched.keys().copied()));
        watched.retain(|(node, prefix)| *node == self.handles.number && *prefix != own);

        let has_watched = |prefix| {
            let outcome =
                self.use_watch(prefix, |watch| self.take_changes(prefix, watch, usize::MAX, CHANGE_TIMEOUT, false));
            outcome.is_ok() && self.next_unwatched(prefix).is_none()
        };
        let is_cached = |prefix| self.inspect_cache(prefix, false, Api::Blocking).unwrap_or(false);
        watched.into_iter().map(|(_, prefix)| prefix).chain([own]).all(has_watched)
            && self.cached_prefixes().into_iter().chain([own]).all(is_cached)
    }
}
