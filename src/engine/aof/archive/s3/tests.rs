//! Tests the S3 storage without a server, covering error messages and an unreachable endpoint.

use super::*;
use crate::base::ErrorKind;
use crate::log::LogError;

const SECRETS: [&str; 3] = ["AKIDEXAMPLE", "very/secret", "token/secret"];

fn keys() -> S3Keys {
    S3Keys::new(SECRETS[0], SECRETS[1], Some(SECRETS[2].into()))
}

/// Returns a client for a port that nothing listens on.
fn unreachable() -> S3ArchiveStorage {
    let config = S3Config::builder("bucket")
        .endpoint("http://127.0.0.1:1")
        .allow_http(true)
        .keys(keys())
        .prefix("some/where")
        .attempts_max(2)
        .backoff_min(Duration::from_millis(1));
    S3ArchiveStorage::new(config.build().unwrap()).unwrap()
}

#[test]
fn failures_are_typed_and_show_no_key() {
    let store = unreachable();
    let errors = [
        ("put", store.put_new("a/b", &b"bytes".as_slice()).unwrap_err()),
        ("head", store.head("a/b").unwrap_err()),
        ("read", store.read("a/b", 0..5).unwrap_err()),
        ("read", store.read("a/b", 5..5).unwrap_err()),
        ("list", store.list("a/").unwrap_err()),
        ("delete", store.delete("a/b").unwrap_err()),
    ];

    for (expected, error) in &errors {
        assert_eq!(error.kind(), &ErrorKind::Remote, "{error}");
        let Some(LogError::RemoteStorage { operation, key, what, retryable }) = LogError::of(error) else {
            panic!("expected an archive error: {error}")
        };
        assert_eq!((operation, *retryable), (expected, true), "{error}");
        assert!(key.starts_with("a/") && what.starts_with("cannot connect"), "{error}");
    }

    let debug = format!("{store:?} {store:#?} {:?} {:?} {errors:?}", store.config, store.access);
    let display: String = errors.iter().map(|(_, error)| error.to_string()).collect();
    for secret in SECRETS {
        assert!(!debug.contains(secret) && !display.contains(secret), "{debug} {display}");
    }
}

#[test]
fn invalid_keys_are_refused_before_any_request() {
    let store = unreachable();
    for key in ["a//b", "../b", "", "/", "/a", "a/"] {
        let error = store.put_new(key, &b"bytes".as_slice()).unwrap_err();
        let refused = matches!(LogError::of(&error), Some(LogError::RemoteStorage { retryable: false, .. }));
        assert!(refused, "{key:?}: {error}");
    }
}

#[test]
fn invalid_configuration_is_refused() {
    let bad = S3Config { attempts_max: 0, ..S3Config::builder("bucket").build().unwrap() };
    let error = S3ArchiveStorage::new(bad).unwrap_err();
    assert!(error.to_string().contains("attempts_max"));
}

#[test]
fn parts_grow_with_the_object() {
    assert_eq!(part_bytes(100 << 20, 16 << 20), 16 << 20);
    let huge = 1u64 << 40;
    let step = part_bytes(huge, 16 << 20);
    assert!(huge.div_ceil(step) <= PARTS_MAX && step > 16 << 20);
}
