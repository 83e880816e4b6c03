//! The cost of the typed and async APIs and of prefix scans, as ratios to the blocking calls on bytes in the same run.
//!
//! Run it with `cargo bench --bench library`. The two sides of a row alternate, and the fastest round of each counts.

use aidb::env::Env;
use aidb::typed::Codec;
use aidb::{DB, Durability, Json, MapDef, Postcard, PrefixFilter, Result, Unchecked};
use std::hint::black_box;

const ENTRIES: u64 = 200_000;
/// Rounds are short, so that some of them run without being preempted.
const CALLS_PER_ROUND: u64 = 250;
const OPERATIONS_PER_SIDE: u64 = 400_000;
const ROUNDS_MIN: u64 = 30;

#[derive(Clone, serde::Serialize, serde::Deserialize, postcard_schema::Schema)]
struct User {
    name: String,
    email: String,
    visits: u64,
}

/// Serde buffers this type's fields, so a `Json` read has to encode it again to find the ones that it drops.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
#[serde(tag = "type")]
enum Event {
    Visit(User),
}

const USERS: MapDef<u64, User, Postcard> = MapDef::new("users");

/// Prints the time per operation of `measured` and `baseline`, each of which performs `operations` of them.
fn compare(
    name: &str,
    operations: u64,
    mut measured: impl FnMut() -> Result<()>,
    mut baseline: impl FnMut() -> Result<()>,
) -> Result<()> {
    let mut fastest = [f64::MAX; 2];
    let rounds = (OPERATIONS_PER_SIDE / operations).max(ROUNDS_MIN) as usize;
    for round in 0..2 * rounds {
        let start = Env::current().now();
        if round % 2 == 0 {
            measured()?
        } else {
            baseline()?
        }
        let nanos = Env::current().now().since(start).as_nanos() as f64 / operations as f64;
        fastest[round % 2] = fastest[round % 2].min(nanos);
    }
    let [measured, baseline] = fastest;
    println!("{name:<44} {measured:>7.0} ns {baseline:>7.0} ns {:>6.2}x", measured / baseline);
    Ok(())
}

/// Returns the IDs for one round, scattered over all entries.
fn ids() -> impl Iterator<Item = u64> {
    (0..CALLS_PER_ROUND).map(|number| number * 7919 % ENTRIES)
}

fn for_ids<T>(mut call: impl FnMut(u64) -> Result<T>) -> Result<()> {
    for id in ids() {
        black_box(call(id)?);
    }
    Ok(())
}

/// Looks up absent users among the orders of others, which are spread over the last level and three level 0 tables.
fn absent_prefix(name: &str, filter: Option<PrefixFilter>) -> std::io::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut builder = DB::builder(&dir).memory(1 << 30).durability(Durability::Buffered);
    if let Some(filter) = filter {
        builder = builder.prefix_filter("", filter);
    }
    let db = builder.open()?;
    let _pause = db.pause_compactions()?;

    let key = |user: u64, order: u64| (u128::from(user) << 64 | u128::from(order)).to_be_bytes();
    let add_orders = |order: u64, every: usize| -> Result<()> {
        for id in (0..ENTRIES).step_by(every) {
            db.put(key(2 * id, order), [7; 50])?;
        }
        Ok(())
    };
    let scans = || for_ids(|id| db.prefix((2 * id + 1).to_be_bytes()).next().transpose());
    let gets = || for_ids(|id| db.get(key(2 * id + 1, 0)));

    add_orders(0, 1)?;
    db.force_compaction()?;
    compare(&format!("{name} / get, 1 table"), CALLS_PER_ROUND, scans, gets)?;

    for order in 1..=3 {
        add_orders(order, 4)?;
        db.flush()?;
    }
    compare(&format!("{name} / get, 4 tables"), CALLS_PER_ROUND, scans, gets)?;

    add_orders(4, 4)?;
    Ok(compare(&format!("{name} / get, and memtable"), CALLS_PER_ROUND, scans, gets)?)
}

/// Compares puts and gets of `value`, which has `records` records, with and without the checks. Times are per record.
fn checks<C: Codec<V>, V>(name: &str, durability: Durability, records: u64, value: &V) -> std::io::Result<()>
where
    Unchecked<C>: Codec<V>,
{
    fn put_all<V, C: Codec<V>>(map: &aidb::Map<u64, V, C>, calls: u64, value: &V) -> Result<()> {
        for id in ids().take(calls as usize) {
            map.put(&id, value)?;
        }
        Ok(())
    }
    fn get_all<V, C: Codec<V>>(map: &aidb::Map<u64, V, C>, calls: u64) -> Result<()> {
        for _ in 0..calls {
            black_box(map.get(&ENTRIES)?);
        }
        Ok(())
    }

    let dir = tempfile::tempdir()?;
    let db = DB::builder(&dir).memory(1 << 30).durability(durability).open()?;
    let checked = db.map(MapDef::<u64, V, C>::new("checked"))?;
    let unchecked = db.map(MapDef::<u64, V, Unchecked<C>>::new("unchecked").version(1))?;
    let calls = CALLS_PER_ROUND.div_ceil(records).max(10);
    for _ in 0..10 {
        put_all(&checked, calls, value)?;
        put_all(&unchecked, calls, value)?;
    }

    let row = |call| format!("checked / unchecked {call}, {} {name} x{records}", C::format_id());
    compare(&row("put"), calls * records, || put_all(&checked, calls, value), || put_all(&unchecked, calls, value))?;
    checked.put(&ENTRIES, value)?;
    unchecked.put(&ENTRIES, value)?;
    Ok(compare(&row("get"), calls * records, || get_all(&checked, calls), || get_all(&unchecked, calls))?)
}

fn main() -> std::io::Result<()> {
    let dir = tempfile::tempdir()?;
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let db = runtime.block_on(DB::builder(&dir).memory(1 << 30).durability(Durability::Buffered).open_async())?;
    let async_users = runtime.block_on(db.map(USERS))?;
    let users = async_users.as_ref();
    let raw = users.raw();

    let user = User { name: "Ada Lovelace".into(), email: "ada.lovelace@example.org".into(), visits: 1815 };
    for id in 0..ENTRIES {
        users.put(&id, &user)?;
    }
    raw.force_compaction()?;

    let get_and_decode =
        |id: u64| Ok(raw.get(id.to_be_bytes())?.map(|value| <Postcard as Codec<User>>::decode(&value)));
    compare(
        "typed get / raw get and codec",
        CALLS_PER_ROUND,
        || for_ids(|id| users.get(&id)),
        || for_ids(get_and_decode),
    )?;

    let async_gets = async || {
        for id in ids() {
            black_box(async_users.raw().get(id.to_be_bytes()).await?);
        }
        Ok(())
    };
    let gets = || for_ids(|id| raw.get(id.to_be_bytes()));
    compare("cached async get / blocking get", CALLS_PER_ROUND, || runtime.block_on(async_gets()), gets)?;

    let stream = async || {
        let mut scan = async_users.raw().iter();
        while let Some(entry) = scan.next().await {
            black_box(entry?);
        }
        Ok(())
    };
    let iterate = || {
        for entry in raw.iter() {
            black_box(entry?);
        }
        Ok(())
    };
    compare("streamed scan / blocking scan", ENTRIES, || runtime.block_on(stream()), iterate)?;

    // Overwrite every key first, so that the side that runs first does not get an empty memtable.
    let puts = || for_ids(|id| users.put(&id, &user));
    for _ in 0..10 {
        puts()?;
    }
    let encode_and_put = |id: u64| {
        let mut value = Vec::with_capacity(128);
        Postcard::encode(&user, &mut value).expect("a user can be encoded");
        raw.put(id.to_be_bytes(), value)
    };
    compare("typed put / codec and raw put", CALLS_PER_ROUND, puts, || for_ids(encode_and_put))?;
    runtime.block_on(db.close())?;

    for records in [1, 14, 1000] {
        let users = vec![user.clone(); records as usize];
        checks::<Postcard, _>("plain", Durability::Buffered, records, &users)?;
        checks::<Json, _>("plain", Durability::Buffered, records, &users)?;
        checks::<Json, _>("tagged", Durability::Buffered, records, &vec![Event::Visit(user.clone()); users.len()])?;
    }
    checks::<Json, _>("synced", Durability::Sync, 14, &vec![user.clone(); 14])?;

    absent_prefix("absent prefix", Some(PrefixFilter::fixed(8)))?;
    absent_prefix("unfiltered prefix", None)
}
