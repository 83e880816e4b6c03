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

use super::listener;
use crate::env::Env;
use crate::membership::address::bind_ip;
use crate::runtime::{ListenOptions, Listener};
use crate::server::config::value::Setting;
use crate::server::config::{Config, setting};
use crate::server::error::{ServerError, failure};
use crate::server::host::{Host, HostEnv, Mutex, Runtime, Task, TcpListener, run_blocking};
use crate::server::{Server, http};

/// Maximum number of 1 ms pauses while waiting for stopped tasks to close their sockets.
const PAUSES_MAX: usize = 1000;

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

/// An address that the settings ask for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Endpoint {
    address: SocketAddr,
    kind: PortKind,
    /// An IPv6 socket for all addresses would also claim the IPv4 addresses, which have a socket of their own.
    only_v6: bool,
    /// The address may be absent on this machine.
    is_optional: bool,
}

/// A socket that listens.
pub(crate) struct Bound {
    endpoint: Endpoint,
    listener: TcpListener,
}

impl Bound {
    /// Returns the local address, unless this is an HTTP listener.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        let address = Listener::local_addr(&self.listener).ok()?;
        (self.endpoint.kind != PortKind::Http).then_some(address)
    }
}

/// Why an address cannot be bound.
struct Refusal {
    text: ServerError,
    is_in_use: bool,
}

impl From<ServerError> for Refusal {
    fn from(text: ServerError) -> Refusal {
        Refusal { text, is_in_use: false }
    }
}

/// Lists the addresses of the settings.
fn endpoints(config: &Config) -> Result<Vec<Endpoint>, ServerError> {
    let tls_port = config.value(setting::TLS_PORT);
    // With port 0 the system chooses a port, unless clients have another way in.
    let has_plain = config.port != 0 || tls_port == 0 && config.value(setting::UNIXSOCKET).is_empty();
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
            if address.port() != 0 || kind == PortKind::Plain && has_plain {
                all.push(Endpoint { address, kind, only_v6, is_optional });
            }
        }
    }
    Ok(all)
}

/// Binds all configured addresses. Sockets that systemd has `passed` take their place.
///
/// # Errors
/// Fails if an address cannot be bound. The message names it and suggests a fix.
pub(crate) fn bind(config: &Config, passed: Vec<TcpListener>) -> Result<Vec<Bound>, ServerError> {
    let kind = |address: SocketAddr| {
        [PortKind::Tls, PortKind::Http]
            .into_iter()
            .find(|kind| address.port() == config.value(kind.setting()))
            .unwrap_or(PortKind::Plain)
    };

    let addressed = passed.into_iter().filter_map(|listener| Some((Listener::local_addr(&listener).ok()?, listener)));
    let of_passed = |(address, listener)| {
        let endpoint = Endpoint { address, kind: kind(address), only_v6: false, is_optional: false };
        Bound { endpoint, listener }
    };
    let mut bound: Vec<Bound> = addressed.map(of_passed).collect();
    let mut wanted = endpoints(config)?;
    wanted.retain(|wanted| !bound.iter().any(|passed| passed.endpoint.kind == wanted.kind));
    bound.extend(bind_all(&wanted, config, false).map_err(|refusal| refusal.text)?);
    let is_for_clients = |endpoint: &Endpoint| endpoint.kind != PortKind::Http;
    if wanted.iter().any(is_for_clients) && !bound.iter().any(|bound| is_for_clients(&bound.endpoint)) {
        return Err(failure!("none of the addresses {} can be bound; see --bind", config.bind.join(" ")));
    }
    Ok(bound)
}

/// Binds those of the configured addresses that are free. systemd may hold others.
pub(super) fn bind_free(config: &Config) -> Result<Vec<(PortKind, TcpListener)>, ServerError> {
    let fixed = endpoints(config)?.into_iter().filter(|endpoint| endpoint.address.port() != 0);
    Ok(fixed.filter_map(|endpoint| Some((endpoint.kind, bind_one(endpoint, config).ok()?))).collect())
}

/// Binds `wanted`, skipping optional addresses that fail. With `reports_overlap`, an optional address that is already
/// in use is an error.
fn bind_all(wanted: &[Endpoint], config: &Config, reports_overlap: bool) -> Result<Vec<Bound>, Refusal> {
    let mut all = Vec::new();
    for endpoint in wanted {
        match bind_one(*endpoint, config) {
            Ok(listener) => all.push(Bound { endpoint: *endpoint, listener }),
            Err(refusal) if endpoint.is_optional && !(reports_overlap && refusal.is_in_use) => {}
            Err(refusal) => return Err(refusal),
        }
    }
    Ok(all)
}

fn bind_one(endpoint: Endpoint, config: &Config) -> Result<TcpListener, Refusal> {
    let address = endpoint.address;
    let setting = endpoint.kind.setting();
    let options = ListenOptions { backlog: config.tcp_backlog, only_v6: endpoint.only_v6 };
    let listener = Host::listen(address, options).map_err(|error| Refusal {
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
fn set_mark(listener: &TcpListener, mark: u32) -> Result<(), ServerError> {
    if mark == 0 {
        return Ok(());
    }
    let marked = Host::set_mark(listener, mark);
    marked.map_err(|error| failure!("socket-mark-id {mark}: {error}; this requires Linux and CAP_NET_ADMIN"))
}

/// The endpoints of a running server.
#[derive(Default)]
pub(crate) struct Endpoints(Mutex<Option<Open>>);

struct Open {
    server: Weak<Server>,
    serving: Vec<Serving>,
}

/// An endpoint, and the task that accepts its connections.
struct Serving {
    endpoint: Endpoint,
    address: SocketAddr,
    accepting: Task,
}

impl Serving {
    fn start(server: &Arc<Server>, bound: Bound) -> Option<Serving> {
        let Bound { endpoint, listener } = bound;
        let address = Listener::local_addr(&listener).ok()?;
        let accepting = match endpoint.kind {
            PortKind::Plain => Task::spawn("accept", listener::accept(server.clone(), listener, listener::welcome)),
            PortKind::Tls => Task::spawn("accept", listener::accept(server.clone(), listener, super::tls::welcome)),
            PortKind::Http => Task::spawn("accept", http::accept(server.clone(), listener)),
        };
        Some(Serving { endpoint, address, accepting })
    }

    /// Returns whether this is the socket of `wanted`. The system may have chosen its port.
    fn serves(&self, wanted: &Endpoint) -> bool {
        self.endpoint == *wanted || Endpoint { address: self.address, ..self.endpoint } == *wanted
    }
}

impl Endpoints {
    /// Accepts connections for `server` at its initial addresses.
    pub(crate) fn open(&self, server: &Arc<Server>, bound: Vec<Bound>) {
        let serving = bound.into_iter().filter_map(|bound| Serving::start(server, bound)).collect();
        *self.0.lock() = Some(Open { server: Arc::downgrade(server), serving });
    }

    /// Stops accepting connections, and frees the addresses.
    pub(crate) fn close(&self) {
        let open = self.0.lock().take();
        if let Some(mut open) = open {
            close(&mut open.serving);
        }
    }

    /// Returns the first address, if the server has bound one, and whether it speaks TLS.
    pub(crate) fn first(&self) -> Option<(SocketAddr, bool)> {
        let open = self.0.lock();
        let first = open.as_ref()?.serving.iter().find(|known| known.endpoint.kind != PortKind::Http)?;
        Some((first.address, first.endpoint.kind == PortKind::Tls))
    }

    /// Formats the listening addresses for display.
    pub(crate) fn names(&self) -> Vec<String> {
        let open = self.0.lock();
        let name = |known: &Serving| match known.endpoint.kind {
            PortKind::Plain => known.address.to_string(),
            PortKind::Tls => format!("{} (TLS)", known.address),
            PortKind::Http => format!("http://{}", known.address),
        };
        open.iter().flat_map(|open| open.serving.iter().map(name)).collect()
    }

    /// Listens on the addresses of `next`, if they differ from those of `before`.
    ///
    /// # Errors
    /// An address cannot be bound. The server then listens on the old ones.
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
        let Some((Some(server), serving)) = open.as_mut().map(|open| (open.server.upgrade(), &mut open.serving)) else {
            return Err("the listening sockets were provided by the host application".into());
        };
        let missing: Vec<Endpoint> =
            wanted.iter().filter(|wanted| !serving.iter().any(|known| known.serves(wanted))).copied().collect();
        let (mut kept, mut old): (Vec<_>, Vec<_>) =
            serving.drain(..).partition(|known| wanted.iter().any(|wanted| known.serves(wanted)));
        let old_endpoints: Vec<Endpoint> =
            old.iter().map(|known| Endpoint { address: known.address, ..known.endpoint }).collect();
        let mut bound = bind_all(&missing, next, !old.is_empty());
        if bound.as_ref().is_err_and(|refusal| refusal.is_in_use) && !old.is_empty() {
            close(&mut old);
            bound = bind_all(&missing, next, false);
        }

        let start = |bound: Vec<Bound>| bound.into_iter().filter_map(|bound| Serving::start(&server, bound));
        let result = match bound {
            Ok(bound) => {
                kept.extend(start(bound));
                close(&mut old);
                Ok(())
            }
            Err(refusal) => {
                if old.is_empty() {
                    kept.extend(start(bind_all(&old_endpoints, before, false).unwrap_or_default()));
                }
                kept.append(&mut old);
                Err(refusal.text)
            }
        };

        kept.sort_by_key(|known| known.endpoint.kind);
        *serving = kept;
        drop(open);

        if result.is_ok() {
            // Log the addresses, because the OS may have chosen the port.
            tracing::warn!(addresses = %self.names().join(" and "), "this server now listens on new addresses");
        }
        result
    }
}

/// Ends the tasks, and waits until another thread has closed their sockets.
fn close(old: &mut Vec<Serving>) {
    const PAUSE: Duration = Duration::from_millis(1);
    for known in old.iter() {
        known.accepting.abort();
    }
    let is_open = || old.iter().any(|known| !known.accepting.is_finished());
    run_blocking(|| {
        for _ in (0..PAUSES_MAX).take_while(|_| is_open()) {
            HostEnv.sleep(PAUSE);
        }
    });
    old.clear();
}
