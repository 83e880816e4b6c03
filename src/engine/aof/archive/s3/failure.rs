//! [`Failure`] classifies S3 client errors and redacts secrets from them.
//!
//! Every client error passes through here. **Invariant:** only the status, `<Code>` and `<Message>` of a response are
//! quoted, because a `SignatureDoesNotMatch` body echoes the whole request, including the session token. Credentials
//! are also redacted from the remaining text. **Checked by** `responses_are_abridged_in_errors` and
//! `no_key_is_shown_anywhere`.

use super::config::S3Keys;
use crate::aof::archive::retrying::CANNOT_CONNECT;
use crate::base::{Error, ErrorKind};
use crate::log::LogError;
use object_store::client::{HttpError, HttpErrorKind};
use std::error::Error as StdError;

/// Maximum number of characters quoted from a response.
const MESSAGE_CHARS_MAX: usize = 300;

/// Why a request was rejected, if a different request or a retry might succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// Any other reason.
    Other,
    /// The store may not support conditional puts, because it responded with 400 or 501.
    Condition,
    /// The bucket requires a checksum for each object, for example because it has Object Lock.
    Checksum,
    /// The body arrived too slowly.
    RequestTimeout,
}

/// A classified S3 client error.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Failure {
    /// The redacted message from the store or the connection.
    pub(super) message: String,
    /// Whether the outcome is unknown or a later attempt may succeed.
    pub(super) retryable: bool,
    /// The object does not exist (but the bucket does).
    pub(super) not_found: bool,
    /// A precondition failed, or another request was modifying the same object.
    pub(super) conflict: bool,
    /// Why the request was rejected.
    pub(super) refusal: Refusal,
}

impl Failure {
    /// Classifies `error` and redacts `keys` from its message.
    pub(super) fn of(error: &object_store::Error, keys: Option<&S3Keys>) -> Failure {
        use object_store::Error as Store;
        let text = error_chain_text(error);
        let status = status_of(&text);
        let code = between(&text, "<Code>", "</Code>");
        let message = match (status, code, connection_failure(error)) {
            (None, None, Some(message)) => message,
            (None, None, None) => text.lines().next().unwrap_or_default().to_string(),
            (status, code, _) => {
                let status = status.map(|status| status.to_string());
                let detail = between(&text, "<Message>", "</Message>");
                let words: Vec<&str> = [status.as_deref(), code, detail].into_iter().flatten().collect();
                words.join(" ")
            }
        };

        let retryable = match (error, status) {
            (Store::NotSupported { .. } | Store::NotImplemented { .. } | Store::InvalidPath { .. }, _) => false,
            (_, Some(_)) if matches!(code, Some(TIMEOUT | SKEW)) => true,
            (_, Some(status)) => matches!(status, 408 | 409 | 412 | 429 | 500..),
            _ => !text.contains("redirect"),
        };

        let message = keys.map_or(message.clone(), |keys| keys.redact(&message));
        let mut message: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
        if code == Some(SKEW) {
            message.push_str("; set this machine's clock");
        } else if status.is_none() && message.contains("UnknownIssuer") {
            message.push_str("; if the endpoint uses a private CA, set AWS_CA_BUNDLE to its PEM file");
        }

        Failure {
            message,
            refusal: refusal(status, code, &text),
            retryable,
            not_found: matches!(error, Store::NotFound { .. }) && code != Some("NoSuchBucket"),
            conflict: matches!(error, Store::AlreadyExists { .. } | Store::Precondition { .. }),
        }
    }

    /// Creates a failure with a locally generated message.
    pub(super) fn new(message: impl Into<String>, retryable: bool) -> Failure {
        Failure { message: message.into(), retryable, not_found: false, conflict: false, refusal: Refusal::Other }
    }

    /// Converts the failure into an [`Error`] for `operation` on `key`.
    pub(super) fn into_error(self, operation: &'static str, key: &str) -> Error {
        let not_found = self.not_found && operation == "read";
        let detail =
            LogError::RemoteStorage { operation, key: key.to_string(), what: self.message, retryable: self.retryable };
        if not_found { Error::wrap(ErrorKind::NotFound, detail) } else { detail.into() }
    }
}

/// S3 error code for a request body that did not arrive in time.
const TIMEOUT: &str = "RequestTimeout";
/// S3 error code for excessive clock skew.
const SKEW: &str = "RequestTimeTooSkewed";

fn refusal(status: Option<u16>, code: Option<&str>, text: &str) -> Refusal {
    let mentions_checksum = || {
        let text = text.to_lowercase();
        ["content-md5", "missingcontentmd5", "x-amz-checksum"].iter().any(|name| text.contains(name))
    };
    match (status, code) {
        (_, Some(TIMEOUT)) => Refusal::RequestTimeout,
        (Some(400), _) if mentions_checksum() => Refusal::Checksum,
        (Some(400 | 501), _) => Refusal::Condition,
        _ => Refusal::Other,
    }
}

/// Joins the messages of the error and its causes.
fn error_chain_text(error: &(dyn StdError + 'static)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let cause_text = error.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        cause = error.source();
    }
    text
}

/// Describes the connection error, if the request failed without a valid response.
fn connection_failure(error: &(dyn StdError + 'static)) -> Option<String> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(http) = error.downcast_ref::<HttpError>() {
            let message = match http.kind() {
                HttpErrorKind::Connect => CANNOT_CONNECT,
                HttpErrorKind::Timeout => "timed out",
                HttpErrorKind::Interrupted | HttpErrorKind::Request => "the connection was lost",
                _ => "malformed response",
            };
            return Some(format!("{message}: {}", innermost(http)));
        }
        cause = error.source();
    }
    None
}

/// Returns the root cause's message, which is typically the OS error.
fn innermost(error: &(dyn StdError + 'static)) -> String {
    let mut error = error;
    while let Some(cause) = error.source() {
        error = cause;
    }
    error.to_string()
}

/// Extracts the HTTP status code from an error message.
fn status_of(text: &str) -> Option<u16> {
    let (_, rest) = text.split_once("status code: ")?;
    rest.get(..3)?.parse().ok()
}

fn between<'a>(text: &'a str, open: &str, close: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(open)?;
    Some(rest.split_once(close)?.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use object_store::Error as Store;

    fn keys() -> S3Keys {
        S3Keys::new("AKIDEXAMPLE", "very/secret", Some("token/secret".into()))
    }

    fn boxed_error(text: &str) -> Box<dyn StdError + Send + Sync> {
        text.into()
    }

    const ECHO: &str = "Error performing PUT http://h/b/k in 3ms - Server returned non-2xx status code: 403 Forbidden: \
        <Error><Code>SignatureDoesNotMatch</Code><Message>The signature of AKIDEXAMPLE differs</Message>\
        <AWSAccessKeyId>AKIDEXAMPLE</AWSAccessKeyId><CanonicalRequest>x-amz-security-token:token/secret</CanonicalRequest>";

    #[test]
    fn responses_are_abridged_in_errors() {
        let error = Store::PermissionDenied { path: "k".into(), source: boxed_error(ECHO) };
        let failure = Failure::of(&error, Some(&keys()));
        assert_eq!(failure.message, "403 SignatureDoesNotMatch The signature of [redacted] differs");
        assert!(!failure.retryable && !failure.not_found && !failure.conflict);
        let unknown = Failure::of(&error, None);
        assert!(!unknown.message.contains("token/secret"), "{}", unknown.message);
    }

    #[test]
    fn status_decides_retryability() {
        let responses =
            [(500, true), (503, true), (408, true), (409, true), (429, true), (400, false), (401, false), (301, false)];
        for (status, retryable) in responses {
            let text = format!("Server returned non-2xx status code: {status} Some: ");
            let failure = Failure::of(&Store::Generic { store: "S3", source: boxed_error(&text) }, None);
            assert_eq!((failure.retryable, failure.message), (retryable, status.to_string()));
        }
        let slow = Store::Generic {
            store: "S3",
            source: boxed_error("Server returned error response: <Code>SlowDown</Code>"),
        };
        assert_eq!(Failure::of(&slow, None), Failure::new("SlowDown", true));
        let redirect = Store::Generic { store: "S3", source: boxed_error("Received redirect without LOCATION") };
        assert!(!Failure::of(&redirect, None).retryable, "a wrong region stays wrong");
    }

    #[test]
    fn recoverable_refusals_are_classified() {
        let responses = [
            ("400 Bad Request: <Code>RequestTimeout</Code>", Refusal::RequestTimeout, true),
            ("403 Forbidden: <Code>RequestTimeTooSkewed</Code>", Refusal::Other, true),
            ("501 Not Implemented: <Code>NotImplemented</Code>", Refusal::Condition, true),
            ("400 Bad Request: <Code>InvalidArgument</Code>", Refusal::Condition, false),
            ("400 Bad Request: <Code>MissingContentMD5</Code>", Refusal::Checksum, false),
            ("403 Forbidden: <Code>AccessDenied</Code>", Refusal::Other, false),
        ];

        for (response, refusal, retryable) in responses {
            let text = format!("Server returned non-2xx status code: {response}");
            let failure = Failure::of(&Store::Generic { store: "S3", source: boxed_error(&text) }, None);
            assert_eq!((failure.refusal, failure.retryable), (refusal, retryable), "{response}");
            assert_eq!(failure.message.ends_with("set this machine's clock"), response.contains("Skewed"));
        }
    }

    #[test]
    fn connection_errors_are_distinguished_from_store_errors() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        let error = Store::Generic { store: "S3", source: Box::new(HttpError::new(HttpErrorKind::Connect, refused)) };
        let failure = Failure::of(&error, None);
        assert_eq!(failure, Failure::new("cannot connect: connection refused", true));
    }

    #[test]
    fn a_missing_bucket_is_not_a_missing_object() {
        let text = |code: &str| {
            boxed_error(&format!("Server returned non-2xx status code: 404 Not Found: <Code>{code}</Code>"))
        };
        let key = Store::NotFound { path: "k".into(), source: text("NoSuchKey") };
        let bucket = Store::NotFound { path: "k".into(), source: text("NoSuchBucket") };
        let error = Failure::of(&key, None).into_error("read", "k");
        assert_eq!(error.kind(), &ErrorKind::NotFound);
        let error = Failure::of(&bucket, None).into_error("read", "k");
        assert_eq!(error.kind(), &ErrorKind::Remote);
        assert_eq!(error.to_string(), "archive: cannot read k: 404 NoSuchBucket");
    }
}
