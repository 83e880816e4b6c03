//! Applies operators' procedures and mistakes to a closed database, and cuts the power in the middle of some.
//!
//! The database has cold storage, a typed map and ingested tables, which all keep state outside the tables.
//!
//! **Invariant:** the database opens with exactly its contents or not at all, and repeating an interrupted procedure
//! completes it.

use super::{Shared, may_lack_space};
use crate::base::chooser::Salted;
use crate::host::world;
use crate::{Harness, SimEnv, roll};
use aidb::backup::{list_in, purge_in, restore_in, verify_in};
use aidb::env::{Disk, Env, read_file, write_file_atomic};
use aidb::lsm::ops::repair::{RepairOptions, repair_in};
use aidb::lsm::set_aside::SetAside;
use aidb::{ColdStorage, Engine, ErrorKind, MapDef, Options, Result};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

const DIR: &str = "/operated";
const COLD_DIR: &str = "/operated-cold";
const TRIAL_ONE_IN: u64 = 12;
const LABEL: MapDef<(), String> = MapDef::new("label");
const HEALTHY: &str = "the faults have stopped";

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// A part of a procedure, which runs in a process of its own.
type Stage = fn(&OperatorTrial, &SimEnv) -> Result<()>;

const PROCEDURES: [&[Stage]; 5] = [
    &[OperatorTrial::misconfigure_cold_storage],
    &[OperatorTrial::back_up],
    &[OperatorTrial::lose_manifest, OperatorTrial::schedule_crash_and_repair, OperatorTrial::repair],
    &[OperatorTrial::schedule_crash_and_quarantine, OperatorTrial::check_partial_quarantine],
    &[OperatorTrial::schedule_crash_and_unquarantine, OperatorTrial::finish_unquarantine],
];

/// Runs one procedure in some of the runs, after the faults have stopped.
pub(super) fn check(harness: &mut Harness, shared: &Shared) {
    let mut random = Salted::new(roll(world().seed(), "operator trial", 0));
    if !random.one_in(TRIAL_ONE_IN) || may_lack_space(&harness.env()) {
        return;
    }

    let options = shared.plan().workload.options.options(harness.incarnations());
    let options = Options { compaction_filter: None, cold: Some(ColdStorage::at(COLD_DIR)), ..options };
    let procedure = random.pick(&PROCEDURES);
    let trial =
        Rc::new(OperatorTrial { shared: shared.clone(), options, random: random.into(), model: RefCell::default() });
    for &stage in [OperatorTrial::fill as Stage].iter().chain(procedure) {
        let trial = Rc::clone(&trial);
        harness.run_process(move |env| {
            if let Err(error) = stage(&trial, &env) {
                env.violation("error-without-cause", format!("an operator's procedure failed: {error}"));
            }
        });
        if let Some(violation) = shared.with(|state| state.violation.take()) {
            harness.violation(&violation.kind, violation.message);
        }
    }
}

struct OperatorTrial {
    shared: Shared,
    options: Options,
    random: RefCell<Salted>,
    model: RefCell<Model>,
}

impl OperatorTrial {
    fn below(&self, n: u64) -> u64 {
        self.random.borrow_mut().below(n)
    }

    fn open(&self, env: &SimEnv, dir: &str, cold: Option<&str>) -> Result<Engine<SimEnv>> {
        Engine::open_in(env.clone(), dir, Options { cold: cold.map(ColdStorage::at), ..self.options.clone() })
    }

    fn fill(&self, env: &SimEnv) -> Result<()> {
        let engine = self.open(env, DIR, Some(COLD_DIR))?;
        engine.map(LABEL)?.put(&(), &DIR.to_owned())?;
        engine.force_compaction()?;
        let statistics = engine.statistics();
        self.shared.expect("cold_bytes", statistics.cold_bytes(), statistics.table_bytes());

        for step in 0..10 {
            let key = vec![self.below(6) as u8];
            let value = vec![step; 10usize.pow(self.below(4) as u32)];
            if self.below(4) == 0 {
                engine.ingest([(&key, &value)])?;
            } else {
                engine.put(&key, &value)?;
            }
            self.model.borrow_mut().insert(key, value);
            if self.below(6) == 0 {
                engine.force_compaction()?;
            }
        }
        self.check_and_close(&engine)
    }

    fn check_and_close(&self, engine: &Engine<SimEnv>) -> Result<()> {
        let entries = engine.iter().map(|entry| entry.map(|entry| (entry.key, entry.value.to_vec())));
        let found: Model = entries.collect::<Result<_>>()?;
        self.shared.expect("the contents", &found, &self.model.borrow());
        self.shared.expect("the typed map", engine.map(LABEL)?.get(&())?.as_deref(), Some(DIR));
        engine.close()
    }

    fn check_contents(&self, env: &SimEnv) -> Result<()> {
        self.check_and_close(&self.open(env, DIR, Some(COLD_DIR))?)
    }

    /// Kills the process during one of its next disk operations, and usually cuts the power too.
    fn schedule_crash(&self, env: &SimEnv) {
        let operations = self.below([8, 30, 90][self.below(3) as usize]);
        let loss = (self.below(3) > 0).then(|| env.loss(self.below(u64::MAX)));
        let killer = env.clone();
        env.spawn_local("crash".to_owned(), move || {
            for _ in 0..=operations {
                if !killer.intercept_disk_write(0, Duration::from_secs(1), Duration::from_millis(1)) {
                    break;
                }
            }
            killer.crash_nodes(Some(0), loss);
        });
        // Let the thread start waiting.
        env.sleep(Duration::from_millis(1));
    }

    fn misconfigure_cold_storage(&self, env: &SimEnv) -> Result<()> {
        const COPY: &str = "/operated-copy";
        self.shared.expect("ColdStorage::of_in", &ColdStorage::of_in(env, DIR)?, &self.options.cold);
        copy_dir(env, DIR.as_ref(), COPY.as_ref()).expect(HEALTHY);

        for (dir, cold) in [(DIR, None), (DIR, Some("/unmounted")), ("/other", Some(COLD_DIR)), (COPY, Some(COLD_DIR))]
        {
            let refusal = self.open(env, dir, cold).err().map(|error| error.kind().clone());
            self.shared.expect(&format!("opening {dir} with {cold:?}"), refusal, Some(ErrorKind::InvalidArgument));
        }
        self.check_contents(env)
    }

    /// Checks that the reports of all backup calls agree with each other.
    fn back_up(&self, env: &SimEnv) -> Result<()> {
        const BACKUPS: &str = "/operated-backups";
        const RESTORED: &str = "/operated-restored";
        let (shared, keys) = (&self.shared, self.options.encryption.as_ref());

        let engine = self.open(env, DIR, Some(COLD_DIR))?;
        engine.force_compaction()?;
        let pause = engine.pause_compactions()?;
        let [first, second] = [engine.backup(BACKUPS)?, engine.backup(BACKUPS)?];
        shared.expect("the tables that two backups copy", (first.tables_new, second.tables_new), (first.tables, 0));
        drop(pause);
        engine.close()?;

        shared.expect("the purged backups", purge_in(env, BACKUPS, 1)?.backups, 1);
        let verified = verify_in(env, BACKUPS, keys)?;
        shared.expect("the verified backups", (verified.is_sound(), verified.backups, verified.unused), (true, 1, 0));
        let restored = restore_in(env, BACKUPS, None, RESTORED, keys)?;
        shared.expect("the restored backup", (restored.number, restored.seq), (second.number, second.seq));
        // Unlike the other reports, that of a restore leaves out the size of the log.
        let listed = list_in(env, BACKUPS)?.backups;
        let listed = Vec::from_iter(listed.iter().map(|backup| (backup.tables, backup.records, backup.bytes)));
        shared.expect("the listed backups", listed, vec![(restored.tables, restored.records, second.bytes)]);
        self.check_and_close(&self.open(env, RESTORED, None)?)?;

        let mut paths = files_below(env, BACKUPS.as_ref());
        let path = paths.swap_remove(self.below(paths.len() as u64) as usize);
        let mut bytes = read_file(env.disk(), &path).expect(HEALTHY);
        let at = self.below(bytes.len() as u64) as usize;
        bytes[at] ^= 1;
        write_file_atomic(env.disk(), &path, &bytes).expect(HEALTHY);
        let report = verify_in(env, BACKUPS, keys)?.to_string();
        shared.expect(&format!("{report:?} names {}", path.display()), report.contains(&*path.to_string_lossy()), true);
        Ok(())
    }

    fn lose_manifest(&self, env: &SimEnv) -> Result<()> {
        let lost = [&["MANIFEST"][..], &["CURRENT"], &["MANIFEST", "CURRENT"]][self.below(3) as usize];
        for entry in env.disk().list(DIR.as_ref()).expect(HEALTHY) {
            if lost.iter().any(|prefix| entry.name.to_string_lossy().starts_with(prefix)) {
                env.disk().remove(&Path::new(DIR).join(entry.name)).expect(HEALTHY);
            }
        }
        env.disk().sync_dir(DIR.as_ref()).expect(HEALTHY);

        self.shared.expect(&format!("opening without {lost:?}"), self.open(env, DIR, Some(COLD_DIR)).is_ok(), false);
        let report = repair_in(env, DIR, RepairOptions { dry_run: true, options: self.options.clone() })?.to_string();
        self.shared.expect(&format!("{report:?} asks for a repair"), report.starts_with("needs repair"), true);
        Ok(())
    }

    fn schedule_crash_and_repair(&self, env: &SimEnv) -> Result<()> {
        self.schedule_crash(env);
        self.repair(env)
    }

    fn repair(&self, env: &SimEnv) -> Result<()> {
        repair_in(env, DIR, RepairOptions { dry_run: false, options: self.options.clone() })?;
        self.check_contents(env)
    }

    fn quarantine(&self, env: &SimEnv) -> SetAside<SimEnv> {
        SetAside::of(env.clone(), DIR.as_ref(), &self.options)
    }

    fn schedule_crash_and_quarantine(&self, env: &SimEnv) -> Result<()> {
        self.schedule_crash(env);
        self.quarantine(env).move_engine()
    }

    fn check_partial_quarantine(&self, env: &SimEnv) -> Result<()> {
        let existing = Options { create_if_missing: false, ..self.options.clone() };
        if let Ok(engine) = Engine::open_in(env.clone(), DIR, existing) {
            self.check_and_close(&engine)?;
        }

        let quarantine = self.quarantine(env);
        quarantine.move_engine()?;
        self.create_replacement(env)?;
        quarantine.remove()?;
        self.shared.expect("the size of a removed quarantine", quarantine.bytes(), None);
        Ok(())
    }

    fn create_replacement(&self, env: &SimEnv) -> Result<()> {
        let engine = self.open(env, DIR, Some(COLD_DIR))?;
        self.shared.expect("a replacement starts empty", (engine.is_empty()?, engine.keyspaces().len()), (true, 0));
        engine.put("replacement", "")?;
        engine.force_compaction()?;
        engine.close()
    }

    fn schedule_crash_and_unquarantine(&self, env: &SimEnv) -> Result<()> {
        let quarantine = self.quarantine(env);
        quarantine.move_engine()?;
        self.create_replacement(env)?;
        self.shared.expect("the quarantined engines", quarantine.engines()?, vec![1]);
        let (dir, options) = quarantine.locate(1, &self.options);
        self.check_and_close(&Engine::open_in(env.clone(), dir, options)?)?;

        self.schedule_crash(env);
        quarantine.bring_back(1)
    }

    fn finish_unquarantine(&self, env: &SimEnv) -> Result<()> {
        let quarantine = self.quarantine(env);
        quarantine.finish_return()?;
        let engine = self.open(env, DIR, Some(COLD_DIR))?;
        let is_replacement = engine.contains_key("replacement")?;
        engine.close()?;

        // The crash may have come before the decision was durable.
        if is_replacement {
            quarantine.bring_back(1)?;
        }
        self.check_contents(env)
    }
}

/// Lists the files that have any contents, except for locks.
fn files_below(env: &SimEnv, dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in env.disk().list(dir).expect(HEALTHY) {
        if entry.is_dir {
            paths.extend(files_below(env, &dir.join(entry.name)));
        } else if entry.bytes > 0 && entry.name != "LOCK" {
            paths.push(dir.join(entry.name));
        }
    }
    paths
}

fn copy_dir(env: &SimEnv, from: &Path, to: &Path) -> std::io::Result<()> {
    for path in files_below(env, from) {
        let target = to.join(path.strip_prefix(from).expect("the file is below the directory"));
        env.disk().create_dir_all(target.parent().expect("a file has a directory"))?;
        write_file_atomic(env.disk(), &target, &read_file(env.disk(), &path)?)?;
    }
    Ok(())
}
