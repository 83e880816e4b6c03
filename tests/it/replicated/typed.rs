//! Tests typed maps, commands, queries and mirrors on real nodes, and moving maps into and out of a cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aidb_consensus::replicated::{Cluster, CommandDef, Data, MapEvent, QueryDef, Replicated, Txn};
use aidb_engine::{DB, ErrorKind, Index, Json, MapDef, Options, Postcard, Result, WriteBatch};
use postcard_schema::Schema;
use serde::{Deserialize, Serialize};

use super::{Site, keys, refused, until};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Schema)]
struct Order {
    item: String,
    count: Option<u32>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct SoldOut;

const ORDERS: MapDef<u64, Order, Postcard> = MapDef::new("orders").version(2);
const STOCK: MapDef<String, u32> = MapDef::new("stock");
const PLACE: CommandDef<Order, Result<u64, SoldOut>, Json> = CommandDef::new("place");
const TOTAL: QueryDef<String, u32> = QueryDef::new("total");
const HOUR: Duration = Duration::from_secs(3600);
/// An untyped key with the prefix of typed maps.
const RESERVED: &[u8] = b"\xffaidb-maps\0x";

fn order(count: u32) -> Order {
    Order { item: "pear".into(), count: Some(count) }
}

fn place(data: &mut Data, order: Order) -> Result<Result<u64, SoldOut>> {
    let id = data.view(ORDERS)?.last()?.map_or(1, |(last, _)| last + 1);
    data.map(ORDERS)?.put(&id, &order)?;
    let left = data.map(STOCK)?.update(&order.item, |stock| stock?.checked_sub(order.count?))?;
    Ok(left.map(|_| id).ok_or(SoldOut))
}

fn shop(cluster: Cluster) -> Cluster {
    cluster.define(PLACE, place).define_query(TOTAL, |view, item| {
        let count = |entry: Result<(u64, Order)>| entry.map(|(_, order)| order.count.filter(|_| order.item == item));
        view.map(ORDERS)?.iter().filter_map(|entry| count(entry).transpose()).sum()
    })
}

fn apply(stock: &mut BTreeMap<String, u32>, event: MapEvent<String, u32>) {
    match event {
        MapEvent::Put(item, 13) => panic!("{item} is unlucky"),
        MapEvent::Put(item, count) => drop(stock.insert(item, count)),
        MapEvent::Delete(item) => drop(stock.remove(&item)),
        MapEvent::DeleteRange(range) => stock.retain(|item, _| !range.contains(item)),
    }
}

fn three_shops(site: &Site) -> Vec<Replicated> {
    (0..3).map(|node| site.open(node, shop(site.cluster(node))).unwrap()).collect()
}

#[test]
fn every_node_accepts_typed_calls() {
    let site = Site::new(20);
    let nodes = three_shops(&site);
    let stock = nodes[0].map(STOCK).unwrap();
    stock.put_with_ttl("pear", &6, HOUR).unwrap();
    let deadline = stock.expires_at("pear").unwrap().unwrap();

    for (id, db) in (1..).zip(&nodes) {
        assert_eq!(db.invoke(PLACE, &order(1)).unwrap(), Ok(id));
        assert_eq!(db.to_async().invoke(PLACE, &order(9)).wait().unwrap(), Err(SoldOut));
        assert_eq!(db.map(ORDERS).unwrap().to_async().get(&id).wait().unwrap(), Some(order(1)));
        assert_eq!(u64::from(db.ask(TOTAL, "pear".into()).unwrap()), id, "a failed order is rolled back");
    }
    assert_eq!([0, 1].map(|node| nodes[node].invoke_once("cart", PLACE, &order(1)).unwrap()), [Ok(4), Ok(4)]);
    assert_eq!(stock.update("pear", |count| Some(count? + 10)).unwrap(), Some(12));
    assert_eq!(stock.expires_at("pear").unwrap(), Some(deadline), "updates keep the deadline");

    let seen = stock.get_versioned("pear").unwrap().unwrap();
    let orders = nodes[0].map(ORDERS).unwrap();
    let txn = Txn::new().when(stock.modified_at("pear", seen.modified)).when(orders.absent(&9));
    let txn = txn.put_in(&orders, &9, &order(2)).or_else(Txn::new().delete_range_in(&orders, 2..9));
    assert_eq!([(); 2].map(|()| nodes[0].transact(txn.clone()).unwrap().succeeded), [true, false]);
    assert_eq!(orders.iter().keys().collect::<Result<Vec<_>>>().unwrap(), [1, 9]);

    let lease = nodes[2].grant(HOUR).unwrap();
    let mut changes = stock.watch_prefix("pl", stock.snapshot().unwrap().revision());
    stock.put_with_lease("plum", &1, lease.id()).unwrap();
    stock.update("plum", |_| Some(2)).unwrap();
    lease.close().unwrap();
    let events = Vec::from_iter(changes.by_ref().take(3).map(|change| change.unwrap().event));
    let plum = || "plum".to_owned();
    assert_eq!(events, [MapEvent::Put(plum(), 1), MapEvent::Put(plum(), 2), MapEvent::Delete(plum())]);
}

#[test]
fn scans_cross_their_chunks_from_both_ends() {
    const NUMBERS: MapDef<u32, ()> = MapDef::new("numbers");
    const KEEP_ODD: CommandDef<(), u64> = CommandDef::new("keep odd");
    let site = Site::new(21);
    let cluster = site.alone().define(KEEP_ODD, |data, ()| {
        let mut numbers = data.map(NUMBERS)?;
        for number in numbers.iter().keys().step_by(2) {
            numbers.delete(&number?)?;
        }
        numbers.put(&5000, &())?;
        Ok(numbers.iter().rev().count() as u64)
    });
    let db = site.open(0, cluster).unwrap();
    let numbers = db.map(NUMBERS).unwrap();
    db.transact((0..2000).fold(Txn::new(), |txn, number| txn.put_in(&numbers, &number, &()))).unwrap();

    let mut scan = numbers.range(10..).before(&1990).keys();
    let mut expected = 10..1990;
    for step in 0..2000 {
        let pair =
            if step % 3 == 0 { (scan.next_back(), expected.next_back()) } else { (scan.next(), expected.next()) };
        assert_eq!(pair.0.transpose().unwrap(), pair.1);
    }
    assert_eq!(db.invoke(KEEP_ODD, &()).unwrap(), 1001);
}

#[test]
fn maps_and_untyped_keys_do_not_collide() {
    let site = Site::new(22);
    let cluster = site.alone().command("clear", |data, _| data.delete_range::<&str>(..).map(|()| Vec::new()));
    let db = site.open(0, cluster).unwrap();
    db.put(RESERVED, "from an earlier release").unwrap();
    assert_eq!(db.local().iter().count(), 1);
    refused(db.map(STOCK), ErrorKind::InvalidArgument, "move such keys first");
    db.delete(RESERVED).unwrap();

    let mut changes = db.watch("", db.snapshot().unwrap().revision());
    let stock = db.map(STOCK).unwrap();
    let other = db.map(MapDef::<String, u32>::new("stoc")).unwrap();
    db.transact(Txn::new().put("a", "").put_in(&stock, "pear", &1).put_in(&other, "kpear", &2)).unwrap();
    let change = changes.next().unwrap().unwrap();
    assert_eq!((&change.key[..], change.ends_batch), (&b"a"[..], true));
    refused(db.put(RESERVED, ""), ErrorKind::InvalidArgument, "belong to this cluster's typed maps");

    for is_command in [false, true] {
        db.put([0xff, 0xff], "").unwrap();
        let view = db.snapshot().unwrap();
        assert_eq!([view.iter().count(), view.iter().rev().count()], [2 - usize::from(is_command); 2]);
        let mut batch = WriteBatch::new();
        batch.delete_range::<&str>(..);
        if is_command { db.call("clear", "").map(drop) } else { db.write(batch) }.unwrap();
        assert!(keys(&db.snapshot().unwrap()).is_empty());
    }
    other.clear().unwrap();
    assert_eq!((stock.iter().count(), other.iter().count()), (1, 0));
}

#[test]
fn a_node_with_other_types_gets_an_error() {
    #[derive(Debug, Serialize, Deserialize, Schema)]
    struct Signed {
        item: String,
        count: Option<i32>,
    }
    const SIGNED: MapDef<u64, Signed, Postcard> = MapDef::new("orders").version(2);
    let site = Site::new(23);
    let nodes = site.three();
    let orders = nodes[0].map(ORDERS).unwrap();
    refused(nodes[1].map(SIGNED), ErrorKind::InvalidArgument, "`value.count` has i32 in place of u32");
    orders.put(&1, &order(1000)).unwrap();

    let newer = nodes[2].map(ORDERS.version(3)).unwrap_err();
    assert_eq!(*newer.kind(), ErrorKind::VersionMismatch { stored: 2, declared: 3 });
    refused(
        nodes[2].local().map(MapDef::<u32, Order, Json>::new("orders").version(2)),
        ErrorKind::InvalidArgument,
        "`u64` keys",
    );
    assert_eq!(orders.iter().count(), 1);
}

#[test]
fn nodes_can_widen_a_type_one_by_one() {
    fn counts<V>() -> MapDef<'static, u8, V, Postcard>
    where
        V: Serialize + serde::de::DeserializeOwned + Schema,
    {
        MapDef::new("counts")
    }
    let site = Site::new(33);
    let nodes = site.three();
    let old = nodes[0].map(counts::<u16>()).unwrap();
    let new = nodes[1].map(counts::<u64>()).unwrap();
    old.put(&1, &1000).unwrap();
    new.put(&2, &(1 << 40)).unwrap();

    assert_eq!((new.get(&1).unwrap(), new.len().unwrap()), (Some(1000), 2));
    refused(nodes[2].map(counts::<u16>()).unwrap().get(&2), ErrorKind::Decode, "too large");
    refused(nodes[2].map(counts::<u32>()), ErrorKind::InvalidArgument, "u32 in place of u64");
}

#[test]
fn a_rolling_upgrade_of_a_command_fails_clearly() {
    #[derive(Debug, Serialize, Deserialize)]
    struct GiftOrder {
        item: String,
        count: Option<u32>,
        is_gift: bool,
    }
    let site = Site::new(24);
    let db = site.open(0, shop(site.alone())).unwrap();
    db.map(STOCK).unwrap().put("pear", &9).unwrap();
    let gift = GiftOrder { item: "pear".into(), count: Some(1), is_gift: true };
    let place_gift = CommandDef::<GiftOrder, Result<u64, SoldOut>, Json>::new("place");

    refused(db.invoke(place_gift.version(2), &gift), ErrorKind::InvalidArgument, "no command \"place v2");
    refused(
        db.invoke(CommandDef::<Order, u64, Postcard>::new("place"), &order(1)),
        ErrorKind::InvalidArgument,
        "no command",
    );
    refused(db.invoke(CommandDef::<u8, u64, Json>::new("place"), &1), ErrorKind::Decode, "has had no effect");
    refused(db.invoke(place_gift, &gift), ErrorKind::Decode, "`is_gift`");
    assert!(db.map(ORDERS).unwrap().is_empty().unwrap());

    refused(db.invoke(CommandDef::<Order, String, Json>::new("place"), &order(1)), ErrorKind::Unknown, "has run");
    assert_eq!(db.ask(TOTAL, "pear".into()).unwrap(), 1);
}

#[test]
fn a_postcard_command_checks_the_shapes_of_both_sides() {
    #[derive(Debug, Serialize, Deserialize, Schema)]
    struct Transfer {
        from: u8,
        to: u8,
        note: Option<u8>,
    }
    #[derive(Debug, Serialize, Deserialize, Schema)]
    struct Reordered {
        to: u8,
        from: u8,
        note: Option<u8>,
    }
    #[derive(Debug, Serialize, Deserialize, Schema)]
    struct OtherNote {
        from: u8,
        to: u8,
        note: Option<i32>,
    }
    const PAY: CommandDef<Transfer, u32, Postcard> = CommandDef::new("pay");
    let site = Site::new(28);
    let db = site.open(0, site.alone().define(PAY, |_, transfer| Ok(transfer.to.into()))).unwrap();
    let transfer = |note| Transfer { from: 1, to: 2, note };
    for note in [None, Some(4), None] {
        assert_eq!(db.invoke(PAY, &transfer(note)).unwrap(), 2);
    }

    let reordered = Reordered { from: 1, to: 2, note: None };
    let reply = db.invoke(CommandDef::<Reordered, u32, Postcard>::new("pay"), &reordered);
    refused(reply, ErrorKind::Decode, "changed its position");

    let pay = |note| db.invoke(CommandDef::<_, u32, Postcard>::new("pay"), &OtherNote { from: 1, to: 2, note });
    refused(pay(None), ErrorKind::Decode, "another type");
    refused(db.invoke(CommandDef::<_, i32, Postcard>::new("pay"), &transfer(None)), ErrorKind::Unknown, "another type");
}

#[test]
fn an_idempotency_key_belongs_to_one_command() {
    const COUNT: CommandDef<u64, u64> = CommandDef::new("count");
    const CHARGE: CommandDef<u64, i64> = CommandDef::new("charge");
    let site = Site::new(29);
    let db = site.open(0, site.alone().define(COUNT, |_, count| Ok(count)).define(CHARGE, |_, _| Ok(-1))).unwrap();

    assert_eq!(db.invoke_once("order", COUNT, &2).unwrap(), 2);
    refused(db.invoke_once("order", CHARGE, &2), ErrorKind::InvalidArgument, "another command");
    assert_eq!(db.invoke_once("order", COUNT, &3).unwrap(), 2);
}

#[test]
fn a_map_that_this_node_has_not_checked_is_rejected() {
    let sites = [Site::new(30), Site::new(31)];
    let [db, other] = sites.each_ref().map(|site| site.open(0, site.alone()).unwrap());
    let absent = db.snapshot().unwrap().map(MapDef::<String, i32>::new("stock")).unwrap();
    let stock = db.map(STOCK).unwrap();
    stock.put("pear", &1).unwrap();

    let foreign = other.map(STOCK).unwrap();
    for (txn, cause) in [
        (Txn::new().delete_in(&absent, "pear"), "was opened with"),
        (Txn::new().delete_prefix_in(&absent, "p"), "was opened with"),
        (Txn::new().when(absent.exists("pear")).delete_in(&stock, "pear"), "was opened with"),
        (Txn::new().put_in(&foreign, "pear", &2), "another `Replicated`"),
        (Txn::new().when(stock.absent("pear")).or_else(Txn::new().delete_in(&foreign, "pear")), "another `Replicated`"),
    ] {
        refused(db.transact(txn), ErrorKind::InvalidArgument, cause);
    }
    assert_eq!(stock.get("pear").unwrap(), Some(1));

    let mirror = || db.mirror(|| ());
    refused(mirror().follow(&absent, |(), _| ()).start().wait(), ErrorKind::InvalidArgument, "does not exist");
    refused(mirror().follow(&foreign, |(), _| ()).start().wait(), ErrorKind::InvalidArgument, "another `Replicated`");
}

#[test]
fn a_mirror_reports_a_failure_until_it_has_recovered() {
    let site = Site::new(26);
    let nodes = site.three();
    let stock = nodes[0].map(STOCK).unwrap();
    stock.put("apple", &1).unwrap();
    let mirror = nodes[1].mirror(BTreeMap::new).follow(&nodes[1].map(STOCK).unwrap(), apply).start().wait().unwrap();
    let total = || mirror.read_latest(|stock| stock.values().sum::<u32>()).wait();

    for count in 20..40 {
        stock.put("pear", &count).unwrap();
        nodes[2].put("unrelated", "").unwrap();
        assert_eq!(total().unwrap(), count + 1);
    }
    stock.put("pear", &13).unwrap();
    refused(total(), ErrorKind::Panicked, "pear is unlucky");
    stock.delete_prefix("p").unwrap();
    assert_eq!(until(|| total().ok()), 1);

    drop(nodes);
    until(|| mirror.read(|_| ()).err());
}

#[test]
fn maps_move_into_a_cluster_and_out_again() {
    const BY_ITEM: Index<Order, String> = Index::new("item", |order| Some(order.item.clone()));
    let site = Site::new(27);
    let local = || DB::open(site.path("local"), Options::default()).unwrap();
    let db = local();
    db.put("untyped", "key").unwrap();
    db.map(STOCK).unwrap().put_with_ttl("pear", &5, HOUR).unwrap();
    db.migrate(ORDERS).with(BY_ITEM).open().unwrap().put(&1, &order(1)).unwrap();
    db.close().unwrap();

    let open = || site.open(0, shop(site.alone()).bootstrap_from(site.path("local")));
    refused(open(), ErrorKind::InvalidArgument, "without(\"item\")");
    local().migrate(ORDERS).without("item").open().unwrap();
    let node = open().unwrap();
    assert_eq!(node.invoke(PLACE, &order(2)).unwrap(), Ok(2));
    assert_eq!(keys(&node.snapshot().unwrap()), ["untyped"]);
    node.backup(site.path("backup")).unwrap();

    let db = DB::open(site.path("backup"), Options::default()).unwrap();
    assert_eq!((db.keyspaces(), db.iter().count()), (vec!["orders".to_owned(), "stock".to_owned()], 1));
    assert_eq!(db.map(ORDERS).unwrap().get(&2).unwrap(), Some(order(2)));
    assert!(db.sequence("order IDs").unwrap().next().unwrap() > 2, "a backup may lack the newest IDs");
    assert!(db.map(STOCK).unwrap().ttl("pear").unwrap().is_some_and(|ttl| HOUR / 2 < ttl && ttl < 2 * HOUR));
    assert!(db.map(MapDef::<u64, (String, Option<i32>), Postcard>::new("orders").version(2)).is_err());

    let export = std::process::Command::new(env!("CARGO_BIN_EXE_aidb"))
        .arg("export-map")
        .arg(site.path("backup"))
        .arg("stock")
        .output();
    assert!(String::from_utf8(export.unwrap().stdout).unwrap().contains(r#"{"key":"pear","value":3,"expires_at""#));
}

#[test]
fn a_write_through_a_handle_fails_inside_an_update_or_a_command() {
    let site = Site::new(32);
    let handle = Arc::new(OnceLock::<Replicated>::new());
    let in_command = Arc::downgrade(&handle);
    let cluster = site.alone().command("escape", move |_, _| {
        let handle = in_command.upgrade().unwrap();
        handle.get().unwrap().put("escaped", "").map(|()| Vec::new())
    });
    let db = handle.get_or_init(|| site.open(0, cluster).unwrap());
    assert!(db.call("escape", "").unwrap_err().to_string().contains("cannot write through a handle"));

    let stock = db.map(STOCK).unwrap();
    let update = |_| {
        refused(stock.put("fig", &1), ErrorKind::InvalidArgument, "cannot write through a handle");
        assert_eq!(stock.get("fig").unwrap(), None);
        Some(1)
    };
    assert_eq!(stock.update("pear", update).unwrap(), Some(1));
    assert_eq!(db.get("escaped").unwrap(), None);
}
