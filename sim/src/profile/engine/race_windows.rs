//! Aims writes and power losses at the gaps between a background job's disk operations.
//!
//! A job typically checks a condition, performs I/O, and then acts on the result. Random clients rarely write during
//! that I/O, especially if the job runs only in an idle engine, and a later flush hides the loss. Each round therefore
//! stops a background thread at a random disk operation, commits a write, and cuts the power before the next flush.
//!
//! **Invariant:** every acknowledged write survives. **Tripped by** `wal_trim_skips_recheck`.

use super::Shared;
use super::trials::may_lack_space;
use crate::base::chooser::Salted;
use crate::host::world;
use crate::{Harness, SimEnv, roll};
use aidb::Result;
use aidb::env::Env;
use aidb::lsm::{Engine, Options};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const DIR: &str = "/windows";
const TRIAL_ONE_IN: u64 = 8;
const ROUNDS: u32 = 8;
const KEYS: u64 = 6;
/// Long enough for the jobs that wait until the engine is idle.
const IDLE_TIME: Duration = Duration::from_secs(3);
/// Long enough for a synced write.
const HOLD_TIME: Duration = Duration::from_millis(100);

/// The acknowledged values.
type Acknowledged = Rc<RefCell<BTreeMap<Vec<u8>, Vec<u8>>>>;

/// Runs the trial in some of the runs, on a fresh database and after the faults have stopped.
pub(super) fn check(harness: &mut Harness, shared: &Shared) {
    let mut random = Salted::new(roll(world().seed(), "race windows", 0));
    if !random.one_in(TRIAL_ONE_IN) || may_lack_space(&harness.env()) {
        return;
    }

    let acknowledged = Acknowledged::default();
    let options = Options { compaction_filter: None, ..shared.plan().workload.options.options(harness.incarnations()) };
    for _ in 0..ROUNDS {
        let mut round = RaceRound { random: Salted::new(random.bits()), acknowledged: acknowledged.clone() };
        let options = options.clone();
        harness.run_process(move |env| {
            if let Err(error) = round.run(&env, options) {
                env.violation("error-without-cause", format!("a race with a background job failed: {error}"));
            }
        });
    }
}

struct RaceRound {
    random: Salted,
    acknowledged: Acknowledged,
}

impl RaceRound {
    fn run(&mut self, env: &SimEnv, options: Options) -> Result<()> {
        let engine = Engine::open_in(env.clone(), DIR, options)?;
        let entries = engine.iter().map(|entry| entry.map(|entry| (entry.key, entry.value.to_vec())));
        if entries.collect::<Result<BTreeMap<_, _>>>()? != *self.acknowledged.borrow() {
            env.violation("lost-write", "a write that raced with a background job was lost");
        }

        for _ in 0..self.random.pick(&[2, 4, 8]) {
            self.write(&engine, 2000)?;
        }
        if !self.random.one_in(3) {
            engine.flush()?;
        }
        if self.random.one_in(2) {
            // Let the compactions finish, so that an idle job comes next.
            env.sleep(Duration::from_millis(500));
        }

        self.stop_background_thread(env);
        self.write(&engine, 8)?;
        if self.random.one_in(2) {
            self.stop_background_thread(env);
        } else {
            env.sleep(IDLE_TIME);
        }
        env.crash_nodes(Some(0), Some(env.loss(self.random.bits())));
        Ok(())
    }

    /// Returns while a random one of the next disk operations is held back, or when the engine has nothing left to do.
    fn stop_background_thread(&mut self, env: &SimEnv) {
        let operations_max = self.random.pick(&[4, 12, 30]);
        for _ in 0..=self.random.below(operations_max) {
            if !env.intercept_disk_write(0, IDLE_TIME, HOLD_TIME) {
                return;
            }
        }
    }

    fn write(&mut self, engine: &Engine<SimEnv>, bytes: usize) -> Result<()> {
        let key = vec![self.random.below(KEYS) as u8];
        if self.random.one_in(5) {
            engine.delete(&key)?;
            self.acknowledged.borrow_mut().remove(&key);
        } else {
            let value = self.random.bits().to_le_bytes().repeat(bytes / 8);
            engine.put(&key, &value)?;
            self.acknowledged.borrow_mut().insert(key, value);
        }
        Ok(())
    }
}
