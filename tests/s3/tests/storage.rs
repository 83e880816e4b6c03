//! The storage with a server: the guarantees of [`ArchiveStorage`], and its behaviour under network faults.
#![allow(clippy::disallowed_methods, reason = "tests use the real OS")]

use aidb::aof::LogError;
use aidb::aof::archive::s3::{S3ArchiveStorage, S3Config, S3Keys};
use aidb::aof::archive::{ArchiveStorage, ObjectInfo, ObjectSource, PutOutcome};
use aidb::{Error, ErrorKind, Result};
use aidb_s3_tests::proxy::Action;
use aidb_s3_tests::server::{ACCESS_KEY, SECRET_KEY};
use aidb_s3_tests::target::{Target, noise};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;

/// Asserts that the archive failed; returns the message, and whether a later attempt may succeed.
fn remote(error: &Error) -> (String, bool) {
    assert_eq!(error.kind(), &ErrorKind::Remote, "{error}");
    match LogError::of(error) {
        Some(LogError::RemoteStorage { what, retryable, .. }) => (what.clone(), *retryable),
        _ => panic!("not an archive error: {error:?}"),
    }
}

#[test]
fn objects_read_back_as_they_were_put() {
    let target = Target::start();
    let storage = target.storage();
    for bytes in [0, 1, 4096, 3 * MIB + 5] {
        let key = format!("log/{bytes}.seg");
        let content = noise(bytes as u64, bytes);
        assert_eq!(storage.put_new(&key, &content.as_slice()).unwrap(), PutOutcome::Created);
        assert_eq!(storage.head(&key).unwrap(), Some(bytes as u64));
        assert_eq!(storage.read(&key, 0..bytes as u64).unwrap(), content);
    }
    let content = noise(4096, 4096);
    for range in [0..1, 1..2, 100..101, 4095..4096, 0..4095, 17..4001] {
        let wanted = &content[range.start as usize..range.end as usize];
        assert_eq!(storage.read("log/4096.seg", range).unwrap(), wanted);
    }
    assert_eq!(storage.read("log/4096.seg", 5..5).unwrap(), b"");
    let (what, retryable) = remote(&storage.read("log/4096.seg", 4000..4097).unwrap_err());
    assert!(!retryable, "{what}");
    remote(&storage.read("log/4096.seg", 5000..5001).unwrap_err());
}

#[test]
fn an_object_is_never_replaced() {
    let target = Target::start();
    let storage = target.storage();
    assert_eq!(storage.put_new("a", &b"first".as_slice()).unwrap(), PutOutcome::Created);
    assert_eq!(storage.put_new("a", &b"second".as_slice()).unwrap(), PutOutcome::Exists);
    assert_eq!(storage.read("a", 0..5).unwrap(), b"first");
    storage.delete("a").unwrap();
    assert_eq!(storage.put_new("a", &b"third".as_slice()).unwrap(), PutOutcome::Created);
}

#[test]
fn only_one_concurrent_put_creates_the_object() {
    let target = Target::start_own();
    let storage = target.storage();
    let outcomes: Vec<PutOutcome> = std::thread::scope(|scope| {
        let put = |number: u8| storage.put_new("race", &[number; 1000].as_slice()).unwrap();
        let threads: Vec<_> = (0..8).map(|number| scope.spawn(move || put(number))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!(outcomes.iter().filter(|outcome| **outcome == PutOutcome::Created).count(), 1);
    let winner = outcomes.iter().position(|outcome| *outcome == PutOutcome::Created).unwrap();
    assert_eq!(storage.read("race", 0..1000).unwrap(), [winner as u8; 1000]);
}

#[test]
fn large_objects_use_multipart_uploads() {
    let target = Target::start();
    let storage = target.storage_with(|config| config.part_bytes(5 << 20).multipart_bytes(5 << 20));
    let content = noise(9, 32 * MIB + 7);
    assert_eq!(storage.put_new("parts", &content.as_slice()).unwrap(), PutOutcome::Created);
    assert_eq!(target.proxy.count("POST", "?uploads"), 1);
    assert_eq!(target.proxy.count("PUT", "partNumber="), 7);
    assert_eq!(storage.head("parts").unwrap(), Some(content.len() as u64));
    for range in [0..10, 5 * MIB - 3..5 * MIB + 3, 9 * MIB..21 * MIB, 32 * MIB..32 * MIB + 7] {
        assert_eq!(storage.read("parts", range.start as u64..range.end as u64).unwrap(), content[range]);
    }
    assert_eq!(storage.put_new("parts", &noise(1, 6 * MIB).as_slice()).unwrap(), PutOutcome::Exists);
    assert_eq!(target.proxy.count("POST", "?uploads"), 1, "an existing key should not start an upload");
    assert_eq!(storage.put_new("whole", &noise(1, 5 * MIB).as_slice()).unwrap(), PutOutcome::Created);
    assert_eq!(target.proxy.count("POST", "?uploads"), 1, "a put at the limit should be one request");
}

#[test]
fn the_multipart_threshold_is_64_mib() {
    let target = Target::start();
    let storage = target.storage();
    let content = noise(3, 64 * MIB + 1);
    assert_eq!(storage.put_new("whole", &&content[..64 * MIB]).unwrap(), PutOutcome::Created);
    assert_eq!(target.proxy.count("POST", "?uploads"), 0);
    assert_eq!(storage.put_new("parts", &content.as_slice()).unwrap(), PutOutcome::Created);
    assert_eq!(target.proxy.count("PUT", "partNumber="), 5);
    for key in ["whole", "parts"] {
        let bytes = storage.head(key).unwrap().unwrap();
        assert_eq!(storage.read(key, 0..bytes).unwrap(), content[..bytes as usize]);
    }
}

/// A source that fails in its second part.
struct Broken;

impl ObjectSource for Broken {
    fn bytes(&self) -> u64 {
        12 << 20
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<()> {
        buffer.fill(1);
        if offset == 0 { Ok(()) } else { Err(Error::invalid_argument("broken on purpose")) }
    }
}

#[test]
fn a_failed_multipart_upload_is_aborted() {
    let target = Target::start();
    let storage = target.storage_with(|config| config.part_bytes(5 << 20).multipart_bytes(5 << 20));
    let error = storage.put_new("broken", &Broken).unwrap_err();
    assert!(error.to_string().contains("broken on purpose"), "{error}");
    assert_eq!(target.proxy.count("DELETE", "uploadId="), 1);
    target.proxy.plant("PUT", "partNumber=2", 1, Action::Answer(403, "AccessDenied"));
    let (what, retryable) = remote(&storage.put_new("broken", &noise(1, 12 * MIB).as_slice()).unwrap_err());
    assert!(what.starts_with("403 AccessDenied") && !retryable, "{what}");
    assert_eq!(target.proxy.count("DELETE", "uploadId="), 2);
    assert_eq!(target.proxy.count("POST", "uploadId="), 0);
    assert_eq!(storage.head("broken").unwrap(), None);
}

#[test]
fn a_lost_reply_to_a_completion_is_looked_up() {
    let target = Target::start();
    let storage = target.storage_with(|config| config.part_bytes(5 << 20).multipart_bytes(5 << 20));
    let content = noise(2, 6 * MIB);
    target.proxy.plant("POST", "uploadId=", 1, Action::DoThenDrop);
    assert_eq!(storage.put_new("dropped", &content.as_slice()).unwrap(), PutOutcome::Created);
    target.proxy.plant("POST", "uploadId=", 1, Action::DoThenAnswer(400, "Whatever"));
    assert_eq!(storage.put_new("refused", &content.as_slice()).unwrap(), PutOutcome::Created);
    for key in ["dropped", "refused"] {
        assert_eq!(storage.read(key, 0..content.len() as u64).unwrap(), content);
    }
    target.proxy.plant("POST", "uploadId=", 1, Action::Answer(400, "InvalidPart"));
    let (what, _) = remote(&storage.put_new("undone", &content.as_slice()).unwrap_err());
    assert!(what.contains("InvalidPart"), "{what}");
    assert_eq!(storage.head("undone").unwrap(), None);
}

#[test]
fn listings_are_complete_and_sorted() {
    let target = Target::start();
    let storage = target.storage();
    let mut wanted = Vec::new();
    for number in 0..1_010 {
        let key = format!("log/0000-{number:04}");
        storage.put_new(&key, &vec![0; number % 7].as_slice()).unwrap();
        wanted.push(ObjectInfo { key, bytes: number as u64 % 7 });
    }
    storage.put_new("log/0001-x", &b"x".as_slice()).unwrap();
    storage.put_new("logs/other", &b"other".as_slice()).unwrap();
    assert_eq!(storage.list("log/0000-").unwrap(), wanted);
    assert_eq!(storage.list("log/0000-0007").unwrap(), wanted[7..8]);
    assert_eq!(storage.list("log/").unwrap().len(), 1_011);
    assert_eq!(storage.list("log").unwrap().len(), 1_012);
    assert_eq!(storage.list("").unwrap().len(), 1_012);
    assert_eq!(storage.list("nothing/here").unwrap(), []);
}

#[test]
fn a_missing_object_is_not_found_and_can_be_deleted() {
    let target = Target::start();
    let storage = target.storage();
    assert_eq!(storage.head("no").unwrap(), None);
    for range in [0..10, 3..3] {
        let error = storage.read("no", range).unwrap_err();
        assert_eq!(error.kind(), &ErrorKind::NotFound, "{error}");
    }
    storage.delete("no").unwrap();
    storage.put_new("yes", &b"yes".as_slice()).unwrap();
    storage.delete("yes").unwrap();
    storage.delete("yes").unwrap();
    assert_eq!(storage.head("yes").unwrap(), None);
    assert_eq!(storage.list("").unwrap(), []);
}

#[test]
fn a_missing_bucket_is_not_reported_as_a_missing_object() {
    let target = Target::start();
    let missing = S3Config { bucket: "no-such-bucket".into(), ..target.config().build().unwrap() };
    let storage = S3ArchiveStorage::new(missing).unwrap();
    if target.is_own() {
        // The in-process server creates missing buckets, so inject the response that others give.
        target.proxy.plant("PUT", "", 9, Action::Answer(404, "NoSuchBucket"));
        target.proxy.plant("GET", "", 9, Action::Answer(404, "NoSuchBucket"));
    }
    let errors = [
        storage.put_new("a", &b"a".as_slice()).unwrap_err(),
        storage.read("a", 0..1).unwrap_err(),
        storage.list("a").unwrap_err(),
    ];
    for error in errors {
        let (what, retryable) = remote(&error);
        assert!(what.contains("NoSuchBucket") && !retryable, "{what}");
    }
}

#[test]
fn wrong_credentials_are_a_permanent_error() {
    let target = Target::start_own();
    target.storage().put_new("a", &b"a".as_slice()).unwrap();
    let wrong = ["AKIDTESTSERVER", "AKIDNOBODY"];
    for access_key in wrong {
        let keys = S3Keys::new(access_key, "a-wrong-secret", Some("a-wrong-token".into()));
        let storage = target.storage_with(|config| config.keys(keys));
        for error in [
            storage.put_new("a", &b"a".as_slice()).unwrap_err(),
            storage.head("a").unwrap_err(),
            storage.read("a", 0..1).unwrap_err(),
            storage.list("").unwrap_err(),
            storage.delete("a").unwrap_err(),
        ] {
            let (what, retryable) = remote(&error);
            assert!(what.starts_with("403") && !retryable, "{what}");
            let shown = format!("{error} {error:?} {:?}", LogError::of(&error));
            assert!(!shown.contains("a-wrong") && !shown.contains(access_key), "{shown}");
        }
    }
    assert_eq!(target.storage().read("a", 0..1).unwrap(), b"a");
}

#[test]
fn requests_to_a_busy_server_are_retried() {
    let target = Target::start();
    let storage = target.storage_with(|config| config.attempts_max(4));
    for (method, status) in [("PUT", 503), ("HEAD", 500), ("GET", 503), ("DELETE", 500)] {
        target.proxy.plant(method, "busy", 3, Action::Answer(status, "SlowDown"));
    }
    assert_eq!(storage.put_new("busy", &b"bytes".as_slice()).unwrap(), PutOutcome::Created);
    assert_eq!(storage.head("busy").unwrap(), Some(5));
    assert_eq!(storage.read("busy", 0..5).unwrap(), b"bytes");
    storage.delete("busy").unwrap();
    for method in ["PUT", "HEAD", "GET", "DELETE"] {
        assert_eq!(target.proxy.count(method, "busy"), 4, "{method}");
    }
    target.proxy.plant("PUT", "never", 9, Action::Answer(503, "SlowDown"));
    let (what, retryable) = remote(&storage.put_new("never", &b"bytes".as_slice()).unwrap_err());
    assert!(what.starts_with("503 SlowDown planted") && retryable, "{what}");
    assert_eq!(target.proxy.count("PUT", "never"), 4, "attempts_max");
    target.proxy.plant("GET", "list-type", 2, Action::Answer(500, "InternalError"));
    assert_eq!(storage.list("").unwrap(), []);
}

#[test]
fn a_conflict_is_retryable_unless_the_object_exists() {
    let target = Target::start();
    let storage = target.storage_with(|config| config.attempts_max(4));
    // The client repeats a request after a 409, up to `attempts_max` times.
    for (key, attempts, status, code) in
        [("a", 4, 409, "ConditionalRequestConflict"), ("b", 1, 412, "PreconditionFailed")]
    {
        target.proxy.plant("PUT", key, attempts, Action::Answer(status, code));
        let (what, retryable) = remote(&storage.put_new(key, &b"bytes".as_slice()).unwrap_err());
        assert!(what.contains(code) && retryable, "{what}");
        assert_eq!(storage.head(key).unwrap(), None);
        assert_eq!(storage.put_new(key, &b"bytes".as_slice()).unwrap(), PutOutcome::Created);
    }
    target.proxy.heal();
    target.proxy.plant("PUT", "landed", 1, Action::DoThenAnswer(409, "ConditionalRequestConflict"));
    assert_eq!(storage.put_new("landed", &b"bytes".as_slice()).unwrap(), PutOutcome::Exists);
}

#[test]
fn a_store_without_conditional_puts_gets_plain_ones() {
    for (status, code) in [(501, "NotImplemented"), (400, "InvalidArgument")] {
        let target = Target::start();
        let storage = target.storage_with(|config| config.attempts_max(2));
        target.proxy.plant("PUT", "if-none-match", usize::MAX, Action::Answer(status, code));
        for key in ["a", "b"] {
            assert_eq!(storage.put_new(key, &b"one".as_slice()).unwrap(), PutOutcome::Created, "{code}");
            assert_eq!(storage.put_new(key, &b"two".as_slice()).unwrap(), PutOutcome::Exists);
            assert_eq!(storage.read(key, 0..3).unwrap(), b"one");
        }
        let asked = target.proxy.count("PUT", "if-none-match");
        assert!(asked <= 2, "sent {asked} unsupported conditional puts");
    }
    // The server refuses this put with and without the condition.
    let target = Target::start();
    target.proxy.plant("PUT", "", usize::MAX, Action::Answer(400, "InvalidRequest"));
    let (what, retryable) = remote(&target.storage().put_new("a", &b"one".as_slice()).unwrap_err());
    assert!(what.contains("InvalidRequest") && !retryable, "{what}");
}

#[test]
fn a_bucket_that_wants_checksums_gets_them() {
    let target = Target::start();
    let storage = target.storage_with(|config| config.multipart_bytes(5 << 20).part_bytes(5 << 20));
    target.proxy.plant("PUT", "unsummed", usize::MAX, Action::Answer(400, "MissingContentMD5"));
    let large = noise(9, 6 << 20);
    assert_eq!(storage.put_new("large", &large.as_slice()).unwrap(), PutOutcome::Created);
    assert_eq!(storage.put_new("small", &b"bytes".as_slice()).unwrap(), PutOutcome::Created);
    assert_eq!(storage.read("large", 0..large.len() as u64).unwrap(), large);
    assert_eq!(target.proxy.count("PUT", "small"), 1, "the checksum requirement should be remembered");
}

#[test]
fn a_timed_out_request_body_may_be_resent() {
    let target = Target::start();
    let storage = target.storage_with(|config| config.attempts_max(3));
    target.proxy.plant("PUT", "slow", 1, Action::Answer(400, "RequestTimeout"));
    assert!(remote(&storage.put_new("slow", &b"bytes".as_slice()).unwrap_err()).1);
    assert_eq!(storage.put_new("slow", &b"bytes".as_slice()).unwrap(), PutOutcome::Created);
    target.proxy.plant("PUT", "late", 1, Action::Answer(403, "RequestTimeTooSkewed"));
    let (what, retryable) = remote(&storage.put_new("late", &b"bytes".as_slice()).unwrap_err());
    assert!(what.ends_with("set this machine's clock") && retryable, "{what}");
    assert_eq!(storage.put_new("late", &b"bytes".as_slice()).unwrap(), PutOutcome::Created);
}

#[test]
fn a_dropped_reply_does_not_put_twice() {
    let target = Target::start();
    let storage = target.storage();
    target.proxy.plant("PUT", "dropped", 1, Action::DoThenDrop);
    assert_eq!(storage.put_new("dropped", &b"bytes".as_slice()).unwrap(), PutOutcome::Exists);
    assert_eq!(storage.read("dropped", 0..5).unwrap(), b"bytes");
    target.proxy.plant("PUT", "unsent", 1, Action::Drop);
    assert_eq!(storage.put_new("unsent", &b"bytes".as_slice()).unwrap(), PutOutcome::Created);
    target.proxy.plant("DELETE", "unsent", 1, Action::DoThenDrop);
    storage.delete("unsent").unwrap();
    target.proxy.plant("PUT", "answered", 1, Action::DoThenAnswer(500, "InternalError"));
    assert_eq!(storage.put_new("answered", &b"bytes".as_slice()).unwrap(), PutOutcome::Exists);
}

#[test]
fn a_put_that_timed_out_may_land_late() {
    let target = Target::start();
    let storage = target.storage_with(|config| config.request_timeout(Duration::from_millis(300)));
    target.proxy.plant("PUT", "late", 1, Action::Delay(Duration::from_secs(1)));
    let begun = Instant::now();
    let (what, retryable) = remote(&storage.put_new("late", &b"bytes".as_slice()).unwrap_err());
    assert!(what.starts_with("timed out") && retryable, "{what}");
    assert!(begun.elapsed() < Duration::from_secs(1), "the timeout was not enforced");
    assert_eq!(storage.head("late").unwrap(), None);
    let landed = || storage.head("late").unwrap().is_some();
    while !landed() {
        assert!(begun.elapsed() < Duration::from_secs(30), "the delayed put never took effect");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(storage.read("late", 0..5).unwrap(), b"bytes");
}

#[test]
fn a_slow_read_is_retried() {
    let target = Target::start();
    let storage = target.storage_with(|config| config.request_timeout(Duration::from_secs(1)));
    storage.put_new("slow", &b"bytes".as_slice()).unwrap();
    target.proxy.plant("GET", "slow", 1, Action::DoThenDelay(Duration::from_secs(5)));
    assert_eq!(storage.read("slow", 1..4).unwrap(), b"yte");
    target.proxy.plant("HEAD", "slow", 1, Action::Delay(Duration::from_secs(5)));
    assert_eq!(storage.head("slow").unwrap(), Some(5));
    target.proxy.plant("GET", "slow", 1, Action::Drop);
    assert_eq!(storage.read("slow", 1..4).unwrap(), b"yte");
    target.proxy.plant("GET", "slow", 99, Action::Delay(Duration::from_secs(5)));
    let storage = target.storage_with(|config| config.request_timeout(Duration::from_millis(100)).attempts_max(2));
    let (what, retryable) = remote(&storage.read("slow", 0..5).unwrap_err());
    assert!(what.starts_with("timed out") && retryable, "{what}");
}

#[test]
fn a_truncated_download_is_resumed() {
    let target = Target::start();
    let storage = target.storage();
    let content = noise(5, 2 * MIB);
    storage.put_new("cut", &content.as_slice()).unwrap();
    target.proxy.plant("GET", "cut", 1, Action::CutBody(100_000));
    target.proxy.plant("GET", "cut", 1, Action::CutBody(0));
    let range = 1_000..2 * MIB - 1_000;
    assert_eq!(storage.read("cut", range.start as u64..range.end as u64).unwrap(), content[range]);
    assert_eq!(target.proxy.count("GET", "cut"), 3);
}

#[test]
fn the_prefix_is_optional() {
    let target = Target::start();
    let storage = target.storage_with(|config| config.prefix(""));
    let key = format!("{}-bare/x", target.prefix);
    assert_eq!(storage.put_new(&key, &b"bare".as_slice()).unwrap(), PutOutcome::Created);
    assert_eq!(storage.list(&key[..key.len() - 1]).unwrap(), [ObjectInfo { key: key.clone(), bytes: 4 }]);
    assert_eq!(storage.read(&key, 0..4).unwrap(), b"bare");
    storage.delete(&key).unwrap();
}

/// Runs [`child_with_ambient_credentials`] in a process with these environment variables.
fn run_child(target: &Target, variables: &[(&str, &str)]) {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", "child_with_ambient_credentials", "--ignored"]).stderr(Stdio::inherit());
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("AWS_")) {
        child.env_remove(name);
    }
    child.env("CHILD_ENDPOINT", format!("http://{}", target.proxy.address)).env("CHILD_BUCKET", &target.bucket);
    child.env("CHILD_KEY", format!("{}/child-{}", target.prefix, variables.len())).envs(variables.iter().copied());
    let report = String::from_utf8(child.output().unwrap().stdout).unwrap();
    assert!(report.contains("ok. 1 passed"), "{variables:?}: {report}");
}

#[test]
fn keys_come_from_the_environment_and_from_profiles() {
    let target = Target::start();
    let (id, secret) = match target.is_own() {
        true => (ACCESS_KEY.to_string(), SECRET_KEY.to_string()),
        false => ("AKIDANY".to_string(), "any".to_string()),
    };
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir(home.path().join(".aws")).unwrap();
    let file = format!("[default]\naws_access_key_id = {id}\naws_secret_access_key = {secret}\n");
    std::fs::write(home.path().join(".aws/credentials"), &file).unwrap();
    let config = file.replace("[default]", "[profile other]");
    std::fs::write(home.path().join(".aws/config"), config).unwrap();
    let home = home.path().to_str().unwrap();
    run_child(&target, &[("AWS_ACCESS_KEY_ID", &id), ("AWS_SECRET_ACCESS_KEY", &secret)]);
    run_child(&target, &[("HOME", home)]);
    run_child(&target, &[("HOME", home), ("AWS_PROFILE", "other"), ("AWS_REGION", "us-east-1")]);
}

#[test]
#[ignore = "started by keys_come_from_the_environment_and_from_profiles"]
fn child_with_ambient_credentials() {
    let variable = |name: &str| std::env::var(name).unwrap();
    let config = S3Config::builder(variable("CHILD_BUCKET")).endpoint(variable("CHILD_ENDPOINT")).allow_http(true);
    let storage = S3ArchiveStorage::new(config.build().unwrap()).unwrap();
    let key = variable("CHILD_KEY");
    assert_eq!(storage.put_new(&key, &b"child".as_slice()).unwrap(), PutOutcome::Created);
    assert_eq!(storage.read(&key, 0..5).unwrap(), b"child");
    storage.delete(&key).unwrap();
}
