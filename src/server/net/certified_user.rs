//! Maps a client certificate to a user (`tls-auth-clients-user`).
//!
//! With `CN`, the user name is the subject's common name. With `URI`, it is the first subject alternative name URI that
//! matches an existing user.

use std::io;

use x509_cert::Certificate;
use x509_cert::der::{self, Decode};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

use crate::Server;
use crate::config::setting;

/// Returns the user name from a verified certificate, or `None` if it has none or the setting is off.
///
/// # Errors
/// Fails if the certificate cannot be parsed, since the client's permissions are then unknown.
pub(super) fn named_by(server: &Server, certificate: &[u8]) -> io::Result<Option<String>> {
    let field = server.config().value(setting::TLS_AUTH_CLIENTS_USER).to_ascii_uppercase();
    let names = names(certificate, &field)
        .map_err(|error| io::Error::other(format!("the {field} of its certificate cannot be read: {error}")))?;
    let known = names.iter().find(|name| server.users.get(name.as_bytes()).is_some());
    Ok(known.or(names.first()).cloned())
}

fn names(certificate: &[u8], field: &str) -> der::Result<Vec<String>> {
    match field {
        "CN" => {
            let name = Certificate::from_der(certificate)?.tbs_certificate().subject().common_name()?;
            Ok(name.into_iter().map(String::from).collect())
        }
        "URI" => {
            let names = Certificate::from_der(certificate)?.tbs_certificate().get_extension::<SubjectAltName>()?;
            let uri = |name| match name {
                GeneralName::UniformResourceIdentifier(uri) => Some(uri.to_string()),
                _ => None,
            };
            Ok(names.into_iter().flat_map(|(_, names)| names.0).filter_map(uri).collect())
        }
        _ => Ok(Vec::new()),
    }
}
