//! Opens an operator-supplied storage location, which is either a directory or `s3://BUCKET/PREFIX`.
//!
//! Credentials, region and endpoint come from the AWS environment variables. A non-TLS endpoint must be on this machine
//! unless `AWS_ALLOW_HTTP` is `true`.

use super::retrying::Retrying;
use super::{ArchiveStorage, FilesystemArchiveStorage};
use crate::base::{Error, Result};
use aidb_env::Env;
use std::sync::Arc;

const S3: &str = "s3://";

/// Returns whether a location is a URL rather than a directory.
pub fn is_remote(location: &str) -> bool {
    location.contains("://")
}

/// Checks that this build can open a location.
///
/// # Errors
/// Fails with an explanation if the location is unsupported.
pub fn check(location: &str) -> Result<()> {
    let reason = match location.starts_with(S3) {
        true if !cfg!(feature = "s3") => "this program was built without S3; build it with --features s3",
        false if is_remote(location) => "expected a directory or s3://BUCKET/PREFIX",
        _ => return Ok(()),
    };
    Err(Error::invalid_argument(format_args!("{location}: {reason}")))
}

/// Opens a location. A missing directory is created.
///
/// # Errors
/// Same as [`check`], plus invalid S3 settings and I/O errors.
pub fn open(env: Env, location: &str) -> Result<Arc<dyn ArchiveStorage>> {
    check(location)?;
    #[cfg(feature = "s3")]
    if let Some(path) = location.strip_prefix(S3) {
        use super::s3::{S3ArchiveStorage, S3Config};
        let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
        let config = S3Config::builder(bucket).prefix(prefix.trim_end_matches('/')).allow_http(allows_http());
        return Ok(Arc::new(S3ArchiveStorage::new(config.build()?)?));
    }
    Ok(Arc::new(FilesystemArchiveStorage::new(env, location)?))
}

/// Opens a location for a long transfer, without creating a missing directory. Requests are retried for several minutes
/// during a bucket outage, unless `is_cancelled` returns true.
///
/// # Errors
/// Same as [`check`], plus invalid S3 settings.
pub fn connect(
    env: Env,
    location: &str,
    is_cancelled: impl Fn() -> bool + Send + Sync + 'static,
) -> Result<Arc<dyn ArchiveStorage>> {
    Ok(match is_remote(location) {
        true => Arc::new(Retrying::new(env.clone(), open(env, location)?, is_cancelled)),
        false => Arc::new(FilesystemArchiveStorage::at(env, location.as_ref())),
    })
}

#[cfg(feature = "s3")]
fn allows_http() -> bool {
    use std::env::var;
    let endpoint = var("AWS_ENDPOINT_URL_S3").or_else(|_| var("AWS_ENDPOINT_URL")).unwrap_or_default();
    is_local(&endpoint) || var("AWS_ALLOW_HTTP").is_ok_and(|value| value == "true")
}

/// Returns whether `endpoint` is a plain HTTP URL on this machine.
#[cfg(feature = "s3")]
fn is_local(endpoint: &str) -> bool {
    // LocalStack's documented name resolves to 127.0.0.1.
    const NAMES: [&str; 4] = ["localhost", "localhost.", "localhost.localdomain", "localhost.localstack.cloud"];
    url::Url::parse(endpoint).is_ok_and(|url| match url.host() {
        _ if url.scheme() != "http" => false,
        Some(url::Host::Domain(name)) => NAMES.contains(&name),
        Some(url::Host::Ipv4(address)) => address.is_loopback(),
        Some(url::Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    })
}

#[cfg(all(test, feature = "s3"))]
mod tests {
    use super::is_local;

    #[test]
    fn only_the_whole_host_makes_an_endpoint_local() {
        for local in ["localhost", "localhost:9000/", "127.0.0.12:9000", "[::1]:9000", "[::1]"] {
            assert!(is_local(&format!("http://{local}")), "{local}");
        }
        for remote in ["localhost.example", "127.0.0.1.example:9000", "localhost:1@s3.example", "s3.example/localhost"]
        {
            assert!(!is_local(&format!("http://{remote}")), "{remote}");
        }
    }
}
