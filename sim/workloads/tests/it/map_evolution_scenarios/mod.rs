//! Generated histories of releases with a fault at each disk operation, and indexes under races and repairs.

mod recovery;

use super::support::{DIR, Db, power_fails, run_fault_free, run_once, shuffled, small, sync_fails, write_fails};
use aidb::env::Env;
use aidb::lsm::repair_in;
use aidb::{ErrorKind, Index, IndexedMap, MapDef, Options, Plain, RepairOptions, Result, TransactionOptions, backup};
use aidb_env::JoinHandle;
use aidb_sim::story::{files, flip, healed, told};
use aidb_sim::test_scale::{sampled, scaled};
use aidb_sim::{At, Fault, FaultEvent, FaultPlan, Outcome, Simulated};
use aidb_workloads::case::Case;
use std::path::Path;
use std::time::Duration;

/// A workload that does nothing but start releases of the shop. The seed decides what they change.
fn releases(seed: u64) -> Case {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../corpus/sim/0183-step-reads-another-run.simcase");
    let mut case = Case::read(&path).unwrap();
    case.world.seed = seed;
    case
}

fn run_with(case: &Case, events: Vec<FaultEvent>) -> Outcome {
    let mut case = case.clone();
    case.world.plan = FaultPlan::Explicit(events);
    case.run().outcome
}

#[test]
fn skipping_releases_gives_the_same_rows_as_running_each() {
    for seed in 0..scaled(20, 1_000) {
        assert_eq!(run_with(&releases(seed), Vec::new()).violation, None, "seed {seed}");
    }
}

/// Each disk operation gets its fault in another history.
fn survives_everywhere(fault: fn(u64) -> FaultEvent) {
    for io in sampled(0..run_with(&releases(0), Vec::new()).mutating_ios, 5) {
        assert_eq!(run_with(&releases(io), vec![fault(io)]).violation, None, "{:?}", fault(io));
    }
}

#[test]
fn upgrades_survive_a_process_crash() {
    survives_everywhere(|io| FaultEvent::process_crash(io, true));
}

#[test]
fn upgrades_survive_a_power_loss() {
    survives_everywhere(|io| power_fails(io, true));
}

#[test]
fn upgrades_survive_a_full_disk() {
    survives_everywhere(|io| FaultEvent { at: At::Io(io), fault: Fault::NoSpace { ios: 40, salt: io } });
}

#[test]
fn upgrades_survive_a_failed_write() {
    survives_everywhere(|io| if io.is_multiple_of(2) { write_fails(io) } else { sync_fails(io) });
}

#[test]
fn the_model_detects_planted_bugs() {
    for bug in [
        "map_job_drops_expiry",
        "map_update_drops_expiry",
        "index_verifies_first_rows",
        "index_keeps_old_entry",
        "index_keeps_old_expiry",
    ] {
        let is_found = |seed| {
            let mut case = releases(seed);
            case.world.planted.insert(bug.to_owned());
            run_with(&case, Vec::new()).violation.is_some_and(|violation| violation.kind == "partial-upgrade")
        };
        assert!((0..200).any(is_found), "{bug}");
    }
}

const SEATS: MapDef<u8, u8> = MapDef::new("seats").version(2);
const BY_SEAT: Index<u8, u8> = Index::unique("seat", |seat| Some(*seat));

fn open(env: &Env, dir: &str) -> Result<(Db, IndexedMap<u8, u8, Plain>)> {
    let db = Db::open_in(env.clone(), dir, small())?;
    let seats = db.migrate(SEATS).with(BY_SEAT).open()?;
    Ok((db, seats))
}

#[test]
fn racing_writers_never_share_a_unique_key() {
    for seed in 0..12 {
        let outcome = run_once(&shuffled(seed, 3), |env| {
            let (db, seats) = open(env, DIR)?;
            let writers = [false, false, true, true].map(|pessimistic| {
                let (db, seats) = (db.clone(), seats.clone());
                env.spawn_local("writer".to_owned(), move || {
                    let options = TransactionOptions { pessimistic, ..TransactionOptions::default() };
                    for _ in 0..6 {
                        let [key, seat, ttl] = [3, 4, 200].map(|bound| (db.env().rand_u64() % bound) as u8);
                        let ttl = Duration::from_micros(20) * ttl.into();
                        let put = db.try_transact_with(options, |tx| tx.map(&seats).put_with_ttl(&key, &seat, ttl));
                        assert!(put.err().is_none_or(|error| *error.kind() == ErrorKind::Duplicate));
                        assert_eq!(seats.check_indexes().unwrap().problems, [""; 0]);
                    }
                })
            });
            assert_eq!(writers.map(JoinHandle::join), [true; 4]);
            db.close()
        });
        assert_eq!(outcome.violation, None, "seed {seed}");
    }
}

#[test]
fn a_row_that_expires_during_a_transaction_frees_its_unique_key() {
    run_fault_free(|env| {
        let (db, seats) = open(env, DIR)?;
        seats.put_with_ttl(&1, &6, Duration::from_secs(3))?;
        env.sleep(Duration::from_secs(2));
        seats.update(&1, |seat| Some(seat? + 1))?;
        let mut tx = db.transaction(TransactionOptions::default());
        tx.map(&seats).delete(&1)?;

        env.sleep(Duration::from_secs(1));
        seats.put(&2, &7)?;
        assert_eq!(*tx.commit().unwrap_err().kind(), ErrorKind::Conflict);
        assert_eq!(seats.by(BY_SEAT).iter().collect::<Result<Vec<_>>>()?, [(2, 7)]);
        db.close()
    });
}

#[test]
fn checkpoints_backups_and_repairs_keep_versions_and_indexes() {
    for lost in [&["CURRENT"][..], &["MANIFEST"], &["MANIFEST", ".sst"]] {
        run_fault_free(move |env| {
            let (db, seats) = open(env, DIR)?;
            drop(seats);
            db.migrate(SEATS).without("seat").with(BY_SEAT).open()?.put(&1, &7)?;
            db.checkpoint("/checkpoint")?;
            db.backup("/backup")?;
            db.close()?;
            backup::restore_in(env, Path::new("/backup"), None, Path::new("/restored"), None)?;

            let files = env.disk().list(Path::new(DIR)).unwrap();
            for file in files.iter().filter(|file| lost.iter().any(|part| file.name.to_string_lossy().contains(part))) {
                env.disk().remove(&Path::new(DIR).join(&file.name)).unwrap();
            }
            let report = repair_in(env, DIR, RepairOptions { dry_run: false, options: small() })?;
            if lost.contains(&".sst") {
                // The WAL still names the map, but not the keyspaces of the rebuilt index.
                assert!(report.to_string().contains("the name of a keyspace is lost"), "{report}");
                assert_eq!(open(env, DIR)?.1.by(BY_SEAT).get(&7)?, Some((1, 7)));
                return Ok(());
            }
            assert!(!report.loses_entries() && report.to_string().contains("rebuilds the index"), "{report}");

            for dir in ["/checkpoint", "/restored", DIR] {
                assert!(Db::open_in(env.clone(), dir, small())?.map(SEATS).is_err(), "{dir} forgot the index");
                let (db, seats) = open(env, dir)?;
                assert_eq!((seats.by(BY_SEAT).get(&7)?, db.keyspaces()), (Some((1, 7)), vec!["seats".into()]));
            }
            Ok(())
        });
    }
}

#[test]
fn discarding_a_corrupt_row_frees_its_unique_key() {
    const BY_INITIAL: Index<Vec<u8>, u8> = Index::unique("initial", |bytes| bytes.first().copied());
    let open = |env: &Env| {
        let db = Db::open_in(env.clone(), DIR, Options { separated_value_bytes_min: Some(32), ..small() })?;
        db.migrate(MapDef::<u8, Vec<u8>>::new("files")).with(BY_INITIAL).open().map(|map| (db, map))
    };
    told(Vec::new(), |harness| {
        healed(harness, move |env| {
            let (db, map) = open(env)?;
            map.put(&1, &Vec::from_iter(0..=255))?;
            db.flush()
        });
        flip(harness, files(harness, DIR, ".val").last().unwrap(), 150);
        healed(harness, move |env| {
            let (db, map) = open(env)?;
            assert_eq!(db.discard_corrupt_values()?.len(), 1);
            map.put(&2, &vec![0])
        });
    });
}
