//! The HTTP routes and storage of the user service.
//!
//! The code is generic over the listener, so that the simulator can crash-test it unchanged.

use aidb::{AsyncDb, AsyncIndexedMap, AsyncMap, Index, MapDef, Plain};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::serve::Listener;
use axum::{Json, Router};
use serde::{Deserialize, Serialize};

pub(crate) const USERS: MapDef<u64, User, aidb::Json> = MapDef::new("users");
const BY_EMAIL: Index<User, String> = Index::unique("email", |user| Some(user.email.clone()));
/// The last ID that was assigned, so that a deleted user's ID is never reused.
pub(crate) const LAST_ID: MapDef<(), u64> = MapDef::new("last_id");

const PAGE_LEN_MAX: usize = 100;
const EMAIL_BYTES_MAX: usize = 254;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct User {
    pub(crate) id: u64,
    pub(crate) name: String,
    pub(crate) email: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct NewUser {
    pub(crate) name: String,
    pub(crate) email: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Page {
    pub(crate) users: Vec<User>,
    /// The `after` parameter for the next page, if there is one.
    pub(crate) next: Option<u64>,
}

#[derive(Deserialize)]
struct PageQuery {
    after: Option<u64>,
    limit: Option<usize>,
}

pub(crate) enum AppError {
    InvalidEmail,
    EmailTaken,
    NotFound,
    Storage(aidb::Error),
}

impl From<aidb::Error> for AppError {
    fn from(error: aidb::Error) -> AppError {
        if error.index() == Some(BY_EMAIL.name()) { AppError::EmailTaken } else { AppError::Storage(error) }
    }
}

impl IntoResponse for AppError {
    fn into_response(self) -> Response {
        let reply = match self {
            AppError::InvalidEmail => (StatusCode::UNPROCESSABLE_ENTITY, "invalid email address"),
            AppError::EmailTaken => (StatusCode::CONFLICT, "this email address is already registered"),
            AppError::NotFound => (StatusCode::NOT_FOUND, "no such user"),
            AppError::Storage(error) => {
                tracing::error!(%error, "storage error");
                (StatusCode::INTERNAL_SERVER_ERROR, "storage error")
            }
        };
        reply.into_response()
    }
}

/// The database and its maps. Every request gets a cheap clone.
#[derive(Clone)]
pub(crate) struct Store {
    pub(crate) db: AsyncDb,
    pub(crate) users: AsyncIndexedMap<u64, User, aidb::Json>,
    pub(crate) last_id: AsyncMap<(), u64, Plain>,
}

impl Store {
    pub(crate) async fn open(db: AsyncDb) -> aidb::Result<Store> {
        let users = db.migrate(USERS).with(BY_EMAIL).open().await?;
        Ok(Store { users, last_id: db.map(LAST_ID).await?, db })
    }
}

/// Serves requests until `shutdown` completes, lets those in progress finish, and closes the database.
pub(crate) async fn serve(
    listener: impl Listener<Addr: std::fmt::Debug>,
    db: AsyncDb,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    let store = Store::open(db.clone()).await?;
    axum::serve(listener, router(store)).with_graceful_shutdown(shutdown).await?;
    Ok(db.close().await?)
}

pub(crate) fn router(store: Store) -> Router {
    Router::new()
        .route("/users", get(list_users).post(create_user))
        .route("/users/{id}", get(get_user).delete(delete_user))
        .route("/emails/{email}", get(find_by_email))
        .with_state(store)
}

/// Assigns the ID and writes the user in one transaction, which the unique index fails if the address is taken.
async fn create_user(
    State(store): State<Store>,
    Json(new): Json<NewUser>,
) -> Result<(StatusCode, Json<User>), AppError> {
    if !new.email.contains('@') || new.email.len() > EMAIL_BYTES_MAX {
        return Err(AppError::InvalidEmail);
    }

    let Store { db, users, last_id } = store;
    let created = db.try_transact(move |tx| {
        let id = tx.map(&last_id).get(&())?.unwrap_or(0) + 1;
        let user = User { id, name: new.name.clone(), email: new.email.clone() };
        tx.map(&last_id).put(&(), &id)?;
        tx.map(&users).put(&id, &user).map(|()| user)
    });

    let user = created.await?;
    tracing::info!(id = user.id, "user created");
    Ok((StatusCode::CREATED, Json(user)))
}

async fn delete_user(State(store): State<Store>, Path(id): Path<u64>) -> Result<StatusCode, AppError> {
    let Store { db, users, .. } = store;
    db.try_transact(move |tx| {
        tx.map(&users).get(&id)?.ok_or(AppError::NotFound)?;
        tx.map(&users).delete(&id)?;
        Ok(StatusCode::NO_CONTENT)
    })
    .await
}

async fn get_user(State(store): State<Store>, Path(id): Path<u64>) -> Result<Json<User>, AppError> {
    store.users.get(&id).await?.map(Json).ok_or(AppError::NotFound)
}

async fn find_by_email(State(store): State<Store>, Path(email): Path<String>) -> Result<Json<User>, AppError> {
    let (_, user) = store.users.by(BY_EMAIL).get(&email).await?.ok_or(AppError::NotFound)?;
    Ok(Json(user))
}

async fn list_users(State(store): State<Store>, Query(query): Query<PageQuery>) -> Result<Json<Page>, AppError> {
    let limit = query.limit.unwrap_or(PAGE_LEN_MAX).clamp(1, PAGE_LEN_MAX);
    let mut scan = match query.after {
        Some(id) => store.users.after(&id),
        None => store.users.iter(),
    };
    let users: Vec<User> = scan.next_page(limit).await?.into_iter().map(|(_, user)| user).collect();

    let has_more = scan.next().await.transpose()?.is_some();
    let next = if has_more { users.last().map(|user| user.id) } else { None };
    Ok(Json(Page { users, next }))
}
