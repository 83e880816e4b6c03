//! Opens the storage that an operator names: a directory, or `s3://BUCKET/PREFIX`.
//!
//! The variables of AWS give keys, region and endpoint. An endpoint without TLS must be on this machine, unless `AWS_ALLOW_HTTP` is `true`.

use super::retrying::Retrying;
use super::{ArchiveStorage, FilesystemArchiveStorage};
use crate::base::{Error, Result};
use crate::env::Env;
use std::sync::Arc;

const S3: &str = "s3://";

/// Returns whether a location is no directory.
pub fn is_remote(location: &str) -> bool {
    location.contains("://")
}

/// Checks that this build can open a location.
///
/// # Errors
/// It cannot; the text says why.
pub fn check(location: &str) -> Result<()> {
    let why = match location.starts_with(S3) {
        true if !cfg!(feature = "s3") => "this program was built without S3; build it with --features s3",
        false if is_remote(location) => "expected is a directory, or s3://BUCKET/PREFIX",
        _ => return Ok(()),
    };
    Err(Error::invalid_argument(format_args!("{location}: {why}")))
}

/// Opens a location. A missing directory is created.
///
/// # Errors
/// As [`check`]; the settings of S3 are wrong, or the disk fails.
pub fn open<E: Env>(env: E, location: &str) -> Result<Arc<dyn ArchiveStorage>> {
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

/// Opens a location for a long transfer. A missing directory stays missing. The outages of a bucket are waited out for minutes, unless
/// the caller `gives_up`.
///
/// # Errors
/// As [`check`]; the settings of S3 are wrong.
pub fn connect<E: Env>(
    env: E,
    location: &str,
    gives_up: impl Fn() -> bool + Send + Sync + 'static,
) -> Result<Arc<dyn ArchiveStorage>> {
    Ok(match is_remote(location) {
        true => Arc::new(Retrying::new(env.clone(), open(env, location)?, gives_up)),
        false => Arc::new(FilesystemArchiveStorage::at(env, location.as_ref())),
    })
}

#[cfg(feature = "s3")]
fn allows_http() -> bool {
    use std::env::var;
    let endpoint = var("AWS_ENDPOINT_URL_S3").or_else(|_| var("AWS_ENDPOINT_URL")).unwrap_or_default();
    ["http://127.0.0.1", "http://localhost"].iter().any(|start| endpoint.starts_with(start))
        || var("AWS_ALLOW_HTTP").is_ok_and(|value| value == "true")
}
