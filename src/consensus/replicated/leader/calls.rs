//! [`Leader`]: executes an attempt's calls against the store, exactly once each. An *attempt* is a batch of calls from
//! one node, and its *answer* is the batch of replies.
//!
//! A handle numbers its writes within a session assigned by the leader. The leader stores each call's number and reply
//! in the same batch as its writes, so a retried call gets the stored reply from this leader or any later one.
//!
//! An attempt that starts with a new call acknowledges all earlier replies, which are then deleted. A node has only one
//! handle, so a new session replaces its previous one. The map therefore stores one answer's worth of replies per node.
//!
//! Sessions and `call_once` keys expire through replicated writes, and a call from an expired session is never
//! executed. The leader assigns session IDs because it could not distinguish a new client-chosen ID from an expired
//! one.
//!
//! **Invariant:** a call takes effect only once, and after all earlier calls in its session. **Tripped by**
//! `replicated_session_not_recorded`.

use crate::replicated::knobs;
use std::sync::Arc;
use std::time::Duration;

use super::command_runner::Invocation;
use super::term::{LateWrites, Term};
use super::term_store::TermStore;
use crate::cluster::format::{Write, writes};
use crate::raft::{LeaderTerm, not_leader};
use crate::replicated::Revision;
use crate::replicated::api::command_data::Lifetime;
use crate::replicated::format::{
    self, Attempt, CALLS_MAX, LeaseOrder, LockOwner, Lookup, NEVER, Operation, REVISION_BYTES, Request,
};
use crate::replicated::format::{
    NO_LEASE, NO_SESSION, SessionRecord, Verdict, encode_reply, malformed, numbered, split_number,
};
use crate::replicated::node::{GROUP, MapNode};
use crate::replicated::storage::expiry::{Unexpired, deadline_after, deadline_of, millis, stored_number};
use crate::replicated::storage::staging::Staging;
use crate::replicated::storage::versions::{holds, read_versioned};
use crate::replicated::typed::format::Envelope;
use aidb_engine::base::{Error, ErrorKind, Result, logging};
use aidb_engine::lsm::WriteBatch;
use aidb_engine::store::Store;
use aidb_env::planted;
use aidb_env::{Env, NodeId};

/// Maximum size of a command's reply.
const REPLY_BYTES_MAX: usize = 8 << 20;
/// After a stuck command, the next one waits this long for the leadership transfer to start, because it could get stuck
/// too and block the transfer.
const TRANSFER_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// A put's TTL restarts if its reply is delayed by more than this.
const LATE_REPLY_MS: u64 = 500;
/// Space reserved for an operation's stored reply, excluding the revision.
const OPERATION_REPLY_BYTES: usize = 64;

/// Session state, loaded for the duration of an attempt.
#[derive(Default)]
struct OpenSession {
    number: u64,
    last_call: u64,
    /// When the last call was executed.
    used_ms: u64,
    /// The first call whose reply is stored.
    first_stored: Option<u64>,
}

/// When an attempt's next call may run.
#[derive(PartialEq)]
enum Admission {
    Now,
    /// The time slice was spent on other work, so the sender retries immediately.
    NextTurn,
    /// The sender retries after a delay.
    AfterPause,
}

/// The state of the map that a call reads.
#[derive(Clone, Copy)]
struct CallContext {
    now_ms: u64,
    /// Keys that expired by this time are still stored and must be hidden.
    hidden_ms: Option<u64>,
    recording: Option<Revision>,
    /// Whether a compare-and-set keeps the key's deadline and lease.
    keeps_lifetime: bool,
}

/// What a call produces in addition to its writes.
#[derive(Default)]
struct CallEffect {
    reply: Vec<u8>,
    /// The reply ends with the revision after this many of the batch's writes.
    revision_after: Option<u32>,
    /// The ID, TTL and owner of the granted lease, if any.
    granted: Option<(u64, Duration, Option<LockOwner>)>,
}

impl CallEffect {
    fn of(reply: Vec<u8>) -> CallEffect {
        CallEffect { reply, ..CallEffect::default() }
    }
}

/// Executes calls against the map's store during one leader term.
pub(crate) struct Leader<'n> {
    node: &'n Arc<MapNode>,
    store: TermStore,
}

impl<'n> Leader<'n> {
    pub(crate) fn under(node: &'n Arc<MapNode>, lead: LeaderTerm) -> Leader<'n> {
        Leader { node, store: TermStore { replica: node.membership.node.store(GROUP).clone(), lead, is_revoked: None } }
    }

    pub(crate) fn term(&self) -> Result<Term<'_>> {
        Term::lock(self.node, &self.store)
    }

    /// Runs `read` on the store, hiding the keys that have expired by `hidden_ms`.
    fn read_visible<T>(&self, hidden_ms: Option<u64>, read: impl FnOnce(&dyn Store) -> T) -> T {
        match hidden_ms {
            None => read(&self.store),
            Some(_) => read(&*Unexpired::over(Arc::new(self.store.clone()), hidden_ms)),
        }
    }

    /// Executes a prefix of the attempt's calls and appends their replies. An error applies to the first unanswered
    /// call, which had no effect.
    pub(crate) fn execute(&self, from: NodeId, attempt: &Attempt<'_>, replies: &mut Vec<Vec<u8>>) -> Result<Verdict> {
        let Some(mut session) = self.session(attempt.session)? else { return Ok(Verdict::Expired) };
        let is_retry = attempt.session != NO_SESSION && attempt.first_call <= session.last_call;
        let until = Env::current().now().after(knobs::TIME_SLICE.get());
        let mut bytes = 0;
        let mut has_granted = false;

        for (call, request) in (attempt.first_call..).zip(attempt.requests.iter().copied()) {
            let (envelope, request) = Envelope::open(request)?;
            let reply = if is_retry {
                // New calls wait for the next attempt, which proves that the handle received these replies.
                if call > session.last_call {
                    break;
                }
                self.repeat(&session, call, request)?
            } else {
                // Reply before running a possibly slow command, because the holder cannot renew its new lease until
                // then.
                if has_granted && request.is_user_command() {
                    break;
                }

                let operation = request.operation()?;
                has_granted |= matches!(operation, Some(Operation::Grant(_)));

                let mut term = self.term()?;
                match self.admit(&mut term, request, operation.as_ref(), replies.is_empty())? {
                    Admission::Now => {}
                    Admission::AfterPause if replies.is_empty() => return Ok(Verdict::NotLeader),
                    Admission::AfterPause | Admission::NextTurn => break,
                }

                match request {
                    Request::Begin => self.begin_session(&mut term, from, attempt.number)?,
                    Request::Get(key) => self.look_up(term, key)?,
                    Request::Index => self.view_time(&term),
                    _ => {
                        self.record(term, &mut session, (attempt.first_call, call), (&envelope, request), operation)?
                    }
                }
            };

            bytes += reply.len();
            replies.push(reply);
            if knobs::ANSWER_BYTES.is_exceeded(bytes) || knobs::TIME_SLICE.record(Env::current().now() >= until) {
                break;
            }
        }
        Ok(Verdict::Done)
    }

    /// Advances cluster time and performs any work that must precede the call.
    fn admit(
        &self,
        term: &mut Term<'_>,
        request: Request<'_>,
        operation: Option<&Operation<&[u8]>>,
        is_first: bool,
    ) -> Result<Admission> {
        if request.is_user_command() && Env::current().now() < term.state.commands_from {
            return Ok(Admission::AfterPause);
        }

        // Each attempt pays for one expiry batch, however many keys are due.
        term.advance();
        if is_first {
            match term.expire_batch() {
                Ok(_) => {}
                // A full disk must not block reads, or the deletes that would free space.
                Err(error) if *error.kind() == ErrorKind::NoSpace => term.state.time.expire_unstored(),
                Err(error) => return Err(error),
            }
        }

        if self.awaits_grace(term, request, operation)? {
            return Ok(Admission::AfterPause);
        }

        let is_versioned_read = matches!(request, Request::Get(key) if !key.starts_with(format::USER_KEYS.0))
            && !Lookup::is_for_orphans(request);
        let needs_revisions = operation.is_some() || is_versioned_read;
        if needs_revisions && term.state.recording.is_none() {
            // Wait for the call in progress, because it is staging its writes without revisions.
            if term.state.is_in_call {
                return Ok(Admission::AfterPause);
            }
            term.start_recording()?;
        }

        if let Some(Operation::Revoke(lease)) = operation
            && !term.revoke(*lease)?
        {
            return Ok(Admission::NextTurn);
        }

        // A delayed request from a dead process cannot get here once its successor has locks, because the successor's
        // session has replaced its own.
        if let Some(owner) = request.lock_owner() {
            term.revoke_orphans(owner)?;
        }
        Ok(Admission::Now)
    }

    /// Returns whether a call might read a key that is due, and that a waiting put may still renew.
    fn awaits_grace(
        &self,
        term: &Term<'_>,
        request: Request<'_>,
        operation: Option<&Operation<&[u8]>>,
    ) -> Result<bool> {
        let time = &term.state.time;
        if !time.is_in_grace() || !term.has_due_keys(time.now_ms()) {
            return Ok(false);
        }

        let is_in_doubt = |key: &[u8]| -> Result<bool> {
            let key = format::user_key(format::without_prefix(key));
            let deadline_ms = deadline_of(&self.store, &key)?.unwrap_or(NEVER);
            Ok(time.expired_ms() < deadline_ms && deadline_ms <= time.now_ms())
        };

        match (request, operation) {
            (Request::Begin | Request::Write(_) | Request::Expiring(_), _) => Ok(false),
            (Request::Get(key) | Request::Swap { key, .. }, _) => is_in_doubt(key),
            (_, Some(Operation::Transaction { checks, .. })) => Ok(!checks.is_empty()),
            (_, Some(_)) => Ok(false),
            (Request::Index | Request::Command { .. }, None) => Ok(true),
        }
    }

    /// Reads a key's value, and its version if requested.
    fn look_up(&self, term: Term<'_>, key: &[u8]) -> Result<Vec<u8>> {
        let hidden_ms = term.hidden_until(term.state.time.expired_ms());
        match (Lookup::decode(key), term.state.recording) {
            (Some(Lookup::Value(key)), _) => {
                drop(term);
                let value = self.read_visible(hidden_ms, |store| store.get(&key))?;
                Ok(encode_reply(Ok(value.as_deref())))
            }
            (Some(Lookup::Versioned(key)), Some(recording)) => {
                // Hold the lock so that the value and its version are read atomically.
                let found = self.read_visible(hidden_ms, |store| read_versioned(store, &key, recording))?;
                let reply = found.map(|(version, value)| version.with_value(&value));
                Ok(encode_reply(Ok(reply.as_deref())))
            }
            (Some(Lookup::Orphans(owner)), _) => {
                Ok(encode_reply(Ok(Some(&format::encode_leases(&term.state.leases.orphans(owner))))))
            }
            _ => Err(malformed("a read")),
        }
    }

    /// Returns the suffix of a view reply: the expiry cutoff for hiding keys, or nothing.
    fn view_time(&self, term: &Term<'_>) -> Vec<u8> {
        term.hidden_until(term.state.time.expired_ms()).map(|hidden_ms| numbered(hidden_ms, &[])).unwrap_or_default()
    }

    /// Reads a session, or `None` if it has expired.
    fn session(&self, number: u64) -> Result<Option<OpenSession>> {
        if number == NO_SESSION {
            return Ok(Some(OpenSession::default()));
        }

        let Some(record) = self.store.get(&format::session_key(number))? else { return Ok(None) };
        let SessionRecord { last_call, used_ms } =
            SessionRecord::decode(&record).ok_or_else(|| malformed("a session"))?;
        Ok(Some(OpenSession { number, last_call, used_ms, first_stored: SessionRecord::first_stored(&record) }))
    }

    /// Starts a new session for a node's handle, replacing the previous one.
    fn begin_session(&self, term: &mut Term<'_>, node: NodeId, attempt: u64) -> Result<Vec<u8>> {
        let handle = self.store.get(&format::handle_key(node.0))?;
        let (mut session, creating_attempt) = handle.as_deref().and_then(split_number).unwrap_or_default();
        let attempt = numbered(attempt, &[]);

        // A repeated attempt gets the same session again.
        if creating_attempt != attempt {
            let mut batch = WriteBatch::new();
            // The range delete lets this batch through on a full disk, where the handle needs a session to free space.
            end_session(session, &mut batch);

            let last_session = stored_number(&self.store, format::LAST_SESSION)?.unwrap_or(NO_SESSION);
            session = last_session + 1;
            let record = SessionRecord { last_call: 0, used_ms: term.state.time.now_ms() };
            batch.put(format::LAST_SESSION, numbered(session, &[]));
            batch.put(format::handle_key(node.0), numbered(session, &attempt));
            batch.put(format::session_key(session), record.encode());
            term.write(batch, None)?;
        }
        Ok(encode_reply(Ok(Some(&numbered(session, &[])))))
    }

    /// Returns the stored reply for a call that has already been executed.
    fn repeat(&self, session: &OpenSession, call: u64, request: Request<'_>) -> Result<Vec<u8>> {
        let slot = self.store.get(&format::reply_key(session.number, call))?;
        let reply = match slot.as_deref().and_then(split_number) {
            Some((stored_call, reply)) if stored_call == call => reply.to_vec(),
            // An empty reply is not stored, so the slot is free or belongs to another call.
            _ => Vec::new(),
        };

        if let Request::Expiring(entry) = request
            && reply.is_empty()
        {
            // Ignore the result: the call has taken effect even if its TTLs cannot be restarted.
            let _ = self.restart_ttls(entry, session.used_ms);
        }
        Ok(reply)
    }

    /// Restarts the TTLs of the keys that a call put at about `put_ms`, if that was long ago. The caller has been
    /// waiting through an election and will only refresh them after the reply.
    fn restart_ttls(&self, entry: &[u8], put_ms: u64) -> Result<()> {
        let mut term = self.term()?;
        term.advance();
        let now_ms = term.state.time.now_ms();
        if now_ms < put_ms + LATE_REPLY_MS {
            return Ok(());
        }

        let rules = term.rules();
        let mut staging = Staging::new(&self.store, rules);
        for write in writes(entry).flatten() {
            let Write::Put(key, value) = write else { continue };
            let Some((ttl_ms, value)) = split_number(value) else { continue };
            let Some(deadline_ms) = deadline_of(&self.store, key)? else { continue };

            // A later write may have replaced the put, so both its deadline and its value have to match.
            let expected_ms = put_ms.saturating_add(ttl_ms);
            let deadline_matches = deadline_ms <= expected_ms && expected_ms - deadline_ms < LATE_REPLY_MS;
            if deadline_matches && self.store.get(key)?.as_deref() == Some(value) {
                staging.postpone(key, deadline_ms, deadline_after(now_ms, ttl_ms))?;
            }
        }

        if !staging.batch.is_empty() {
            term.admit_deadline(staging.deadline_ms_min, rules)?;
            term.write(staging.batch, None)?;
        }
        Ok(())
    }

    /// Executes a call and writes its effects atomically with its reply. `first_call` is the attempt's first call.
    fn record<'t>(
        &'t self,
        mut term: Term<'t>,
        session: &mut OpenSession,
        (first_call, call): (u64, u64),
        (envelope, request): (&Envelope<'_>, Request<'_>),
        operation: Option<Operation<&[u8]>>,
    ) -> Result<Vec<u8>> {
        debug_assert_ne!(session.number, NO_SESSION, "an attempt with writes has a session");
        debug_assert!(call > session.last_call, "a call takes effect once");

        let rules = term.rules();
        let now_ms = term.state.time.now_ms();
        let hidden_ms = term.hidden_until(now_ms);
        let context =
            CallContext { now_ms, hidden_ms, recording: rules.recording, keeps_lifetime: envelope.keeps_lifetime };
        let mut staging = Staging::new(&self.store, rules);
        planted!("replicated_equal_value_keeps_deadline" => staging.overlooks_equal_puts = true);
        planted!("replicated_range_deletes_maps" => staging.overlooks_maps = true);
        planted!("replicated_map_record_not_merged" => staging.skips_merges = true);

        let applied = if let Some(Operation::Grant(order)) = &operation {
            self.grant(&mut term, order, request.lock_owner(), &mut staging.batch)
        } else {
            // Release the lock so that reads and renewals can proceed during the call.
            term.state.is_in_call = true;
            drop(term);
            let merged = staging.merge_records(&envelope.records);
            let applied = merged.and_then(|()| self.apply(request, operation, context, &mut staging));
            term = self.term()?;
            term.state.is_in_call = false;
            applied
        };

        let has_applied = applied.is_ok();
        let admitted = applied.and_then(|effect| {
            term.admit_deadline(staging.deadline_ms_min, rules)?;
            Ok(effect)
        });
        let effect = match admitted {
            Ok(effect) => effect,
            Err(error) if has_applied && *error.kind() == ErrorKind::NotLeader => return Err(error),
            // The next leader runs the command again.
            Err(error) if self.node.commands.is_closed() || self.node.can_retry_elsewhere(&error) => {
                return Err(not_leader());
            }
            // The call has no effect, and its error is recorded like any reply.
            Err(error) => {
                staging = Staging::new(&self.store, rules);
                CallEffect::of(encode_reply(Err(&error)))
            }
        };

        // The handle has received the replies to earlier attempts, so they can be deleted.
        if let Some(first) = session.first_stored.take_if(|first| *first < first_call) {
            for call in (first..=session.last_call).take(CALLS_MAX) {
                staging.batch.delete(format::reply_key(session.number, call));
            }
        }

        planted!("replicated_session_not_recorded" => let call = 0);
        planted!("replicated_revision_kept" => staging.versions.forget_puts());

        let granted = effect.granted;
        let reply = self.write_call(&mut term, session, call, effect, staging)?;
        if let Some((lease, ttl, owner)) = granted {
            term.state.leases.grant(lease, ttl, Env::current().now());
            term.state.leases.set_owner(lease, owner);
            self.node.renewals.wake_if_idle();
        }
        Ok(reply)
    }

    /// Stages a call's writes along with the session record and reply. Returns the complete reply.
    fn write_call(
        &self,
        term: &mut Term<'_>,
        session: &mut OpenSession,
        call: u64,
        CallEffect { mut reply, revision_after, .. }: CallEffect,
        Staging { mut batch, versions, .. }: Staging<'_>,
    ) -> Result<Vec<u8>> {
        let reply_key = format::reply_key(session.number, call);
        if !reply.is_empty() {
            session.first_stored.get_or_insert(call);
            // A reply that includes a revision is stored below, once the batch's log position is known.
            if revision_after.is_none() {
                batch.put(&reply_key, numbered(call, &reply));
            }
        }

        let record = SessionRecord { last_call: call, used_ms: term.state.time.now_ms() };
        batch.put(format::session_key(session.number), record.encode_with(session.first_stored));

        if versions.is_empty() && revision_after.is_none() {
            term.write(batch, None)?;
            return Ok(reply);
        }

        let mut add = |position: Revision, batch: &mut WriteBatch| {
            versions.add_to(batch, position);
            if let Some(writes) = revision_after {
                format::put_revision(&mut reply, position.later_by(writes));
                batch.put(&reply_key, numbered(call, &reply));
            }
        };

        let bytes_max = versions.bytes_max() + OPERATION_REPLY_BYTES + REVISION_BYTES;
        term.write(batch, Some(LateWrites { bytes_max, add: &mut add }))?;
        Ok(reply)
    }

    fn grant(
        &self,
        term: &mut Term<'_>,
        order: &LeaseOrder<&[u8]>,
        owner: Option<LockOwner>,
        batch: &mut WriteBatch,
    ) -> Result<CallEffect> {
        let now_ms = term.state.time.now_ms();
        let Some(granted) = term.state.holders.grant(&self.store, order, owner, now_ms, batch)? else {
            return Ok(CallEffect::default());
        };
        Ok(CallEffect {
            reply: encode_reply(Ok(Some(&granted.encode()))),
            revision_after: Some(batch.len() as u32),
            granted: Some((granted.lease, Duration::from_millis(order.ttl_ms), owner)),
        })
    }

    /// Stages the writes of a call other than a grant.
    fn apply(
        &self,
        request: Request<'_>,
        operation: Option<Operation<&[u8]>>,
        context: CallContext,
        staging: &mut Staging<'_>,
    ) -> Result<CallEffect> {
        match (request, operation) {
            (_, Some(Operation::Transaction { lease, checks, then, otherwise })) => {
                let recording = context.recording.expect("an operation enables revision tracking");
                let mut succeeded = true;
                for check in &checks {
                    if !self.read_visible(context.hidden_ms, |store| holds(store, check, recording))? {
                        succeeded = false;
                        break;
                    }
                }

                let entry = if succeeded { then } else { otherwise };
                staging.write_all(entry, Some(context.now_ms), lease)?;
                let reply = encode_reply(Ok(Some(&[succeeded.into()])));
                return Ok(CallEffect { reply, revision_after: Some(staging.last_write), granted: None });
            }
            // A revoke already did its work during admission.
            (_, Some(_)) => {}
            (Request::Write(entry), None) => staging.write_all(entry, None, NO_LEASE)?,
            (Request::Expiring(entry), None) => staging.write_all(entry, Some(context.now_ms), NO_LEASE)?,
            (Request::Swap { key, old, new }, None) => {
                let present = self.read_visible(context.hidden_ms, |store| store.get(key))?;
                if present.as_deref() != old {
                    // A non-empty reply signals a mismatch.
                    return Ok(CallEffect::of(encode_reply(Ok(Some(&[])))));
                }
                let lifetime =
                    if context.keeps_lifetime { Lifetime::stored(&self.store, key)? } else { Lifetime::FOREVER };
                match new {
                    Some(new) => staging.put(key, new, lifetime.deadline_ms, lifetime.lease)?,
                    None => staging.delete(key)?,
                }
            }
            (Request::Command { name, once: None, argument }, None) => {
                return self.run_command(name, argument, context, staging).map(CallEffect::of);
            }
            (Request::Command { name, once: Some(key), argument }, None) => {
                if let Some(reply) = self.store.get(&format::once_key(key))? {
                    return Ok(CallEffect::of(reply.to_vec()));
                }

                let reply = self.run_command(name, argument, context, staging)?;
                staging.batch.put(format::once_key(key), &reply);
                staging.batch.put(format::expiry_key(context.now_ms, key), []);
                return Ok(CallEffect::of(reply));
            }
            (Request::Begin | Request::Get(_) | Request::Index, None) => unreachable!("these requests have no session"),
        }
        Ok(CallEffect::default())
    }

    fn run_command(
        &self,
        name: &[u8],
        argument: &[u8],
        context: CallContext,
        staging: &mut Staging<'_>,
    ) -> Result<Vec<u8>> {
        let name = String::from_utf8_lossy(name);
        let Some(command) = self.node.cluster.commands.get(&*name).cloned() else {
            let leader = self.node.own_address();
            let message = format!(
                "the leader {leader} has no command {name:?}: give all nodes the same Cluster::command or define"
            );
            return Err(Error::invalid_argument(message));
        };

        let invocation = Invocation {
            name: name.to_string(),
            command,
            argument: argument.to_vec(),
            store: self.store.clone(),
            maps: self.node.maps.clone(),
            now_ms: context.now_ms,
            hidden_ms: context.hidden_ms,
        };

        let time = self.node.cluster.command_time();
        let Some(effect) = self.node.commands.run(invocation, time) else {
            return Err(self.abandon_command(&name, time));
        };
        let (reply, writes) = effect?;

        if reply.len() > REPLY_BYTES_MAX {
            let len = reply.len();
            let limit_mib = REPLY_BYTES_MAX >> 20;
            return Err(Error::invalid_argument(format!(
                "the command {name:?} returned {len} bytes; the limit is {limit_mib} MiB"
            )));
        }

        writes.stage(staging)?;
        // An empty reply needs no record.
        let reply = if reply.is_empty() { None } else { Some(&reply[..]) };
        Ok(encode_reply(Ok(reply)))
    }

    /// Transfers leadership, since the cause of a stuck command may be local to this process. Returns the call's reply,
    /// which is recorded so that the same call does not also block the next leader.
    fn abandon_command(&self, name: &str, time: Duration) -> Error {
        let leader = self.node.own_address();
        let message = format!(
            "the command {name:?} has not returned at {leader} in {time:?} and will have no effect; see \
             Cluster::command_timeout"
        );

        if !self.node.commands.is_closed() {
            logging::warn!("{message}");
            self.node.term_state.lock().commands_from = Env::current().now().after(TRANSFER_GRACE_PERIOD);
            let node = self.node.clone();
            self.node.spawn("hand-over", async move {
                // Ignore the result: if no other node takes over, this one remains the leader.
                let _ = node.hand_over(node.cluster.timeout).await;
            });
        }
        Error::timed_out(message)
    }

    /// Removes some keys whose TTL or lease has expired. Returns the time until more are due.
    pub(crate) fn expire_keys(&self) -> Result<Duration> {
        let maintained = self.term()?.maintain();
        // A write may have been staged before the error occurred.
        let may_have_staged = !matches!(maintained, Ok((false, _)));
        if may_have_staged {
            self.propose();
        }
        maintained.map(|(_, due_in)| due_in)
    }

    /// Removes one batch of expired sessions and `call_once` keys. Returns whether more remain.
    pub(crate) fn expire_sessions(&self) -> Result<bool> {
        let now_ms = self.term()?.state.time.now_ms();
        let before_ms = now_ms.saturating_sub(millis(self.node.cluster.memory));
        let bytes_max = knobs::SESSION_SWEEP_BYTES.get();
        let mut batch = WriteBatch::new();

        let mut walk = self.store.walk(&format::expiry_key(0, &[]), &format::expiry_key(before_ms, &[]), false)?;
        while batch.bytes() < bytes_max
            && let Some(key) = walk.key()
        {
            let once = format::once_of(key).ok_or_else(|| malformed("a call_once key"))?;
            batch.delete(format::once_key(once));
            batch.delete(key);
            walk.next()?;
        }

        let mut walk = self.store.walk(format::SESSION_KEYS.0, format::SESSION_KEYS.1, false)?;
        while batch.bytes() < bytes_max
            && let Some(key) = walk.key()
        {
            if let Some(session) = format::session_of(key)
                && SessionRecord::decode(walk.value()?).is_some_and(|record| record.used_ms < before_ms)
            {
                end_session(session, &mut batch);
            }
            walk.next()?;
        }

        let has_more = knobs::SESSION_SWEEP_BYTES.is_reached(batch.bytes());
        if !batch.is_empty() {
            self.term()?.write(batch, None)?;
            self.propose();
        }
        Ok(has_more)
    }

    /// Proposes the staged writes without waiting for them to commit.
    pub(crate) fn propose(&self) {
        self.node.membership.node.ask(GROUP, self.store.lead, Box::new(drop));
    }
}

fn end_session(session: u64, batch: &mut WriteBatch) {
    batch.delete(format::session_key(session));
    batch.delete_range(format::replies_key(session)..format::replies_key(session.saturating_add(1)));
}
