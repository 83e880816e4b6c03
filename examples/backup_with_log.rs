//! A backup of a database and a log at one point in time, while both are in use: both copies have the same sales. Run with
//! `cargo run --example backup_with_log`.
//!
//! Writers wait while the log is sealed and the database makes a checkpoint. This is short, because the checkpoint shares tables through
//! hard links. The log's sealed segments never change, so they can be copied afterwards.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "threads and files of its own, outside of the database"
)]

use aidb::aof::{Aof, AofConfig, SegmentStatus};
use aidb::env::Env;
use aidb::{DB, Options};
use std::path::Path;
use std::sync::RwLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

struct Shop {
    db: DB,
    log: Aof,
    /// Writers take it shared, a backup takes it exclusively.
    writing: RwLock<()>,
}

impl Shop {
    fn open(dir: &Path) -> aidb::Result<Shop> {
        let (log, _) = Aof::open(Env::current(), dir.join("log"), AofConfig::default())?;
        Ok(Shop { db: DB::open(dir.join("db"), Options::default())?, log, writing: RwLock::new(()) })
    }

    /// Appends a sale to the log, then puts it into the database under its record id.
    fn sell(&self, item: &str) -> aidb::Result<()> {
        let _writing = self.writing.read().expect("no writer panics");
        let ticket = self.log.append(item.as_bytes())?;
        ticket.wait()?;
        self.db.put(ticket.ids().start.to_be_bytes(), item)
    }

    fn backup(&self, to: &Path) -> aidb::Result<()> {
        let no_writers = self.writing.write().expect("no writer panics");
        // The pin keeps truncation and retention from removing segments before they are copied.
        self.log.pin("backup", self.log.first_id())?;
        self.log.seal()?;
        let segments = self.log.segments();
        self.db.checkpoint(to.join("db"))?;
        drop(no_writers);

        // Without an archive, all sealed segments are local files.
        let sealed = segments.iter().filter(|segment| segment.status == SegmentStatus::Sealed);
        let names = sealed.map(|segment| segment.file_name());
        let copied = copy(self.log.path(), &to.join("log"), names);
        self.log.unpin("backup")?;
        copied.map_err(|error| aidb::Error::io("copy the log to", to, error))
    }
}

/// Copies files, and syncs them and their directory.
fn copy(from: &Path, to: &Path, names: impl Iterator<Item = String>) -> io::Result<()> {
    fs::create_dir_all(to)?;
    for name in names {
        fs::copy(from.join(&name), to.join(&name))?;
        fs::File::open(to.join(&name))?.sync_all()?;
    }
    fs::File::open(to)?.sync_all()
}

fn main() -> aidb::Result<()> {
    let dir = std::env::temp_dir().join("aidb-backup-with-log");
    // Left over from an earlier run of this example.
    let _ = fs::remove_dir_all(&dir);
    let shop = Shop::open(&dir.join("shop"))?;
    let has_backup = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let sellers = ["apple", "pear", "plum"].map(|item| {
            let shop = &shop;
            let has_backup = &has_backup;
            scope.spawn(move || -> aidb::Result<()> {
                while !has_backup.load(Ordering::Relaxed) {
                    shop.sell(item)?;
                }
                for _ in 0..10 {
                    shop.sell(item)?;
                }
                Ok(())
            })
        });

        while shop.log.next_id() <= 100 {
            std::thread::yield_now();
        }
        let done = shop.backup(&dir.join("backup"));
        has_backup.store(true, Ordering::Relaxed);
        for seller in sellers {
            seller.join().expect("no seller panics")?;
        }
        done
    })?;

    // The copy opens like the original and can be written.
    let copy = Shop::open(&dir.join("backup"))?;
    let sales = copy.db.last()?.map_or(0, |last| u64::from_be_bytes(last.key.try_into().expect("8 bytes")));
    assert_eq!((copy.log.next_id(), copy.db.iter().count() as u64), (sales + 1, sales));
    copy.sell("cherry")?;
    assert_eq!(copy.log.read(sales + 1)?.bytes, copy.db.last()?.expect("it was sold").value.as_slice());
    println!("{sales} of {} sales are in both copies.", shop.log.next_id() - 1);
    Ok(())
}
