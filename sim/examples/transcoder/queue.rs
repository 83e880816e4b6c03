//! The queue: stores uploads, leases them to workers, and charges once for each finished job.

// Outside its tests, an application would import tokio's modules of the same names.
use aidb_sim::fs;
use aidb_sim::net::TcpListener;
use aidb_sim::signal::unix::{SignalKind, signal};

use aidb::env::planted;
use aidb::{AsyncDb, AsyncMap, DB, MapDef, sometimes};
use axum::http::StatusCode;
use axum::{Json, Router, extract::State, routing::post};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use tokio::sync::Notify;
use uuid::Uuid;

const LEASE: Duration = Duration::from_secs(30);
/// How long a request for a lease waits for an upload.
pub(crate) const LONG_POLL: Duration = Duration::from_secs(15);

const JOBS: MapDef<String, Job, aidb::Json> = MapDef::new("jobs");

#[derive(Default, Serialize, Deserialize)]
struct Job {
    file: String,
    /// The token of the latest lease, and when it expires.
    lease: Option<(String, SystemTime)>,
    output: Option<String>,
    /// The leases for which the customer was charged.
    charges: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Upload {
    pub(crate) id: String,
    pub(crate) video: String,
}

/// Carries the upload to a worker, and the output back.
#[derive(Serialize, Deserialize)]
pub(crate) struct Lease {
    id: String,
    token: String,
    pub(crate) video: String,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) outputs: HashMap<String, String>,
    pub(crate) charges: usize,
}

struct Queue {
    db: AsyncDb,
    jobs: AsyncMap<String, Job, aidb::Json>,
    /// When each unfinished job can next be leased.
    due: Mutex<HashMap<String, SystemTime>>,
    uploaded: Notify,
}

pub(crate) async fn serve() -> Result<(), Box<dyn std::error::Error>> {
    type Shared = State<Arc<Queue>>;

    let mut terminate = signal(SignalKind::terminate())?;
    let queue = Arc::new(Queue::open().await?);
    let router = Router::new()
        .route("/upload", post(async |queue: Shared, Json(upload)| reply(queue.upload(upload).await)))
        .route("/lease", post(async |queue: Shared| reply(queue.lease().await)))
        .route("/finish", post(async |queue: Shared, Json(lease)| reply(queue.finish(lease).await)))
        .route("/status", post(async |queue: Shared| reply(queue.status().await)))
        .with_state(queue.clone());

    let server = axum::serve(TcpListener::bind("0.0.0.0:80").await?, router);
    server.with_graceful_shutdown(async move { _ = terminate.recv().await }).await?;
    Ok(queue.db.close().await?)
}

fn reply<T>(result: io::Result<T>) -> Result<Json<T>, (StatusCode, String)> {
    result.map(Json).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

async fn sync(path: &str) -> io::Result<()> {
    fs::File::open(path).await?.sync_all().await
}

impl Queue {
    async fn open() -> io::Result<Queue> {
        fs::create_dir_all("uploads").await?;
        sync(".").await?;
        let db = DB::builder("data").open_async().await?;
        let jobs = db.map(JOBS).await?;

        let mut due = HashMap::new();
        let mut scan = jobs.iter();
        while let Some((id, job)) = scan.next().await.transpose()? {
            // Bug: assumes that the worker which holds the lease will finish the job.
            let is_skipped = job.lease.is_some() && planted("leased_job_not_recovered");
            if job.output.is_none() && !is_skipped {
                due.insert(id, job.lease.map_or(SystemTime::UNIX_EPOCH, |(_, expiry)| expiry));
            }
        }
        Ok(Queue { db, jobs, due: Mutex::new(due), uploaded: Notify::new() })
    }

    async fn upload(&self, Upload { id, video }: Upload) -> io::Result<()> {
        // Each attempt has its own file, so that a retry cannot truncate one that is in use.
        let file = format!("uploads/{}", Uuid::new_v4());
        fs::write(&file, video).await?;
        if !planted("upload_not_synced") {
            sync(&file).await?;
        }
        if !planted("directory_not_synced") {
            sync("uploads").await?;
        }

        self.update(&id, move |job| job.file.clone_from(&file)).await?;
        self.due.lock().unwrap().entry(id).or_insert(SystemTime::UNIX_EPOCH);
        self.uploaded.notify_one();
        Ok(())
    }

    async fn lease(&self) -> io::Result<Option<Lease>> {
        let id = loop {
            if let Some(id) = self.reserve() {
                break id;
            }
            tokio::select! {
                () = self.uploaded.notified() => {}
                () = tokio::time::sleep(LONG_POLL) => return Ok(None),
            }
        };

        let token = Uuid::new_v4().to_string();
        let lease = (token.clone(), SystemTime::now() + LEASE);
        let job = self.update(&id, move |job| {
            if job.output.is_none() {
                sometimes!(job.lease.is_some(), "a lease expired");
                job.lease = Some(lease.clone());
            }
        });
        let job = job.await?;
        if job.output.is_some() {
            self.due.lock().unwrap().remove(&id);
            return Ok(None);
        }

        let video = match fs::read(&job.file).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => "missing".to_owned(),
            bytes => String::from_utf8_lossy(&bytes?).into_owned(),
        };
        tracing::info!(id, token, "leased");
        Ok(Some(Lease { id, token, video }))
    }

    fn reserve(&self) -> Option<String> {
        let now = SystemTime::now();
        let mut due = self.due.lock().unwrap();
        let (id, time) = due.iter_mut().find(|(_, time)| **time <= now)?;
        *time = now + LEASE;
        Some(id.clone())
    }

    async fn finish(&self, Lease { id, token, video }: Lease) -> io::Result<()> {
        tracing::info!(id, token, "finishing");
        // Bug: a worker that was paused or cut off can come back after its job has gone to another one.
        let accepts_any = planted("stale_lease_accepted");
        let job = self.update(&id, move |job| {
            let is_current = job.lease.as_ref().is_some_and(|(current, _)| *current == token);
            if (is_current || accepts_any) && !job.charges.contains(&token) {
                job.output = Some(video.clone());
                job.charges.push(token.clone());
            }
        });
        if job.await?.output.is_some() {
            self.due.lock().unwrap().remove(&id);
        }
        Ok(())
    }

    async fn status(&self) -> io::Result<Status> {
        let mut status = Status::default();
        let mut scan = self.jobs.iter();
        while let Some((id, job)) = scan.next().await.transpose()? {
            status.charges += job.charges.len();
            status.outputs.extend(job.output.map(|output| (id, output)));
        }
        Ok(status)
    }

    /// Changes or creates a job in a transaction, and returns its new state.
    async fn update(&self, id: &str, change: impl Fn(&mut Job) + Send + 'static) -> aidb::Result<Job> {
        let jobs = self.jobs.clone();
        let id = id.to_owned();
        let updated = self.db.try_transact(move |tx| {
            let mut job = tx.map(&jobs).get(&id)?.unwrap_or_default();
            change(&mut job);
            tx.map(&jobs).put(&id, &job)?;
            Ok(job)
        });
        updated.await
    }
}
