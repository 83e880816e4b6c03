//! [`Mirror`]: an in-memory structure of the application that a [follower](crate::replicated::watch::follower) keeps in
//! step with typed maps.

use std::fmt;
use std::sync::Arc;

use super::format::ROW_KEYS;
use super::open::{OpenMap, Owner};
use super::view::{MapSource, MapView};
use super::watch::{MapEvent, decode_event};
use crate::replicated::format::without_prefix;
use crate::replicated::watch::follower::{Followed, FollowedKeys, Update};
use crate::replicated::{AsyncReplicated, Call, Change, ChangeKind, Replicated, Revision, View, Wait, Watch};
use aidb_engine::base::{Error, Result};
use aidb_engine::lsm::db_iter::bounds::Bounds;
use aidb_engine::typed::{Codec, Key};

type Decode<T> = Box<dyn Fn(&OpenMap, &Change) -> Result<Update<T>> + Send + Sync>;

/// Chooses the maps of a [`Mirror`]; see [`Replicated::mirror`].
#[must_use = "a mirror does nothing until it is started"]
pub struct MirrorBuilder<T> {
    calls: AsyncReplicated,
    source: MirroredMaps<T>,
}

struct MirroredMaps<T> {
    new: Box<dyn Fn() -> T + Send + Sync>,
    maps: Vec<(Arc<OpenMap>, Decode<T>)>,
}

/// Your own in-memory structure, such as a routing table, which this node keeps up to date with some typed maps.
///
/// ```no_run
/// # mod aidb { pub use {aidb_consensus::*, aidb_engine::*}; }
/// use aidb::MapDef;
/// use aidb::replicated::{MapEvent, Replicated};
/// use std::collections::HashMap;
///
/// const ROUTES: MapDef<String, u16> = MapDef::new("routes");
///
/// fn apply(ports: &mut HashMap<String, u16>, event: MapEvent<String, u16>) {
///     match event {
///         MapEvent::Put(host, port) => drop(ports.insert(host, port)),
///         MapEvent::Delete(host) => drop(ports.remove(&host)),
///         MapEvent::DeleteRange(range) => ports.retain(|host, _| !range.contains(host)),
///     }
/// }
///
/// # fn example(db: &Replicated) -> aidb::Result<()> {
/// let routes = db.map(ROUTES)?;
/// let ports = db.mirror(HashMap::new).follow(&routes, apply).start().wait()?;
/// routes.put("shop", &8080)?;
/// assert_eq!(ports.read_latest(|ports| ports["shop"]).wait()?, 8080);
/// # Ok(())
/// # }
/// ```
///
/// A thread of the mirror applies each atomic batch under a write lock, so readers see all of it or none. If the node
/// has lost the history that it needs, the mirror builds a new structure from a snapshot, and readers keep the old one
/// until then. It stops when its last clone is dropped.
///
/// If a row does not decode or your function panics, reads fail with that error instead of returning an outdated
/// structure. The mirror then tries to rebuild, at least every ten seconds, so it recovers once the row is replaced.
pub struct Mirror<T>(Followed<T>);

impl Replicated {
    /// Begins a [`Mirror`]. `new` returns an empty structure, initially and for each rebuild.
    pub fn mirror<T>(&self, new: impl Fn() -> T + Send + Sync + 'static) -> MirrorBuilder<T> {
        self.calls.mirror(new)
    }
}

impl AsyncReplicated {
    /// Same as [`mirror`](Replicated::mirror). Its waits inherit this handle's [deadline](Self::with_timeout).
    pub fn mirror<T>(&self, new: impl Fn() -> T + Send + Sync + 'static) -> MirrorBuilder<T> {
        MirrorBuilder { calls: self.clone(), source: MirroredMaps { new: Box::new(new), maps: Vec::new() } }
    }
}

impl<T: Send + Sync + 'static> MirrorBuilder<T> {
    /// Passes each change of `map` to `apply`, in commit order. A build passes it a put for each row, in key order, and
    /// takes the maps in the order of these calls.
    ///
    /// A put may replace a row, and a delete may name one that does not exist.
    pub fn follow<K: Key, V: 'static, C: Codec<V>, S>(
        mut self,
        map: &MapView<K, V, C, S>,
        apply: impl Fn(&mut T, MapEvent<K, V>) + Send + Sync + 'static,
    ) -> Self {
        let apply = Arc::new(apply);
        let decode: Decode<T> = Box::new(move |map, change| {
            let event = decode_event::<K, V, C>(map, change)?;
            let apply = apply.clone();
            Ok(Box::new(move |state| apply(state, event)))
        });
        self.source.maps.push((map.map.clone(), decode));
        self
    }

    /// Builds the structure from a view that includes every acknowledged write, and keeps it up to date from then on.
    ///
    /// The call fails like [`snapshot`](Replicated::snapshot), if a row does not decode, if your function panics, or if
    /// another `Replicated` has opened one of the maps.
    pub fn start(self) -> Call<Mirror<T>> {
        let MirrorBuilder { calls, source } = self;
        if let Err(error) = source.check(calls.shared.maps.owner) {
            return Call::failed(error);
        }
        calls.clone().read_view(0, |view| async move { Followed::on_thread(calls, source, view).await.map(Mirror) })
    }
}

impl<T> MirroredMaps<T> {
    fn check(&self, node: Owner) -> Result<()> {
        if self.maps.is_empty() {
            return Err(Error::invalid_argument("a mirror needs a map: call `follow` before `start`"));
        }
        for (map, _) in &self.maps {
            map.owner.check(node)?;
            // Another definition may still create it.
            if !map.is_committed {
                return Err(Error::invalid_argument(format_args!(
                    "the map {:?} is from a view in which it does not exist: open it with `Replicated::map`",
                    map.name()
                )));
            }
        }
        Ok(())
    }
}

impl<T: 'static> FollowedKeys<T> for MirroredMaps<T> {
    fn name(&self) -> &str {
        self.maps[0].0.name()
    }

    fn load(&self, view: &View) -> Result<T> {
        let rows = view.rows()?;
        let mut state = (self.new)();
        for (map, decode) in &self.maps {
            for entry in rows.clone().scan(map.span(Bounds::default())) {
                let (key, value) = entry.map(|entry| (entry.key, Some(entry.value)))?;
                let put = Change { key, value, kind: ChangeKind::Put, revision: view.revision, ends_batch: false };
                decode(map, &put)?(&mut state);
            }
        }
        Ok(state)
    }

    fn watch(&self, calls: &AsyncReplicated, after: Revision) -> Watch {
        let prefix = if let [(map, _)] = &self.maps[..] { &map.prefix } else { ROW_KEYS };
        Watch::of_group_prefix(calls.shared.clone(), prefix.to_vec(), after)
    }

    fn decode(&self, change: Change, updates: &mut Vec<Update<T>>) -> Result<()> {
        for (map, decode) in &self.maps {
            if change.key.starts_with(without_prefix(&map.prefix)) {
                updates.push(decode(map, &change)?);
            }
        }
        Ok(())
    }
}

impl<T: Send + Sync + 'static> Mirror<T> {
    /// Calls `read` with the structure as it is now, without contacting other nodes. It may lack the latest writes, and
    /// during an outage it has the last known state. Changes wait while `read` runs.
    ///
    /// # Errors
    /// Fails if the node has stopped, or while the mirror [cannot follow](Self) its maps.
    pub fn read<R>(&self, read: impl FnOnce(&T) -> R) -> Result<R> {
        self.0.try_read(read)
    }

    /// Like [`read`](Self::read), but first waits until the structure has every write that was acknowledged before this
    /// call, at any node.
    ///
    /// It also fails like [`snapshot`](Replicated::snapshot), or with [`TimedOut`](aidb_engine::ErrorKind::TimedOut) if the
    /// mirror does not catch up within the [timeout](crate::replicated::Cluster::timeout).
    pub fn read_latest<'a, R>(&'a self, read: impl FnOnce(&T) -> R + Send + 'a) -> Wait<'a, Result<R>> {
        let catching_up = self.0.catch_up();
        Wait::new(async move { catching_up.await.and_then(|()| self.read(read)) })
    }

    /// Waits until the structure has changed or been rebuilt since this handle's previous call, or since it started.
    ///
    /// It fails once the node has stopped.
    pub fn changed(&mut self) -> Wait<'_, Result<()>> {
        Wait::new(self.0.changed(|_| ()))
    }
}

impl<T> Clone for Mirror<T> {
    fn clone(&self) -> Self {
        Mirror(self.0.clone())
    }
}

impl<T> fmt::Debug for Mirror<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mirror").finish_non_exhaustive()
    }
}

impl<T> fmt::Debug for MirrorBuilder<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let maps = Vec::from_iter(self.source.maps.iter().map(|(map, _)| map.name()));
        f.debug_struct("MirrorBuilder").field("maps", &maps).finish()
    }
}
