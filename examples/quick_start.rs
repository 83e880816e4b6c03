//! Typed maps in a minute: open, write, read, transact and scan. Run it with `cargo run --example quick_start`.
//!
//! This is the README's API in its blocking form, which needs no cargo feature or other crate. In async code, call
//! `open_async` and await each call. To store your own structs, enable `serde-json` and use `MapDef<u64, User, Json>`.

use aidb::{DB, MapDef};

const USERS: MapDef<u64, String> = MapDef::new("users");
const VISITS: MapDef<u64, u32> = MapDef::new("visits");

fn main() -> aidb::Result<()> {
    let dir = std::env::temp_dir().join("aidb-quick-start");
    let db = DB::builder(&dir).open()?;
    let users = db.map(USERS)?;
    let visits = db.map(VISITS)?;

    // A write is on disk when it returns.
    users.put(&7, "Ada")?;
    users.put(&3, "Grace")?;
    assert_eq!(users.get(&7)?.as_deref(), Some("Ada"));

    // Use a transaction when a write depends on a read.
    let count = db.try_transact(|tx| {
        let count = tx.map(&visits).get(&7)?.unwrap_or(0) + 1;
        tx.map(&visits).put(&7, &count)?;
        Ok::<_, aidb::Error>(count)
    })?;

    // Scans return entries in key order.
    for entry in users.iter() {
        let (id, name) = entry?;
        println!("{id}: {name}");
    }

    println!("This is Ada's visit number {count}. The database stays in {}.", dir.display());
    db.close()
}
