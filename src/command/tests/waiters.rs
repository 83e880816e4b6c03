//! Tests that the cost of serving a blocked client is independent of how many are waiting.

use crate::command::Plan;
use crate::command::db::{Executed, Request};
use crate::command::testing::{Counted, called, execute, split};
use crate::env::{Mutex, StdEnv};
use crate::resp::{Encoder, Protocol};
use std::sync::Arc;

/// The numbers of the clients that were served, in order.
type Served = Arc<Mutex<StdEnv, Vec<usize>>>;

fn block(client: &Counted, request: &str, number: usize, served: &Served) {
    let args = split(request);
    let row = called(&args).unwrap();
    let mut plan = Plan::new();
    let mut batch = client.databases.begin(plan.only(&[&args]), client.context);
    let Executed::Empty(empty) = execute(&mut batch, 0, &args, &mut Encoder::default()) else { panic!("{request}") };

    let served = served.clone();
    let deliver = Box::new(move |_| served.lock().push(number));
    batch.wait(Request { db: 0, run: row.run, spec: row, args: &args, protocol: Protocol::Resp2, deliver }, empty);
    batch.commit().unwrap();
}

/// Runs requests as a transaction does. Returns the allocations of its batch.
fn transact(client: &Counted, requests: &[&str]) -> u64 {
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
        let [few, many] = [5, 300].map(|workers| {
            let mut client = Counted::new();
            let served = Served::default();
            client.words("XGROUP CREATE log all $ MKSTREAM");
            for number in 0..workers {
                block(&client, &worker.replace('#', &number.to_string()), number, &served);
            }

            let allocations = transact(&client, &[job, job, job]);
            let jobs = if job.starts_with("ZADD") { 1 } else { 3 };
            let expected = if worker.starts_with('X') { vec![0] } else { Vec::from_iter(0..jobs) };
            assert_eq!(*served.lock(), expected, "{worker}");
            allocations
        });
        assert!(many <= few + few / 4, "{worker}: {few} allocations beside 5 workers, {many} beside 300");
    }
}

#[test]
fn clients_of_different_lines_are_served_in_the_order_of_their_arrival() {
    let mut client = Counted::new();
    let served = Served::default();
    client.words("XGROUP CREATE log a $ MKSTREAM");
    client.words("XGROUP CREATE log b $");
    let group = |name: &str| format!("XREADGROUP GROUP {name} me COUNT 1 BLOCK 0 STREAMS log >");
    let reader = "XREAD BLOCK 0 STREAMS log $".to_owned();
    let late_reader = "XREAD BLOCK 0 STREAMS log 99-0".to_owned();
    let requests = [group("b"), late_reader, group("a"), group("b"), reader, group("b"), group("a")];
    for (number, request) in requests.iter().enumerate() {
        block(&client, request, number, &served);
    }

    transact(&client, &["XADD log 1-0 job one", "XADD log 2-0 job two"]);
    assert_eq!(*served.lock(), [0, 2, 3, 4, 6]);
}

#[test]
fn a_client_of_another_type_holds_up_no_line() {
    let client = Counted::new();
    let served = Served::default();
    for (number, request) in ["BLMOVE k elsewhere LEFT LEFT 0", "BLPOP k 0", "BZPOPMIN k 0"].into_iter().enumerate() {
        block(&client, request, number, &served);
    }

    transact(&client, &["ZADD k 1 one"]);
    assert_eq!(served.lock().last(), Some(&2));
    transact(&client, &["RPUSH k a b"]);
    assert_eq!(served.lock().len(), 3);
}
