//! Operators' procedures and mistakes on a closed database, with a crash at each disk operation of the procedures.
//!
//! The database has cold storage, a typed map and ingested tables, which all keep state outside the tables. It must open
//! with exactly its contents or not at all, and repeating an interrupted procedure must complete it.

use super::support::{Content, DIR, Db, content, power_fails, run_fault_free, small};
use aidb::backup::{list_in, purge_in, restore_in, verify_in};
use aidb::env::{Env, read_file, write_file_atomic};
use aidb::lsm::repair_in;
use aidb::{ColdStorage, ErrorKind, MapDef, Options, RepairOptions, Result};
use aidb_engine::lsm::set_aside::SetAside;
use aidb_sim::story::{healed, process, told};
use aidb_sim::test_scale::sampled;
use aidb_sim::{FaultEvent, Harness};
use std::path::{Path, PathBuf};

const COLD_DIR: &str = "/cold";
const BACKUPS: &str = "/backups";
const LABEL: MapDef<(), String> = MapDef::new("label");

/// A part of a procedure, which runs in a process of its own.
type Stage = fn(&Env) -> Result<()>;

fn options() -> Options {
    Options { cold: Some(ColdStorage::at(COLD_DIR)), separated_value_bytes_min: Some(100), ..small() }
}

fn open(env: &Env, dir: &str, cold: Option<&str>) -> Result<Db> {
    Db::open_in(env.clone(), dir, Options { cold: cold.map(ColdStorage::at), ..options() })
}

fn writes() -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    (0..10).map(|step: u8| (vec![step % 6], vec![step; 10usize.pow(u32::from(step) % 4)]))
}

fn fill(env: &Env) -> Result<()> {
    let db = open(env, DIR, Some(COLD_DIR))?;
    db.map(LABEL)?.put(&(), &DIR.to_owned())?;
    for (step, (key, value)) in writes().enumerate() {
        if step % 4 == 2 {
            db.ingest([(key, value)])?;
        } else {
            db.put(key, value)?;
        }
        if step == 4 {
            db.force_compaction()?;
            assert_eq!(db.statistics().cold_bytes(), db.statistics().table_bytes());
        }
    }
    check_and_close(&db)
}

fn check_and_close(db: &Db) -> Result<()> {
    assert_eq!(content(db)?, Content::from_iter(writes()));
    assert_eq!(db.map(LABEL)?.get(&())?.as_deref(), Some(DIR));
    db.close()
}

fn check_contents(env: &Env) -> Result<()> {
    check_and_close(&open(env, DIR, Some(COLD_DIR))?)
}

/// Runs `prepare`, then `procedure` with a crash or a power loss at each of its disk operations, and then `finish`.
fn interrupt_everywhere(prepare: impl Fn(&Env) -> Result<()> + Copy + 'static, procedure: Stage, finish: Stage) {
    let begin = |harness: &mut Harness| {
        process(harness, move |env| fill(env).and_then(|()| prepare(env)).unwrap());
    };
    let attempt = |harness: &mut Harness| {
        begin(harness);
        process(harness, move |env| procedure(env).unwrap());
    };

    let ios = told(Vec::new(), begin).mutating_ios..told(Vec::new(), attempt).mutating_ios;
    assert!(!ios.is_empty());
    for io in sampled(ios, 12) {
        for fault in [FaultEvent::process_crash(io, true), power_fails(io, true)] {
            told(vec![fault], |harness| {
                attempt(harness);
                healed(harness, finish);
            });
        }
    }
}

#[test]
fn a_wrong_cold_directory_is_refused() {
    const COPY: &str = "/copy";
    run_fault_free(|env| {
        fill(env)?;
        assert_eq!(ColdStorage::of_in(env, DIR)?, options().cold);
        copy_dir(env, DIR.as_ref(), COPY.as_ref()).unwrap();

        for (dir, cold) in [(DIR, None), (DIR, Some("/unmounted")), ("/other", Some(COLD_DIR)), (COPY, Some(COLD_DIR))]
        {
            let refusal = open(env, dir, cold).err().map(|error| error.kind().clone());
            assert_eq!(refusal, Some(ErrorKind::InvalidArgument), "{dir} with {cold:?}");
        }
        check_contents(env)
    });
}

#[test]
fn the_reports_of_all_backup_calls_agree() {
    run_fault_free(|env| {
        fill(env)?;
        let db = open(env, DIR, Some(COLD_DIR))?;
        db.force_compaction()?;
        let pause = db.pause_compactions()?;
        let [first, second] = [db.backup(BACKUPS)?, db.backup(BACKUPS)?];
        assert_eq!((first.tables_new, second.tables_new), (first.tables, 0));
        drop(pause);
        db.close()?;

        assert_eq!(purge_in(env, BACKUPS, 1)?.backups, 1);
        let verified = verify_in(env, BACKUPS, None)?;
        assert_eq!((verified.is_sound(), verified.backups, verified.unused), (true, 1, 0));
        let restored = restore_in(env, BACKUPS, None, "/restored", None)?;
        assert_eq!((restored.number, restored.seq), (second.number, second.seq));
        // Unlike the other reports, that of a restore leaves out the size of the log.
        let listed = list_in(env, BACKUPS)?.backups;
        let listed = Vec::from_iter(listed.iter().map(|backup| (backup.tables, backup.records, backup.bytes)));
        assert_eq!(listed, [(restored.tables, restored.records, second.bytes)]);
        check_and_close(&open(env, "/restored", None)?)?;

        for path in files_below(env, BACKUPS.as_ref()) {
            let intact = read_file(env.disk(), &path).unwrap();
            let mut bytes = intact.clone();
            bytes[intact.len() / 2] ^= 1;
            write_file_atomic(env.disk(), &path, &bytes).unwrap();
            let report = verify_in(env, BACKUPS, None)?.to_string();
            assert!(report.contains(&*path.to_string_lossy()), "{report} does not name {}", path.display());
            write_file_atomic(env.disk(), &path, &intact).unwrap();
        }
        Ok(())
    });
}

fn lose_files(env: &Env, prefixes: &[&str]) -> Result<()> {
    for entry in env.disk().list(DIR.as_ref()).unwrap() {
        if prefixes.iter().any(|prefix| entry.name.to_string_lossy().starts_with(prefix)) {
            env.disk().remove(&Path::new(DIR).join(entry.name)).unwrap();
        }
    }
    env.disk().sync_dir(DIR.as_ref()).unwrap();

    assert!(open(env, DIR, Some(COLD_DIR)).is_err(), "it opened without {prefixes:?}");
    let report = repair_in(env, DIR, RepairOptions { dry_run: true, options: options() })?.to_string();
    assert!(report.starts_with("needs repair"), "{report}");
    Ok(())
}

fn repair(env: &Env) -> Result<()> {
    repair_in(env, DIR, RepairOptions { dry_run: false, options: options() }).map(drop)
}

#[test]
fn a_second_repair_restores_a_lost_manifest() {
    for lost in [&["MANIFEST"][..], &["CURRENT"], &["MANIFEST", "CURRENT"]] {
        interrupt_everywhere(
            move |env| lose_files(env, lost),
            repair,
            |env| repair(env).and_then(|()| check_contents(env)),
        );
    }
}

fn quarantine(env: &Env) -> SetAside {
    SetAside::of(env.clone(), DIR.as_ref(), &options())
}

fn replace(env: &Env) -> Result<()> {
    quarantine(env).move_engine()?;
    let db = open(env, DIR, Some(COLD_DIR))?;
    assert!(db.is_empty()? && db.keyspaces().is_empty());
    db.put("replacement", "")?;
    db.force_compaction()?;
    db.close()
}

#[test]
fn a_partly_quarantined_database_opens_whole_or_not_at_all() {
    let finish = |env: &Env| {
        if let Ok(db) = Db::open_in(env.clone(), DIR, Options { create_if_missing: false, ..options() }) {
            check_and_close(&db)?;
        }
        replace(env)?;
        quarantine(env).remove()?;
        assert_eq!(quarantine(env).bytes(), None);
        Ok(())
    };
    interrupt_everywhere(|_| Ok(()), |env| quarantine(env).move_engine(), finish);
}

#[test]
fn an_interrupted_return_from_quarantine_is_finished() {
    let prepare = |env: &Env| {
        replace(env)?;
        assert_eq!(quarantine(env).engines()?, [1]);
        let (dir, options) = quarantine(env).locate(1, &options());
        check_and_close(&Db::open_in(env.clone(), dir, options)?)
    };
    let finish = |env: &Env| {
        quarantine(env).finish_return()?;
        let db = open(env, DIR, Some(COLD_DIR))?;
        let is_replacement = db.contains_key("replacement")?;
        db.close()?;

        // The crash may have come before the decision was durable.
        if is_replacement {
            quarantine(env).bring_back(1)?;
        }
        check_contents(env)
    };
    interrupt_everywhere(prepare, |env| quarantine(env).bring_back(1), finish);
}

/// Lists the files that have any contents, except for locks.
fn files_below(env: &Env, dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in env.disk().list(dir).unwrap() {
        if entry.is_dir {
            paths.extend(files_below(env, &dir.join(entry.name)));
        } else if entry.bytes > 0 && entry.name != "LOCK" {
            paths.push(dir.join(entry.name));
        }
    }
    paths
}

fn copy_dir(env: &Env, from: &Path, to: &Path) -> std::io::Result<()> {
    for path in files_below(env, from) {
        let target = to.join(path.strip_prefix(from).expect("the file is below the directory"));
        env.disk().create_dir_all(target.parent().expect("a file has a directory"))?;
        write_file_atomic(env.disk(), &target, &read_file(env.disk(), &path)?)?;
    }
    Ok(())
}
