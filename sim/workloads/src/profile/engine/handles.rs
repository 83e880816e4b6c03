//! The handles that a client holds from one step to the next.
//!
//! **Invariant.** A handle shows a single point in the commit order, in all keyspaces and for as long as it is held.
//!
//! A read-only instance shares only the disk with the writer. It includes every commit previously acknowledged as
//! written to the OS or synced, and modifies nothing, which the other checkers verify. It may also show a commit that
//! the writer's own readers do not see yet, because the log receives it before the memtable, so it does not constrain
//! later views. **Tripped by** `read_only_looks_once`, `read_only_without_log` and `read_only_removes_orphans`.

use super::client::Caller;
use super::op::{HandleKind, SLOTS, Scan, Slot, Span, Walk};
use super::recorder::DIR;
use super::space::{Entries, Source};
use crate::check::history::{Promise, Sight, Time, View};
use crate::check::value::KeyId;
use aidb::async_db::AsyncSnapshot;
use aidb::lsm::{CompactionPause, Cursor};
use aidb::{DB, ReadOnly, Result, Snapshot, Transaction, TransactionOptions};
use aidb_sim::Simulated;
use std::cell::RefCell;
use std::ops::Range;
use std::time::Duration;

pub(super) enum Handle {
    Snapshot(Snapshot),
    AsyncSnapshot(AsyncSnapshot),
    Transaction(Box<RefCell<Transaction>>),
    ReadOnly(ReadOnly),
    /// Cannot be refreshed.
    ReadOnlySnapshot(ReadOnly),
    /// An unbounded cursor, and the keys of its keyspace.
    Cursor(Box<RefCell<Cursor>>, Range<KeyId>),
}

pub(super) struct Held {
    pub(super) handle: Handle,
    /// The index of its view in the history.
    pub(super) view: usize,
}

impl Held {
    fn is_read_only(&self) -> bool {
        matches!(self.handle, Handle::ReadOnly(_))
    }

    fn read_only((instance, view): (ReadOnly, usize)) -> Held {
        Held { handle: Handle::ReadOnly(instance), view }
    }
}

#[derive(Default)]
pub(super) struct Slots {
    held: [Option<Held>; SLOTS],
    pauses: [Option<CompactionPause>; SLOTS],
}

impl Slots {
    pub(super) fn get(&self, slot: Option<Slot>) -> Option<&Held> {
        self.held[usize::from(slot?) % SLOTS].as_ref()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Held> {
        self.held.iter().flatten()
    }

    pub(super) fn set(&mut self, slot: Slot, held: Held) {
        self.held[usize::from(slot) % SLOTS] = Some(held);
    }

    pub(super) fn release(&mut self, slot: Slot) -> Option<Held> {
        self.pauses[usize::from(slot) % SLOTS] = None;
        self.held[usize::from(slot) % SLOTS].take()
    }
}

impl Caller<'_> {
    pub(super) fn hold(&self, slots: &mut Slots, kind: HandleKind, slot: Slot) -> Result<()> {
        let previous = slots.release(slot).filter(|held| kind == HandleKind::ReadOnly && held.is_read_only());
        let held = match (kind, previous) {
            (HandleKind::CompactionPause, _) => {
                slots.pauses[usize::from(slot) % SLOTS] = Some(self.pause_compactions()?);
                return Ok(());
            }
            (_, Some(Held { handle: Handle::ReadOnly(instance), view })) => {
                slots.set(
                    slot % SLOTS as Slot + 1,
                    Held { handle: Handle::ReadOnlySnapshot(instance.snapshot()), view },
                );
                Held::read_only(self.read_only(|| instance.refresh().map(|_| instance))?)
            }
            (HandleKind::ReadOnly, _) => Held::read_only(self.open_read_only()?),
            (HandleKind::Transaction, _) => {
                let called = self.shared.tick();
                let txn = self.opened.engine.transaction(TransactionOptions::default());
                self.held(called, Some(txn.seq().0), Handle::Transaction(Box::new(txn.into())))
            }
            (HandleKind::Cursor, _) if !self.workload().is_typed() => self.cursor(slot)?,
            (HandleKind::Snapshot | HandleKind::Cursor, _) => self.snapshot()?,
        };
        slots.set(slot, held);
        Ok(())
    }

    /// Records the view of a handle that was requested at `called`.
    pub(super) fn held(&self, called: Time, seq: Option<u64>, handle: Handle) -> Held {
        let view = match handle {
            Handle::Transaction(_) => self.shared.tentative_view(self.id, called, seq),
            _ => self.shared.view(self.id, called, seq),
        };
        Held { handle, view }
    }

    pub(super) fn snapshot(&self) -> Result<Held> {
        let called = self.shared.tick();
        if let Some(db) = self.async_db() {
            let snapshot = self.poller.finish(async || db.snapshot().await)?;
            return Ok(self.held(called, None, Handle::AsyncSnapshot(snapshot)));
        }
        let snapshot = self.opened.engine.snapshot();
        Ok(self.held(called, Some(snapshot.seq().0), Handle::Snapshot(snapshot)))
    }

    fn cursor(&self, slot: Slot) -> Result<Held> {
        let parts = self.opened.spaces.all();
        let part = &parts[usize::from(slot) % parts.len()];
        let reader = part.space.reader(Source::Latest)?;

        let called = self.shared.tick();
        let Entries::Raw(iterator) = reader.entries(&Scan::of(Span::all(self.keys()), Walk::Forward))? else {
            unreachable!("a raw keyspace has raw iterators")
        };
        Ok(self.held(called, None, Handle::Cursor(Box::new(iterator.into_cursor()?.into()), part.keys.clone())))
    }

    fn pause_compactions(&self) -> Result<CompactionPause> {
        let engine = &self.opened.engine;
        let pause = engine.pause_compactions()?;
        // Another client could compact manually.
        if self.workload().clients() == 1 {
            let compactions = engine.statistics().compactions;
            self.env.sleep(Duration::from_secs(2));
            self.shared.expect("compactions during a pause", engine.statistics().compactions, compactions);
        }
        Ok(pause)
    }

    /// Reads everything through a read-only instance, which usually is the `previous` one after a refresh.
    pub(super) fn look(&self, previous: Option<ReadOnly>) -> Result<ReadOnly> {
        let (instance, view) = match previous {
            Some(instance) if !self.id.is_multiple_of(3) => self.read_only(|| instance.refresh().map(|_| instance))?,
            previous => {
                drop(previous);
                self.open_read_only()?
            }
        };
        if let Some(content) = self.opened.read_content_of(self.shared, || Source::ReadOnly(&instance), false)? {
            self.shared.saw(view, [Sight { start: 0, end: self.keys().count(), found: content.into_iter().collect() }]);
        }

        if self.id.is_multiple_of(4) {
            let listed = instance.tables()?.len() as u64;
            self.shared.expect("ReadOnly::tables", listed <= instance.statistics().sstable_count, true);
            instance.verify().problems.into_iter().next().map_or(Ok(()), Err)?;
        }
        Ok(instance)
    }

    fn open_read_only(&self) -> Result<(ReadOnly, usize)> {
        let mut options = self.workload().engine_options(self.env.incarnation());
        // A reader need not have the writer's options.
        if self.id % 2 == 1 {
            options.memtable_bytes = 4 << 10;
            options.block_cache_bytes = 0;
        }
        self.read_only(|| DB::open_read_only_in(self.env.clone(), DIR, options))
    }

    /// Records the view of the instance that `scan` opens or refreshes.
    fn read_only(&self, scan: impl FnOnce() -> Result<ReadOnly>) -> Result<(ReadOnly, usize)> {
        let step = self.id;
        let seq_min = self.shared.with(|state| {
            let history = &mut state.history;
            history.tick();
            let written = history.commits.iter().filter(|commit| history.promise(commit) >= Promise::Process);
            written.filter_map(|commit| commit.seqs()).map(|(_, last)| last).max().unwrap_or(0)
        });

        let instance = scan()?;
        let seq = instance.visible_seq().0;
        if seq < seq_min {
            let message =
                format!("step {step}: the read-only view ends at sequence {seq}, but {seq_min} was acknowledged");
            self.shared.fail("wrong-read", message);
        }

        let view = self.shared.with(|state| {
            // Opening skips a failed ingest's sequence numbers, but on a full disk it cannot record that for readers.
            let seq = Some(seq.max(state.history.base_seq));
            state.history.views.push(View {
                step,
                called: 0,
                opened: Time::MAX,
                seq,
                late: true,
                is_tentative: false,
                sights: Vec::new(),
            });
            state.history.views.len() - 1
        });
        Ok((instance, view))
    }
}
