//! [`ClientCheck`]: accepts a client certificate that has a valid chain or is itself listed in the CA files.

use std::sync::Arc;

use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DistinguishedName, Error, SignatureScheme};

use super::files::Listed;

/// Accepts the certificates that `by_chain` accepts, and the `listed` ones.
#[derive(Debug)]
pub(super) struct ClientCheck {
    pub(super) by_chain: Arc<dyn ClientCertVerifier>,
    pub(super) listed: Listed,
    /// Must match the algorithms that `by_chain` uses.
    pub(super) algorithms: WebPkiSupportedAlgorithms,
}

impl ClientCertVerifier for ClientCheck {
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if self.listed.has(end_entity, now) {
            return Ok(ClientCertVerified::assertion());
        }
        self.by_chain.verify_client_cert(end_entity, intermediates, now)
    }

    fn client_auth_mandatory(&self) -> bool {
        self.by_chain.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.by_chain.root_hint_subjects()
    }

    aidb_consensus::verify_signatures!(verify_tls12_signature, verify_tls13_signature);

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.by_chain.supported_verify_schemes()
    }
}
