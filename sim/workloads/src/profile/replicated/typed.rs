//! The operations on typed maps, and on the mirror that follows both of them.

use super::client::MapClient;
use super::workload::{PairMethod, RowKey, TypedOp};
use crate::check::replicated::Finding;
use crate::check::typed_rows::{MAP_NAMES, ROW_KEYS, RowChange, TypedHistory, TypedRows};
use aidb::env::Env;
use aidb::replicated::{Cluster, CommandDef, Data, Map, MapEvent, Mirror, Txn};
use aidb::{ErrorKind, MapDef, Postcard, Result};
use std::time::Duration;

const MAPS: [MapDef<u8, u32, Postcard>; 2] = [MapDef::new(MAP_NAMES[0]), MapDef::new(MAP_NAMES[1])];
/// Would read each number as half of itself.
const IMPOSTOR: MapDef<u8, i32, Postcard> = MapDef::new(MAP_NAMES[0]);
/// Writes the same bytes, and extends the recorded schema.
const WIDENED: MapDef<u8, u128, Postcard> = MapDef::new(MAP_NAMES[0]);
/// Fits the original schema, but not the extended one.
const HALF_WIDENED: MapDef<u8, u64, Postcard> = MapDef::new(MAP_NAMES[0]);
/// Puts two values under one key, and replies with the first map's old value. It gives up afterward if the flag is set.
const PUT_PAIR: CommandDef<PairArgument, Result<Option<u32>, ()>, Postcard> = CommandDef::new("pair");
const CHANGE_TIMEOUT: Duration = Duration::from_millis(100);
/// Lets a mirror fall behind its node.
const SLOW_APPLY_TIME: Duration = Duration::from_millis(50);

type PairArgument = (u8, [u32; 2], bool);
type TypedMap = Map<u8, u32, Postcard>;
pub(super) type RowMirror = Mirror<TypedRows>;

pub(super) fn define(cluster: Cluster) -> Cluster {
    cluster.define(PUT_PAIR, |data: &mut Data<'_>, (key, values, gives_up)| {
        let old = data.view(MAPS[0])?.get(&key)?;
        for (map, value) in MAPS.into_iter().zip(values) {
            data.map(map)?.put(&key, &value)?;
        }
        Ok(if gives_up { Err(()) } else { Ok(old) })
    })
}

fn row_change(event: MapEvent<u8, u32>) -> RowChange {
    match event {
        MapEvent::Put(key, value) => RowChange::Put(key, value),
        MapEvent::Delete(key) => RowChange::Delete(vec![key]),
        MapEvent::DeleteRange(range) => RowChange::Delete(ROW_KEYS.filter(|key| range.contains(key)).collect()),
    }
}

fn apply(env: Env, map: usize) -> impl Fn(&mut TypedRows, MapEvent<u8, u32>) {
    move |rows, event| match row_change(event) {
        RowChange::Put(key, value) => {
            if value % 4 == 0 {
                env.sleep(SLOW_APPLY_TIME);
            }
            rows.insert((map, key), value);
        }
        RowChange::Delete(keys) => rows.retain(|(owner, key), _| *owner != map || !keys.contains(key)),
    }
}

impl MapClient {
    pub(super) fn typed(&self, op: TypedOp) -> Result<()> {
        match op {
            TypedOp::Put { key, ttl, is_async } => self.put_row(key, ttl.map(|ttl| ttl.get()), is_async),
            TypedOp::Pair { key, method } => self.put_pair(key, method),
            TypedOp::Update { key } => self.update_row(key),
            TypedOp::Delete { key, is_range: false } => self.open_map(0)?.delete(&key.get()),
            TypedOp::Delete { key, is_range: true } => self.open_map(0)?.delete_range(key.get()..),
            TypedOp::Get { key, is_async } => self.get_row(key, is_async),
            TypedOp::View { is_local } => self.view_rows(is_local),
            TypedOp::Watch => self.watch_rows(),
            TypedOp::Mirror { is_latest } => self.read_mirror(is_latest),
            TypedOp::PutAndMirror { key, is_latest } => {
                self.mirror()?;
                self.put_row(key, None, false)?;
                self.put_pair(key, PairMethod::Transaction)?;
                self.read_mirror(is_latest)
            }
            TypedOp::AwaitMirror => self.await_mirror(),
            TypedOp::OpenWithOtherType => self.open_with_other_type(),
        }
    }

    fn rows<R>(&self, body: impl FnOnce(&mut TypedHistory) -> R) -> R {
        body(&mut self.run.typed_history.borrow_mut())
    }

    fn check_rows(&self, body: impl FnOnce(&mut TypedHistory) -> Result<(), Finding>) {
        self.run.enforce(self.rows(body));
    }

    fn open_map(&self, map: usize) -> Result<TypedMap> {
        self.db.map(MAPS[map])
    }

    fn new_number(&self) -> u32 {
        self.run.with(|state| {
            state.values_made += 1;
            state.values_made
        })
    }

    /// Checks a call that puts `values`. If it succeeds, it returns the first one's old value if it has read that.
    fn check_puts(&self, values: &[u32], call: impl FnOnce() -> Result<Option<Option<u32>>>) -> Result<()> {
        let began = self.rows(|history| history.now());
        let outcome = call();
        for (at, value) in values.iter().enumerate() {
            match &outcome {
                Ok(seen) => {
                    self.check_rows(|history| history.check_put(*value, began, if at == 0 { *seen } else { None }))
                }
                Err(error) if *error.kind() == ErrorKind::Unknown => {}
                Err(_) => self.check_rows(|history| history.check_refusal(*value)),
            }
        }
        outcome.map(drop)
    }

    fn put_row(&self, key: RowKey, ttl_ms: Option<u64>, is_async: bool) -> Result<()> {
        let map = self.open_map(0)?;
        let value = self.new_number();
        if ttl_ms.is_some() {
            self.rows(|history| history.announce_ttl(value));
        } else if !is_async && value.is_multiple_of(3) {
            return self.put_widened(key, value);
        }
        let put = || match ttl_ms {
            Some(ttl_ms) => map.put_with_ttl(&key.get(), &value, Duration::from_millis(ttl_ms)),
            None if is_async => self.node.block_on(map.to_async().put(&key.get(), &value)),
            None => map.put(&key.get(), &value),
        };
        self.check_puts(&[value], || put().map(|()| None))
    }

    fn put_pair(&self, key: RowKey, method: PairMethod) -> Result<()> {
        let key = key.get();
        let values = [self.new_number(), self.new_number()];
        self.check_puts(&values, || match method {
            PairMethod::Transaction => {
                let txn = Txn::new().put_in(&self.open_map(0)?, &key, &values[0]);
                self.db.transact(txn.put_in(&self.open_map(1)?, &key, &values[1])).map(|_| None)
            }
            PairMethod::Command | PairMethod::FailingCommand => {
                let reply = self.db.invoke(PUT_PAIR, &(key, values, method == PairMethod::FailingCommand))?;
                reply.map(Some).map_err(|()| aidb::Error::conflict("the command gives up"))
            }
        })
    }

    fn update_row(&self, key: RowKey) -> Result<()> {
        let map = self.open_map(0)?;
        let value = self.new_number();
        self.check_puts(&[value], || {
            let mut seen = None;
            let update = |old: Option<u32>| {
                seen = old;
                if value.is_multiple_of(4) {
                    let is_rejected = map.clear().is_err_and(|error| *error.kind() == aidb::ErrorKind::InvalidArgument);
                    self.require(is_rejected, "escaped-write", || "an update closure has cleared its map".into());
                }
                // The new value inherits any deadline.
                self.rows(|history| history.announce_ttl(value));
                Some(value)
            };
            map.update(&key.get(), update).map(|_| Some(seen))
        })
    }

    fn get_row(&self, key: RowKey, is_async: bool) -> Result<()> {
        let key = key.get();
        let map = self.open_map(0)?;
        let began = self.rows(|history| history.now());
        let value = if is_async { self.node.block_on(map.to_async().get(&key)) } else { map.get(&key) }?;

        let seen = TypedRows::from_iter(value.map(|value| ((0, key), value)));
        let is_valid = self.rows(|history| history.has_had(began, &seen, &|map, other| (map, other) == (0, key)));
        self.require(is_valid, "wrong-read", || format!("a typed read of {key} returned {value:?}"));
        Ok(())
    }

    fn view_rows(&self, is_local: bool) -> Result<()> {
        let began = self.rows(|history| history.now());
        let view = if is_local { self.db.local() } else { self.db.snapshot()? };
        let mut seen = TypedRows::new();
        for (at, map) in MAPS.into_iter().enumerate() {
            let map = view.map(map)?;
            let rows = map.iter().collect::<Result<Vec<_>>>()?;
            let reversed = map.iter().rev().collect::<Result<Vec<_>>>()?;
            self.require(rows.iter().eq(reversed.iter().rev()), "wrong-read", || "two typed scans differ".to_owned());
            seen.extend(rows.into_iter().map(|(key, value)| ((at, key), value)));
        }

        // A node applies an entry just before it shows it to the model.
        let is_valid = self.rows(|history| {
            !history.covers(view.revision())
                || history.is_at(view.revision(), &seen) && (is_local || history.has_had(began, &seen, &|_, _| true))
        });
        self.require(is_valid, "wrong-read", || format!("a view at {} has the typed rows {seen:?}", view.revision()));
        Ok(())
    }

    /// Takes a few changes after those that this node has seen.
    fn watch_rows(&self) -> Result<()> {
        let map = self.open_map(0)?;
        let number = self.handles.number;
        let mut after = self.run.with(|state| *state.rows_watched.entry(number).or_default());
        let mut watch = map.watch(after);
        for _ in 0..3 {
            let change = match watch.next_timeout(CHANGE_TIMEOUT) {
                Err(error) if *error.kind() == ErrorKind::NotFound => {
                    after = map.snapshot()?.revision();
                    break;
                }
                change => change?,
            };
            let Some(change) = change else { break };
            let expected = self.rows(|history| history.next_change(0, after));
            let found = (change.revision, row_change(change.event));
            self.require(expected.as_ref() == Some(&found), "wrong-change", || {
                format!("a typed watch yields {found:?}, expected {expected:?}")
            });
            after = change.revision;
        }
        self.run.with(|state| state.rows_watched.insert(number, after));
        Ok(())
    }

    fn mirror(&self) -> Result<RowMirror> {
        let open = self.handles.mirror.borrow().clone();
        if let Some(mirror) = open {
            return Ok(mirror);
        }
        let builder = self.db.mirror(TypedRows::new).follow(&self.open_map(0)?, apply(self.node.env(), 0));
        let mirror = builder.follow(&self.open_map(1)?, apply(self.node.env(), 1)).start().wait()?;
        drop(self.handles.mirror.replace(Some(mirror.clone())));
        Ok(mirror)
    }

    pub(super) fn read_mirror(&self, is_latest: bool) -> Result<()> {
        let mirror = self.mirror()?;
        if !is_latest {
            return self.check_mirrored(0, &mirror.read(Clone::clone)?);
        }
        let began = self.rows(|history| history.now());
        self.check_mirrored(began, &mirror.read_latest(Clone::clone).wait()?)
    }

    /// Reads the mirror as soon as it changes, while another client writes.
    fn await_mirror(&self) -> Result<()> {
        let mut mirror = self.mirror()?;
        for _ in 0..8 {
            mirror.changed().wait_timeout(5 * CHANGE_TIMEOUT).transpose()?;
            self.check_mirrored(0, &mirror.read(Clone::clone)?)?;
        }
        Ok(())
    }

    fn check_mirrored(&self, began: usize, seen: &TypedRows) -> Result<()> {
        let is_valid = || self.rows(|history| history.has_had(began, seen, &|_, _| true));
        if !is_valid() {
            // The mirror may have loaded an entry that the model has yet to see.
            self.db.snapshot()?;
        }
        self.require(is_valid(), "wrong-mirror", || format!("a mirror has the rows {seen:?}"));
        Ok(())
    }

    fn put_widened(&self, key: RowKey, value: u32) -> Result<()> {
        self.check_puts(&[value], || self.db.map(WIDENED)?.put(&key.get(), &u128::from(value)).map(|()| None))?;
        let opens = self.db.snapshot()?.map(HALF_WIDENED).is_ok();
        self.require(!opens, "wrong-read", || "a map opens with a narrower type than it was written with".into());
        Ok(())
    }

    fn open_with_other_type(&self) -> Result<()> {
        let read = self.db.snapshot()?.map(IMPOSTOR).and_then(|map| map.first());
        self.require(!matches!(read, Ok(Some(_))), "wrong-read", || format!("another value type has read {read:?}"));
        Ok(())
    }
}
