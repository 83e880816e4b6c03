//! Crash-tests `examples/user_service` without changing it. Two clients compete for the same email addresses.

use crate::service::{self, AppError, NewUser, Page, Store, User};
use aidb::env::planted;
use aidb::{DB, Durability, Options};
use aidb_sim::http;
use aidb_sim::net::TcpListener;
use aidb_sim::{Sim, SimResult};
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use serde_json::json;
use std::time::Duration;
use tokio::time::{sleep, timeout};

pub(crate) const BUGS: [&str; 2] = ["id_outside_transaction", "reply_before_durable"];

pub(crate) fn setup(sim: Sim) {
    sim.host("api", |_| api());
    sim.client("ada", sign_up_and_verify(sim, "Ada"));
    sim.client("bob", sign_up_and_verify(sim, "Bob"));
}

async fn api() -> SimResult {
    // Bug: a write that has only reached the operating system survives a crash, but not a power loss.
    let durability = if planted("reply_before_durable") { Durability::Os } else { Durability::Sync };
    let options = Options { durability, ..Options::default() };
    let db = DB::builder("/data").options(options).open_async().await?;
    let listener = TcpListener::bind("0.0.0.0:80").await?;

    if planted("id_outside_transaction") {
        return Ok(axum::serve(listener, buggy_router(Store::open(db).await?)).await?);
    }
    Ok(service::serve(listener, db, std::future::pending()).await?)
}

async fn sign_up_and_verify(sim: Sim, name: &str) -> SimResult {
    let mut acknowledged: Vec<User> = Vec::new();
    for _ in 0..6 {
        let user = json!({ "name": name, "email": format!("{}@example.org", sim.random(0..20)) });
        match timeout(Duration::from_millis(300), http::post("http://api/users", user)).await {
            Ok(Ok(reply)) if reply.status() == 201 => acknowledged.push(serde_json::from_str(reply.body())?),
            Ok(Ok(reply)) if reply.status() == 409 => {}
            // The outcome is unknown, so this user may or may not exist.
            _ => sleep(Duration::from_millis(50)).await,
        }
    }

    sim.settle().await;
    let page: Page = serde_json::from_str(http::get("http://api/users").await?.body())?;
    for user in &acknowledged {
        assert!(page.users.contains(user), "{user:?} was lost");
    }
    for user in page.users.iter().filter(|user| user.name == name) {
        let reply = http::get(format!("http://api/emails/{}", user.email)).await?;
        assert!(
            serde_json::from_str(reply.body()).is_ok_and(|found: User| found == *user),
            "the index misses {user:?}"
        );
    }
    Ok(())
}

/// Replaces the `POST /users` handler and forwards all other requests to the real service.
fn buggy_router(store: Store) -> Router {
    let real = service::router(store.clone());
    let users = post(create_user_without_transaction).fallback_service(real.clone());
    Router::new().route("/users", users).fallback_service(real).with_state(store)
}

async fn create_user_without_transaction(
    State(store): State<Store>,
    Json(new): Json<NewUser>,
) -> Result<(StatusCode, Json<User>), AppError> {
    let id = store.last_id.get(&()).await?.unwrap_or(0) + 1;
    let user = User { id, name: new.name, email: new.email };
    store.users.put(&id, &user).await?;

    // Bug: a concurrent request, or the next one after a crash here, gets the same ID and overwrites this user.
    store.last_id.put(&(), &id).await?;
    Ok((StatusCode::CREATED, Json(user)))
}
