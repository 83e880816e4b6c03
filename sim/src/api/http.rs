//! HTTP on the simulated network of [`Test::services`](crate::Test::services): a listener for axum 0.8, a connector
//! for hyper, and a small client for text and JSON APIs.
//!
//! Each request opens its own connection and has no timeout. If you drop its future, for example through
//! `tokio::time::timeout`, the connection closes and axum cancels the handler, as it would in production.

use crate::api::services::{Owner, check_name};
use crate::net;
use axum::body::Body;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::http::uri::Authority;
use hyper::{Request, Response, Uri};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::{fmt, io};
use turmoil::net::TcpStream;

/// A listener for `axum::serve` that yields turmoil's own streams. Prefer [`net::TcpListener`], which has more faults.
pub struct TcpListener(turmoil::net::TcpListener);

impl TcpListener {
    /// Listens on the calling host, at an address such as `"0.0.0.0:80"`.
    ///
    /// # Errors
    /// The port is in use, or the IP address is neither unspecified nor loopback.
    pub async fn bind(address: impl turmoil::ToSocketAddrs) -> io::Result<TcpListener> {
        turmoil::net::TcpListener::bind(address).await.map(TcpListener)
    }

    /// Returns the address that this listener is bound to.
    ///
    /// # Errors
    /// None; the signature matches tokio's.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

impl fmt::Debug for TcpListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TcpListener").finish_non_exhaustive()
    }
}

impl axum::serve::Listener for TcpListener {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        self.0.accept().await.expect("a simulated accept cannot fail")
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

impl axum::serve::Listener for net::TcpListener {
    type Io = net::TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (net::TcpStream, SocketAddr) {
        net::TcpListener::accept(self).await.expect("a simulated accept cannot fail")
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        net::TcpListener::local_addr(self)
    }
}

/// A simulated replacement for hyper-util's `HttpConnector`, for `http://` URLs.
///
/// Create a pooling client with `Client::builder(TokioExecutor::new()).build(Connector::new())`. Connecting panics if
/// the test has no host with the name in the URL.
#[derive(Clone, Copy, Debug, Default)]
pub struct Connector;

impl Connector {
    /// Creates a connector.
    pub fn new() -> Connector {
        Connector
    }
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<net::TcpStream>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        Box::pin(async move { connect(authority(&url)?, Owner::Application).await.map(TokioIo::new) })
    }
}

impl Connection for net::TcpStream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// Sends a `GET` request to a URL such as `http://api/users/7`, where `api` is the name of a host.
///
/// # Errors
/// See [`send`].
pub async fn get(url: impl AsRef<str>) -> io::Result<Response<String>> {
    send(Request::get(url.as_ref()).body(String::new()).map_err(invalid)?).await
}

/// Sends a `POST` request with the content type `application/json`.
///
/// # Errors
/// See [`send`].
pub async fn post(url: impl AsRef<str>, json: impl ToString) -> io::Result<Response<String>> {
    let request = Request::post(url.as_ref()).header(CONTENT_TYPE, "application/json");
    send(request.body(json.to_string()).map_err(invalid)?).await
}

/// Sends any request, and reads the whole response.
///
/// # Errors
/// The URL is invalid, the connection fails, or the response body is not UTF-8. An error status is not an error.
///
/// # Panics
/// Panics if the test has no host with the name in the URL.
pub async fn send(mut request: Request<String>) -> io::Result<Response<String>> {
    let url = request.uri().clone();
    let authority = authority(&url)?;
    request.headers_mut().entry(HOST).or_insert(authority.as_str().parse().map_err(invalid)?);
    *request.uri_mut() = url.path_and_query().cloned().map(Uri::from).unwrap_or_default();

    let stream = connect(authority, Owner::HttpClient).await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // The task ends when the sender and its request are dropped, and passes its errors to the request.
    tokio::spawn(connection);

    let (head, body) = sender.send_request(request).await.map_err(io::Error::other)?.into_parts();
    let body = axum::body::to_bytes(Body::new(body), usize::MAX).await.map_err(io::Error::other)?;
    let body = String::from_utf8(body.into()).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok(Response::from_parts(head, body))
}

fn authority(url: &Uri) -> io::Result<&Authority> {
    match (url.scheme_str(), url.authority()) {
        (Some("http"), Some(authority)) => Ok(authority),
        _ => Err(invalid(format!("expected a URL such as http://host/path, not {url}"))),
    }
}

async fn connect(authority: &Authority, owner: Owner) -> io::Result<net::TcpStream> {
    let host = if authority.host() == "localhost" { "127.0.0.1" } else { authority.host() };
    if host.parse::<IpAddr>().is_err() {
        check_name(host);
    }
    net::TcpStream::connect_as((host, authority.port_u16().unwrap_or(80)), owner).await
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, error)
}
