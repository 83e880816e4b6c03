//! A pass must mean something: faults reach short and long programs, and a test says so if they cannot.

use crate::{assert_fails, is_child, run_child, sync};
use aidb_sim::fs::blocking::{self as fs, File};
use aidb_sim::{FaultConfig, REPLAY};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io::{self, Write};
use std::rc::Rc;

/// Takes any file that is not empty as complete.
fn write_pages() -> io::Result<()> {
    let mut file = File::options().create(true).write(true).open("pages")?;
    if file.metadata()?.len() == 0 {
        file.write_all(&[9; 16384])?;
        file.sync_all()?;
    }
    Ok(())
}

#[test]
fn most_seeds_interrupt_a_short_program() {
    let restarts = Rc::new(Cell::new(0));
    let counted = Rc::clone(&restarts);
    aidb_sim::test(0..100).only_at_the_end().run(
        move |_, has_started: &Cell<bool>| {
            counted.update(|count| count + u32::from(has_started.replace(true)));
            write_pages()
        },
        |_, _| Ok(()),
    );
    assert!(restarts.get() > 70, "{} restarts", restarts.get());
}

#[test]
fn crashes_reach_the_end_of_a_long_program() {
    assert_fails(&["interrupted near the end"], || {
        aidb_sim::test(0..40).shrink_runs(0).run(
            |_, written: &Cell<u32>| {
                assert!(written.get() < 9_000, "interrupted near the end");
                let file = File::create("file")?;
                while written.get() < 12_000 {
                    // Errors would restart the program too.
                    let _ = file.sync_all();
                    written.set(written.get() + 1);
                }
                Ok::<_, io::Error>(())
            },
            |_, _| Ok(()),
        );
    });
}

#[test]
fn one_seed_crashes_a_short_program_at_every_operation() {
    let interrupted = Rc::new(RefCell::new(BTreeSet::new()));
    let seen = Rc::clone(&interrupted);
    aidb_sim::test(0..1).only_at_the_end().run(
        move |_, step: &Cell<Option<u8>>| {
            seen.borrow_mut().extend(step.get());
            for number in 0..10 {
                step.set(Some(number));
                fs::create_dir_all(number.to_string())?;
            }
            Ok::<_, io::Error>(())
        },
        |_, _| Ok(()),
    );
    assert_eq!(interrupted.borrow().len(), 10);
}

#[test]
fn a_short_service_is_interrupted() {
    assert_fails(&["the pages are torn", "api: power loss"], || {
        aidb_sim::test(0..20).quiet().services(|sim| {
            sim.host("api", async |_| {
                let pages = aidb_sim::fs::read("pages").await.unwrap_or_default();
                let is_torn = !pages.is_empty() && pages.len() % 4096 == 0 && pages != [9; 16384];
                assert!(!is_torn, "the pages are torn");
                Ok(aidb_sim::spawn_blocking(write_pages).await??)
            });
            sim.client("user", async { Ok(()) });
        });
    });
}

#[test]
fn chosen_rates_get_one_run_for_each_seed() {
    let checks = Rc::new(Cell::new(0));
    let counted = Rc::clone(&checks);
    aidb_sim::test(0..10).faults(FaultConfig::survivable).only_at_the_end().run(
        |_, (): &()| write_pages(),
        move |_, ()| {
            counted.update(|count| count + 1);
            Ok(())
        },
    );
    assert_eq!(checks.get(), 10);
}

#[test]
fn a_seed_replays_with_its_spread_faults() {
    if is_child() {
        return aidb_sim::test(3..100).shrink_runs(0).hermetic().run(
            |_, (): &()| write_pages(),
            |_, ()| {
                assert!(fs::read("pages").ok().is_none_or(|pages| pages == [9; 16384]), "torn");
                Ok(())
            },
        );
    }
    let output = run_child(&[]);
    let (_, report) = output.split_once("\nseed ").expect(&output);
    let (seed, report) = report.split_once(": ").unwrap();
    let replay = run_child(&[(REPLAY, seed)]);
    assert!(replay.contains(report) && !replay.contains("warning"), "{output}\n{replay}");
}

#[test]
fn the_final_power_loss_is_reported() {
    let expected = ["faults to 1 in", "power loss after the workload: "];
    let test = || aidb_sim::test(0..20).faults(|_| FaultConfig::default());
    assert_fails(&expected, || test().run(|_, (): &()| fs::write("file", ""), |_, ()| fs::read("file").map(drop)));
    assert_fails(&expected, || {
        test().nodes(1).run(
            |_, (): &()| fs::write("file", ""),
            |disks, ()| aidb::env::read_file(aidb::env::Env::disk(&disks[0]), "/file".as_ref()).map(drop),
        );
    });
}

#[test]
fn fault_pairs_end_in_a_power_loss_after_a_restart_that_writes_nothing() {
    assert_fails(&["faults to 2 in", "disk change 1", "power loss after the workload"], || {
        aidb_sim::test(0..1).faults(|_| FaultConfig::default()).fault_pairs().run(
            |_, (): &()| if fs::exists("file")? { Ok(()) } else { File::create("file").and_then(|_| sync(".")) },
            |_, ()| fs::read("file").map(drop),
        );
    });
}

#[test]
fn a_program_without_a_simulated_disk_gets_a_warning() {
    if is_child() {
        aidb_sim::test(0..2).run(|_, (): &()| Ok::<_, String>(()), |_, ()| Ok(()));
        return aidb_sim::test(0..2).nodes(1).run(|_, (): &()| Ok::<_, String>(()), |_, ()| Ok(()));
    }
    let output = run_child(&[]);
    assert_eq!(output.matches("never used the simulated disk").count(), 2, "{output}");
    assert_eq!(output.matches("2 seeds passed").count(), 2, "{output}");
}
