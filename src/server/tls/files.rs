//! Loads certificates and private keys, and rejects unusable files.
//!
//! As in Redis, the files are in PEM format. A certificate file may also contain the chain and the private key. An
//! incomplete chain is completed from the CA files.
//!
//! **Invariant:** an [`Identity`] has a key that belongs to its certificate, and a certificate that has not expired.
//! **Checked by** `unusable_files_are_refused_with_a_remedy`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::ring::sign::any_supported_type;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use x509_cert::Certificate;
use x509_cert::der::Decode;
use zeroize::Zeroizing;

use crate::config::value::Setting;
use crate::config::{Config, setting};
use crate::error::{ServerError, failure};
use aidb_engine::base::hash::hash64;
use aidb_env::{Env, read_file};

/// Marks a password-protected private key in both PEM formats.
const ENCRYPTED: &[u8] = b"ENCRYPTED";

/// Summarizes a certificate file using its earliest-expiring certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Summary {
    /// The serial number in hexadecimal.
    pub(super) serial: String,
    /// The expiry time in Unix seconds.
    pub(super) ends: u64,
    /// A hash of all the certificates, used to detect a renewed file.
    hash: u64,
}

impl Summary {
    fn of(certificate: &Certificate, all: &[CertificateDer<'_>]) -> Summary {
        let certificate = certificate.tbs_certificate();
        let serial = hex::encode_upper(certificate.serial_number().as_bytes());
        let hash = all.iter().fold(0, |hash, der| hash64(der, hash));
        Summary { serial, ends: certificate.validity().not_after.to_unix_duration().as_secs(), hash }
    }
}

/// A certificate with its chain and its private key.
pub(super) struct Identity {
    pub(super) key: Arc<CertifiedKey>,
    pub(super) summary: Summary,
}

/// The CA certificates that verify clients and masters.
pub(super) struct Authorities {
    pub(super) roots: Arc<RootCertStore>,
    pub(super) certificates: Listed,
    pub(super) summary: Summary,
}

/// The unexpired certificates from the CA files.
#[derive(Clone, Debug)]
pub(super) struct Listed(Arc<[(CertificateDer<'static>, Certificate)]>);

impl Listed {
    /// Returns whether the peer's certificate is itself listed and currently valid. Small deployments use one
    /// self-signed certificate everywhere, which chain verification rejects because it is marked as a CA. The handshake
    /// still proves that the peer holds the key.
    pub(super) fn has(&self, presented: &CertificateDer<'_>, now: UnixTime) -> bool {
        self.0.iter().filter(|(bytes, _)| bytes == presented).any(|(_, certificate)| {
            let validity = certificate.tbs_certificate().validity();
            let [from, to] = [validity.not_before, validity.not_after].map(|time| time.to_unix_duration().as_secs());
            (from..=to).contains(&now.as_secs())
        })
    }

    /// Appends the intermediate CAs between the end of `chain` and its root.
    fn complete(&self, chain: &mut Vec<CertificateDer<'static>>) {
        let mut at = chain.len() - 1;
        while let Some(last) = chain.get(at).and_then(|bytes| Certificate::from_der(bytes).ok()) {
            for (bytes, certificate) in self.0.iter() {
                let subject = certificate.tbs_certificate().subject();
                let issuer = certificate.tbs_certificate().issuer();
                if subject == last.tbs_certificate().issuer() && subject != issuer && !chain.contains(bytes) {
                    chain.push(bytes.clone());
                }
            }
            at += 1;
        }
    }
}

/// A file path and the setting that it came from.
struct Source {
    setting: Setting<String>,
    path: PathBuf,
}

impl Source {
    /// Returns the file configured by `setting`, or `None` if it is unset.
    fn of(config: &Config, setting: Setting<String>) -> Option<Source> {
        let path = PathBuf::from(config.value(setting));
        (!path.as_os_str().is_empty()).then_some(Source { setting, path })
    }

    fn read(&self) -> Result<Zeroizing<Vec<u8>>, ServerError> {
        let read = read_file(Env::current().disk(), &self.path);
        read.map(Zeroizing::new).map_err(|error| self.file_error(&format!("cannot be read: {error}")))
    }

    fn file_error(&self, why: &str) -> ServerError {
        failure!("{} {} {why}", self.setting, self.path.display())
    }
}

/// Loads the certificate and key configured by the two settings. Returns `None` if neither is set.
///
/// # Errors
/// Fails if only one is set or the files are unusable. The message names the file and suggests a fix.
pub(super) fn identity(
    config: &Config,
    certificate: Setting<String>,
    key: Setting<String>,
    authorities: Option<&Authorities>,
) -> Result<Option<Identity>, ServerError> {
    let (certificate, key) = match (Source::of(config, certificate), Source::of(config, key)) {
        (None, None) => return Ok(None),
        (Some(certificate), Some(key)) => (certificate, key),
        (Some(_), None) => return Err(failure!("{certificate} needs {key}, the private key of the certificate")),
        (None, Some(_)) => return Err(failure!("{key} needs {certificate}, the certificate of the key")),
    };
    let mut chain = certificates(&certificate)?;
    let first =
        Certificate::from_der(&chain[0]).map_err(|error| certificate.file_error(&format!("is damaged: {error}")))?;
    let summary = Summary::of(&first, &chain);
    if summary.ends <= now_seconds() {
        let end = first.tbs_certificate().validity().not_after;
        return Err(certificate.file_error(&format!("has expired at {end}: renew the certificate")));
    }

    let signing = signing_key(&key)?;
    let public = first.tbs_certificate().subject_public_key_info().subject_public_key.raw_bytes();
    if !signing.public_key().is_some_and(|known| known.ends_with(public)) {
        return Err(key.file_error(&format!("is not the key of the certificate in {}", certificate.path.display())));
    }
    if let Some(authorities) = authorities {
        authorities.certificates.complete(&mut chain);
    }
    Ok(Some(Identity { key: Arc::new(CertifiedKey::new(chain, signing)), summary }))
}

fn signing_key(source: &Source) -> Result<Arc<dyn rustls::sign::SigningKey>, ServerError> {
    let bytes = source.read()?;
    if bytes.windows(ENCRYPTED.len()).any(|window| window == ENCRYPTED) {
        let path = source.path.display();
        return Err(source.file_error(&format!(
            "is protected by a password, which is not supported; decrypt it with `openssl pkey -in {path} -out \
             {path}.plain`, and set {} to the new file",
            source.setting
        )));
    }

    let key = PrivateKeyDer::from_pem_slice(&bytes)
        .map_err(|_| source.file_error("has no private key; expected `-----BEGIN PRIVATE KEY-----`"))?;
    any_supported_type(&key).map_err(|_| {
        source.file_error(
            "has a key of an unsupported kind; use RSA with 2048, 3072 or 4096 bits, or the curve P-256, P-384 or Ed25519",
        )
    })
}

/// Reads all certificates from a file, failing if there are none.
fn certificates(source: &Source) -> Result<Vec<CertificateDer<'static>>, ServerError> {
    let bytes = source.read()?;
    let found: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bytes).collect();
    let found = found.map_err(|error| source.file_error(&format!("is damaged: {error}")))?;
    if found.is_empty() {
        return Err(source.file_error("has no certificate; expected `-----BEGIN CERTIFICATE-----`"));
    }
    Ok(found)
}

pub(super) fn now_seconds() -> u64 {
    Env::current().wall().0 / 1_000_000
}

/// Loads the CA certificates from `tls-ca-cert-file` and `tls-ca-cert-dir`. Returns `None` if neither is set.
///
/// # Errors
/// Fails if a file is unreadable or no valid certificate remains.
pub(super) fn authorities(config: &Config) -> Result<Option<Authorities>, ServerError> {
    let file = Source::of(config, setting::TLS_CA_CERT_FILE);
    let dir = Source::of(config, setting::TLS_CA_CERT_DIR);
    let Some(named) = file.as_ref().or(dir.as_ref()) else { return Ok(None) };
    let mut found = file.as_ref().map_or(Ok(Vec::new()), certificates)?;
    if let Some(dir) = &dir {
        let files = files_in(&dir.path).map_err(|error| dir.file_error(&format!("cannot be read: {error}")))?;
        for path in files {
            // Skip files without certificates, because CA directories also hold revocation lists and other files.
            found.extend(certificates(&Source { setting: dir.setting, path }).unwrap_or_default());
        }
    }

    let mut roots = RootCertStore::empty();
    let mut summary = None::<Summary>;
    let now = now_seconds();
    let mut valid = Vec::new();
    for certificate in &found {
        let Ok(parsed) = Certificate::from_der(certificate) else { continue };
        let candidate = Summary::of(&parsed, &found);
        let expires_first = summary.as_ref().is_none_or(|first| candidate.ends < first.ends);
        if candidate.ends > now && roots.add(certificate.clone()).is_ok() {
            valid.push((certificate.clone(), parsed));
            if expires_first {
                summary = Some(candidate);
            }
        }
    }
    let summary = summary.ok_or_else(|| named.file_error("has no certificate that is still valid: renew it"))?;
    Ok(Some(Authorities { roots: Arc::new(roots), certificates: Listed(valid.into()), summary }))
}

fn files_in(dir: &Path) -> std::io::Result<Vec<PathBuf>> {
    let entries = Env::current().disk().list(dir)?;
    Ok(entries.into_iter().filter(|entry| !entry.is_dir).map(|entry| dir.join(entry.name)).collect())
}
