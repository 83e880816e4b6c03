//! Connects to a master, over TLS if `tls-replication` is on.
//!
//! The master's certificate has to be signed by a CA of `tls-ca-cert-file`, and to name the host in `REPLICAOF` or
//! `tls-master-name`. Every client has a certificate from that CA too, so the signature alone would let any of them
//! receive `masterauth`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::{fmt, io};

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, Error, RootCertStore, SignatureScheme, SupportedProtocolVersion};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use super::files::{Authorities, Identity, Listed};
use super::{OneCertificate, Tls, reason};
use crate::error::{ServerError, failure};
use aidb_consensus::runtime::tasks::resolve;
use aidb_consensus::runtime::{self, Runtime};

/// The value of `tls-master-name` that accepts any certificate from a trusted CA.
const ANY_NAME: &str = "*";

/// A plaintext or TLS connection.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// Connects to `host`, over TLS if `tls-replication` is on, and from `source` if given. The name is resolved on every
/// call. The future is cancel-safe, and the caller should apply a timeout.
///
/// # Errors
/// Fails if the server is unreachable or the handshake fails.
pub(crate) async fn connect(tls: &Tls, source: Option<IpAddr>, host: &str, port: u16) -> io::Result<Box<dyn Stream>> {
    let (stream, address) = connect_from(source, host, port).await?;
    let context = tls.context();
    let Some(config) = context.client.clone() else { return Ok(Box::new(stream)) };
    let name = if ["", ANY_NAME].contains(&&*context.master_name) { host } else { &context.master_name };
    let name = ServerName::try_from(name.to_owned()).unwrap_or(ServerName::IpAddress(address.ip().into()));
    let connected = TlsConnector::from(config).connect(name, stream).await;
    let stream = connected.map_err(|error| io::Error::new(error.kind(), format!("TLS: {}", reason(&error))))?;
    Ok(Box::new(stream))
}

async fn connect_from(source: Option<IpAddr>, host: &str, port: u16) -> io::Result<(runtime::Stream, SocketAddr)> {
    let mut failure = io::Error::new(io::ErrorKind::NotFound, format!("{host} has no address"));
    for address in resolve(host, port).await? {
        match Runtime::connect(address, source).await {
            Ok(stream) => return Ok((stream, address)),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Builds the TLS client configuration, with `identity` as the client certificate.
///
/// # Errors
/// Fails if no CA is configured to verify the master, or if `master_name` is malformed.
pub(super) fn config(
    provider: &Arc<CryptoProvider>,
    versions: &[&'static SupportedProtocolVersion],
    identity: Option<&Identity>,
    authorities: Option<&Authorities>,
    master_name: &str,
) -> Result<Arc<ClientConfig>, ServerError> {
    if !["", ANY_NAME].contains(&master_name) && ServerName::try_from(master_name).is_err() {
        return Err(failure!("tls-master-name: {master_name:?} is neither a host name nor an IP address"));
    }
    let authorities = authorities.ok_or(
        "tls-replication needs tls-ca-cert-file or tls-ca-cert-dir, the CA that signs the master's certificate",
    )?;
    let verifier = MasterCheck {
        checks_name: master_name != ANY_NAME,
        roots: authorities.roots.clone(),
        listed: authorities.certificates.clone(),
        algorithms: provider.signature_verification_algorithms,
    };
    let builder = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(versions);
    let builder = builder.map_err(|error| failure!("tls-protocols and the ciphers are incompatible: {error}"))?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let config = match identity {
        Some(identity) => builder.with_client_cert_resolver(Arc::new(OneCertificate(identity.key.clone()))),
        None => builder.with_no_client_auth(),
    };
    Ok(Arc::new(config))
}

impl ResolvesClientCert for OneCertificate {
    fn resolve(&self, _authorities: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Accepts a trusted CA's certificate or one signed by it.
struct MasterCheck {
    checks_name: bool,
    roots: Arc<RootCertStore>,
    listed: Listed,
    algorithms: WebPkiSupportedAlgorithms,
}

impl fmt::Debug for MasterCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MasterCheck").field("roots", &self.roots.len()).finish_non_exhaustive()
    }
}

impl ServerCertVerifier for MasterCheck {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let is_listed = self.listed.has(end_entity, now);
        // The only trusted certificate identifies the master whatever its names.
        let is_pinned = is_listed && self.roots.len() == 1;
        if self.checks_name && !is_pinned {
            verify_server_name(&ParsedCertificate::try_from(end_entity)?, name)?;
        }
        if is_listed {
            return Ok(ServerCertVerified::assertion());
        }
        let end_entity = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&end_entity, &self.roots, intermediates, now, self.algorithms.all)?;
        Ok(ServerCertVerified::assertion())
    }

    aidb_consensus::verify_signatures!(verify_tls12_signature, verify_tls13_signature);

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
