//! [`S3ArchiveStorage`], an archive backed by S3 or an S3-compatible object store.
//!
//! Called by the log's background thread and by cursors, on any thread, including threads of an asynchronous runtime.
//!
//! The network is outside of `Env` on purpose. The simulator has its own storage, and this client has its own small
//! runtime, which starts and stops with the store. Calls pass their work to its threads and block until it is done. No
//! other part of the log uses a runtime.
//!
//! **Invariants**
//! - An object is never replaced. A single-request put is conditional (`If-None-Match: *`). After a conflict the object
//!   is looked up: if it exists the result is [`PutOutcome::Exists`], and otherwise the outcome is unknown. If the
//!   store lacks conditional puts, the key is looked up first, as for a multipart upload.
//! - Not every store can complete a multipart upload conditionally, so the put looks up the key first and checks the
//!   size afterwards. No other writer can race with it, because the log uses a new key for each attempt. A late
//!   completion can only collide with an earlier try of the same call, which has the same bytes.
//! - An error never means that the request had no effect. It says whether a later attempt may succeed.
//! - Access keys never appear in errors, `Debug` output or log lines: see `failure`.
//!
//! **Checked by** `an_object_is_never_replaced`, `a_store_without_conditional_puts_gets_plain_ones`,
//! `a_lost_reply_to_a_completion_is_looked_up`, `a_put_that_timed_out_may_land_late` and `no_key_is_shown_anywhere`.
//!
//! The client retries with jittered backoff after a 5xx, 408 or 429 status or no response. A put is retried only if it
//! cannot have arrived or is harmless to repeat.
//!
//! **Store capabilities** are inferred from rejected requests and remembered for the client's lifetime. Puts may drop
//! the condition, or add a checksum, which Object Lock buckets require but some stores do not support.
//!
//! **Limits:** a crash can leave invisible parts from an incomplete multipart upload in the bucket. Configure a
//! lifecycle rule to remove them.

mod config;
mod credentials;
mod failure;
mod profile;
mod runtime;
#[cfg(test)]
mod tests;

pub use config::{PART_BYTES_MAX, PART_BYTES_MIN, PARTS_MAX, S3Config, S3ConfigBuilder, S3Keys};

use super::{ArchiveId, ArchiveStorage, ObjectInfo, ObjectSource, PutOutcome};
use crate::base::logging;
use crate::base::sort::SharedSort;
use crate::base::{Error, Result};
use aidb_env::{Env, read_file};
use bytes::Bytes;
use credentials::{Access, ConfigSources};
use failure::{Failure, Refusal};
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path as Location;
use object_store::{
    BackoffConfig, ClientOptions, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, PutPayload, RetryConfig,
};
use runtime::{Pending, Runtime};
use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Maximum number of parts that are buffered and uploaded concurrently for one object.
pub const PARTS_IN_FLIGHT: usize = 4;

/// How long a request may be retried. This is bounded because request signatures expire.
const RETRY_TIMEOUT: Duration = Duration::from_secs(180);

/// An archive stored in an S3 bucket. It is thread-safe and cheap to share.
pub struct S3ArchiveStorage {
    plain: Arc<AmazonS3>,
    /// A second client that attaches a checksum to each put.
    checksummed: Arc<AmazonS3>,
    requires_checksums: AtomicBool,
    lacks_conditional_puts: AtomicBool,
    config: S3Config,
    access: Access,
    runtime: Runtime,
}

impl S3ArchiveStorage {
    /// Creates a client for the bucket in `config`. No request is sent, so a missing or forbidden bucket is not
    /// detected until the first call.
    ///
    /// TLS uses the process's default rustls crypto provider. If there is none yet, this installs the `ring` provider.
    ///
    /// # Errors
    /// Fails if a field is out of range, a key pair is incomplete, the profile is missing, or a thread cannot be
    /// started.
    pub fn new(config: S3Config) -> Result<S3ArchiveStorage> {
        let read = |path: &std::path::Path| read_file(Env::current().disk(), path);
        let variable = |name: &str| std::env::var(name).ok();
        S3ArchiveStorage::with_sources(config, &ConfigSources { variable: &variable, read: &read })
    }

    fn with_sources(config: S3Config, sources: &ConfigSources<'_>) -> Result<S3ArchiveStorage> {
        config.validate()?;
        let access = credentials::find(&config, sources)?;
        let plain = client(&config, &access, false)?;
        let checksummed = client(&config, &access, true)?;
        logging::debug!(bucket = config.bucket, keys = access.origin, "using an S3 archive");
        Ok(S3ArchiveStorage {
            plain: Arc::new(plain),
            checksummed: Arc::new(checksummed),
            requires_checksums: AtomicBool::new(false),
            lacks_conditional_puts: AtomicBool::new(false),
            runtime: Runtime::start()?,
            config,
            access,
        })
    }

    /// Returns the client to use for puts, depending on whether the bucket requires checksums.
    fn store(&self) -> Arc<AmazonS3> {
        if self.requires_checksums.load(Ordering::Relaxed) { self.checksummed.clone() } else { self.plain.clone() }
    }

    /// Returns the location of `key` in the bucket.
    fn location(&self, operation: &'static str, key: &str) -> Result<Location> {
        let full_key =
            if self.config.prefix.is_empty() { key.to_string() } else { format!("{}/{key}", self.config.prefix) };
        // Reject keys that the client would normalize, because two such keys could map to the same object.
        match Location::parse(&full_key) {
            Ok(location) if !key.is_empty() && location.as_ref() == full_key => Ok(location),
            Ok(_) => Err(Failure::new("not a key of this archive", false).into_error(operation, key)),
            Err(error) => Err(Failure::new(error.to_string(), false).into_error(operation, key)),
        }
    }

    /// Runs a request and blocks until it completes.
    fn run<T: Send + 'static>(
        &self,
        request: impl Future<Output = object_store::Result<T>> + Send + 'static,
    ) -> Result<T, Failure> {
        self.wait_for(self.runtime.start_task(request))
    }

    /// Waits for a request.
    fn wait_for<T: Send + 'static>(&self, pending: Pending<object_store::Result<T>>) -> Result<T, Failure> {
        match pending.wait() {
            Some(Ok(value)) => Ok(value),
            Some(Err(error)) => Err(Failure::of(&error, self.access.keys.as_ref())),
            None => Err(Failure::new("the request ended without a result", true)),
        }
    }

    fn length(&self, location: &Location) -> Result<Option<u64>, Failure> {
        let store = self.plain.clone();
        let location = location.clone();
        match self.run(async move { store.head(&location).await }) {
            Ok(meta) => Ok(Some(meta.size)),
            Err(failure) if failure.not_found => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Uploads an object in a single request.
    fn put_single(&self, location: &Location, payload: PutPayload) -> Result<PutOutcome, Failure> {
        if self.lacks_conditional_puts.load(Ordering::Relaxed) {
            return self.put_unconditionally(location, payload);
        }
        match self.send_single(location, payload.clone(), PutMode::Create) {
            Ok(()) => Ok(PutOutcome::Created),
            Err(refused) if refused.refusal == Refusal::Condition => {
                let put = self.put_unconditionally(location, payload);
                if put.is_ok() {
                    logging::info!(
                        bucket = self.config.bucket,
                        what = refused.message,
                        "the object store does not support conditional puts"
                    );
                    self.lacks_conditional_puts.store(true, Ordering::Relaxed);
                }
                put.map_err(|_| refused)
            }
            // Status 412 means that the object exists. Status 409 means that another request was changing it, with
            // unknown outcome.
            Err(conflict) if conflict.conflict => match self.length(location)? {
                Some(_) => Ok(PutOutcome::Exists),
                None => Err(conflict),
            },
            Err(failure) => Err(failure),
        }
    }

    /// Emulates a conditional put by checking for the object first. This is safe because each key has only one writer.
    fn put_unconditionally(&self, location: &Location, payload: PutPayload) -> Result<PutOutcome, Failure> {
        match self.length(location)? {
            Some(_) => Ok(PutOutcome::Exists),
            None => self.send_single(location, payload, PutMode::Overwrite).map(|()| PutOutcome::Created),
        }
    }

    fn send_single(&self, location: &Location, payload: PutPayload, mode: PutMode) -> Result<(), Failure> {
        let store = self.store();
        let at = location.clone();
        self.run(async move { store.put_opts(&at, payload, mode.into()).await }).map(drop)
    }

    /// Performs a multipart upload. The outer error comes from the source.
    fn put_parts(&self, location: &Location, source: &dyn ObjectSource) -> Result<Result<PutOutcome, Failure>> {
        let bytes = source.bytes();
        match self.length(location) {
            Ok(None) => {}
            Ok(Some(_)) => return Ok(Ok(PutOutcome::Exists)),
            Err(failure) => return Ok(Err(failure)),
        }

        let store = self.store();
        let at = location.clone();
        let upload = match self.run(async move { store.create_multipart(&at).await }) {
            Ok(upload) => upload,
            Err(failure) => return Ok(Err(failure)),
        };
        let parts = match self.send_parts(location, &upload, source) {
            Ok(Ok(parts)) => parts,
            refused => {
                self.abort(location, &upload);
                return refused.map(|failed| Err(failed.expect_err("the other case is handled above")));
            }
        };

        let store = self.store();
        let at = location.clone();
        let name = upload.clone();
        let completed = self.run(async move { store.complete_multipart(&at, &name, parts).await });
        if completed.is_err() {
            // If the upload was not completed, this removes its parts; otherwise it has no effect.
            self.abort(location, &upload);
        }

        Ok(match (self.length(location), completed) {
            (Ok(Some(length)), _) if length == bytes => Ok(PutOutcome::Created),
            (Ok(Some(length)), _) => Err(Failure::new(format!("the store received {length} of {bytes} bytes"), true)),
            (Ok(None), Ok(_)) => Err(Failure::new("the upload completed, but the object does not exist", true)),
            (_, Err(failure)) | (Err(failure), _) => Err(failure),
        })
    }

    /// Uploads all parts, several at a time. No request is left in flight on return, even after an error.
    fn send_parts(
        &self,
        location: &Location,
        upload: &str,
        source: &dyn ObjectSource,
    ) -> Result<Result<Vec<PartId>, Failure>> {
        let bytes = source.bytes();
        let step = part_bytes(source.bytes(), self.config.part_bytes);
        let mut in_flight: VecDeque<Pending<object_store::Result<PartId>>> = VecDeque::new();
        let mut parts = Vec::new();
        let mut outcome = Ok(Ok(()));
        for (number, offset) in (0..bytes).step_by(step as usize).enumerate() {
            let mut part = vec![0; step.min(bytes - offset) as usize];
            outcome = source.read_at(&mut part, offset).map(Ok);
            if outcome.is_err() {
                break;
            }

            let store = self.store();
            let at = location.clone();
            let upload = upload.to_string();
            let payload = PutPayload::from(Bytes::from(part));
            let send = async move { store.put_part(&at, &upload, number, payload).await };
            in_flight.push_back(self.runtime.start_task(send));
            if in_flight.len() == PARTS_IN_FLIGHT {
                outcome = Ok(self.take_part(&mut in_flight, &mut parts));
            }

            if !matches!(outcome, Ok(Ok(()))) {
                break;
            }
        }

        while !in_flight.is_empty() {
            let taken = self.take_part(&mut in_flight, &mut parts);
            if matches!(outcome, Ok(Ok(()))) {
                outcome = Ok(taken);
            }
        }
        Ok(outcome?.map(|()| parts))
    }

    /// Waits for the oldest in-flight part.
    fn take_part(
        &self,
        in_flight: &mut VecDeque<Pending<object_store::Result<PartId>>>,
        parts: &mut Vec<PartId>,
    ) -> Result<(), Failure> {
        if let Some(oldest) = in_flight.pop_front() {
            parts.push(self.wait_for(oldest)?);
        }
        Ok(())
    }

    /// Aborts a multipart upload. On failure, the parts remain until the bucket's lifecycle rule removes them.
    fn abort(&self, location: &Location, upload: &str) {
        let store = self.plain.clone();
        let at = location.clone();
        let upload = upload.to_string();
        if let Err(failure) = self.run(async move { store.abort_multipart(&at, &upload).await }) {
            logging::debug!(key = location.as_ref(), what = failure.message, "failed to abort a multipart upload");
        }
    }

    /// Lists all objects under `directory`, which must consist of whole path components.
    fn list_below(&self, directory: Option<Location>) -> Result<Vec<ObjectMeta>, Failure> {
        let store = self.plain.clone();
        self.run(async move {
            let mut listing = store.list(directory.as_ref());
            let mut found = Vec::new();
            while let Some(meta) = std::future::poll_fn(|context| listing.as_mut().poll_next(context)).await {
                found.push(meta?);
            }
            Ok(found)
        })
    }
}

impl S3ArchiveStorage {
    /// Puts an object. The outer error comes from the source.
    fn put(&self, location: &Location, source: &dyn ObjectSource) -> Result<Result<PutOutcome, Failure>> {
        let bytes = source.bytes();
        if bytes > self.config.multipart_bytes {
            return self.put_parts(location, source);
        }
        let mut body = vec![0; bytes as usize];
        source.read_at(&mut body, 0)?;
        Ok(self.put_single(location, PutPayload::from(Bytes::from(body))))
    }
}

impl ArchiveStorage for S3ArchiveStorage {
    fn place(&self) -> Result<Option<ArchiveId>> {
        let bucket = &self.config.bucket;
        let prefix = &self.config.prefix;
        // No endpoint means AWS, where bucket names are globally unique.
        let server = self.access.endpoint.as_deref().unwrap_or("https://s3.amazonaws.com").trim_end_matches('/');
        let name = format!("{server}/{bucket}/{prefix}").trim_end_matches('/').to_string();
        Ok(Some(ArchiveId { id: name.clone(), name }))
    }

    fn put_new(&self, key: &str, source: &dyn ObjectSource) -> Result<PutOutcome> {
        let location = self.location("put", key)?;
        let mut outcome = self.put(&location, source)?;
        if matches!(&outcome, Err(failure) if failure.refusal == Refusal::Checksum)
            && !self.requires_checksums.swap(true, Ordering::Relaxed)
        {
            logging::info!(bucket = self.config.bucket, "the bucket requires checksums");
            outcome = self.put(&location, source)?;
        }
        outcome.map_err(|failure| failure.into_error("put", key))
    }

    fn head(&self, key: &str) -> Result<Option<u64>> {
        let location = self.location("head", key)?;
        self.length(&location).map_err(|failure| failure.into_error("head", key))
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>> {
        let location = self.location("read", key)?;
        let read_error = |failure: Failure| failure.into_error("read", key);
        let wanted = range.end.saturating_sub(range.start);
        if wanted == 0 {
            // HTTP cannot express an empty range, so only check that the object exists.
            let not_found = || Failure { not_found: true, ..Failure::new("there is no such object", false) };
            let length = self.length(&location).map_err(read_error)?;
            return length.map(|_| Vec::new()).ok_or_else(|| read_error(not_found()));
        }

        let store = self.plain.clone();
        let shown = range.clone();
        let bytes = self.run(async move { store.get_range(&location, range).await }).map_err(read_error)?;
        if bytes.len() as u64 != wanted {
            let what = format!("received {} bytes for the range {}..{}", bytes.len(), shown.start, shown.end);
            return Err(read_error(Failure::new(what, false)));
        }
        Ok(bytes.into())
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>> {
        // The client lists whole directories, so the rest of the prefix is compared here.
        let full_key = match self.config.prefix.as_str() {
            "" => prefix.to_string(),
            before => format!("{before}/{prefix}"),
        };
        let directory = match full_key.rsplit_once('/') {
            None | Some(("", _)) => None,
            Some((directory, _)) => {
                let parsed = Location::parse(directory);
                Some(parsed.map_err(|error| Failure::new(error.to_string(), false).into_error("list", prefix))?)
            }
        };
        let found = self.list_below(directory).map_err(|failure| failure.into_error("list", prefix))?;
        let base_len = full_key.len() - prefix.len();
        let wanted = found.into_iter().filter(|meta| meta.location.as_ref().starts_with(&full_key));
        let info =
            |meta: ObjectMeta| ObjectInfo { key: meta.location.as_ref()[base_len..].to_string(), bytes: meta.size };
        let mut objects: Vec<ObjectInfo> = wanted.map(info).collect();
        objects.order();
        Ok(objects)
    }

    fn delete(&self, key: &str) -> Result<()> {
        let store = self.plain.clone();
        let location = self.location("delete", key)?;
        match self.run(async move { store.delete(&location).await }) {
            Err(failure) if !failure.not_found => Err(failure.into_error("delete", key)),
            _ => Ok(()),
        }
    }
}

impl fmt::Debug for S3ArchiveStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("S3ArchiveStorage");
        shown.field("bucket", &self.config.bucket).field("prefix", &self.config.prefix);
        shown.field("endpoint", &self.access.endpoint).field("keys_from", &self.access.origin).finish_non_exhaustive()
    }
}

/// Returns the part size for an object of this size, raising `wanted` if it would need too many parts.
fn part_bytes(bytes: u64, wanted: u64) -> u64 {
    wanted.max(bytes.div_ceil(PARTS_MAX))
}

/// Builds a client, which attaches a checksum to each put if `checksummed` is set.
fn client(config: &S3Config, access: &Access, checksummed: bool) -> Result<AmazonS3> {
    // Ignore the result, because the application may already have installed a crypto provider.
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds without cmake")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let options = ClientOptions::new()
        .with_allow_http(config.allow_http)
        .with_timeout(config.request_timeout)
        .with_connect_timeout(config.connect_timeout);
    let options = access.roots.iter().cloned().fold(options, ClientOptions::with_root_certificate);
    let retry = RetryConfig {
        backoff: BackoffConfig { init_backoff: config.backoff_min, max_backoff: config.backoff_max, base: 2.0 },
        max_retries: config.attempts_max as usize - 1,
        retry_timeout: RETRY_TIMEOUT,
    };
    let mut builder = AmazonS3Builder::new()
        .with_bucket_name(&config.bucket)
        .with_region(access.region.as_deref().unwrap_or("us-east-1"))
        .with_virtual_hosted_style_request(!config.path_style)
        // Delete objects one by one, because not every store supports bulk deletion.
        .with_disable_bulk_delete(true)
        .with_client_options(options)
        .with_retry(retry);
    if let Some(endpoint) = &access.endpoint {
        builder = builder.with_endpoint(endpoint);
    }

    if checksummed {
        builder = builder.with_checksum_algorithm(Checksum::SHA256);
    }
    match &access.keys {
        Some(keys) => {
            builder = builder.with_access_key_id(&keys.access_key_id).with_secret_access_key(&keys.secret_access_key);
            if let Some(token) = &keys.session_token {
                builder = builder.with_token(token);
            }
        }
        None => {
            for (key, value) in &access.service {
                builder = builder.with_config(*key, value);
            }
        }
    }

    builder.build().map_err(|error| {
        let failure = Failure::of(&error, access.keys.as_ref());
        Error::invalid_argument(format_args!("S3: {}", failure.message))
    })
}
