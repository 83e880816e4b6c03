//! An archive in memory with scripted faults, for the tests of the lifecycle.

use super::{ArchiveId, ArchiveStorage, ObjectInfo, ObjectSource, PutOutcome};
use crate::base::{Error, Result};
use crate::log::LogError;
use aidb_env::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;

/// A fault to inject into an archive operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StorageFault {
    /// The operation has no effect and returns an error.
    Refused,
    /// The operation takes effect and returns an error.
    ReplyLost,
    /// The operation returns an error, and takes effect after this many more operations.
    Late(u64),
    /// A put reports an existing object, although there is none.
    FalselyExists,
    /// A put finds an existing object with different contents.
    ExistsOther,
    /// A put silently corrupts one byte.
    Damaged,
    /// A put reports that it created the object, but did not.
    Forgotten,
}

enum Change {
    Put(String, Vec<u8>),
    Delete(String),
}

#[derive(Default)]
struct State {
    identity: Option<String>,
    objects: BTreeMap<String, Vec<u8>>,
    faults: BTreeMap<u64, StorageFault>,
    late: Vec<(u64, Change)>,
    operations: u64,
    reads: u64,
}

impl State {
    fn apply(&mut self, change: Change) {
        match change {
            Change::Put(key, bytes) => {
                self.objects.entry(key).or_insert(bytes);
            }
            Change::Delete(key) => {
                self.objects.remove(&key);
            }
        }
    }

    fn begin(&mut self) -> Option<StorageFault> {
        let now = self.operations;
        self.operations += 1;
        let (due, rest) = std::mem::take(&mut self.late).into_iter().partition(|(at, _)| *at <= now);
        self.late = rest;
        let due: Vec<(u64, Change)> = due;
        for (_, change) in due {
            self.apply(change);
        }
        self.faults.remove(&now)
    }
}

/// An in-memory archive whose objects survive simulated crashes.
#[derive(Default)]
pub(crate) struct TestStorage(Mutex<State>);

impl std::fmt::Debug for TestStorage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TestStorage")
    }
}

impl TestStorage {
    /// Injects `fault` after `at` more operations.
    pub(crate) fn script(&self, at: u64, fault: StorageFault) {
        let mut state = self.0.lock();
        let operation = state.operations + at;
        state.faults.insert(operation, fault);
    }

    /// Injects `fault` into the next `count` operations.
    pub(crate) fn script_all(&self, count: u64, fault: StorageFault) {
        for at in 0..count {
            self.script(at, fault);
        }
    }

    /// Removes all scripted faults, except delayed effects.
    pub(crate) fn clear_faults(&self) {
        self.0.lock().faults.clear();
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        self.0.lock().objects.keys().cloned().collect()
    }

    pub(crate) fn reads(&self) -> u64 {
        self.0.lock().reads
    }

    pub(crate) fn operations(&self) -> u64 {
        self.0.lock().operations
    }

    /// Sets the identity of the archive.
    pub(crate) fn set_identity(&self, id: &str) {
        self.0.lock().identity = Some(id.into());
    }

    /// Replaces all objects, as if another disk had been mounted, and returns the old ones.
    pub(crate) fn swap(&self, objects: BTreeMap<String, Vec<u8>>) -> BTreeMap<String, Vec<u8>> {
        std::mem::replace(&mut self.0.lock().objects, objects)
    }

    /// Changes objects without the log's knowledge.
    pub(crate) fn change(&self, change: impl FnOnce(&mut BTreeMap<String, Vec<u8>>)) {
        change(&mut self.0.lock().objects);
    }
}

fn failed(operation: &'static str, key: &str) -> Error {
    LogError::RemoteStorage { operation, key: key.into(), what: "scripted".into(), retryable: true }.into()
}

impl ArchiveStorage for TestStorage {
    fn place(&self) -> Result<Option<ArchiveId>> {
        let id = self.0.lock().identity.clone();
        Ok(id.map(|id| ArchiveId { name: "the test's archive".into(), id }))
    }

    fn put_new(&self, key: &str, source: &dyn ObjectSource) -> Result<PutOutcome> {
        let mut bytes = vec![0; source.bytes() as usize];
        source.read_at(&mut bytes, 0)?;
        let mut state = self.0.lock();
        let fault = state.begin();
        if state.objects.contains_key(key) {
            return Ok(PutOutcome::Exists);
        }

        let put = Change::Put(key.into(), bytes);
        match (fault, put) {
            (None, put) => state.apply(put),
            (Some(StorageFault::Refused), _) => return Err(failed("put", key)),
            (Some(StorageFault::ReplyLost), put) => {
                state.apply(put);
                return Err(failed("put", key));
            }
            (Some(StorageFault::Late(after)), put) => {
                let at = state.operations + after;
                state.late.push((at, put));
                return Err(failed("put", key));
            }
            (Some(StorageFault::FalselyExists), _) => return Ok(PutOutcome::Exists),
            (Some(StorageFault::ExistsOther), _) => {
                state.apply(Change::Put(key.into(), b"other".to_vec()));
                return Ok(PutOutcome::Exists);
            }
            (Some(StorageFault::Damaged), Change::Put(key, mut bytes)) => {
                let middle = bytes.len() / 2;
                bytes[middle] ^= 0x20;
                state.apply(Change::Put(key, bytes));
            }
            (Some(_), _) => {}
        }
        Ok(PutOutcome::Created)
    }

    fn head(&self, key: &str) -> Result<Option<u64>> {
        let mut state = self.0.lock();
        match state.begin() {
            Some(_) => Err(failed("head", key)),
            None => Ok(state.objects.get(key).map(|bytes| bytes.len() as u64)),
        }
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>> {
        let mut state = self.0.lock();
        state.reads += 1;
        if state.begin().is_some() {
            return Err(failed("read", key));
        }
        let object = state.objects.get(key).ok_or_else(|| Error::not_found(format_args!("no object {key}")))?;
        let part = object.get(range.start as usize..range.end as usize);
        part.map(<[u8]>::to_vec).ok_or_else(|| failed("read", key))
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>> {
        let mut state = self.0.lock();
        if state.begin().is_some() {
            return Err(failed("list", prefix));
        }
        let found = state.objects.iter().filter(|(key, _)| key.starts_with(prefix));
        Ok(found.map(|(key, bytes)| ObjectInfo { key: key.clone(), bytes: bytes.len() as u64 }).collect())
    }

    fn delete(&self, key: &str) -> Result<()> {
        let mut state = self.0.lock();
        let delete = Change::Delete(key.into());
        match state.begin() {
            None => state.apply(delete),
            Some(StorageFault::ReplyLost) => {
                state.apply(delete);
                return Err(failed("delete", key));
            }
            Some(StorageFault::Late(after)) => {
                let at = state.operations + after;
                state.late.push((at, delete));
                return Err(failed("delete", key));
            }
            Some(_) => return Err(failed("delete", key)),
        }
        Ok(())
    }
}
