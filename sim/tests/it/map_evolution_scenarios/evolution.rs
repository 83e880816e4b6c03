//! An application whose releases take turns to migrate its map, copy it and change its indexes, checked against a model.
//!
//! A [`start`](Evolution::start) may fail or be killed anywhere, and the next one then runs the same release, so
//! that a test can inject a fault at every disk operation.
//!
//! **Invariants**
//! - Each release converts each row exactly once, and no row gains or loses an expiry.
//! - Every index returns exactly the model's rows, through every kind of handle.
//! - A write fails as a duplicate if and only if the model has one.
//!
//! **Tripped by** `map_job_drops_expiry`, `map_update_drops_expiry`, `index_keeps_old_entry`, `index_keeps_old_expiry`
//! and `index_allows_duplicate`.

use aidb::env::Env;
use aidb::typed::IndexView;
use aidb::{AsyncDb, AsyncIndexedMap, DB, Durability, Engine, ErrorKind, Index, MapDef, Options, Postcard, Result};
use aidb::{TransactionOptions, Unchecked};
use aidb_sim::SimEnv;
use aidb_sim::host::block_on;
use std::cell::{Cell, RefCell};
use std::convert::identity;
use std::task::{Context, Waker};
use std::time::Duration;

const KEYS: usize = 12;
const WRITES_PER_START: u32 = 10;
/// Outlasts every clock jump.
const LONG_TTL: Duration = Duration::from_secs(1 << 32);

/// A row's addresses, its tags, and the number of conversions that it has been through.
type Account = ([u8; 2], [u8; 2], u32);
type Accounts = AsyncIndexedMap<u8, Account, Unchecked<Postcard>, SimEnv>;
/// The addresses and tags for each key, and whether the row expires.
type Model = [Option<([u8; 2], [u8; 2], bool)>; KEYS];

const BY_ADDRESS: Index<Account, u8> = Index::unique_multi("address", |account| account.0.to_vec());
const BY_TAG: Index<Account, (u8, ())> = Index::multi("tag", |account| account.1.map(|tag| (tag, ())).to_vec());
const BY_FIRST_ADDRESS: Index<Account, u8> = Index::unique("first", |account| Some(account.0[0]));

/// The model, which outlives the processes.
#[derive(Default)]
pub(super) struct Evolution {
    release: Cell<u32>,
    acknowledged: Cell<Model>,
    /// The results of later writes whose outcome is unknown.
    possible: RefCell<Vec<Model>>,
}

#[derive(Clone, Copy)]
enum RowWrite {
    Put(Option<Duration>),
    PutIfAbsent,
    Update,
    Delete,
}

/// Applies a write through any handle. `$wait` turns a call's return value into its result.
macro_rules! apply {
    ($map:expr, $wait:ident, $write:ident, $key:ident, $account:ident) => {
        match $write {
            RowWrite::Put(None) => $wait($map.put(&$key, &$account)),
            RowWrite::Put(Some(ttl)) => $wait($map.put_with_ttl(&$key, &$account, ttl)),
            RowWrite::PutIfAbsent => $wait($map.put_if_absent(&$key, &$account)).map(drop),
            RowWrite::Update => $wait($map.update(&$key, move |_| Some($account))).map(drop),
            RowWrite::Delete => $wait($map.delete(&$key)),
        }
    };
}

/// Releases 1, 4, 7.. migrate the map, releases 2, 5, 8.. add an index, and the others copy the map and drop that index.
fn definition(name: &str, release: u32) -> MapDef<'_, u8, Account, Unchecked<Postcard>> {
    MapDef::new(name).version(1 + release.div_ceil(3))
}

fn map_name(release: u32) -> String {
    format!("accounts {}", release / 3)
}

fn converted((addresses, tags, conversions): Account) -> Account {
    (addresses, tags, conversions + 1)
}

impl Evolution {
    /// Runs the current release, and moves on to the next one if it succeeds.
    pub(super) fn start(&self, env: &SimEnv, dir: &str, options: &Options) -> Result<()> {
        let options =
            Options { durability: Durability::Sync, compaction_filter: None, compatible_with: None, ..options.clone() };
        let db = block_on(DB::builder(dir).options(options.clone()).open_async_in(env.clone()))?;
        let served = self.serve(&db, options);
        served.and(block_on(db.close())).inspect(|()| self.release.update(|release| release + 1))
    }

    fn serve(&self, db: &AsyncDb<SimEnv>, options: Options) -> Result<()> {
        let engine = block_on(db.run(|engine| Ok(engine.clone())))?;
        let accounts = self.upgrade(db, engine.env())?;
        let mut model = self.read(&accounts)?;
        assert!(model == self.acknowledged.get() || self.possible.borrow().contains(&model), "wrong rows: {model:?}");
        check_indexes(db, &engine, &accounts, &model)?;

        for _ in 0..WRITES_PER_START {
            self.write(&engine, &accounts, &mut model)?;
        }
        assert_eq!(self.read(&accounts)?, model, "wrong rows");
        check_indexes(db, &engine, &accounts, &model)?;

        let reader = Engine::open_read_only_in(engine.env().clone(), engine.path(), options)?;
        let view = reader.migrate(definition(accounts.name(), self.release.get())).with(BY_TAG).open()?;
        check_tags(&view.by(BY_TAG), &model)
    }

    fn upgrade(&self, db: &AsyncDb<SimEnv>, env: &SimEnv) -> Result<Accounts> {
        let release = self.release.get();
        let name = map_name(release);
        let current = definition(&name, release);
        if release > 0 && release.is_multiple_of(3) {
            let old_name = map_name(release - 1);
            let old = definition(&old_name, release - 1);
            let builder = db.migrate(current).with(BY_ADDRESS).with(BY_TAG).without(BY_FIRST_ADDRESS.name());
            block_on(builder.move_from(old, current, |key, row, rows| Ok(rows.put(&key, &converted(row))?)).open())?;
            assert!(block_on(db.map_version(&old_name))?.is_none(), "a moved map was found");
        }

        let open = || {
            let builder = db.migrate(current).with(BY_ADDRESS).with(BY_TAG);
            match release % 3 {
                0 => builder.without(BY_FIRST_ADDRESS.name()).reset_shape(),
                1 => builder.try_from(release.div_ceil(3), |account| Ok(converted(account))),
                _ => builder.with(BY_FIRST_ADDRESS),
            }
            .open()
        };

        // Drop a first attempt at one of its await points.
        let mut cancelled = Box::pin(open());
        for _ in 0..env.rand_u64() % 3 {
            env.sleep(Duration::from_micros(50));
            if let std::task::Poll::Ready(opened) = cancelled.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                return opened;
            }
        }
        env.sleep(Duration::from_micros(env.rand_u64() % 100));
        drop(cancelled);
        block_on(open())
    }

    fn conversions(&self) -> u32 {
        self.release.get().div_ceil(3) + self.release.get() / 3
    }

    fn read(&self, accounts: &Accounts) -> Result<Model> {
        let mut model = Model::default();
        for (key, account) in (0u8..).zip(accounts.as_ref().multi_get(0..KEYS as u8)?) {
            let Some((addresses, tags, conversions)) = account else { continue };
            assert_eq!(conversions, self.conversions(), "row {key} was not converted exactly once");
            model[usize::from(key)] = Some((addresses, tags, accounts.as_ref().ttl(&key)?.is_some()));
        }
        Ok(model)
    }

    fn write(&self, engine: &Engine<SimEnv>, accounts: &Accounts, model: &mut Model) -> Result<()> {
        let below = |bound: usize| (engine.env().rand_u64() % bound as u64) as u8;
        let key = below(KEYS);
        let account = ([key, below(4 * KEYS)], [below(4), below(4)], self.conversions());
        let old = model[usize::from(key)];
        let row = |expires| Some((account.0, account.1, expires));
        let (write, new) = match below(8) {
            0 => (RowWrite::Delete, None),
            1 => (RowWrite::PutIfAbsent, old.or(row(false))),
            2 => (RowWrite::Put(None), row(false)),
            3..6 => (RowWrite::Put(Some(LONG_TTL)), row(true)),
            _ => (RowWrite::Update, row(old.is_some_and(|old| old.2))),
        };
        let clashes = |other: u8| {
            let rows = model[usize::from(other)].zip(new);
            other != key && rows.is_some_and(|(theirs, ours)| theirs.0.iter().any(|address| ours.0.contains(address)))
        };
        let owners: Vec<u8> = (0..KEYS as u8).filter(|other| clashes(*other)).collect();
        if owners.is_empty() {
            model[usize::from(key)] = new;
        }

        self.possible.borrow_mut().push(*model);
        let options = TransactionOptions { pessimistic: below(2) == 0, ..TransactionOptions::default() };
        let written = match below(3) {
            0 => apply!(accounts, block_on, write, key, account),
            1 => apply!(accounts.as_ref(), identity, write, key, account),
            _ => engine.try_transact_with(options, |tx| {
                let written = apply!(tx.map(accounts), identity, write, key, account);
                if written.is_ok() {
                    check_tags(&tx.map(accounts).by(BY_TAG), model)?;
                    assert!(new.is_none() || tx.map(accounts).by(BY_ADDRESS).get(&key)?.is_some(), "wrong index");
                }
                written
            }),
        };
        match written {
            Ok(()) => assert!(owners.is_empty(), "wrong index: a duplicate was accepted"),
            Err(error) if *error.kind() == ErrorKind::Duplicate => {
                let is_owner = matches!(error.raw_key(), Some([owner]) if owners.contains(owner));
                assert!(is_owner && error.index() == Some(BY_ADDRESS.name()), "wrong index: {error}");
            }
            Err(error) => return Err(error),
        }
        self.acknowledged.set(*model);
        self.possible.take();
        Ok(())
    }
}

/// Returns the (tag, key) pairs in index order.
fn tagged(model: &Model) -> Vec<((u8, ()), u8)> {
    let pairs = (0..4).flat_map(|tag| (0..KEYS as u8).map(move |key| ((tag, ()), key)));
    pairs.filter(|(tag, key)| model[usize::from(*key)].is_some_and(|row| row.1.contains(&tag.0))).collect()
}

fn check_tags(index: &IndexView<'_, (u8, ()), u8, Account, Unchecked<Postcard>>, model: &Model) -> Result<()> {
    let mut expected = tagged(model);
    assert_eq!(index.iter().keys().collect::<Result<Vec<_>>>()?, expected, "wrong index");

    expected.retain(|(tag, key)| ((1, 4)..(2, 9)).contains(&(tag.0, *key)));
    for row in index.prefix_range((1,)..=(2,)).after(&(1, ()), &3).before(&(2, ()), &9).with_index_keys().rev() {
        let (tag, key, account) = row?;
        assert!(expected.pop() == Some((tag, key)) && account.1.contains(&tag.0), "wrong index");
    }
    assert_eq!(expected, [], "wrong index");
    Ok(())
}

fn check_indexes(db: &AsyncDb<SimEnv>, engine: &Engine<SimEnv>, accounts: &Accounts, model: &Model) -> Result<()> {
    check_tags(&accounts.as_ref().by(BY_TAG), model)?;
    check_tags(&engine.snapshot().map(accounts).by(BY_TAG), model)?;

    let snapshot = block_on(db.snapshot())?.map(accounts);
    let mut scan = snapshot.by(BY_TAG).range((0, ())..=(3, ())).keys();
    assert_eq!([block_on(scan.next_page(2))?, block_on(scan.next_page(99))?].concat(), tagged(model), "wrong index");
    let first = block_on(snapshot.by(BY_TAG).get_all(&(2, ())).next()).transpose()?;
    assert_eq!(first, block_on(accounts.by(BY_TAG).get(&(2, ())))?, "wrong index");

    for address in 0..KEYS as u8 {
        let owner = model.iter().position(|row| row.is_some_and(|row| row.0.contains(&address)));
        assert_eq!(accounts.as_ref().by(BY_ADDRESS).get(&address)?.map(|row| row.0.into()), owner, "wrong index");
    }
    let report = block_on(accounts.check_indexes())?;
    assert!(report.is_ok(), "wrong index: {:?}", report.problems);
    Ok(())
}
