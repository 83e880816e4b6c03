//! A job queue whose workers sleep until there is work. The job of a worker that dies goes to another one.
//!
//! ```sh
//! cargo run -p aidb --features replicated-map --example work_queue
//! ```
//!
//! | key | exists |
//! |---|---|
//! | `queue/job/NAME` | until the job is finished |
//! | `queue/lease/NAME` | while a worker has the job. It expires, and that wakes the other workers |
//! | `result/NAME` | once the job is finished. A job may run twice, and only its first result counts |
//!
//! `sim/workloads/tests/it/replicated/examples.rs` tests this file under faults.

use std::time::Duration;

use aidb::replicated::{Cluster, Data, Replicated, Scan, View};
use aidb::{Error, ErrorKind, Options, Result, Value};

const JOBS: &str = "queue/job/";
const LEASES: &str = "queue/lease/";
const LEASE: Duration = Duration::from_secs(2);

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the first of `jobs` that has no lease. It passes only the jobs that are running.
fn first_free(jobs: Scan, get: impl Fn(String) -> Result<Option<Value>>) -> Result<Option<String>> {
    for job in jobs {
        let name = text(&job?.key[JOBS.len()..]);
        if get(format!("{LEASES}{name}"))?.is_none() {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn submit(data: &mut Data, name: &[u8]) -> Result<Vec<u8>> {
    data.put(format!("{JOBS}{}", text(name)), "")?;
    Ok(Vec::new())
}

/// Leases the first free job. Returns its name, or nothing.
fn claim(data: &mut Data, _: &[u8]) -> Result<Vec<u8>> {
    let Some(name) = first_free(data.prefix(JOBS), |key| data.get(key))? else { return Ok(Vec::new()) };
    data.put_with_ttl(format!("{LEASES}{name}"), "", LEASE)?;
    Ok(name.into())
}

/// Stores `NAME=RESULT`, unless another worker has finished that job.
fn finish(data: &mut Data, argument: &[u8]) -> Result<Vec<u8>> {
    let argument = text(argument);
    let (name, result) = argument.split_once('=').ok_or_else(|| Error::invalid_argument("no NAME=RESULT"))?;
    if data.get(format!("{JOBS}{name}"))?.is_some() {
        data.delete(format!("{JOBS}{name}"))?;
        data.delete(format!("{LEASES}{name}"))?;
        data.put(format!("result/{name}"), result)?;
    }
    Ok(Vec::new())
}

/// Lists the results. As a query it writes nothing.
fn report(view: &View, _: &[u8]) -> Result<Vec<u8>> {
    let lines = view
        .prefix("result/")
        .map(|entry| entry.map(|entry| format!("{}: {}\n", text(&entry.key), text(&entry.value))));
    Ok(lines.collect::<Result<String>>()?.into())
}

pub(crate) fn with_commands(cluster: Cluster) -> Cluster {
    cluster.command("submit", submit).command("claim", claim).command("finish", finish).query("report", report)
}

/// Runs jobs until all workers together have finished `count`. A service would go on for ever.
pub(crate) fn work(db: &Replicated, count: usize, run: impl Fn(&str) -> String) -> Result<()> {
    loop {
        let view = db.snapshot()?;
        if first_free(view.prefix(JOBS), |key| view.get(key))?.is_some() {
            let name = text(&db.call("claim", "")?);
            if !name.is_empty() {
                db.call("finish", format!("{name}={}", run(&name)))?;
            }
        } else if view.prefix("result/").try_fold(0, |seen, entry| entry.map(|_| seen + 1))? >= count {
            return Ok(());
        } else {
            // The watch begins at the view, so it cannot miss a new job or an expired lease.
            let mut changes = db.watch("queue/", view.revision());
            drop(view);
            match changes.next() {
                Some(Err(error)) if *error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
    }
}

pub(crate) fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let addresses = ["127.0.0.1:7111", "127.0.0.1:7112", "127.0.0.1:7113"];
    let open =
        |own| Replicated::open(dir.path().join(own), with_commands(Cluster::new(own, addresses)), Options::default());
    let nodes = addresses.into_iter().map(open).collect::<Result<Vec<_>>>()?;

    // The name is the key of the call, so a job that is submitted twice runs once.
    let submit = |name| nodes[0].call_once(name, "submit", name).map(drop);
    submit("apple")?;
    println!("a worker takes {}, and never finishes it", text(&nodes[0].call("claim", "")?));
    std::thread::scope(|scope| -> Result<()> {
        let workers = [&nodes[1], &nodes[2]].map(|db| scope.spawn(move || work(db, 3, str::to_uppercase)));
        for name in ["pear", "plum", "pear"] {
            submit(name)?;
        }
        for worker in workers {
            worker.join().expect("no worker panics")?;
        }
        Ok(())
    })?;
    print!("{}", text(&nodes[0].query("report", "")?));
    Ok(())
}
