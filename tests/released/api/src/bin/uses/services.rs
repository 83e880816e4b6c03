//! The tokio service tests and the test scaling that 0.3.0 added to `aidb-sim`.

use crate::Done;
use aidb::DB;
use aidb_sim::{FaultConfig, Sim, SimEnv, SimResult, http, test_scale, turmoil};
use axum::http::{Request, Response};
use axum::{Router, routing};
use std::path::Path;
use std::time::Duration;

const URL: &str = "http://echo/";
const MOMENT: Duration = Duration::from_millis(50);

async fn serve(env: SimEnv) -> SimResult {
    let db = DB::builder("data").open_async_in(env).await?;
    db.default_keyspace().put("started", "yes").await?;
    let listener: http::TcpListener = http::TcpListener::bind("0.0.0.0:80").await?;
    assert_eq!(listener.local_addr()?.port(), 80);
    Ok(axum::serve(listener, Router::new().route("/", routing::any(async |body: String| body))).await?)
}

async fn client(sim: Sim) -> SimResult<()> {
    assert!(sim.random(0..10) < 10);
    sim.partition("echo", "client", MOMENT);
    sim.fill_disk("echo", MOMENT);
    sim.fail_next_sync("echo");
    sim.crash("echo").await;
    sim.power_loss("echo").await;
    sim.settle().await;

    let reply: Response<String> = http::get(URL).await?;
    assert!(reply.status().is_success());
    assert_eq!(http::post(URL, 7).await?.body(), "7");
    assert_eq!(http::send(Request::put(URL).body("text".to_owned())?).await?.body(), "text");
    turmoil::net::TcpStream::connect("echo:80").await?;
    Ok(())
}

pub fn all(_dir: &Path) -> Done {
    aidb_sim::test(0..2).faults(FaultConfig::survivable_by_services).services(|sim: Sim| {
        sim.set_tick(Duration::from_millis(10));
        sim.set_timeout(Duration::from_secs(90));
        sim.host("echo", serve);
        sim.client("client", client(sim));
    });

    let cases: u64 = test_scale::scaled(2, 10);
    assert_eq!(cases, if test_scale::is_whole() { 10 } else { 2 });
    assert_eq!(test_scale::sampled(0..10, 2).count() as u64, cases);
    Ok(())
}
