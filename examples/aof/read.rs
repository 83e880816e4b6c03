//! Reads a log: one record, a range, by time, the last ones. Run with `cargo run --example aof read`.
#![allow(clippy::disallowed_methods, reason = "clears a directory, outside the log")]

use aidb::aof::LogError;
use aidb::aof::{Aof, AofConfig, CursorStart, Until};
use aidb::env::Env;

pub(crate) fn run() -> aidb::Result<()> {
    let dir = std::env::temp_dir().join("aidb-aof-read");
    // Remove the files of an earlier run.
    let _ = std::fs::remove_dir_all(&dir);
    let (aof, _) = Aof::open(Env::current(), &dir, AofConfig::default())?;
    for number in 1..=10 {
        aof.append_tagged(number % 2, format!("event {number}").as_bytes())?.wait()?;
    }

    // One record by its id; records are numbered from 1.
    let third = aof.read(3)?;
    println!("record 3: {}", String::from_utf8_lossy(&third.bytes));
    let missing = aof.read(11).unwrap_err();
    assert!(matches!(LogError::of(&missing), Some(LogError::NotYet { .. })));
    println!("record 11: {missing}");

    // A cursor starts at an id, a position in the log, or a time, and ends at the given bound.
    let ids = |cursor: aidb::aof::Cursor| cursor.map(|record| Ok(record?.id)).collect::<aidb::Result<Vec<u64>>>();
    println!("from id 4, three of them: {:?}", ids(aof.cursor(CursorStart::Id(4))?.until(Until::Count(3)))?);
    println!(
        "from the position of 3, before 6: {:?}",
        ids(aof.cursor(CursorStart::Lsn(third.lsn))?.until(Until::Id(6)))?
    );
    println!("since the time of 3: {:?}", ids(aof.cursor(CursorStart::Time(third.ts))?)?);
    println!("the last two: {:?}", ids(aof.cursor(CursorStart::TailMinus(2))?)?);

    // Read without copying each record, and seek on the way.
    let mut cursor = aof.cursor(CursorStart::First)?;
    while let Some(record) = cursor.next_ref() {
        let record = record?;
        let id = record.id;
        let tag = record.tag;
        let text = String::from_utf8_lossy(record.bytes).into_owned();
        println!("{id}: {text}, tag {tag}");
        if id == 2 {
            cursor.seek(CursorStart::Id(9));
        }
    }
    aof.close()
}
