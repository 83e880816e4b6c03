//! [`SimArchive`]: a simulated object store for the log's archive.
//!
//! Objects survive process crashes and power losses. Operations fail as the fault plan dictates.
//!
//! It provides exactly the guarantees of an immutable object store. Barring injected faults, an object stays intact
//! until it is deleted. A put never overwrites an object, and listings are complete and sorted.
//!
//! **Each operation** begins and ends with a switch point, where the scheduler may switch threads. In between, it gets
//! its index ([`At::Remote`]) and latency, and applies any delayed requests due at that index. It then takes effect,
//! subject to faults. The process may crash just before or after the effect. Like disk writes, puts and deletes count
//! as mutating operations, so crash enumeration covers them. A put reads its source first, so a crash before its effect
//! models an interrupted upload. With [`Fault::RemoteLate`] the put still completes.
//!
//! Fibers access it through [`ArchiveStorage`]. The harness accesses it directly, in which case operations neither fail
//! nor count.

use crate::base::chooser::Salted;
use crate::base::trace::{Event, mix};
use crate::fault::{At, Fault, RemoteOp};
use crate::runtime::scheduler::Reason;
use crate::runtime::tasks::refuse_blocking;
use crate::runtime::world::{Caller, World, caller};
use aidb::aof::archive::{ArchiveStorage, ObjectInfo, ObjectSource, PutOutcome};
use aidb::{Error, ErrorKind, Result};
use aidb_engine::base::hash::hash64;
use aidb_engine::log::LogError;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A request that was reported as failed, but will still take effect later.
#[derive(Clone, Debug)]
enum DelayedRequest {
    Put(String, Vec<u8>),
    Delete(String),
}

/// The stored objects, and the delayed requests that have not taken effect yet.
#[derive(Debug, Default)]
pub(crate) struct ArchiveState {
    objects: BTreeMap<String, Vec<u8>>,
    /// Delayed requests, each with the operation index at which it takes effect.
    delayed: Vec<(u64, DelayedRequest)>,
    /// Keys whose puts completed after being reported as failed.
    landed_late: BTreeSet<String>,
}

impl ArchiveState {
    /// Applies every delayed request that is due by operation `op`, and returns how many there were.
    fn apply_delayed(&mut self, op: u64) -> u64 {
        let due: Vec<_> = self.delayed.extract_if(.., |(at, _)| *at <= op).collect();
        let count = due.len() as u64;
        for (_, delayed) in due {
            self.apply(delayed);
        }
        count
    }

    fn apply(&mut self, delayed: DelayedRequest) {
        match delayed {
            DelayedRequest::Put(key, bytes) => {
                self.landed_late.insert(key.clone());
                self.objects.entry(key).or_insert(bytes);
            }
            DelayedRequest::Delete(key) => {
                self.objects.remove(&key);
            }
        }
    }

    /// Deletes or corrupts the object at `key`, if `fault` calls for it.
    fn apply_fault(&mut self, key: &str, fault: Option<Fault>) {
        match fault {
            Some(Fault::RemoteGone) => {
                self.objects.remove(key);
            }
            Some(Fault::RemoteRot { salt }) => {
                if let Some(bytes) = self.objects.get_mut(key) {
                    damage(bytes, salt);
                }
            }
            _ => {}
        }
    }

    pub(crate) fn state_hash(&self) -> u64 {
        let object =
            |hash, (key, bytes): (&String, &Vec<u8>)| mix(mix(hash, hash64(key.as_bytes(), 3)), hash64(bytes, 4));
        self.objects.iter().fold(0, object)
    }
}

/// A simulated object store that survives crashes and power loss. All handles in a world refer to the same store.
#[derive(Clone, Copy, Debug, Default)]
pub struct SimArchive;

fn remote_error(op: RemoteOp, key: &str, what: &str) -> Error {
    let operation = match op {
        RemoteOp::Put => "put",
        RemoteOp::Head => "head",
        RemoteOp::Read => "read",
        RemoteOp::List => "list",
        RemoteOp::Delete => "delete",
    };
    LogError::RemoteStorage { operation, key: key.to_owned(), what: what.to_owned(), retryable: true }.into()
}

fn not_found(key: &str) -> Error {
    Error::wrap(ErrorKind::NotFound, std::io::Error::other(format!("the archive has no object {key}")))
}

/// Runs an archive operation with fault injection. `prepare` builds the request and `effect` applies it, given the
/// injected fault if there is one. `to_delayed` converts the request if it is to be applied later instead.
fn run_operation<S, T>(
    kind: RemoteOp,
    key: &str,
    prepare: impl FnOnce() -> Result<S>,
    effect: impl FnOnce(&mut ArchiveState, &S, Option<Fault>) -> Result<T>,
    to_delayed: impl FnOnce(S) -> Option<DelayedRequest>,
) -> Result<T> {
    let (world, me) = match caller() {
        Caller::Outside | Caller::Dying => return Err(remote_error(kind, key, "the process is gone")),
        Caller::Task(_) => refuse_blocking(),
        Caller::Body(world) => {
            let request = prepare()?;
            return effect(&mut world.archive.borrow_mut(), &request, None);
        }
        Caller::Fiber(world, me) => (world, me),
    };
    world.switch_point(me);
    let is_mutation = matches!(kind, RemoteOp::Put | RemoteOp::Delete);
    let mutation = if is_mutation { Some(world.core.borrow_mut().faults.begin_io()) } else { None };
    let crash = mutation.and_then(|(io, crash)| Some((io, crash?)));
    let request = prepare()?;
    let (op, delay) = world.core.borrow_mut().faults.begin_remote();
    world.core.borrow_mut().trace_faults();
    if delay > 0 {
        world.block_for(me, delay, Reason::Archive);
    }

    world.apply_delayed(op);
    let exists = world.archive.borrow().objects.contains_key(key);
    let fault = world.core.borrow_mut().faults.remote(op, kind, exists);
    world.core.borrow_mut().trace_faults();
    if let Some(Fault::RemoteLate { after }) = fault {
        if let Some(delayed) = to_delayed(request) {
            world.archive.borrow_mut().delayed.push((op + 1 + after, delayed));
        }
        crash_if(&world, crash, |_| true);
        world.switch_point(me);
        return Err(remote_error(kind, key, "no answer"));
    }

    crash_if(&world, crash, |fault| !fault.crashes_after_operation());
    let result = match fault {
        Some(Fault::RemoteFail) => Err(remote_error(kind, key, "service unavailable")),
        _ => effect(&mut world.archive.borrow_mut(), &request, fault),
    };
    let result =
        if fault == Some(Fault::RemoteLost) { Err(remote_error(kind, key, "connection reset")) } else { result };
    let outcome = u64::from(result.is_ok());
    let site = mix(hash64(key.as_bytes(), 0), kind as u64);
    world.core.borrow_mut().event_named(Event::Remote, site, outcome, || {
        format!("{kind:?} {key}{}", result.as_ref().err().map_or_else(String::new, |error| format!(": {error}")))
    });
    crash_if(&world, crash, |_| true);
    world.switch_point(me);
    result
}

fn crash_if(world: &World, crash: Option<(u64, Fault)>, is_due: impl Fn(&Fault) -> bool) {
    if let Some((io, fault)) = crash.filter(|(_, fault)| is_due(fault)) {
        world.crash_now(At::Io(io), fault);
    }
}

/// Corrupts `bytes` by flipping a bit or truncating them.
fn damage(bytes: &mut Vec<u8>, salt: u64) {
    let mut salted = Salted::new(salt);
    if bytes.is_empty() || salted.below(4) == 0 {
        bytes.truncate(salted.below(bytes.len() as u64 + 1) as usize);
        bytes.pop();
        return;
    }
    let at = salted.below(bytes.len() as u64) as usize;
    bytes[at] ^= 1 << salted.below(8);
}

impl World {
    /// Applies the delayed requests that are due by archive operation `op`, and records that in the trace.
    fn apply_delayed(&self, op: u64) {
        let landed = self.archive.borrow_mut().apply_delayed(op);
        if landed > 0 {
            self.core
                .borrow_mut()
                .event_named(Event::Remote, 0, landed, || format!("{landed} delayed requests take effect"));
        }
    }
}

impl SimArchive {
    /// Returns every stored object. Call this from the test body.
    pub fn objects(self) -> BTreeMap<String, Vec<u8>> {
        self.with(|state| state.objects.clone())
    }

    /// Returns the objects whose puts completed after being reported as failed.
    pub fn landed_late(self) -> BTreeSet<String> {
        self.with(|state| state.landed_late.clone())
    }

    /// Applies all delayed requests immediately.
    pub fn land_all(self) {
        self.with(|state| state.apply_delayed(u64::MAX));
    }

    /// Stores an object out of band, replacing any existing one.
    pub fn plant(self, key: &str, bytes: Vec<u8>) {
        self.with(|state| state.objects.insert(key.to_owned(), bytes));
    }

    /// Removes an object out of band.
    pub fn lose(self, key: &str) {
        self.with(|state| state.objects.remove(key));
    }

    /// Corrupts an object out of band.
    pub fn damage(self, key: &str, salt: u64) {
        self.with(|state| {
            if let Some(bytes) = state.objects.get_mut(key) {
                damage(bytes, salt);
            }
        });
    }

    fn with<T>(self, body: impl FnOnce(&mut ArchiveState) -> T) -> T {
        let world = crate::runtime::world::current().expect("SimArchive was used outside a simulation");
        body(&mut world.archive.borrow_mut())
    }
}

impl ArchiveStorage for SimArchive {
    fn put_new(&self, key: &str, source: &dyn ObjectSource) -> Result<PutOutcome> {
        let read = || {
            let mut bytes = vec![0; source.bytes() as usize];
            // Read in chunks like a real upload, so that the process can crash partway through.
            for (at, part) in bytes.chunks_mut(16 << 10).enumerate() {
                source.read_at(part, (at as u64) << 14)?;
            }
            Ok(bytes)
        };

        let put = |state: &mut ArchiveState, bytes: &Vec<u8>, fault: Option<Fault>| {
            if let Some(Fault::RemoteConflict { foreign, salt }) = fault {
                if foreign {
                    let mut other = bytes.clone();
                    damage(&mut other, salt);
                    state.objects.entry(key.to_owned()).or_insert(other);
                }
                return Ok(PutOutcome::Exists);
            }

            if state.objects.contains_key(key) {
                return Ok(PutOutcome::Exists);
            }
            let mut stored = bytes.clone();
            if let Some(Fault::RemoteDamaged { salt }) = fault {
                damage(&mut stored, salt);
            }
            state.objects.insert(key.to_owned(), stored);
            Ok(PutOutcome::Created)
        };
        run_operation(RemoteOp::Put, key, read, put, |bytes| Some(DelayedRequest::Put(key.to_owned(), bytes)))
    }

    fn head(&self, key: &str) -> Result<Option<u64>> {
        let head = |state: &mut ArchiveState, (): &(), fault: Option<Fault>| {
            state.apply_fault(key, fault);
            Ok(state.objects.get(key).map(|bytes| bytes.len() as u64))
        };
        run_operation(RemoteOp::Head, key, || Ok(()), head, |()| None)
    }

    fn read(&self, key: &str, range: Range<u64>) -> Result<Vec<u8>> {
        let read = |state: &mut ArchiveState, (): &(), fault: Option<Fault>| {
            state.apply_fault(key, fault);
            let bytes = state.objects.get(key).ok_or_else(|| not_found(key))?;
            let part = bytes.get(range.start as usize..range.end as usize);
            part.map(<[u8]>::to_vec).ok_or_else(|| remote_error(RemoteOp::Read, key, "range not satisfiable"))
        };
        run_operation(RemoteOp::Read, key, || Ok(()), read, |()| None)
    }

    fn list(&self, prefix: &str) -> Result<Vec<ObjectInfo>> {
        let list = |state: &mut ArchiveState, (): &(), _: Option<Fault>| {
            let matching = state.objects.iter().filter(|(key, _)| key.starts_with(prefix));
            Ok(matching.map(|(key, bytes)| ObjectInfo { key: key.clone(), bytes: bytes.len() as u64 }).collect())
        };
        run_operation(RemoteOp::List, prefix, || Ok(()), list, |()| None)
    }

    fn delete(&self, key: &str) -> Result<()> {
        let delete = |state: &mut ArchiveState, (): &(), _: Option<Fault>| {
            state.objects.remove(key);
            Ok(())
        };
        run_operation(RemoteOp::Delete, key, || Ok(()), delete, |()| Some(DelayedRequest::Delete(key.to_owned())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Exit, FaultEvent, FaultPlan, Harness, Schedule, WorldConfig, run};

    fn run_with_faults(events: Vec<FaultEvent>, body: impl FnOnce(&mut Harness)) {
        let plan = FaultPlan::Explicit(events);
        let outcome = run(&WorldConfig { plan, schedule: Schedule::Calm, ..WorldConfig::calm(1) }, body);
        assert_eq!(outcome.violation, None);
    }

    fn put(key: &str, bytes: &[u8]) -> Result<PutOutcome> {
        SimArchive.put_new(key, &bytes)
    }

    #[test]
    fn objects_outlive_processes_and_are_never_replaced() {
        run_with_faults(vec![FaultEvent::process_crash(1, true)], |harness| {
            let exit = harness.run_process(|_| {
                assert_eq!(put("a", b"one").unwrap(), PutOutcome::Created);
                put("b", b"two").unwrap();
                unreachable!("the process crashes after the second put");
            });
            assert_eq!(exit, Exit::Crashed { power: false });
            harness.run_process(|_| {
                assert_eq!(put("a", b"other").unwrap(), PutOutcome::Exists);
                assert_eq!(SimArchive.read("a", 0..3).unwrap(), b"one");
                assert_eq!(SimArchive.list("").unwrap().len(), 2);
                assert_eq!(*SimArchive.read("c", 0..1).unwrap_err().kind(), ErrorKind::NotFound);
                SimArchive.delete("a").unwrap();
                assert_eq!(SimArchive.head("a").unwrap(), None);
            });
        });
    }

    #[test]
    fn every_fault_has_its_effect() {
        let at = |op, fault| FaultEvent { at: At::Remote(op), fault };
        let plan = vec![
            at(0, Fault::RemoteFail),
            at(1, Fault::RemoteLost),
            at(2, Fault::RemoteLate { after: 1 }),
            at(3, Fault::RemoteConflict { foreign: false, salt: 0 }),
            at(5, Fault::RemoteDamaged { salt: 1 }),
            at(6, Fault::RemoteRot { salt: 1 }),
            at(7, Fault::RemoteGone),
        ];

        run_with_faults(plan, |harness| {
            harness.run_process(|_| {
                put("failed", b"x").unwrap_err();
                put("lost", b"x").unwrap_err();
                put("late", b"x").unwrap_err();
                assert_eq!(put("conflict", b"x").unwrap(), PutOutcome::Exists);
                assert_eq!(SimArchive.head("late").unwrap(), Some(1), "the delayed put was applied");
                put("damaged", b"four").unwrap();
                assert_ne!(SimArchive.read("lost", 0..1).unwrap_or_default(), b"x");
                assert_eq!(SimArchive.head("late").unwrap(), None);
            });

            let objects = SimArchive.objects();
            assert_eq!(objects.keys().collect::<Vec<_>>(), ["damaged", "lost"]);
            assert_ne!(objects["damaged"], b"four");
        });
    }
}
