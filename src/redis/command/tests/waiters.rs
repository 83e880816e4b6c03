//! Tests that the cost of serving a blocked client is independent of how many are waiting.

use crate::command::Plan;
use crate::command::db::{Executed, Request};
use crate::command::testing::{Counted, called, execute, split};
use crate::resp::{Encoder, Protocol};
use aidb_env::Mutex;
use std::sync::Arc;

/// The ids of the served clients, in the order they were served.
type ServedIds = Arc<Mutex<Vec<usize>>>;

fn block(client: &Counted, request: &str, id: usize, served: &ServedIds) {
    let args = split(request);
    let spec = called(&args).unwrap();
    let mut plan = Plan::new();
    let mut batch = client.databases.begin(plan.only(&[&args]), client.context);
    let Executed::Empty(empty) = execute(&mut batch, 0, &args, &mut Encoder::default()) else { panic!("{request}") };

    let served = served.clone();
    let deliver = Box::new(move |_| served.lock().push(id));
    batch.wait(Request { db: 0, run: spec.run, spec, args: &args, protocol: Protocol::Resp2, deliver }, empty);
    batch.commit().unwrap();
}

/// Runs requests in one batch, like a transaction, and returns the number of heap allocations.
fn run_transaction(client: &Counted, requests: &[&str]) -> u64 {
    let requests: Vec<_> = requests.iter().map(|request| split(request)).collect();
    let mut plan = Plan::new();
    let run = || {
        let mut batch = client.databases.begin(plan.only(&requests), client.context);
        for args in &requests {
            let _ = execute(&mut batch, 0, args, &mut Encoder::default());
        }
        batch.serve(0);
        batch.commit().unwrap();
    };
    allocation_counter::measure(run).count_total
}

#[test]
fn serving_cost_is_independent_of_the_waiter_count() {
    for (worker, job) in [
        ("BRPOP urgent jobs 0", "LPUSH jobs one"),
        ("BLMOVE jobs running LEFT RIGHT 0", "LPUSH jobs one"),
        ("BZPOPMIN jobs 0", "ZADD jobs 1 one"),
        ("XREADGROUP GROUP all worker# BLOCK 0 STREAMS log >", "XADD log * job one"),
    ] {
        let [few, many] = [5, 300].map(|waiter_count| {
            let mut client = Counted::new();
            let served = ServedIds::default();
            client.words("XGROUP CREATE log all $ MKSTREAM");
            for id in 0..waiter_count {
                block(&client, &worker.replace('#', &id.to_string()), id, &served);
            }

            let allocations = run_transaction(&client, &[job, job, job]);
            let jobs = if job.starts_with("ZADD") { 1 } else { 3 };
            let expected = if worker.starts_with('X') { vec![0] } else { Vec::from_iter(0..jobs) };
            assert_eq!(*served.lock(), expected, "{worker}");
            allocations
        });
        assert!(many <= few + few / 4, "{worker}: {few} allocations with 5 waiters, {many} with 300");
    }
}

#[test]
fn waiters_in_different_queues_are_served_in_arrival_order() {
    let mut client = Counted::new();
    let served = ServedIds::default();
    client.words("XGROUP CREATE log a $ MKSTREAM");
    client.words("XGROUP CREATE log b $");
    let group = |name: &str| format!("XREADGROUP GROUP {name} me COUNT 1 BLOCK 0 STREAMS log >");
    let reader = "XREAD BLOCK 0 STREAMS log $".to_owned();
    let late_reader = "XREAD BLOCK 0 STREAMS log 99-0".to_owned();
    let requests = [group("b"), late_reader, group("a"), group("b"), reader, group("b"), group("a")];
    for (id, request) in requests.iter().enumerate() {
        block(&client, request, id, &served);
    }

    run_transaction(&client, &["XADD log 1-0 job one", "XADD log 2-0 job two"]);
    assert_eq!(*served.lock(), [0, 2, 3, 4, 6]);
}

#[test]
fn wrong_type_waiter_does_not_block_others() {
    let client = Counted::new();
    let served = ServedIds::default();
    for (id, request) in ["BLMOVE k elsewhere LEFT LEFT 0", "BLPOP k 0", "BZPOPMIN k 0"].into_iter().enumerate() {
        block(&client, request, id, &served);
    }

    run_transaction(&client, &["ZADD k 1 one"]);
    assert_eq!(served.lock().last(), Some(&2));
    run_transaction(&client, &["RPUSH k a b"]);
    assert_eq!(served.lock().len(), 3);
}
