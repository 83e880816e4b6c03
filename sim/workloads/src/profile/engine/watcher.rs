//! Watchers, each of which runs on a fiber of its own until it stops, lags or the database closes.
//!
//! [`WatchHistory`](crate::check::watches::WatchHistory) checks what they received when the database is next opened.

use super::Shared;
use super::client::Caller;
use super::handles::{Handle, Held};
use super::op::{Level, Reaction, Scan, Span, Walk};
use super::opened::Opened;
use super::space::{Event, Events};
use crate::check::history::Ending;
use crate::check::value::{KeyId, StepId, operands};
use crate::check::watches::{Delivery, Effect, Effects, Observed, WatchState};
use aidb::env::Env;
use aidb::{AsyncWatcher, ErrorKind, Result, WatchEvent, Watcher};
use aidb_env::JoinHandle;
use aidb_sim::Simulated;
use aidb_sim::base::chooser::Salted;
use aidb_sim::host::block_on;
use aidb_sim::runtime::env::expiry_clock_bounds;
use aidb_sim::runtime::nodes::{crash_nodes, loss};
use std::rc::{Rc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const SMALL_BUFFER_BYTES: usize = 300;
/// Longer than any injected delay.
const CATCH_UP_TIME: Duration = Duration::from_secs(600);

pub(super) enum AnyWatcher<K, V> {
    Blocking(Watcher<K, V>),
    Async(AsyncWatcher<K, V>),
}

impl<K: 'static, V: 'static> AnyWatcher<K, V> {
    pub(super) fn into_events(
        mut self,
        buffer_bytes: usize,
        convert: impl Fn(WatchEvent<K, V>) -> Event + 'static,
    ) -> Box<dyn Events> {
        match &mut self {
            AnyWatcher::Blocking(watcher) => watcher.set_buffer_bytes(buffer_bytes),
            AnyWatcher::Async(watcher) => watcher.set_buffer_bytes(buffer_bytes),
        }
        Box::new((self, convert))
    }
}

impl<K, V, F: Fn(WatchEvent<K, V>) -> Event> Events for (AnyWatcher<K, V>, F) {
    /// Gives up once before it waits, which must lose nothing.
    fn next(&mut self) -> Option<Result<Event>> {
        let event = match &mut self.0 {
            AnyWatcher::Blocking(watcher) => watcher.next_within(Duration::from_millis(1)).or_else(|| watcher.next()),
            AnyWatcher::Async(watcher) => {
                let cancelled = std::pin::pin!(watcher.next()).poll(&mut Context::from_waker(Waker::noop()));
                if let Poll::Ready(event) = cancelled { event } else { block_on(watcher.next()) }
            }
        };
        event.map(|event| event.map(&self.1))
    }

    fn position(&self) -> (u64, bool) {
        match &self.0 {
            AnyWatcher::Blocking(watcher) => (watcher.seq().0, watcher.ends_batch()),
            AnyWatcher::Async(watcher) => (watcher.seq().0, watcher.ends_batch()),
        }
    }
}

impl Caller<'_> {
    /// Watches the part of `span` that is in the keyspace of its first key. Returns the snapshot, unless it
    /// cannot read every key, and the fiber.
    pub(super) fn watch(
        &self,
        span: Span,
        has_small_buffer: bool,
        reaction: Reaction,
    ) -> Result<(Option<Held>, JoinHandle)> {
        let span = span.resolve(self.keys());
        let part = self.part_of(span.start);
        let span = span.within(part.keys.clone());
        let buffer_bytes = if has_small_buffer { SMALL_BUFFER_BYTES } else { usize::MAX };

        let space = part.space.unindexed().expect("an indexed map has no watches");
        let called = self.shared.tick();
        let (handle, events) = if self.async_db().is_some() {
            space.watch_async(span, buffer_bytes).map(|(it, events)| (Handle::AsyncSnapshot(it), events))
        } else {
            space.watch(span, buffer_bytes).map(|(it, events)| (Handle::Snapshot(it), events))
        }?;
        // The view checks that the snapshot is at the watcher's starting point.
        let (snapshot_seq, _) = events.position();
        let held = self.held(called, Some(snapshot_seq), handle);

        let observed = Observed {
            range: span.keys(),
            snapshot_seq,
            is_snapshot_synced: self.workload().default_level() == Level::Sync,
            has_small_buffer,
            snapshot: Vec::new(),
            deliveries: Vec::new(),
            state: WatchState::Reading,
        };
        let index = self.shared.with(|state| {
            state.own.watches.watches.push(observed);
            state.own.watches.watches.len() - 1
        });
        let (shared, opened) = (self.shared.clone(), Rc::downgrade(self.opened));
        let observer = Observer { shared, opened, id: self.id, index, reaction };
        let fiber = self.env.spawn_local("watcher", move || observer.run(events));

        match self.scan(Some(&held), &Scan::of(span, Walk::Forward)) {
            Ok(sights) => self.shared.with(|state| state.own.watches.watches[index].snapshot = sights),
            Err(error) => self.shared.record_error(|| format!("the snapshot of the watch in step {}", self.id), &error),
        }
        // A blocking snapshot of a named keyspace has no way back to the default one.
        let is_usable = self.opened.spaces.all()[0].keys == part.keys;
        Ok((is_usable.then_some(held), fiber))
    }
}

/// Waits until every running watcher has received all commits, and all expiries so far.
pub(super) fn check_delivery(env: &Env, shared: &Shared) {
    // An unacknowledged commit can hold up later ones until the disk recovers.
    if shared.with(|state| state.history.commits.iter().any(|commit| commit.ending == Ending::Unknown)) {
        return;
    }

    let mut delay = Duration::from_millis(1);
    let clock = expiry_clock_bounds().since;
    while !shared.failed()
        && let Some(missed) = shared.with(|state| state.own.watches.backlog(&state.history, clock))
    {
        if delay > CATCH_UP_TIME {
            shared.fail("wrong-event", format!("a watcher missed {missed}, or was not woken for it"));
        }
        env.sleep(delay);
        delay *= 2;
    }
}

struct Observer {
    shared: Shared,
    /// A watcher must not keep the database open.
    opened: Weak<Opened>,
    id: StepId,
    /// The index of its record in the watch history.
    index: usize,
    reaction: Reaction,
}

impl Observer {
    fn run(self, mut events: Box<dyn Events>) {
        let mut random = Salted::new(self.id.into());
        let mut effects = Effects::new();
        let (mut last_seq, _) = events.position();
        let state = loop {
            match events.next() {
                Some(Ok(Event::Lagged)) => break WatchState::Lagged,
                Some(Ok(event)) => effects.extend(self.effects(event).unwrap_or_default()),
                Some(Err(error)) if *error.kind() != ErrorKind::Closed => {
                    self.shared.record_side_error(|| format!("the watcher of step {}", self.id), &error);
                    break WatchState::Stopped;
                }
                Some(Err(_)) | None => break WatchState::Complete,
            }

            let (seq, true) = events.position() else { continue };
            self.received(seq, seq == last_seq, std::mem::take(&mut effects));
            last_seq = seq;
            let env = Env::current();
            match self.reaction {
                Reaction::Sleep if random.one_in(3) => env.sleep(Duration::from_millis(5)),
                Reaction::Stop if random.one_in(4) => break WatchState::Stopped,
                Reaction::CutPower if random.one_in(4) => crash_nodes(Some(0), Some(loss(random.bits()))),
                _ => {}
            }
        };

        if !effects.is_empty() {
            self.shared.fail("wrong-event", "a watch ended in the middle of a batch".into());
        }
        self.shared.with(|shared| shared.own.watches.watches[self.index].state = state);
    }

    /// Returns `None` for a deleted range between two keys, or after reporting wrong bytes.
    fn effects(&self, event: Event) -> Option<Effects> {
        let entry = |(key, value): &(Vec<u8>, Vec<u8>)| self.shared.entry(self.id, key, value);
        let of_key = |key: KeyId, effect| (key..key + 1, effect);
        Some(match event {
            Event::Put { entry: pair, expires } => {
                let (key, stamp) = entry(&pair)?;
                vec![of_key(key, Effect::Put { stamp, expires })]
            }
            // A transaction may have combined several operands into one.
            Event::Merge(pair) => {
                let (key, stamp) = entry(&pair)?;
                if stamp.put_step().is_some() {
                    self.shared.fail("wrong-event", format!("the merge event for key {key} contains a whole value"));
                }
                operands(&pair.1).into_iter().map(|operand| of_key(key, Effect::Merge(operand))).collect()
            }
            Event::Delete(key) => vec![of_key(entry(&(key, Vec::new()))?.0, Effect::Delete)],
            Event::DeleteRange(keys) => vec![(*keys.first()?..keys.last()? + 1, Effect::DeleteRange)],
            Event::Lagged => return None,
        })
    }

    fn received(&self, seq: u64, is_expiry: bool, effects: Effects) {
        if !effects.is_empty() {
            let delivery = match is_expiry {
                true => Delivery::Expiry { effects, clock_max: expiry_clock_bounds().ever },
                false => Delivery::Commit { seq, effects },
            };
            self.shared.with(|state| state.own.watches.watches[self.index].deliveries.push(delivery));
        }
        if self.opened.upgrade().is_some_and(|opened| seq > opened.engine.visible_seq().0) {
            self.shared.fail("wrong-event", "a change was delivered before it was readable".into());
        }
    }
}
