//! An axum service on three hosts that issues invoice numbers from a replicated map, under a lock.

use crate::{SECOND, assert_fails, quiet_test};
use aidb::Options;
use aidb::env::planted;
use aidb::replicated::{AsyncReplicated, Cluster, Replicated, Txn};
use aidb_sim::net::TcpListener;
use aidb_sim::test_scale::{is_whole, scaled};
use aidb_sim::{FaultConfig, Rate, Sim, SimResult, Simulated, http};
use axum::{Router, http::StatusCode, routing::post};
use std::cell::RefCell;
use std::rc::Rc;
use tokio::time::{sleep, timeout};

const HOSTS: [&str; 3] = ["a", "b", "c"];

/// Returns the next invoice number, or `None` if the lock was lost.
async fn next_number(db: AsyncReplicated) -> aidb::Result<Option<u8>> {
    let lock = db.lock("invoices", 2 * SECOND).await?;
    let number = db.snapshot().await?.get("last")?.map_or(1, |last| last[0] + 1);
    let write = Txn::new().put("last", [number]);

    // Bug: the lock can expire before an unconditional write arrives.
    let write = if planted("unfenced_write") { write } else { write.when(lock.held()) };
    Ok(db.transact(write).await?.succeeded.then_some(number))
}

fn router(db: AsyncReplicated) -> Router {
    let issue = move || async move {
        let number = next_number(db).await.ok().flatten();
        number.map(|number| number.to_string()).ok_or(StatusCode::SERVICE_UNAVAILABLE)
    };
    Router::new().route("/invoices", post(issue))
}

async fn serve(cluster: Cluster) -> SimResult {
    let node = Replicated::open_async("/data", cluster, Options::default()).await?;
    let server = axum::serve(TcpListener::bind("0.0.0.0:80").await?, router(node.to_async()));
    tokio::select! {
        biased;
        stopped = aidb_sim::signal::ctrl_c() => stopped?,
        served = server => served?,
    }
    Ok(node.close_async().await?)
}

async fn request(host: &str) -> Option<u8> {
    timeout(15 * SECOND, http::post(format!("http://{host}/invoices"), "")).await.ok()?.ok()?.body().parse().ok()
}

fn add_hosts(sim: Sim) {
    for host in HOSTS {
        sim.host(host, move |_| serve(sim.cluster(HOSTS)));
    }
}

fn setup(sim: Sim) {
    setup_with(sim, Rc::new(|number| panic!("invoice {number} was issued twice")));
}

fn setup_with(sim: Sim, on_duplicate: Rc<dyn Fn(u8)>) {
    add_hosts(sim);
    let issued = Rc::new(RefCell::new(Vec::new()));
    for host in HOSTS {
        let issued = issued.clone();
        let on_duplicate = on_duplicate.clone();
        let record = move |number: u8| {
            if issued.borrow().contains(&number) {
                on_duplicate(number);
            }
            issued.borrow_mut().push(number);
        };
        sim.client(&format!("user-{host}"), async move {
            for _ in 0..4 {
                match request(host).await {
                    Some(number) => record(number),
                    None => sleep(SECOND / 5).await,
                }
            }
            sim.settle().await;
            record(request(host).await.ok_or("the cluster has not recovered")?);
            Ok(())
        });
    }
}

#[test]
fn the_manual_quotes_this_file() {
    let (_, section) = include_str!("../../../docs/library/replicated.md").split_once("### Test a service").unwrap();
    let code = section.split("```").nth(1).unwrap().trim_start_matches("rust,ignore");
    for item in code.split("\n\n") {
        assert!(include_str!("replicated.rs").contains(item), "{item}");
    }
}

#[test]
fn invoice_numbers_are_unique() {
    quiet_test(26..26 + scaled(1, 100)).hermetic().services(setup);
}

#[test]
#[cfg(target_env = "gnu")]
fn an_unfenced_write_is_found() {
    let test = |seeds| quiet_test(seeds).hermetic().shrink_runs(30).plant("unfenced_write");
    if is_whole() {
        let report = assert_fails(&["was issued twice"], || test(0..1000).services(setup));
        assert!(!report.contains("differs from run to run"), "{report}");
        return;
    }

    // Pauses alone make for a cheaper run, and a report would take several more.
    let pauses = |_| FaultConfig { stall: Rate(1), pause_ns_max: 20_000_000_000, ..FaultConfig::default() };
    let test = test(28..29).faults(pauses).must_reach("a duplicate");
    test.services(|sim| setup_with(sim, Rc::new(|_| aidb::sometimes!(true, "a duplicate"))));
}

#[test]
fn requested_faults_reach_the_cluster() {
    quiet_test(0..1).faults(|_| FaultConfig::default()).services(|sim| {
        add_hosts(sim);
        sim.client("user", async move {
            assert_eq!(request("a").await, Some(1));
            sim.terminate("a").await;
            assert_eq!(request("b").await, Some(2));

            sim.partition("a", "b", 1000 * SECOND);
            sim.partition("a", "c", 1000 * SECOND);
            assert!(timeout(SECOND, request("a")).await.is_err());
            assert_eq!(request("c").await, Some(3));
            sim.settle().await;
            assert_eq!(request("a").await, Some(4));
            Ok(())
        });
    });
}

#[test]
fn a_task_waits_for_a_thread_that_holds_a_lock() {
    crate::fault_free().hermetic().services(|sim| {
        sim.host("a", move |env| async move {
            let _node = Replicated::open_async_in(env.clone(), "/data", sim.cluster(["a"]), Options::default()).await?;
            let mutex = std::sync::Arc::new(aidb::env::Mutex::new(0));
            let (locked, is_locked) = tokio::sync::oneshot::channel();
            let shared = mutex.clone();
            env.clone().spawn_local("holder", move || {
                let mut value = shared.lock();
                locked.send(()).unwrap();
                env.sleep(SECOND / 10);
                *value = 1;
            });

            is_locked.await?;
            sim.pause("a", SECOND / 10);
            assert_eq!(*mutex.lock(), 1);
            let router = Router::new().route("/invoices", post("1"));
            Ok(axum::serve(TcpListener::bind("0.0.0.0:80").await?, router).await?)
        });
        sim.client("user", async {
            sleep(SECOND).await;
            assert_eq!(request("a").await, Some(1));
            Ok(())
        });
    });
}
