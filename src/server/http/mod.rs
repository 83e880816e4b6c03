//! The port `http-port`: metrics, health checks and a status page. It changes nothing, and shows no key, value or secret.
//!
//! **Invariant:** its clients take a bounded share of the server, whatever they do. A connection carries one request of
//! [`REQUEST_BYTES_MAX`], and lives for [`CONNECTION_TIME`]. Beyond [`CONNECTIONS_MAX`] the oldest one is closed, so that silent peers
//! cannot lock a probe out. The figures are read on one blocking thread, at most once in [`FRESH_TIME`].

mod figures;
mod health;
mod metric_names;
mod metrics;
mod page;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode, header};
use hyper_util::rt::TokioIo;

use crate::runtime::Listener;
use crate::server::Server;
use crate::server::host::{Instant, Task, TcpListener, TcpStream, accept_each, sleep, timeout, unblock};
use figures::InfoFields;

const REQUEST_BYTES_MAX: usize = 16 << 10;
const CONNECTION_TIME: Duration = Duration::from_secs(10);
/// For each address.
const CONNECTIONS_MAX: usize = 32;
/// The pause between two connections.
const ACCEPT_PAUSE: Duration = Duration::from_millis(4);
const FRESH_TIME: Duration = Duration::from_millis(500);
const TEXT: &str = "text/plain; charset=utf-8";

/// The last documents.
#[derive(Default)]
pub(crate) struct HttpState(Arc<tokio::sync::Mutex<Option<Arc<Documents>>>>);

struct Documents {
    made: Instant,
    metrics: String,
    page: String,
}

/// Serves connections until the server stops, also while it loads its data.
pub(crate) async fn accept(server: Arc<Server>, listener: TcpListener) {
    let mut open = VecDeque::<Task>::new();
    let next = || async {
        sleep(ACCEPT_PAUSE).await;
        Listener::accept(&listener).await
    };
    let welcome = |(stream, peer)| {
        open.retain(|task| !task.is_finished());
        if open.len() == CONNECTIONS_MAX {
            open.pop_front().iter().for_each(Task::abort);
        }
        if !listener.is_one_too_many(&stream) {
            open.push_back(Task::spawn("http", serve(server.clone(), stream, peer)));
        }
    };
    tokio::select! {
        biased;
        () = server.stopping.wait() => {}
        () = accept_each(next, welcome) => {}
    }
    open.iter().for_each(Task::abort);
}

async fn serve(server: Arc<Server>, stream: TcpStream, peer: SocketAddr) {
    let service = service_fn(|request| {
        let server = server.clone();
        async move { Ok::<_, Infallible>(respond(server, request, peer).await) }
    });
    let mut builder = http1::Builder::new();
    // The date would come from a clock that the simulator does not know.
    builder.keep_alive(false).half_close(true).auto_date_header(false).max_buf_size(REQUEST_BYTES_MAX);
    // Ignore the result: a malformed request has its reply, and a log line for each would fill the disk.
    let _ = timeout(CONNECTION_TIME, builder.serve_connection(TokioIo::new(stream), service)).await;
}

async fn respond(server: Arc<Server>, request: Request<Incoming>, peer: SocketAddr) -> Response<String> {
    if server.is_protected() && !peer.ip().to_canonical().is_loopback() {
        return line(
            StatusCode::FORBIDDEN,
            "protected mode refuses other machines: set a password, or protected-mode no",
        );
    }
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        return line(StatusCode::METHOD_NOT_ALLOWED, "only GET and HEAD are served");
    }
    if !request.body().is_end_stream() {
        return line(StatusCode::PAYLOAD_TOO_LARGE, "a request has no body");
    }
    let checked = |check: health::Verdict| check.map(|()| (TEXT, "ok\n".to_owned()));
    let content = match request.uri().path() {
        "/healthz" => checked(health::is_alive(&server)),
        "/readyz" if request.uri().query() == Some("reads") => checked(health::serves_reads(&server)),
        "/readyz" => checked(health::serves_all(&server)),
        "/metrics" => {
            documents(server).await.map(|all| ("text/plain; version=0.0.4; charset=utf-8", all.metrics.clone()))
        }
        "/" => documents(server).await.map(|all| ("text/html; charset=utf-8", all.page.clone())),
        _ => return line(StatusCode::NOT_FOUND, "the paths are /, /metrics, /healthz and /readyz"),
    };
    match content {
        Ok((kind, body)) => response(StatusCode::OK, kind, body),
        Err(why) => line(StatusCode::SERVICE_UNAVAILABLE, why),
    }
}

async fn documents(server: Arc<Server>) -> Result<Arc<Documents>, &'static str> {
    let mut last = server.http.0.clone().lock_owned().await;
    if let Some(fresh) = last.as_ref().filter(|last| Instant::now() < last.made + FRESH_TIME) {
        return Ok(fresh.clone());
    }
    // The thread has the lock, since it may outlive this connection.
    let made = unblock("figures", move || {
        let fields = InfoFields::read(&server);
        let (metrics, page) = (metrics::text(&server, &fields), page::html(&server, &fields));
        last.insert(Arc::new(Documents { made: Instant::now(), metrics, page })).clone()
    });
    made.await.map_err(|_| health::STOPPING)
}

fn line(status: StatusCode, text: &str) -> Response<String> {
    response(status, TEXT, format!("{text}\n"))
}

fn response(status: StatusCode, kind: &'static str, body: String) -> Response<String> {
    Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, kind)
        .header(header::ALLOW, "GET, HEAD")
        .header(header::CACHE_CONTROL, "no-store")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CONTENT_SECURITY_POLICY, "default-src 'none'; style-src 'unsafe-inline'")
        .body(body)
        .expect("the headers are constants")
}
