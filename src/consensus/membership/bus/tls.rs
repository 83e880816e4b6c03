//! [`ClusterSecrets`]: mutual authentication and encryption for connections between nodes.
//!
//! Each line of `cluster-secret-file` is a shared secret from which an Ed25519 key is derived. Both ends present the
//! key for their first line as a raw public key, and accept the key for any of their lines. To rotate a secret without
//! downtime, add the new line below the old one on every node, then move it to the top, then remove the old one.
//!
//! ```text
//! seed of the key = HKDF-SHA256(ikm = line, no salt, info = "aidb cluster link 1")  (32 bytes)
//! ```
//!
//! The line `none` means a connection without TLS, so the same three steps enable or disable the secret.
//!
//! **Invariant:** every connection proves the secret. TLS sessions are never resumed, because that would let a removed
//! secret keep opening connections. **Checked by** `a_secret_changes_while_the_nodes_run` and
//! `another_secret_is_refused`.
//!
//! **Limit:** an unauthenticated peer sees the server's public key and can test guesses against it, so secrets must be
//! random.
//!
//! Sources: RFC 5869, RFC 7250, RFC 8446.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;

use hkdf::Hkdf;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};
use sha2::Sha256;
use zeroize::Zeroizing;

use aidb_env::{Disk, Env, read_file};

/// Minimum secret length: 24 random bytes in Base64.
const SECRET_CHARS_MIN: usize = 32;
/// The secret file entry that allows plaintext connections.
const NO_SECRET: &str = "none";
const HKDF_INFO: &[u8] = b"aidb cluster link 1";
/// The PKCS#8 prefix that precedes an Ed25519 seed. Source: RFC 8410, section 7.
const PKCS8_PREFIX: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];
const SEED_BYTES: usize = 32;

/// The secrets shared by a cluster's nodes.
///
/// Reload the secrets for each connection, so that file changes take effect without a restart. The
/// [`Debug`](fmt::Debug) output omits them.
#[derive(Clone)]
pub struct ClusterSecrets {
    client: Option<Arc<ClientConfig>>,
    server: Option<Arc<ServerConfig>>,
    accepts_plain: bool,
}

impl ClusterSecrets {
    /// Reads the secrets from a file.
    ///
    /// # Errors
    /// Fails if the file is unreadable or [`parse`](Self::parse) rejects it. The error includes the path.
    pub fn read(path: &Path) -> Result<ClusterSecrets, String> {
        ClusterSecrets::read_from(Env::current().disk(), path)
    }

    pub(super) fn read_from(disk: &dyn Disk, path: &Path) -> Result<ClusterSecrets, String> {
        let name = path.display();
        let text = read_file(disk, path).map_err(|error| format!("cannot read {name}: {error}"))?;
        let text = Zeroizing::new(text);
        let text = std::str::from_utf8(&text).map_err(|_| format!("{name} is not text"))?;
        ClusterSecrets::parse(text).map_err(|why| format!("{name}: {why}"))
    }

    /// Parses one secret per line of `text`, ignoring blank lines and surrounding whitespace.
    ///
    /// # Errors
    /// Fails if there are no entries or a secret is shorter than 32 characters. The error includes the line number but
    /// never the secret.
    pub fn parse(text: &str) -> Result<ClusterSecrets, String> {
        let lines = || text.lines().map(str::trim).enumerate().filter(|(_, line)| !line.is_empty());
        let is_short = |line: &str| line != NO_SECRET && line.chars().count() < SECRET_CHARS_MIN;
        if let Some((index, _)) = lines().find(|(_, line)| is_short(line)) {
            return Err(format!(
                "line {} is not a secret of {SECRET_CHARS_MIN} characters or more; generate one with: head -c 24 \
                 /dev/urandom | base64",
                index + 1
            ));
        }

        let (_, first) = lines()
            .next()
            .ok_or("there is no secret in the file; generate one with: head -c 24 /dev/urandom | base64")?;
        let keys = lines().filter(|(_, line)| *line != NO_SECRET).map(|(_, line)| derive_key(line));
        let keys = keys.collect::<Result<Vec<_>, Error>>().map_err(|error| error.to_string())?;
        let accepts_plain = lines().any(|(_, line)| line == NO_SECRET);
        let Some(local_key) = keys.first().cloned() else {
            return Ok(ClusterSecrets { client: None, server: None, accepts_plain });
        };
        let verifier = Arc::new(KnownKeys::of(&keys));
        let client = (first != NO_SECRET).then(|| client_config(local_key.clone(), verifier.clone()));
        Ok(ClusterSecrets { client, server: Some(server_config(local_key, verifier)), accepts_plain })
    }

    /// Returns the TLS configuration for outgoing connections, or `None` if they use plaintext.
    pub fn client_config(&self) -> Option<Arc<ClientConfig>> {
        self.client.clone()
    }

    /// Returns the TLS configuration for incoming connections, or `None` if only plaintext is accepted.
    pub fn server_config(&self) -> Option<Arc<ServerConfig>> {
        self.server.clone()
    }

    /// Returns whether other nodes may connect without TLS.
    pub fn accepts_plain(&self) -> bool {
        self.accepts_plain
    }

    /// Returns the placeholder server name to pass to rustls. It is neither sent nor verified, because the key
    /// authenticates the peer.
    pub fn server_name() -> ServerName<'static> {
        ServerName::from(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
    }
}

impl fmt::Debug for ClusterSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterSecrets").field("accepts_plain", &self.accepts_plain).finish_non_exhaustive()
    }
}

/// Derives an Ed25519 key from a secret.
fn derive_key(secret: &str) -> Result<Arc<CertifiedKey>, Error> {
    let mut der = Zeroizing::new([0; PKCS8_PREFIX.len() + SEED_BYTES]);
    let (head, seed) = der.split_at_mut(PKCS8_PREFIX.len());
    head.copy_from_slice(&PKCS8_PREFIX);
    let expanded = Hkdf::<Sha256>::new(None, secret.as_bytes()).expand(HKDF_INFO, seed);
    expanded.unwrap_or_else(|_| unreachable!("HKDF yields up to 8,160 bytes"));
    let key = ring::sign::any_eddsa_type(&PrivatePkcs8KeyDer::from(&der[..]))?;
    let public = key.public_key().expect("Ed25519 keys have a public part").to_vec();
    Ok(Arc::new(CertifiedKey::new(vec![CertificateDer::from(public)], key)))
}

/// Returns the crypto provider for node connections, which is independent of the process default.
#[allow(deprecated, reason = "newer releases of rustls advise a provider that takes three times as long to build")]
fn provider() -> Arc<CryptoProvider> {
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds without cmake")]
    let provider = ring::default_provider();
    Arc::new(provider)
}

fn client_config(local_key: Arc<CertifiedKey>, verifier: Arc<KnownKeys>) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
    let mut config = builder
        .expect("ring has cipher suites for TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(local_key)));
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

fn server_config(local_key: Arc<CertifiedKey>, verifier: Arc<KnownKeys>) -> Arc<ServerConfig> {
    let builder = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
    let mut config = builder
        .expect("ring has cipher suites for TLS 1.3")
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(local_key)));
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Arc::new(config)
}

/// A verifier that accepts a peer if it presents one of these public keys and proves possession of the private key.
#[derive(Debug)]
struct KnownKeys {
    keys: Vec<Vec<u8>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl KnownKeys {
    fn of(keys: &[Arc<CertifiedKey>]) -> KnownKeys {
        let keys = keys.iter().flat_map(|key| &key.cert).map(|public| public.to_vec()).collect();
        KnownKeys { keys, algorithms: provider().signature_verification_algorithms }
    }

    fn check(&self, presented: &CertificateDer<'_>) -> Result<(), Error> {
        let is_known = self.keys.iter().any(|known| known[..] == presented[..]);
        if is_known { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) }
    }
}

fn unsupported_tls_version() -> Error {
    Error::General("the cluster bus requires TLS 1.3".to_owned())
}

fn verify_with_raw_key(
    message: &[u8],
    presented: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls13_signature_with_raw_key(message, &SubjectPublicKeyInfoDer::from(&presented[..]), signature, algorithms)
}

impl ServerCertVerifier for KnownKeys {
    fn verify_server_cert(
        &self,
        presented: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(presented).map(|()| ServerCertVerified::assertion())
    }

    crate::verify_signatures!(|_, _, _, _| Err(unsupported_tls_version()), verify_with_raw_key);

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for KnownKeys {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        presented: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(presented).map(|()| ClientCertVerified::assertion())
    }

    crate::verify_signatures!(|_, _, _, _| Err(unsupported_tls_version()), verify_with_raw_key);

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use rustls::{ClientConnection, ServerConnection};

    use super::*;

    const OLD: &str = "3q2+7wABAgMEBQYHCAkKCwwNDg8QERIT";
    const NEW: &str = "/////////////////////w==12345678";

    /// Runs a handshake between two nodes, given the contents of their secret files.
    fn handshake(connecting: &str, listening: &str) -> Result<(), Error> {
        let config = |text| ClusterSecrets::parse(text).unwrap();
        let client = config(connecting).client_config().unwrap();
        let server = config(listening).server_config().unwrap();
        let mut client = ClientConnection::new(client, ClusterSecrets::server_name()).unwrap();
        let mut server = ServerConnection::new(server).unwrap();
        let mut wire = Vec::new();

        while client.wants_write() || server.wants_write() {
            client.write_tls(&mut wire).unwrap();
            server.read_tls(&mut &wire[..]).unwrap();
            wire.clear();
            server.process_new_packets()?;
            server.write_tls(&mut wire).unwrap();
            client.read_tls(&mut &wire[..]).unwrap();
            wire.clear();
            client.process_new_packets()?;
        }
        assert!(!client.is_handshaking() && !server.is_handshaking());
        Ok(())
    }

    #[test]
    fn nodes_with_the_same_secret_connect() {
        handshake(OLD, OLD).unwrap();
        handshake(OLD, &format!("\n  {OLD}\r\n")).unwrap();
    }

    #[test]
    fn another_secret_is_refused() {
        handshake(OLD, NEW).unwrap_err();
        handshake(NEW, OLD).unwrap_err();
    }

    #[test]
    fn secret_rotates_without_downtime() {
        let below = format!("{OLD}\n{NEW}\n");
        let above = format!("{NEW}\n{OLD}\n");
        for step in [[OLD, &below], [&below, &above], [&above, NEW]] {
            for (connecting, listening) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
                handshake(step[connecting], step[listening]).unwrap();
            }
        }
        // A node without the new secret rejects peers that already present it.
        handshake(OLD, &above).unwrap_err();
    }

    #[test]
    fn plaintext_cluster_can_enable_tls() {
        let plain = ClusterSecrets::parse("none\n").unwrap();
        assert!(plain.accepts_plain() && plain.client_config().is_none() && plain.server_config().is_none());
        let below = ClusterSecrets::parse(&format!("none\n{NEW}")).unwrap();
        assert!(below.accepts_plain() && below.client_config().is_none() && below.server_config().is_some());
        let above = ClusterSecrets::parse(&format!("{NEW}\nnone")).unwrap();
        assert!(above.accepts_plain() && above.client_config().is_some());
        assert!(!ClusterSecrets::parse(NEW).unwrap().accepts_plain());
        handshake(&format!("{NEW}\nnone"), &format!("none\n{NEW}")).unwrap();
    }

    #[test]
    fn short_secret_is_rejected_without_leaking() {
        let error = ClusterSecrets::parse(&format!("{OLD}\n\nhunter2")).unwrap_err();
        assert!(error.starts_with("line 3 is not a secret of 32 characters") && !error.contains("hunter2"), "{error}");
        assert!(ClusterSecrets::parse(" \n").unwrap_err().starts_with("there is no secret"));
    }
}
