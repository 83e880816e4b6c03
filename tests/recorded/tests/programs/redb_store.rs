//! redb, whose release 3.1.0 could commit a header that describes a longer file than the one on the disk.

use crate::{assert_finds, value};

macro_rules! grow_file {
    ($redb:ident) => {{
        // Only newer releases need `ReadableTable`.
        use $redb::*;
        const TABLE: TableDefinition<u32, &str> = TableDefinition::new("table");
        const VALUE_BYTES: usize = 200_000;

        let test = aidb_sim::record(|dir, log| {
            let db = Database::open(dir.join("app.redb"))?;
            for key in 0..12 {
                let transaction = db.begin_write()?;
                transaction.open_table(TABLE)?.insert(key, &*value(key, VALUE_BYTES))?;
                transaction.commit()?;
                log.ack(key);
            }
            Ok(())
        });
        test.setup(|dir| Ok(Database::create(dir.join("app.redb")).map(drop)?)).try_check(|dir, acked: &[u32]| {
            println!("opening");
            let db = Database::open(dir.join("app.redb"))?;
            println!("opened");
            for &key in acked {
                let table = db.begin_read()?.open_table(TABLE)?;
                let found = table.get(key)?.ok_or("a commit is lost")?;
                assert!(found.value() == value(key, VALUE_BYTES));
            }
            Ok(())
        })
    }};
}

#[test]
fn release_3_1_0_cannot_reopen_a_file_that_was_growing() {
    let result = grow_file!(redb_old);
    assert!(result.as_ref().is_err_and(|error| !error.to_string().contains("opened")), "{result:?}");
    assert_finds(result, "the resizing of `app.redb`");
}

#[test]
fn the_current_release_keeps_every_commit() {
    grow_file!(redb).unwrap();
}
