//! [`Maps`]: declares a generated release to the engine, and reads and writes its maps.

use super::model::{Contents, FOREVER, Item, ItemKey, Rows, Rule};
use super::releases::{Conversion, DeclaredMap, Definition, Release, Step};
use aidb::env::Env;
use aidb::typed::{CodecError, MapBuilder, MapView, StepOutput};
use aidb::{DB, Index, IndexedMap, Map, MapDef, Postcard, Readable, Result, Transaction};
use aidb_sim::base::chooser::Salted;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// A map without rows, whose version is the number of the release.
const RELEASE: MapDef<u8, u8> = MapDef::new("release");
/// Outlasts every clock jump.
const LIFETIME_UNIT: Duration = Duration::from_secs(1 << 32);

const BY_AMOUNT: Index<(ItemKey, Item), (u32, ItemKey)> =
    Index::unique("amount", |(key, item)| Some((item.amount, *key)));
/// For each patch of a release. They have the same version, and agree on most rows.
const BY_TAG: [Index<Item, u8>; 3] = [
    Index::multi("tag", |it| tags(it, 0)),
    Index::multi("tag", |it| tags(it, 1)),
    Index::multi("tag", |it| tags(it, 2)),
];
/// For each version.
const BY_PADDING: [Index<Item, u16>; 2] = [
    Index::new("padding", |item: &Item| Some(item.padding.len() as u16)).unverified(),
    Index::new("padding", |item: &Item| item.padding.first().map(|byte| u16::from(*byte))).unverified().version(2),
];

type Builder<'a, const INDEXED: bool> = MapBuilder<'a, &'a DB, ItemKey, Item, Postcard, INDEXED>;

fn tags(item: &Item, patch: usize) -> Vec<u8> {
    vec![(item.amount % 4) as u8, if item.amount as usize / 4 % 8 == patch { 5 } else { 4 }]
}

fn map_name(name: u32) -> String {
    format!("map {name:06}")
}

fn map_def(name: &str, version: u32) -> MapDef<'_, ItemKey, Item, Postcard> {
    MapDef::new(name).version(version)
}

/// Returns the number of the release that has last upgraded the maps.
pub(super) fn stored_release(engine: &DB) -> Result<u32> {
    Ok(engine.map_version(RELEASE.name())?.unwrap_or(0))
}

pub(super) fn is_stored(engine: &DB, definition: Definition) -> Result<bool> {
    Ok(engine.map_version(&map_name(definition.name))? == Some(definition.version))
}

/// Drops the map `name` at whichever version the skipped releases have left it. Returns false if it is still there.
pub(super) fn drop_map(engine: &DB, name: u32) -> Result<bool> {
    let name = map_name(name);
    engine.drop_map(map_def(&name, engine.map_version(&name)?.unwrap_or(1)))?;
    Ok(engine.find_keyspace(&name).is_none())
}

/// One binary of the shop.
pub(super) struct Build {
    pub(super) release: Release,
    /// Chooses the function of one index.
    patch: usize,
    /// The steps fail from this call on.
    first_rejected_call: u32,
    calls: AtomicU32,
}

impl Build {
    pub(super) fn new(release: Release, is_broken: bool, random: &mut Salted) -> Build {
        let first_rejected_call = if is_broken { random.pick(&[0, 1, 3, 7, 40]) } else { u32::MAX };
        Build { release, patch: random.pick(&[0, 0, 0, 1, 2]), first_rejected_call, calls: AtomicU32::new(0) }
    }

    pub(super) fn code_id(&self) -> u64 {
        aidb_sim::roll(self.release.number.into(), "code ID", self.patch as u64)
    }

    pub(super) fn has_rejected_a_row(&self) -> bool {
        self.calls.load(Ordering::Relaxed) > self.first_rejected_call
    }

    fn convert_value(&self, rule: Rule, item: Item, other: Option<Item>) -> Result<Item, CodecError> {
        self.calls.fetch_add(1, Ordering::Relaxed);
        if self.has_rejected_a_row() {
            return Err("the row is rejected".into());
        }
        Ok(rule.value(item, other, || Env::current().rand_u64()))
    }

    fn declare<'a>(&'a self, engine: &'a DB, map: &DeclaredMap, random: &mut Salted) -> Builder<'a, false> {
        let mut builder = engine.migrate(map_def(&map_name(map.definition.name), map.definition.version));
        let mut conversions = map.conversions.clone();
        random.shuffle(&mut conversions);
        for mut conversion in conversions {
            random.shuffle(&mut conversion.steps);
            builder = self.add_steps(builder, map.definition, &conversion, random);
        }

        // Any earlier release may have had these.
        let kept = [
            ("amount", map.indexes.is_some()),
            ("tag", map.indexes.is_some_and(|indexes| indexes.has_tags)),
            ("padding", map.indexes.is_some_and(|indexes| indexes.padding_version > 0)),
        ];
        kept.into_iter().fold(builder, |builder, (name, is_kept)| if is_kept { builder } else { builder.without(name) })
    }

    fn add_steps<'a>(
        &'a self,
        mut builder: Builder<'a, false>,
        declared: Definition,
        conversion: &Conversion,
        random: &mut Salted,
    ) -> Builder<'a, false> {
        let to_name = map_name(conversion.to.name);
        let to = map_def(&to_name, conversion.to.version);
        for &Step { from, moves, rule } in &conversion.steps {
            let keeps_keys = matches!(rule, Rule::Reprice | Rule::Randomize);
            if keeps_keys && [from.name, conversion.to.name] == [declared.name; 2] && !random.one_in(3) {
                builder = builder.try_from(from.version, move |item| self.convert_value(rule, item, None));
                continue;
            }

            let step = move |key, item, rows: &mut StepOutput<'_, ItemKey, Item, Postcard>| {
                let other = match rule {
                    Rule::Read(map) => rows.old(map_def(&map_name(map.name), map.version))?.range(key..).next(),
                    _ => None,
                };
                let item = self.convert_value(rule, item, other.transpose()?.map(|(_, item)| item))?;
                for key in rule.keys(key, &item) {
                    rows.put(&key, &item)?;
                }
                Ok(())
            };
            let from_name = map_name(from.name);
            let from = map_def(&from_name, from.version);
            builder = if moves { builder.move_from(from, to, step) } else { builder.convert(from, to, step) };
        }
        if conversion.has_duplicates() { builder.merge_duplicates(to, Item::merge) } else { builder }
    }
}

enum Handle {
    Plain(Map<ItemKey, Item, Postcard>),
    Indexed(IndexedMap<ItemKey, Item, Postcard>),
}

/// Evaluates `$body` with either kind of handle.
macro_rules! with_map {
    ($handle:expr, $map:ident => $body:expr) => {
        match $handle {
            Handle::Plain($map) => $body,
            Handle::Indexed($map) => $body,
        }
    };
}

pub(super) struct Maps<'a> {
    build: &'a Build,
    handles: BTreeMap<Definition, Handle>,
}

impl<'a> Maps<'a> {
    /// Upgrades all maps together, with their declarations in a random order.
    pub(super) fn open(engine: &'a DB, build: &'a Build, random: &mut Salted) -> Result<Maps<'a>> {
        let mut maps = Vec::from_iter(&build.release.maps);
        random.shuffle(&mut maps);

        // Each element has one builder, of either type.
        let mut builders = Vec::new();
        for map in &maps {
            let builder = build.declare(engine, map, random);
            let Some(indexes) = map.indexes else {
                builders.push((vec![builder], Vec::new()));
                continue;
            };
            let mut builder = builder.with_keyed(BY_AMOUNT);
            if indexes.has_tags {
                builder = builder.with(BY_TAG[build.patch]);
            }
            if let Some(at) = indexes.padding_version.checked_sub(1) {
                builder = builder.with(BY_PADDING[at as usize]);
            }
            builders.push((Vec::new(), vec![builder]));
        }

        let number = build.release.number;
        let release =
            (1..number).fold(engine.migrate(RELEASE.version(number)), |it, old| it.from(old, |byte: u8| byte));
        let (opened, _) = engine.upgrade((builders, release))?;
        let handles = opened.into_iter().flat_map(|(plain, indexed)| {
            plain.into_iter().map(Handle::Plain).chain(indexed.into_iter().map(Handle::Indexed))
        });
        Ok(Maps { build, handles: maps.iter().map(|map| map.definition).zip(handles).collect() })
    }

    pub(super) fn read(&self) -> Result<Contents> {
        let maps = self.handles.iter().map(|(definition, it)| Ok((*definition, with_map!(it, map => read_rows(map))?)));
        Ok(Contents { release: self.build.release.number, maps: maps.collect::<Result<_>>()? })
    }

    /// Describes how the indexes differ from what their functions make of `contents`.
    pub(super) fn index_problems(&self, contents: &Contents) -> Result<Vec<String>> {
        let mut problems = Vec::new();
        for DeclaredMap { definition, indexes, .. } in &self.build.release.maps {
            let (Handle::Indexed(map), Some(indexes)) = (&self.handles[definition], indexes) else { continue };
            let (rows, patch) = (&contents.maps[definition], self.build.patch);
            problems.extend(map.check_indexes()?.problems.iter().map(ToString::to_string));

            let by_amount = map.by_keyed(BY_AMOUNT).iter().collect::<Result<Vec<_>>>()?;
            if by_amount.len() != rows.len() || !by_amount.is_sorted_by_key(|(_, item)| item.amount) {
                problems.push(format!("the index of amounts returns {by_amount:?}"));
            }
            if indexes.has_tags {
                let by_tag = map.by(BY_TAG[patch]).iter().keys().collect::<Result<Vec<_>>>()?;
                let entries = rows.iter().flat_map(|(key, row)| tags(&row.0, patch).into_iter().map(|tag| (tag, *key)));
                let mut expected = Vec::from_iter(entries);
                expected.sort();
                if by_tag != expected {
                    problems.push(format!("the index of tags returns {by_tag:?}"));
                }
            }
        }
        Ok(problems)
    }

    /// Makes the changes from `old` to `new`.
    pub(super) fn write(&self, transaction: &mut Transaction, old: &Contents, new: &Contents) -> Result<()> {
        for (definition, handle) in &self.handles {
            let (old, new) = (&old.maps[definition], &new.maps[definition]);
            for key in old.keys().filter(|key| !new.contains_key(key)) {
                with_map!(handle, map => transaction.map(map).delete(key))?;
            }
            for (key, (item, lifetime)) in new.iter().filter(|(key, row)| old.get(key) != Some(row)) {
                let keeps_expiry = old.get(key).is_some_and(|row| row.1 == *lifetime);
                with_map!(handle, map => match *lifetime {
                    _ if keeps_expiry => transaction.map(map).update(key, |_| Some(item.clone())).map(drop),
                    FOREVER => transaction.map(map).put(key, item),
                    units => transaction.map(map).put_with_ttl(key, item, LIFETIME_UNIT * units),
                })?;
            }
        }
        Ok(())
    }
}

fn read_rows(map: &MapView<ItemKey, Item, Postcard, impl Readable>) -> Result<Rows> {
    let mut rows = Rows::new();
    for row in map.iter() {
        let (key, item) = row?;
        assert!(rows.last_key_value().is_none_or(|(last, _)| *last < key), "wrong order: {key:?} follows {rows:?}");
        let lifetime = map.ttl(&key)?.map_or(FOREVER, |ttl| ttl.div_duration_f64(LIFETIME_UNIT).round() as u32);
        rows.insert(key, (item, lifetime));
    }
    Ok(rows)
}
