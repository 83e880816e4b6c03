//! The checker of watches. A command writes the next three of a row of numbers, and a watcher at each node reads them.
//!
//! - A watcher gets each number once and in order, also when it goes on from a stored revision after a crash.
//! - All nodes give a number the same revision, and a batch ends only with a command.
//! - A revision is gone only after a fault or much log. The watcher then goes on from a snapshot.

use super::{Map, finds, number, open_map, seeds};
use aidb::env::Env;
use aidb::replicated::{Change, Cluster, Data, Revision, Watch};
use aidb::{ErrorKind, Result};
use aidb_sim::test_scale::scaled;
use aidb_sim::{SimEnv, SimNode};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

const KEYS: [&str; 3] = ["row/a", "row/b", "row/c"];
const LAST: u64 = 72;
/// With so many bytes beside each command the log is cut, and a node that was away needs a snapshot.
const PADDING_BYTES: usize = 80 << 10;

#[derive(Default)]
struct Evidence {
    is_padded: OnceCell<bool>,
    /// The last number of each watcher, and its revision.
    watchers: [Cell<(u64, Revision)>; 3],
    revisions: RefCell<BTreeMap<u64, Revision>>,
}

fn extend(data: &mut Data, is_padded: &[u8]) -> Result<Vec<u8>> {
    let last = number(data.get(KEYS[2])?);
    if last < LAST {
        (last + 1..).zip(KEYS).try_for_each(|(next, key)| data.put(key, next.to_string()))?;
        data.put("row0", vec![0; PADDING_BYTES * usize::from(is_padded[0])])?;
    }
    Ok(Vec::new())
}

impl Evidence {
    fn judge(&self, own: &Cell<(u64, Revision)>, change: Change) {
        let ((last, before), next) = (own.get(), number(change.value));
        assert!(next > last, "the watch repeats {next} after {last}");
        assert!(next == last + 1, "the watch misses the numbers between {last} and {next}");
        assert!(change.revision > before && (!change.ends_batch || next.is_multiple_of(3)));
        assert_eq!(*self.revisions.borrow_mut().entry(next).or_insert(change.revision), change.revision);
        own.set((next, change.revision));
    }

    /// Reads one change, which is committed already.
    fn read(&self, node: &SimNode, db: &Map, watch: &mut Watch<SimEnv>) -> Result<()> {
        let (env, own) = (node.env(), &self.watchers[usize::from(node.number()) - 1]);
        match if env.below(2) == 0 { watch.next().unwrap() } else { node.block_on(watch.recv()) } {
            Err(error) if *error.kind() == ErrorKind::NotFound => {
                assert!(self.is_padded.get() == Some(&true) || !env.fired().is_empty(), "{error}");
                let view = db.snapshot()?;
                own.set((number(view.get(KEYS[2])?), view.revision()));
                *watch = db.watch("row/", view.revision());
            }
            change => self.judge(own, change?),
        }
        Ok(())
    }
}

fn program(node: &SimNode, evidence: &Evidence) -> Result<()> {
    let (env, own) = (node.env(), &evidence.watchers[usize::from(node.number()) - 1]);
    let is_padded = *evidence.is_padded.get_or_init(|| env.below(3) == 0);
    let db = open_map(node, Cluster::over(node.net()).command("extend", extend))?;
    while own.get().0 < LAST {
        let extend = || db.call("extend", [u8::from(is_padded)]);
        if env.below(2) == 0 {
            extend()?;
        }
        let mut watch = db.watch("row/", own.get().1.to_string().parse()?);
        extend()?;
        env.sleep(Duration::from_millis(env.below(600)));
        let goal = number(db.get(KEYS[2])?).saturating_sub(env.below(3));
        while own.get().0 < goal {
            evidence.read(node, &db, &mut watch)?;
        }
        own.set((own.get().0, watch.revision()));
        if env.below(6) == 0 {
            db.hand_over()?;
        }
    }
    node.done();
    db.close()
}

fn run(test: aidb_sim::Test) {
    test.nodes(3).run(program, |disks, _| {
        assert_eq!(
            number(aidb_sim::map(disks, "/db")?.get(KEYS[2])?),
            LAST,
            "a watch has yielded a write that is lost"
        );
        Ok(())
    });
}

#[test]
fn a_watch_misses_and_repeats_nothing() {
    run(aidb_sim::test(seeds(0..scaled(2, 400))).shrink_runs(20));
}

#[test]
#[ignore = "long: searches seeds"]
fn the_checker_of_watches_finds_its_planted_bugs() {
    finds("replicated_watch_repeats_entry", "the watch repeats", run);
    finds("replicated_watch_skips_gap", "the watch misses", run);
}
