//! Serves metrics, health checks and a status page on `http-port`. All endpoints are read-only and expose no keys,
//! values or secrets.
//!
//! **Invariant:** HTTP clients can consume only bounded resources. A connection carries one request of at most
//! [`REQUEST_BYTES_MAX`] and lasts at most [`CONNECTION_TIMEOUT`]. Above [`CONNECTIONS_MAX`], the oldest connection is
//! closed so that idle peers cannot lock out a probe. Statistics are collected on one blocking thread, at most once per
//! [`CACHE_TTL`]. **Checked by** `malformed_requests_are_refused_and_idle_peers_block_no_client`.

mod health;
mod metrics;
mod page;
mod trends;
mod units;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::sync::oneshot;

use crate::Server;
use crate::commands::{cluster, info};
use aidb_consensus::runtime::Listener;
use aidb_consensus::runtime::tasks::{Instant, Task, accept_each, sleep, timeout, unblock};
use aidb_consensus::runtime::{Socket, Stream};
use aidb_env::Env;

const REQUEST_BYTES_MAX: usize = 16 << 10;
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of open connections per listening address.
const CONNECTIONS_MAX: usize = 32;
/// The delay between accepts, which limits the connection rate.
const ACCEPT_DELAY: Duration = Duration::from_millis(4);
const CACHE_TTL: Duration = Duration::from_millis(500);
const TEXT: &str = "text/plain; charset=utf-8";

#[derive(Default)]
pub(crate) struct HttpState {
    last: Arc<tokio::sync::Mutex<Option<Arc<Documents>>>>,
    pub(crate) trends: trends::Trends,
}

struct Documents {
    rendered_at: Instant,
    metrics: String,
    page: String,
}

/// Serves HTTP connections until the server stops, even while it is loading data. Until it has `opened`, which includes
/// joining a cluster, it is alive and not ready.
pub(crate) async fn accept(opened: oneshot::Receiver<Arc<Server>>, listener: Socket) {
    let server = OnceLock::<Arc<Server>>::new();
    let handle = |stream, peer| {
        let server = server.get().cloned();
        serve(stream, move |request| {
            let server = server.clone();
            async move {
                match server {
                    Some(server) => respond(server, request, peer).await,
                    None => respond_unready(&request, "the server is opening its data or joining its cluster"),
                }
            }
        })
    };
    let stopping = async {
        if let Ok(opened) = opened.await {
            server.get_or_init(|| opened).stopping.wait().await;
        }
    };
    tokio::select! {
        biased;
        () = stopping => {}
        () = accept_bounded(listener, handle) => {}
    }
}

/// Connection tasks, oldest first. They are aborted on drop.
#[derive(Default)]
struct OpenConnections(VecDeque<Task>);

impl Drop for OpenConnections {
    fn drop(&mut self) {
        for task in &self.0 {
            task.abort();
        }
    }
}

/// Runs `serve` for each connection, limiting the number, rate and duration of connections.
pub(crate) async fn accept_bounded<F: Future<Output = ()> + Send + 'static>(
    listener: Socket,
    serve: impl Fn(Stream, SocketAddr) -> F,
) {
    let OpenConnections(open) = &mut OpenConnections::default();
    let next = || async {
        sleep(ACCEPT_DELAY).await;
        Listener::accept(&listener).await
    };
    let on_accept = |(stream, peer)| {
        open.retain(|task| !task.is_finished());
        if open.len() == CONNECTIONS_MAX
            && let Some(oldest) = open.pop_front()
        {
            oldest.abort();
        }
        if !listener.is_one_too_many(&stream) {
            open.push_back(Task::spawn("http", timeout(CONNECTION_TIMEOUT, serve(stream, peer))));
        }
    };
    accept_each(next, on_accept).await;
}

/// Serves a connection before the server exists, for the reason that `why` gives.
pub(crate) async fn serve_unready(stream: Stream, why: &str) {
    serve(stream, |request| std::future::ready(respond_unready(&request, why))).await;
}

fn respond_unready(request: &Request<Incoming>, why: &str) -> Response<String> {
    match request.uri().path() {
        "/healthz" => text_response(StatusCode::OK, "ok"),
        _ => text_response(StatusCode::SERVICE_UNAVAILABLE, why),
    }
}

async fn serve<F: Future<Output = Response<String>>>(stream: Stream, respond: impl Fn(Request<Incoming>) -> F) {
    let service = service_fn(|request| {
        let response = respond(request);
        async move { Ok::<_, Infallible>(response.await) }
    });
    let mut builder = http1::Builder::new();
    // Disable the automatic `Date` header, which would bypass the simulated clock.
    builder.keep_alive(false).half_close(true).auto_date_header(false).max_buf_size(REQUEST_BYTES_MAX);
    // Ignore the result: malformed requests get an error response, and logging them could fill the disk.
    let _ = builder.serve_connection(TokioIo::new(stream), service).await;
}

async fn respond(server: Arc<Server>, request: Request<Incoming>, peer: SocketAddr) -> Response<String> {
    if server.is_protected() && !peer.ip().to_canonical().is_loopback() {
        return text_response(
            StatusCode::FORBIDDEN,
            "protected mode refuses remote clients: set a password, or protected-mode no",
        );
    }

    if ![Method::GET, Method::HEAD].contains(request.method()) {
        return text_response(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are served");
    }
    if !request.body().is_end_stream() {
        return text_response(StatusCode::PAYLOAD_TOO_LARGE, "requests must not have a body");
    }

    let checked = |check: health::Verdict| check.map(|()| (TEXT, "ok\n".to_owned()));
    let content = match request.uri().path() {
        "/healthz" => checked(health::is_alive(&server)),
        "/readyz" if request.uri().query() == Some("reads") => checked(health::serves_reads(&server)),
        "/readyz" if request.uri().query() == Some("clients") => checked(health::serves_clients(&server)),
        "/readyz" => checked(health::serves_all(&server)),
        "/stopz" => checked(health::may_stop(&server)),
        "/metrics" => {
            documents(server).await.map(|all| ("text/plain; version=0.0.4; charset=utf-8", all.metrics.clone()))
        }
        "/" => documents(server).await.map(|all| ("text/html; charset=utf-8", all.page.clone())),
        _ => return text_response(StatusCode::NOT_FOUND, "the paths are /, /metrics, /healthz, /readyz and /stopz"),
    };

    match content {
        Ok((content_type, body)) => response(StatusCode::OK, content_type, body),
        Err(why) => text_response(StatusCode::SERVICE_UNAVAILABLE, why),
    }
}

async fn documents(server: Arc<Server>) -> Result<Arc<Documents>, &'static str> {
    let mut last = server.http.last.clone().lock_owned().await;
    if let Some(fresh) = last.as_ref().filter(|last| Instant::now() < last.rendered_at + CACHE_TTL) {
        return Ok(fresh.clone());
    }

    // Move the lock guard into the thread, which may outlive this connection.
    let rendering = unblock("figures", move || {
        let mut fields = info::figures(&server);
        let report = server.cluster.as_ref().map(|cluster| cluster.report());
        if let Some(report) = &report {
            cluster::add_figures(&server, report, &mut fields);
        }
        let metrics = metrics::text(&server, &fields);
        let page = page::html(&server, &fields, report.as_ref());
        last.insert(Arc::new(Documents { rendered_at: Instant::now(), metrics, page })).clone()
    });
    rendering.await.map_err(|_| health::STOPPING)
}

fn text_response(status: StatusCode, text: &str) -> Response<String> {
    response(status, TEXT, format!("{text}\n"))
}

fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<String> {
    Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, content_type)
        .header(header::DATE, httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_micros(Env::current().wall().0)))
        .header(header::ALLOW, "GET, HEAD")
        .header(header::CACHE_CONTROL, "no-store")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CONTENT_SECURITY_POLICY, "default-src 'none'; style-src 'unsafe-inline'")
        .body(body)
        .expect("the headers are plain text")
}
