//! The settings of TLS, with the names and defaults of Redis.

use super::{Effect, Parameter, SettingKind, compat, number};

const MAX: i64 = i32::MAX as i64;

const fn file(name: &'static str, help: &'static str) -> Parameter {
    compat(name, SettingKind::Text, Effect::Live, "", help)
}

const fn live(name: &'static str, kind: SettingKind, default: &'static str, help: &'static str) -> Parameter {
    compat(name, kind, Effect::Live, default, help)
}

/// The settings; see the module.
#[rustfmt::skip]
pub(super) const TLS: &[Parameter] = &[
    live("tls-port", number(0, 65535), "0", "TCP port for clients with TLS, alone with port 0; 0 = none [0]"),
    file("tls-cert-file", "the server's certificate and its chain, in PEM format []"),
    file("tls-key-file", "the private key of that certificate, without a password []"),
    file("tls-ca-cert-file", "the CAs that sign certificates of clients and masters []"),
    file("tls-ca-cert-dir", "a directory of such certificates []"),
    live("tls-auth-clients", SettingKind::Word(&["yes", "no", "optional"]), "yes",
        "whether clients need a certificate: yes, no, or optional (checked if there is one) [yes]"),
    live("tls-auth-clients-user", SettingKind::Text, "off",
        "the field of a client's certificate that names its user: CN, URI or off [off]"),
    live("tls-auto-reload-interval", number(0, MAX), "60", "seconds until renewed files are in use, 0 = by CONFIG SET only [60]"),
    live("tls-replication", SettingKind::Flag, "no", "whether the link to a master uses TLS [no]"),
    file("tls-client-cert-file", "the certificate for a master, else that of the server []"),
    file("tls-client-key-file", "the private key of that certificate []"),
    live("tls-protocols", SettingKind::Text, "", "versions, such as \"TLSv1.2 TLSv1.3\" [both]"),
    live("tls-ciphers", SettingKind::Text, "", "ciphers of TLS 1.2 in the words of OpenSSL [all]"),
    live("tls-ciphersuites", SettingKind::Text, "", "the same for TLS 1.3 [all]"),
    live("tls-prefer-server-ciphers", SettingKind::Flag, "no", "whether the server's order of ciphers counts [no]"),
    live("tls-session-caching", SettingKind::Flag, "yes", "whether clients that come back save a part of the handshake [yes]"),
    live("tls-session-cache-size", number(0, MAX), "20480", "sessions that are kept for that [20480]"),
];
