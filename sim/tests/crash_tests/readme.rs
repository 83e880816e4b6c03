//! The crash test in the README, which must find the bug that it shows.

use aidb::{DB, Map, MapDef};

const LEDGER: MapDef<String, u64> = MapDef::new("ledger");

fn open_ledger() -> aidb::Result<Map<String, u64>> {
    DB::builder("books").open()?.map(LEDGER)
}

fn pay_once(amount: u64) -> aidb::Result<()> {
    let ledger = open_ledger()?;
    if ledger.get("debit")?.is_none() {
        ledger.put("debit", &amount)?;
        ledger.put("credit", &amount)?;
    }
    Ok(())
}

fn books_balance(test: aidb_sim::Test) {
    test.run(
        // The application, which restarts after every crash.
        |_, _: &()| pay_once(30),
        // The check, once the faults have stopped.
        |_, _| {
            let ledger = open_ledger()?;
            assert_eq!(ledger.get("debit")?, ledger.get("credit")?);
            Ok(())
        },
    );
}

#[test]
fn the_bug_is_found() {
    let report = crate::assert_fails(&["left: Some(30)"], || books_balance(aidb_sim::test(0..100).quiet()));
    assert!(report.contains("right: None"), "{report}");
}

#[test]
fn the_readme_has_this_code() {
    let (_, example) = include_str!("../../../README.md").split_once("use aidb::{DB, Map, MapDef};").unwrap();
    let (example, _) = example.split_once("```").unwrap();
    let (application, test) = example.split_once("#[test]").unwrap();
    let (_, closures) = test.split_once("aidb_sim::test(0..100).run(").unwrap();
    assert!([application, closures].iter().all(|code| include_str!("readme.rs").contains(code)));
}
