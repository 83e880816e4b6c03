//! Async gets, snapshots and streams.

use super::{AsyncStep, HeldSnapshot};
use crate::SimEnv;
use crate::check::history::{Sight, Time};
use crate::check::value::KeyId;
use crate::host::world;
use crate::profile::engine::client::{scan_range, sights_of};
use crate::profile::engine::workload::{Scan, Walk};
use crate::profile::walk::bounds;
use aidb::async_db::AsyncView;
use aidb::env::Env;
use std::time::Duration;

impl AsyncStep<'_> {
    pub(super) fn snapshot(&mut self) -> Option<HeldSnapshot> {
        let db = &self.handles.db;
        let called = self.shared.tick();
        let snapshot = self.repeat_if_cancelled("snapshot", async || db.snapshot().await)?;
        Some((snapshot, self.shared.view(self.id, called, None)))
    }

    pub(super) fn get(&mut self, wanted: &[KeyId], held: Option<&HeldSnapshot>) {
        let shared = self.shared;
        let source = self.source(held);
        let called = shared.tick();
        let values = self.repeat_if_cancelled("get", async || match wanted {
            [key] => Ok(vec![source.get(shared.keys().bytes(*key)).await?]),
            _ => source.multi_get(wanted.iter().map(|key| shared.keys().bytes(*key))).await,
        });

        if let Some(sights) = values.and_then(|values| sights_of(shared, self.id, wanted, values)) {
            shared.saw(self.view(called, held), sights);
        }
    }

    /// Reads a stream in pages and single entries. If the scan has a limit, the stream is dropped before its end.
    pub(super) fn scan(&mut self, scan: &Scan, held: Option<&HeldSnapshot>) {
        let shared = self.shared;
        let Some(((start, end), prefix)) = scan_range(shared.keys(), scan) else { return };
        let mut stream = match prefix {
            Some(prefix) => self.source(held).prefix(prefix),
            None => self.source(held).range(bounds(shared.keys(), (start, end))),
        };
        let is_reversed = matches!(scan.walk, Walk::Backward | Walk::Inward);
        if is_reversed {
            stream = stream.rev();
        }
        if self.random.one_in(4) {
            stream = stream.without_caching();
        }

        // The database is so small that, with the default chunk size, nearly every scan would have only one await
        // point.
        let chunk_bytes = self.random.pick(&[1, 1, 300, 1 << 20]);
        world().machines.borrow_mut().get(self.env().process().node).limits.insert("async.chunk_bytes", chunk_bytes);

        let called = shared.tick();
        let mut view = None;
        let mut found = Vec::new();
        let mut has_ended = false;
        while !has_ended && found.len() < scan.limit.into() {
            let page_len = self.random.pick(&[1, 3, 20]);
            let page = self.repeat_if_cancelled("scan", async || match page_len {
                1 => stream.next().await.into_iter().collect(),
                _ => stream.next_page(page_len).await,
            });
            let Some(page) = page else { break };

            if view.is_none() {
                view = Some(self.view(called, held));
                self.env().sleep(Duration::from_micros(scan.pause_us.into()));
            }
            has_ended = page.len() < page_len;
            found.extend(page.iter().filter_map(|entry| shared.entry(self.id, &entry.key, &entry.value)));
        }

        let Some(view) = view else { return };
        let (start, end) = match found.last() {
            Some((last, _)) if !has_ended && is_reversed => (*last, end),
            Some((last, _)) if !has_ended => (start, last + 1),
            _ => (start, end),
        };
        if is_reversed {
            found.reverse();
        }
        shared.saw(view, [Sight { start, end, found }]);
    }

    /// Returns the keyspace that this step reads, as of the `held` snapshot if there is one.
    fn source(&self, held: Option<&HeldSnapshot>) -> AsyncView<SimEnv> {
        let keyspace = match &self.handles.twin {
            Some(twin) if self.id % 2 == 1 => twin.clone(),
            _ => self.handles.db.default_keyspace(),
        };
        held.map_or_else(|| AsyncView::clone(&keyspace), |(snapshot, _)| snapshot.keyspace(&keyspace))
    }

    /// Returns the view in the history that a read belongs to.
    fn view(&self, called: Time, held: Option<&HeldSnapshot>) -> usize {
        held.map_or_else(|| self.shared.view(self.id, called, None), |(_, view)| *view)
    }
}
