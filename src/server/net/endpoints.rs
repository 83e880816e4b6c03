//! The addresses that the server listens on: `port` and `tls-port` at each address of `bind`, and `http-port`.
//!
//! [`bind`] opens the sockets at startup, and `CONFIG SET` can change them at runtime. Unchanged addresses keep their
//! sockets, and existing connections stay open.
//!
//! **Invariant:** after a failed change, the server still listens on all its previous addresses. New sockets are
//! therefore bound before old ones are closed. Where they overlap, as `*` and `127.0.0.1` do, the old sockets are
//! closed first and reopened if the change fails. **Checked by**
//! `rebinding_keeps_existing_connections`.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::oneshot;

use super::listener;
use crate::config::value::Setting;
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};
use crate::{Server, http};
use aidb_consensus::membership::address::bind_ip;
use aidb_consensus::runtime::tasks::{Task, run_blocking};
use aidb_consensus::runtime::{ListenOptions, Listener};
use aidb_consensus::runtime::{Runtime, Socket};
use aidb_engine::base::sort::SharedSort;
use aidb_env::Env;
use aidb_env::Mutex;

/// How many times to poll, at 1 ms intervals, for aborted tasks to close their sockets.
const CLOSE_POLLS_MAX: usize = 1000;

/// A port's protocol. `INFO` and the startup banner report the first available port in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PortKind {
    Plain,
    Tls,
    Http,
}

impl PortKind {
    fn setting(self) -> Setting<u16> {
        match self {
            PortKind::Plain => setting::PORT,
            PortKind::Tls => setting::TLS_PORT,
            PortKind::Http => setting::HTTP_PORT,
        }
    }
}

/// A configured listening address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Endpoint {
    address: SocketAddr,
    kind: PortKind,
    /// Sets `IPV6_V6ONLY`, so that an IPv6 wildcard socket does not conflict with a separate IPv4 socket.
    only_v6: bool,
    /// Whether the address is skipped if it is unavailable on this machine.
    is_optional: bool,
}

/// A listening socket and its endpoint.
pub(crate) struct Bound {
    endpoint: Endpoint,
    listener: Socket,
}

/// Why an address cannot be bound.
struct BindError {
    text: ServerError,
    is_in_use: bool,
}

impl From<ServerError> for BindError {
    fn from(text: ServerError) -> BindError {
        BindError { text, is_in_use: false }
    }
}

/// Returns the configured endpoints.
fn endpoints(config: &Config) -> Result<Vec<Endpoint>, ServerError> {
    // Port 0 requests an ephemeral port, unless clients can use TLS or a Unix socket instead.
    let has_plain = !config.is_tls_only() && (config.port != 0 || config.value(setting::UNIXSOCKET).is_empty());
    let http_bind = Some(config.value(setting::HTTP_BIND)).filter(|names| !names.is_empty());
    let mut all = Vec::new();
    for kind in [PortKind::Plain, PortKind::Tls, PortKind::Http] {
        let names = match &http_bind {
            Some(names) if kind == PortKind::Http => names,
            _ => &config.bind,
        };
        let claims_v4 = names.iter().any(|name| ["*", "0.0.0.0"].contains(&name.trim_start_matches('-')));
        for name in names {
            let address = SocketAddr::new(bind_ip(name)?, config.value(kind.setting()));
            let only_v6 = address.is_ipv6() && claims_v4;
            let is_optional = name.starts_with('-');
            let is_open = if kind == PortKind::Plain { has_plain } else { address.port() != 0 };
            if is_open {
                all.push(Endpoint { address, kind, only_v6, is_optional });
            }
        }
    }
    Ok(all)
}

/// Binds all configured addresses, except where systemd has `passed` a socket of the same kind.
///
/// # Errors
/// Fails if an address cannot be bound. The message names it and suggests a fix.
pub(crate) fn bind(config: &Config, passed: Vec<Socket>) -> Result<Vec<Bound>, ServerError> {
    let kind = |address: SocketAddr| {
        [PortKind::Tls, PortKind::Http]
            .into_iter()
            .find(|kind| address.port() == config.value(kind.setting()))
            .unwrap_or(PortKind::Plain)
    };

    let addressed = passed.into_iter().filter_map(|listener| Some((Listener::local_addr(&listener).ok()?, listener)));
    let from_inherited = |(address, listener)| {
        let endpoint = Endpoint { address, kind: kind(address), only_v6: false, is_optional: false };
        Bound { endpoint, listener }
    };
    let mut bound: Vec<Bound> = addressed.map(from_inherited).collect();
    let mut wanted = endpoints(config)?;
    wanted.retain(|wanted| !bound.iter().any(|passed| passed.endpoint.kind == wanted.kind));
    bound.extend(bind_all(&wanted, config, false).map_err(|bind_error| bind_error.text)?);
    let is_for_clients = |endpoint: &Endpoint| endpoint.kind != PortKind::Http;
    if wanted.iter().any(is_for_clients) && !bound.iter().any(|bound| is_for_clients(&bound.endpoint)) {
        return Err(failure!("none of the addresses {} can be bound; see --bind", config.bind.join(" ")));
    }
    Ok(bound)
}

/// Binds whichever configured addresses are free, since systemd may hold the rest.
pub(super) fn bind_free(config: &Config) -> Result<Vec<(PortKind, Socket)>, ServerError> {
    let fixed = endpoints(config)?.into_iter().filter(|endpoint| endpoint.address.port() != 0);
    Ok(fixed.filter_map(|endpoint| Some((endpoint.kind, bind_one(endpoint, config).ok()?))).collect())
}

/// Binds `wanted`, skipping optional addresses that fail. With `reports_overlap`, an optional address that is already
/// in use is an error.
fn bind_all(wanted: &[Endpoint], config: &Config, reports_overlap: bool) -> Result<Vec<Bound>, BindError> {
    let mut all = Vec::new();
    for endpoint in wanted {
        match bind_one(*endpoint, config) {
            Ok(listener) => all.push(Bound { endpoint: *endpoint, listener }),
            Err(bind_error) if endpoint.is_optional && !(reports_overlap && bind_error.is_in_use) => {}
            Err(bind_error) => return Err(bind_error),
        }
    }
    Ok(all)
}

fn bind_one(endpoint: Endpoint, config: &Config) -> Result<Socket, BindError> {
    let address = endpoint.address;
    let setting = endpoint.kind.setting();
    let options = ListenOptions { backlog: config.tcp_backlog, only_v6: endpoint.only_v6 };
    let listener = Runtime::listen(address, options).map_err(|error| BindError {
        text: match error.kind() {
            io::ErrorKind::AddrInUse => {
                failure!(
                    "{address} is already in use: another server listens there; stop it or choose another --{setting}"
                )
            }
            io::ErrorKind::PermissionDenied => {
                failure!("no permission to listen on {address}; choose a --{setting} above 1023")
            }
            _ => failure!("cannot listen on {address}: {error}"),
        },
        is_in_use: error.kind() == io::ErrorKind::AddrInUse,
    })?;
    set_mark(&listener, config.value(setting::SOCKET_MARK_ID))?;
    Ok(listener)
}

/// Sets the firewall mark (`SO_MARK`) on a listener and its connections.
fn set_mark(listener: &Socket, mark: u32) -> Result<(), ServerError> {
    if mark == 0 {
        return Ok(());
    }
    let marked = listener.set_mark(mark);
    marked.map_err(|error| failure!("socket-mark-id {mark}: {error}; this requires Linux and CAP_NET_ADMIN"))
}

/// A running server's listening sockets.
#[derive(Default)]
pub(crate) struct Endpoints(Mutex<Option<OpenEndpoints>>);

struct OpenEndpoints {
    server: Weak<Server>,
    acceptors: Vec<Acceptor>,
}

/// An endpoint, and the task that accepts its connections.
struct Acceptor {
    endpoint: Endpoint,
    address: SocketAddr,
    task: Task,
}

impl Acceptor {
    fn start(server: &Arc<Server>, bound: Bound) -> Option<Acceptor> {
        let Bound { endpoint, listener } = bound;
        let address = Listener::local_addr(&listener).ok()?;
        let task = match endpoint.kind {
            PortKind::Plain => Task::spawn("accept", listener::accept(server.clone(), listener, listener::welcome)),
            PortKind::Tls => Task::spawn("accept", listener::accept(server.clone(), listener, super::tls::welcome)),
            PortKind::Http => return Some(EarlyAcceptor::start(Bound { endpoint, listener })?.attach(server)),
        };
        Some(Acceptor { endpoint, address, task })
    }

    /// Returns whether this socket matches `wanted`, by either its configured or its OS-assigned port.
    fn serves(&self, wanted: &Endpoint) -> bool {
        self.endpoint == *wanted || Endpoint { address: self.address, ..self.endpoint } == *wanted
    }
}

/// An HTTP endpoint that answers probes before its server exists.
struct EarlyAcceptor {
    acceptor: Acceptor,
    opened: oneshot::Sender<Arc<Server>>,
}

impl EarlyAcceptor {
    fn start(Bound { endpoint, listener }: Bound) -> Option<EarlyAcceptor> {
        let address = Listener::local_addr(&listener).ok()?;
        let (opened, server) = oneshot::channel();
        let task = Task::spawn("accept", http::accept(server, listener));
        Some(EarlyAcceptor { acceptor: Acceptor { endpoint, address, task }, opened })
    }

    fn attach(self, server: &Arc<Server>) -> Acceptor {
        // Ignore the result: the task ends early only with the runtime.
        let _ = self.opened.send(server.clone());
        self.acceptor
    }
}

/// The sockets of a server that is still opening. Clients wait in their backlogs, whereas probes are answered.
pub(crate) struct OpeningEndpoints {
    clients: Vec<Bound>,
    http: Vec<EarlyAcceptor>,
}

impl OpeningEndpoints {
    pub(crate) fn start(bound: Vec<Bound>) -> OpeningEndpoints {
        let (http, clients): (Vec<_>, Vec<_>) =
            bound.into_iter().partition(|bound| bound.endpoint.kind == PortKind::Http);
        OpeningEndpoints { clients, http: http.into_iter().filter_map(EarlyAcceptor::start).collect() }
    }

    /// Returns the addresses for clients.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.clients.iter().filter_map(|bound| Listener::local_addr(&bound.listener).ok()).collect()
    }

    /// Frees the addresses, because the server has failed to open.
    pub(crate) fn close(self) {
        close(&mut self.http.into_iter().map(|early| early.acceptor).collect());
    }
}

impl Endpoints {
    /// Accepts connections for `server` at its initial addresses.
    pub(crate) fn open(&self, server: &Arc<Server>, opening: OpeningEndpoints) {
        let clients = opening.clients.into_iter().filter_map(|bound| Acceptor::start(server, bound));
        let acceptors = clients.chain(opening.http.into_iter().map(|early| early.attach(server))).collect();
        *self.0.lock() = Some(OpenEndpoints { server: Arc::downgrade(server), acceptors });
    }

    /// Stops accepting connections, and frees the addresses.
    pub(crate) fn close(&self) {
        let open = self.0.lock().take();
        if let Some(mut open) = open {
            close(&mut open.acceptors);
        }
    }

    /// Returns the first bound client address, if any, and whether it uses TLS.
    pub(crate) fn first(&self) -> Option<(SocketAddr, bool)> {
        let open = self.0.lock();
        let first = open.as_ref()?.acceptors.iter().find(|acceptor| acceptor.endpoint.kind != PortKind::Http)?;
        Some((first.address, first.endpoint.kind == PortKind::Tls))
    }

    /// Formats the listening addresses for display.
    pub(crate) fn names(&self) -> Vec<String> {
        let open = self.0.lock();
        let name = |acceptor: &Acceptor| match acceptor.endpoint.kind {
            PortKind::Plain => acceptor.address.to_string(),
            PortKind::Tls => format!("{} (TLS)", acceptor.address),
            PortKind::Http => format!("http://{}", acceptor.address),
        };
        open.iter().flat_map(|open| open.acceptors.iter().map(name)).collect()
    }

    /// Rebinds the sockets if the addresses differ between `before` and `next`.
    ///
    /// # Errors
    /// Fails if an address cannot be bound, in which case the server keeps its previous addresses.
    pub(crate) fn change(&self, before: &Config, next: &Config) -> Result<(), ServerError> {
        let wanted = endpoints(next)?;
        if wanted == endpoints(before)? {
            return Ok(());
        }
        if before.value(setting::TLS_PORT) != 0 && wanted.iter().any(|wanted| wanted.address.port() == 0) {
            // Port 0 would now mean any free port, which the operator did not ask for.
            return Err("clients would have no port: set port as well".into());
        }

        let mut open = self.0.lock();
        let Some((Some(server), acceptors)) = open.as_mut().map(|open| (open.server.upgrade(), &mut open.acceptors))
        else {
            return Err("the listening sockets were provided by the host application".into());
        };
        let missing: Vec<Endpoint> =
            wanted.iter().filter(|wanted| !acceptors.iter().any(|acceptor| acceptor.serves(wanted))).copied().collect();
        let (mut kept, mut old): (Vec<_>, Vec<_>) =
            acceptors.drain(..).partition(|acceptor| wanted.iter().any(|wanted| acceptor.serves(wanted)));
        let old_endpoints: Vec<Endpoint> =
            old.iter().map(|acceptor| Endpoint { address: acceptor.address, ..acceptor.endpoint }).collect();
        let mut bound = bind_all(&missing, next, !old.is_empty());
        if bound.as_ref().is_err_and(|bind_error| bind_error.is_in_use) && !old.is_empty() {
            close(&mut old);
            bound = bind_all(&missing, next, false);
        }

        let start = |bound: Vec<Bound>| bound.into_iter().filter_map(|bound| Acceptor::start(&server, bound));
        let result = match bound {
            Ok(bound) => {
                kept.extend(start(bound));
                close(&mut old);
                Ok(())
            }
            Err(bind_error) => {
                if old.is_empty() {
                    kept.extend(start(bind_all(&old_endpoints, before, false).unwrap_or_default()));
                }
                kept.append(&mut old);
                Err(bind_error.text)
            }
        };

        kept.order_by_key(|acceptor| acceptor.endpoint.kind);
        *acceptors = kept;
        drop(open);

        if result.is_ok() {
            // Log the addresses, because the OS may have chosen the port.
            tracing::warn!(addresses = %self.names().join(" and "), "this server now listens on new addresses");
        }
        result
    }
}

/// Aborts the accept tasks and waits for the runtime to drop their sockets.
fn close(old: &mut Vec<Acceptor>) {
    const POLL_INTERVAL: Duration = Duration::from_millis(1);
    for acceptor in old.iter() {
        acceptor.task.abort();
    }
    let is_open = || old.iter().any(|acceptor| !acceptor.task.is_finished());
    run_blocking(|| {
        for _ in (0..CLOSE_POLLS_MAX).take_while(|_| is_open()) {
            Env::current().sleep(POLL_INTERVAL);
        }
    });
    old.clear();
}
