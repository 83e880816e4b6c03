//! The settings for a bucket: [`S3Config`], its builder and its checks.
//!
//! Filled in by users; read by [`S3ArchiveStorage::new`](super::S3ArchiveStorage::new). Only [`S3Keys`] has access
//! keys, and its `Debug` hides them.

use crate::base::{Error, Result};
use std::fmt;
use std::time::Duration;

/// The minimum S3 part size (5 MiB), which does not apply to the last part.
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// The maximum size for a part or a single-request upload (5 GiB).
pub const PART_BYTES_MAX: u64 = 5 << 30;
/// The maximum number of parts per object.
pub const PARTS_MAX: u64 = 10_000;

/// An access key, its secret key and, for temporary keys, their session token.
#[derive(Clone, PartialEq, Eq)]
pub struct S3Keys {
    pub(super) access_key_id: String,
    pub(super) secret_access_key: String,
    pub(super) session_token: Option<String>,
}

impl S3Keys {
    /// Creates credentials. Only temporary credentials have a session token.
    pub fn new(
        access_key_id: impl Into<String>,
        secret_access_key: impl Into<String>,
        session_token: Option<String>,
    ) -> S3Keys {
        S3Keys { access_key_id: access_key_id.into(), secret_access_key: secret_access_key.into(), session_token }
    }

    /// Returns `text` with these credentials redacted.
    pub(super) fn redact(&self, text: &str) -> String {
        let keys = [Some(&self.secret_access_key), self.session_token.as_ref(), Some(&self.access_key_id)];
        let keys = keys.into_iter().flatten().filter(|key| !key.is_empty());
        keys.fold(text.to_string(), |text, key| text.replace(key.as_str(), "[redacted]"))
    }
}

impl fmt::Debug for S3Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("S3Keys([redacted])")
    }
}

/// A bucket with its connection settings. Start with [`S3Config::builder`].
///
/// **Credentials** come from the first of these sources that has them: `keys`; the profile named by `profile`; the
/// environment (`AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN`, or a web identity); the
/// `AWS_PROFILE` or `default` profile in `~/.aws/credentials` and `~/.aws/config`; and the container or instance
/// metadata service, which refreshes them. Files and environment variables are read only once.
///
/// **Required permissions:** put, get, delete and list. Without list permission, S3 returns "forbidden" for a missing
/// object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct S3Config {
    /// The bucket's name. It must exist.
    pub bucket: String,
    /// The region. If `None`, falls back to `AWS_REGION`, `AWS_DEFAULT_REGION`, the profile, and finally `us-east-1`.
    pub region: Option<String>,
    /// The endpoint URL, such as `https://minio.example:9000`, without a user name or password. If `None`, falls back
    /// to `AWS_ENDPOINT_URL_S3`, `AWS_ENDPOINT_URL`, the profile, and finally AWS itself.
    pub endpoint: Option<String>,
    /// The prefix for all object keys, without a leading or trailing slash. Default: empty.
    pub prefix: String,
    /// The access keys. Default: `None`, use the other sources.
    pub keys: Option<S3Keys>,
    /// The profile that provides keys, region and endpoint. Default: none.
    pub profile: Option<String>,
    /// Allows an `http://` endpoint. Requests are still signed, but are not encrypted. Default: false.
    pub allow_http: bool,
    /// Whether to use path-style URLs (`https://host/bucket/key`), which all stores accept. If false, the bucket is
    /// part of the host name, so a custom `endpoint` must include it. Default: true.
    pub path_style: bool,
    /// Objects larger than this use a multipart upload. A put needs this much memory. Range `part_bytes..=5 GiB`,
    /// default 64 MiB.
    pub multipart_bytes: u64,
    /// Multipart upload part size, raised as needed to stay within 10,000 parts.
    /// [`PARTS_IN_FLIGHT`](super::PARTS_IN_FLIGHT) parts are in memory at once. Range `5 MiB..=5 GiB`, default 16 MiB.
    pub part_bytes: u64,
    /// The per-request timeout, including the body transfer. Default: 120 s, enough for 64 MiB at 5 Mbit/s.
    pub request_timeout: Duration,
    /// The timeout for connecting. Default: 5 s.
    pub connect_timeout: Duration,
    /// The maximum number of attempts for a request, `1..=100`; no attempt begins later than 3 minutes after the first.
    /// Default: 6.
    pub attempts_max: u32,
    /// The initial retry backoff. Each later delay is random, between this and twice the previous delay. Default: 100
    /// ms.
    pub backoff_min: Duration,
    /// The maximum retry backoff. Default: 15 s.
    pub backoff_max: Duration,
}

impl S3Config {
    /// Starts with the defaults for `bucket`.
    pub fn builder(bucket: impl Into<String>) -> S3ConfigBuilder {
        S3ConfigBuilder(S3Config {
            bucket: bucket.into(),
            region: None,
            endpoint: None,
            prefix: String::new(),
            keys: None,
            profile: None,
            allow_http: false,
            path_style: true,
            multipart_bytes: 64 << 20,
            part_bytes: 16 << 20,
            request_timeout: Duration::from_secs(120),
            connect_timeout: Duration::from_secs(5),
            attempts_max: 6,
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(15),
        })
    }

    /// Checks every field.
    ///
    /// # Errors
    /// [`InvalidArgument`](crate::ErrorKind::InvalidArgument) with the field, its value (never a key) and its range.
    pub fn validate(&self) -> Result<()> {
        let bucket_chars = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '.';
        let prefix_chars = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
        let is_bad_component =
            |component: &str| matches!(component, "" | "." | "..") || !component.chars().all(prefix_chars);
        if !(3..=63).contains(&self.bucket.len()) || !self.bucket.chars().all(bucket_chars) {
            return invalid_field("bucket", &self.bucket, "3 to 63 characters from a-z, 0-9, - and .");
        }
        if self.region.as_deref().is_some_and(|region| region.is_empty() || !region.chars().all(prefix_chars)) {
            return invalid_field("region", &self.region, "a name such as eu-central-1");
        }
        if let Some(endpoint) = &self.endpoint {
            check_endpoint(endpoint, self.allow_http)?;
        }

        if !self.prefix.is_empty() && self.prefix.split('/').any(is_bad_component) {
            return invalid_field(
                "prefix",
                &self.prefix,
                "names of a-z, A-Z, 0-9, -, . and _ with single slashes between them",
            );
        }

        self.validate_keys()?;
        if !(PART_BYTES_MIN..=PART_BYTES_MAX).contains(&self.part_bytes) {
            return invalid_field("part_bytes", self.part_bytes, "5 MiB to 5 GiB");
        }
        if !(self.part_bytes..=PART_BYTES_MAX).contains(&self.multipart_bytes) {
            return invalid_field("multipart_bytes", self.multipart_bytes, "part_bytes to 5 GiB");
        }
        self.validate_retries()
    }

    fn validate_keys(&self) -> Result<()> {
        if let Some(keys) = &self.keys {
            let empty = keys.access_key_id.is_empty() || keys.secret_access_key.is_empty();
            if empty || keys.session_token.as_deref() == Some("") {
                return invalid_field("keys", keys, "non-empty (access key, secret key and session token)");
            }
            if self.profile.is_some() {
                return invalid_field("profile", &self.profile, "unset when keys are given");
            }
        }

        if self.profile.as_deref().is_some_and(|name| name.trim().is_empty() || name.contains([']', '\n'])) {
            return invalid_field("profile", &self.profile, "a section name");
        }
        Ok(())
    }

    fn validate_retries(&self) -> Result<()> {
        if self.request_timeout.is_zero() {
            return invalid_field("request_timeout", self.request_timeout, "more than 0");
        }
        if self.connect_timeout.is_zero() {
            return invalid_field("connect_timeout", self.connect_timeout, "more than 0");
        }
        if !(1..=100).contains(&self.attempts_max) {
            return invalid_field("attempts_max", self.attempts_max, "1 to 100");
        }
        if self.backoff_min.is_zero() || self.backoff_min > self.backoff_max {
            return invalid_field("backoff_min", self.backoff_min, "more than 0, at most backoff_max");
        }

        if self.backoff_max > Duration::from_secs(60) {
            return invalid_field("backoff_max", self.backoff_max, "at most 60 s");
        }
        Ok(())
    }
}

/// Validates an endpoint URL. Errors omit the URL, because it may contain a password.
pub(super) fn check_endpoint(endpoint: &str, allow_http: bool) -> Result<()> {
    // What remains of a URL without a user, query or fragment is its origin and path.
    let is_plain = |url: &url::Url| url.as_str() == url.origin().ascii_serialization() + url.path();
    let url = url::Url::parse(endpoint).ok().filter(|url| ["http", "https"].contains(&url.scheme()) && is_plain(url));
    let Some(url) = url else {
        return Err(Error::invalid_argument("endpoint: must be https://host[:port], without user, query or fragment"));
    };
    if !allow_http && url.scheme() == "http" {
        return Err(Error::invalid_argument("endpoint: http:// needs allow_http"));
    }
    Ok(())
}

fn invalid_field(field: &str, value: impl fmt::Debug, range: &str) -> Result<()> {
    Err(Error::invalid_argument(format_args!("{field} {value:?}: must be {range}")))
}

/// A builder for [`S3Config`].
#[derive(Clone, Debug)]
pub struct S3ConfigBuilder(S3Config);

macro_rules! setters {
    ($($field:ident: $kind:ty => |$value:ident| $set:expr;)*) => {
        impl S3ConfigBuilder {
            $(
                #[doc = concat!("Sets [`S3Config::", stringify!($field), "`].")]
                pub fn $field(mut self, $value: $kind) -> S3ConfigBuilder {
                    self.0.$field = $set;
                    self
                }
            )*

            /// Validates and returns the configuration.
            ///
            /// # Errors
            /// Same as [`S3Config::validate`].
            pub fn build(self) -> Result<S3Config> {
                self.0.validate()?;
                Ok(self.0)
            }
        }
    };
}

setters! {
    region: impl Into<String> => |region| Some(region.into());
    endpoint: impl Into<String> => |endpoint| Some(endpoint.into());
    prefix: impl Into<String> => |prefix| prefix.into();
    keys: S3Keys => |keys| Some(keys);
    profile: impl Into<String> => |profile| Some(profile.into());
    allow_http: bool => |allow| allow;
    path_style: bool => |path_style| path_style;
    multipart_bytes: u64 => |bytes| bytes;
    part_bytes: u64 => |bytes| bytes;
    request_timeout: Duration => |timeout| timeout;
    connect_timeout: Duration => |timeout| timeout;
    attempts_max: u32 => |attempts| attempts;
    backoff_min: Duration => |backoff| backoff;
    backoff_max: Duration => |backoff| backoff;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ErrorKind;

    fn keys() -> S3Keys {
        S3Keys::new("AKIDEXAMPLE", "very/secret", Some("token/secret".into()))
    }

    #[test]
    fn defaults_are_valid() {
        let config = S3Config::builder("my-bucket").build().unwrap();
        assert_eq!((config.multipart_bytes, config.attempts_max), (64 << 20, 6));
        let http = S3Config::builder("my-bucket").endpoint("http://127.0.0.1:9000").allow_http(true);
        http.keys(keys()).prefix("a/b_C.d").region("eu-central-1").build().unwrap();
    }

    #[test]
    fn a_bad_field_is_reported() {
        let base = || S3Config::builder("bucket");
        let zero = Duration::ZERO;
        let cases = [
            ("bucket", S3Config::builder("a")),
            ("bucket", S3Config::builder("UPPER")),
            ("bucket", S3Config::builder("a/b/c")),
            ("region", base().region("")),
            ("region", base().region("eu west")),
            ("endpoint", base().endpoint("ftp://x")),
            ("endpoint", base().endpoint("http://x")),
            ("endpoint", base().endpoint("https://")),
            ("endpoint", base().endpoint("https://user:password@x")),
            ("prefix", base().prefix("/a")),
            ("prefix", base().prefix("a//b")),
            ("prefix", base().prefix("a/../b")),
            ("keys", base().keys(S3Keys::new("", "very/secret", None))),
            ("keys", base().keys(S3Keys::new("AKIDEXAMPLE", "very/secret", Some(String::new())))),
            ("profile", base().keys(keys()).profile("x")),
            ("profile", base().profile(" ")),
            ("part_bytes", base().part_bytes(5 << 19)),
            ("multipart_bytes", base().multipart_bytes(8 << 20)),
            ("multipart_bytes", base().multipart_bytes(6 << 30)),
            ("request_timeout", base().request_timeout(zero)),
            ("connect_timeout", base().connect_timeout(zero)),
            ("attempts_max", base().attempts_max(0)),
            ("backoff_min", base().backoff_min(zero)),
            ("backoff_min", base().backoff_min(Duration::from_secs(16))),
            ("backoff_max", base().backoff_max(Duration::from_secs(61))),
        ];

        for (field, builder) in cases {
            let debug = format!("{builder:?}");
            let error = builder.build().unwrap_err();
            assert_eq!(error.kind(), &ErrorKind::InvalidArgument);
            assert!(error.to_string().starts_with(&format!("invalid argument: {field}")), "{error}");
            for text in [debug, format!("{error:?}")] {
                assert!(!text.contains("very/secret"), "{text}");
            }
            assert!(!error.to_string().contains("password"));
        }
    }

    #[test]
    fn keys_are_redacted() {
        let debug = format!("{:?} {:#?}", keys(), S3Config::builder("bucket").keys(keys()));
        assert!(debug.contains("redacted"));
        assert!(!debug.contains("secret") && !debug.contains("AKID"), "{debug}");
        let echoed = keys().redact("<Key>AKIDEXAMPLE</Key> x-amz-security-token:token/secret very/secret");
        assert_eq!(echoed, "<Key>[redacted]</Key> x-amz-security-token:[redacted] [redacted]");
    }
}
