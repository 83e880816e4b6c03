//! Admits clients to the administration port of a single-group node, which has no TLS.
//!
//! If the client ports require a certificate, users may have no password. A remote client must not be able to log in as
//! one of those here, where it has shown no certificate.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::runtime::Listener;
use crate::server::Server;
use crate::server::config::value::ClientAuth;
use crate::server::config::{Config, setting};
use crate::server::net::listener::{self, Login};

/// Starts a session for a new connection, or rejects it.
pub(super) fn welcome<L: Listener>(server: &Arc<Server>, sockets: &L, stream: L::Stream, peer: SocketAddr) {
    let refuse = |stream, why| listener::refuse(server, stream, why);
    match listener::admit(server, sockets, &stream, peer) {
        Ok(local) => {
            let login = login_of(&server.config(), peer, &local);
            listener::begin(server, stream, peer.to_string(), local, login, refuse);
        }
        Err(why) => refuse(stream, why),
    }
}

fn login_of(config: &Config, peer: SocketAddr, local: &str) -> Login {
    let is_local = listener::is_loopback(peer) || local.parse().is_ok_and(|local: SocketAddr| local.ip() == peer.ip());
    let requires_certificates = config.port == 0
        && config.value(setting::TLS_PORT) != 0
        && config.value(setting::TLS_AUTH_CLIENTS) == ClientAuth::Yes;
    if requires_certificates && !is_local { Login::PasswordOnly } else { Login::Any }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::auth::users::Users;
    use crate::server::auth::{Access, Principal};
    use crate::server::clients::Client;
    use crate::server::commands::COMMANDS;
    use crate::server::user::set::default_alone;

    #[test]
    fn a_remote_client_needs_a_password_if_other_ports_need_a_certificate() {
        for (port, client_auth, peer, expected) in [
            ("0", "yes", "10.0.0.2:1", Login::PasswordOnly),
            ("0", "yes", "10.0.0.1:1", Login::Any),
            ("0", "yes", "127.0.0.1:1", Login::Any),
            ("0", "optional", "10.0.0.2:1", Login::Any),
            ("6379", "yes", "10.0.0.2:1", Login::Any),
        ] {
            let mut config = Config::default();
            for (name, value) in [("port", port), ("tls-port", "6380"), ("tls-auth-clients", client_auth)] {
                config.set(name, value).unwrap();
            }
            assert_eq!(login_of(&config, peer.parse().unwrap(), "10.0.0.1:26379"), expected, "{port} {peer}");
        }
    }

    #[test]
    fn such_a_client_cannot_log_in_as_a_user_without_a_password() {
        let users = Arc::new(Users::new(&COMMANDS, default_alone("secret")));
        let client = Client::guest();
        client.require_password();
        let principal = Principal::new(&users, client);
        assert!(principal.logged_in(b"default", b"secret").is_some());

        users.replace(default_alone(""));
        assert_eq!(principal.renewed().unwrap().access, Access::Unauthenticated);
        assert!(principal.logged_in(b"default", b"anything").is_none());
    }
}
