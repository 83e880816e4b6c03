//! Runs the lock and queue from `examples/` under crashes, partitions and clock skew.

#[allow(dead_code, reason = "its `main` runs on real nodes")]
#[path = "../../../../../examples/lease_lock.rs"]
mod lease_lock;
#[allow(dead_code, reason = "its `main` runs on real nodes")]
#[path = "../../../../../examples/work_queue.rs"]
mod work_queue;

use super::{open_map, seeds, text};
use aidb::replicated::Cluster;
use aidb_sim::test_scale::scaled;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

#[test]
fn lock_prevents_lost_updates() {
    aidb_sim::test(seeds(0..scaled(1, 200))).shrink_runs(20).nodes(3).run(
        |node, (written, has_stopped): &(RefCell<BTreeSet<String>>, Cell<bool>)| {
            let db = open_map(node, Cluster::over(node.net()))?;
            if node.number() == 1 && !has_stopped.get() {
                // This holder never releases the lock.
                let _lock = db.lock("document", lease_lock::LEASE)?;
                has_stopped.set(true);
                db.close()?;
                return Err(aidb::Error::not_found("the holder stops"));
            }

            for line in (0..2).map(|line| format!("line {line} of node {}", node.number())) {
                if !written.borrow().contains(&line) {
                    lease_lock::append(&db, &line)?;
                    written.borrow_mut().insert(line);
                }
            }
            node.done();
            db.close()
        },
        |disks, (written, _)| {
            let document = text(aidb_sim::map(disks, "/db")?.get("document")?.unwrap().into());
            assert_eq!(document.lines().map(str::to_owned).collect::<BTreeSet<_>>(), *written.borrow());
            Ok(())
        },
    );
}

#[test]
fn every_queued_job_completes() {
    const JOBS: [&str; 3] = ["apple", "pear", "plum"];
    aidb_sim::test(seeds(0..scaled(1, 200))).shrink_runs(20).nodes(3).run(
        |node, _: &()| {
            let db = open_map(node, work_queue::with_commands(Cluster::over(node.net())))?;
            let job = JOBS[usize::from(node.number()) - 1];
            db.call_once(job, "submit", job)?;
            // One worker claims a job and never finishes it.
            db.call_once("the lost worker", "claim", "")?;
            work_queue::work(&db, JOBS.len(), str::to_uppercase)?;
            assert_eq!(text(db.query("report", "")?), "result/apple: APPLE\nresult/pear: PEAR\nresult/plum: PLUM\n");
            node.done();
            db.close()
        },
        |disks, _| {
            let map = aidb_sim::map(disks, "/db")?;
            assert_eq!((map.prefix("queue/").count(), map.prefix("result/").count()), (0, JOBS.len()));
            Ok(())
        },
    );
}
