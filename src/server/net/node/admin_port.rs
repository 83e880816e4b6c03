//! Admits clients to the administration port of a single-group node, which has no TLS.
//!
//! **Invariant:** if the client ports require a certificate, a remote client cannot get in here without any credential.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::runtime::Listener;
use crate::server::Server;
use crate::server::config::value::ClientAuth;
use crate::server::config::{Config, setting};
use crate::server::net::listener;
use crate::server::user::set::UserSet;

const DENIED: &[u8] = b"-DENIED cluster-sentinel-port cannot check client certificates, and a user has no password: \
connect from the node itself, or give every enabled user a password\r\n";

/// Starts a session for a new connection, or rejects it.
pub(super) fn welcome<L: Listener>(server: &Arc<Server>, sockets: &L, stream: L::Stream, peer: SocketAddr) {
    if !listener::is_loopback(peer) && relies_on_certificates(&server.config(), || server.users.all()) {
        listener::refuse(server, stream, DENIED);
    } else {
        listener::welcome(server, sockets, stream, peer);
    }
}

/// Returns whether nothing but a client certificate protects one of the `users`.
fn relies_on_certificates(config: &Config, users: impl FnOnce() -> Arc<UserSet>) -> bool {
    config.port == 0
        && config.value(setting::TLS_PORT) != 0
        && config.value(setting::TLS_AUTH_CLIENTS) == ClientAuth::Yes
        && users().values().any(|user| user.is_open())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::user::set::default_alone;

    #[test]
    fn only_a_node_that_is_protected_by_certificates_alone_refuses_remote_clients() {
        for (port, client_auth, password, expected) in [
            ("0", "yes", "", true),
            ("0", "yes", "secret", false),
            ("0", "optional", "", false),
            ("6379", "yes", "", false),
        ] {
            let mut config = Config::default();
            for (name, value) in [("port", port), ("tls-port", "6380"), ("tls-auth-clients", client_auth)] {
                config.set(name, value).unwrap();
            }
            let users = || Arc::new(default_alone(password));
            assert_eq!(relies_on_certificates(&config, users), expected, "{port} {client_auth} {password}");
        }
    }
}
