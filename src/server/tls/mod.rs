//! TLS for `tls-port` and replication links, and certificate management for both.
//!
//! Replicas use [`connect`], which encrypts the link if `tls-replication` is enabled. Cluster links use separate keys;
//! see `ClusterSecrets`.
//!
//! | file | content |
//! |---|---|
//! | `files` | certificates and keys, read from the files of the settings |
//! | `ciphers` | TLS versions and cipher suites |
//! | `clients` | client certificate verification |
//! | `link` | connections to a master |
//!
//! Reloading certificates replaces the active [`Context`]. All files are reloaded by `CONFIG SET` of any TLS setting,
//! and by [`Tls::renew`] every `tls-auto-reload-interval`. Existing connections keep the context from their handshake.
//!
//! **Invariant:** a context is always complete and consistent. Mismatched files leave the active context unchanged, so
//! the certificate and key can be replaced one at a time. **Checked by** `renewed_certificates_are_reloaded`.

mod ciphers;
mod clients;
mod files;
mod link;

use std::io;
use std::sync::Arc;

use rustls::CertificateError;
use rustls::crypto::CryptoProvider;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{
    ClientHello, NoServerSessionStorage, ResolvesServerCert, ServerSessionMemoryCache, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};
use tokio::sync::Semaphore;

use crate::config::settings::Settings;
use crate::config::value::ClientAuth;
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};
use aidb_env::Mutex;
use aidb_env::{Env, Mono};
use clients::ClientCheck;
use files::{Authorities, Identity, Summary};

pub(crate) use link::connect;

/// Limits concurrent handshakes, so that they finish in time when all clients reconnect at once.
const HANDSHAKES_MAX: usize = 256;

/// Maximum number of sessions cached for resumption, at about 300 bytes each. In Redis, 0 means unlimited.
const SESSIONS_MAX: usize = 1 << 17;

/// The server's TLS state.
pub(super) struct Tls {
    context: Mutex<Arc<Context>>,
    pub(crate) handshakes: Semaphore,
    renewal: Mutex<Renewal>,
}

/// The last certificate reload attempt.
#[derive(Default)]
struct Renewal {
    at: Mono,
    /// The last reload error, kept so that it is logged only once.
    failure: Option<ServerError>,
}

/// The TLS configurations for new connections. Both are `None` if `tls-port` and `tls-replication` are off.
#[derive(Default)]
pub(super) struct Context {
    pub(crate) server: Option<Arc<ServerConfig>>,
    client: Option<Arc<ClientConfig>>,
    /// The value of `tls-master-name`.
    master_name: String,
    certificates: Certificates,
}

/// Summaries of the certificates that a context uses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Certificates {
    server: Option<Summary>,
    client: Option<Summary>,
    authorities: Option<Summary>,
}

impl Default for Tls {
    fn default() -> Tls {
        Tls { context: Mutex::default(), handshakes: Semaphore::new(HANDSHAKES_MAX), renewal: Mutex::default() }
    }
}

impl Context {
    /// Loads the configured certificates and keys.
    ///
    /// # Errors
    /// Fails if a file is missing or unusable. The message names it and suggests a fix.
    pub(super) fn load(config: &Config) -> Result<Context, ServerError> {
        let has_port = config.value(setting::TLS_PORT) != 0;
        let has_links = config.value(setting::TLS_REPLICATION);
        if !has_port && !has_links {
            return Ok(Context::default());
        }

        let provider = Arc::new(ciphers::provider(config)?);
        let versions = ciphers::versions(config)?;
        let authorities = files::authorities(config)?;
        let server = files::identity(config, setting::TLS_CERT_FILE, setting::TLS_KEY_FILE, authorities.as_ref())?;
        let client =
            files::identity(config, setting::TLS_CLIENT_CERT_FILE, setting::TLS_CLIENT_KEY_FILE, authorities.as_ref())?;
        let mut context = Context {
            certificates: Certificates {
                server: server.as_ref().map(|identity| identity.summary.clone()),
                client: client.as_ref().map(|identity| identity.summary.clone()),
                authorities: authorities.as_ref().map(|authorities| authorities.summary.clone()),
            },
            ..Context::default()
        };

        if has_links {
            let own = client.as_ref().or(server.as_ref());
            context.master_name = config.value(setting::TLS_MASTER_NAME);
            context.client = Some(link::config(&provider, &versions, own, authorities.as_ref(), &context.master_name)?);
        }

        if has_port {
            let own =
                server.ok_or("tls-port needs tls-cert-file and tls-key-file, the server's certificate and its key")?;
            context.server = Some(server_config(config, &provider, &versions, own, authorities.as_ref())?);
        }
        Ok(context)
    }
}

impl Tls {
    /// Installs `context` for new connections. `CONFIG SET` calls this after updating the settings, so that
    /// [`renew`](Self::renew) cannot reinstate a context built from older settings.
    pub(super) fn adopt(&self, context: Context) {
        *self.context.lock() = Arc::new(context);
    }

    pub(crate) fn context(&self) -> Arc<Context> {
        self.context.lock().clone()
    }

    /// Reloads certificates if `tls-auto-reload-interval` has elapsed. Blocks on disk I/O.
    pub(super) fn renew(&self, settings: &Settings) {
        // Read the context first, so that the settings are at least as recent.
        let context = self.context();
        let config = settings.get();
        let now = Env::current().now();
        let interval = config.value(setting::TLS_AUTO_RELOAD_INTERVAL);
        let is_off = context.server.is_none() && context.client.is_none();
        let mut renewal = self.renewal.lock();
        if is_off || interval.is_zero() || now.since(renewal.at) < interval {
            return;
        }

        renewal.at = now;
        let failure = match Context::load(&config) {
            Ok(next) if next.certificates == context.certificates => None,
            Ok(next) => {
                let mut current = self.context.lock();
                // Do not overwrite a context that `CONFIG SET` has installed in the meantime.
                if Arc::ptr_eq(&current, &context) {
                    *current = Arc::new(next);
                    tracing::info!("TLS: new connections use the renewed files");
                }
                None
            }
            Err(why) => Some(why),
        };
        if let Some(why) = failure.as_ref().filter(|why| renewal.failure.as_ref() != Some(why)) {
            tracing::warn!(error = %why, "TLS: reload failed; the previous files stay in use");
        }
        renewal.failure = failure;
    }

    /// Returns each active certificate's `INFO` name, serial number and seconds until expiry.
    pub(super) fn certificates(&self) -> Vec<(&'static str, String, u64)> {
        let Certificates { server, client, authorities } = self.context().certificates.clone();
        let now = files::now_seconds();
        let named = [("server", server), ("client", client), ("ca", authorities)];
        let known = named.into_iter().filter_map(|(name, summary)| Some((name, summary?)));
        known.map(|(name, summary)| (name, summary.serial, summary.ends.saturating_sub(now))).collect()
    }
}

/// Explains why a handshake failed.
pub(crate) fn reason(error: &io::Error) -> String {
    if let Some(rustls::Error::InvalidCertificate(CertificateError::NotValidForNameContext { expected, presented })) =
        error.get_ref().and_then(|inner| inner.downcast_ref())
    {
        // The library gives each name in its debug format, such as `DnsName("db1")` or `IpAddress(::1)`.
        let bare = presented.iter().filter_map(|name| name.split_once('(')?.1.strip_suffix(')'));
        let names = Vec::from_iter(bare.map(|name| name.trim_matches('"')));
        let names = if names.is_empty() { "no name".to_owned() } else { names.join(", ") };
        return format!(
            "its certificate is valid for {names}, but not for {}: add that to its subjectAltName, or set tls-master-name",
            expected.to_str()
        );
    }

    let text = error.to_string();
    let known = [
        ("NotValidForName", "its certificate is for another name: reissue it, or set tls-master-name"),
        ("UnsupportedCertVersion", "its certificate has version 1: reissue it with `openssl x509 -req -extfile`"),
        ("CaUsedAsEndEntity", "its certificate is marked as a CA: if it is trusted, add it to tls-ca-cert-file"),
        (
            "UnsupportedSignatureAlgorithm",
            "its chain has an unsupported key or signature: use RSA, P-256, P-384 or Ed25519, and no SHA-1 or \
             ECDSA with SHA-512",
        ),
    ];
    known.iter().find(|(name, _)| text.contains(name)).map_or(text, |(_, reason)| (*reason).to_owned())
}

/// Returns the `redis-cli` flags needed to connect to the TLS port.
pub(super) fn client_flags(config: &Config) -> String {
    let named = [("--cacert", setting::TLS_CA_CERT_FILE), ("--cacertdir", setting::TLS_CA_CERT_DIR)];
    let named = named.map(|(flag, setting)| (flag, config.value(setting)));
    let authorities = named.iter().find(|(_, path)| !path.is_empty()).map(|(flag, path)| format!(" {flag} {path}"));
    let cert_flags =
        if config.value(setting::TLS_AUTH_CLIENTS) == ClientAuth::Yes { " --cert FILE --key FILE" } else { "" };
    format!(" --tls{}{cert_flags}", authorities.unwrap_or_default())
}

/// Presents one certificate to every peer. Unlike rustls' resolvers, it accepts X.509 v1, as Redis does.
#[derive(Debug)]
struct OneCertificate(Arc<CertifiedKey>);

impl ResolvesServerCert for OneCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
}

fn server_config(
    config: &Config,
    provider: &Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    own: Identity,
    authorities: Option<&Authorities>,
) -> Result<Arc<ServerConfig>, ServerError> {
    let builder = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(versions);
    let builder = builder.map_err(|error| failure!("tls-protocols and the ciphers are incompatible: {error}"))?;
    let verifier = client_verifier(config, provider, authorities)?;
    let mut server = builder.with_client_cert_verifier(verifier).with_cert_resolver(Arc::new(OneCertificate(own.key)));
    server.ignore_client_order = config.value(setting::TLS_PREFER_SERVER_CIPHERS);
    if config.value(setting::TLS_SESSION_CACHING) {
        let sessions = match config.value(setting::TLS_SESSION_CACHE_SIZE) {
            0 => SESSIONS_MAX,
            sessions => sessions.min(SESSIONS_MAX),
        };
        server.session_storage = ServerSessionMemoryCache::new(sessions);
    } else {
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
    }
    Ok(Arc::new(server))
}

/// Builds the client certificate verifier selected by `tls-auth-clients`.
fn client_verifier(
    config: &Config,
    provider: &Arc<CryptoProvider>,
    authorities: Option<&Authorities>,
) -> Result<Arc<dyn ClientCertVerifier>, ServerError> {
    let client_auth = config.value(setting::TLS_AUTH_CLIENTS);
    if client_auth == ClientAuth::No {
        return Ok(WebPkiClientVerifier::no_client_auth());
    }

    let authorities = authorities.ok_or_else(|| {
        let word = client_auth.word();
        format!(
            "tls-auth-clients {word} verifies client certificates: set tls-ca-cert-file or tls-ca-cert-dir to \
             their CA, or set tls-auth-clients to no"
        )
    })?;
    let verifier = WebPkiClientVerifier::builder_with_provider(authorities.roots.clone(), provider.clone());
    let verifier = if client_auth == ClientAuth::Optional { verifier.allow_unauthenticated() } else { verifier };
    let by_chain = verifier.build().map_err(|error| failure!("tls-ca-cert-file: {error}"))?;
    let algorithms = provider.signature_verification_algorithms;
    Ok(Arc::new(ClientCheck { by_chain, listed: authorities.certificates.clone(), algorithms }))
}
