//! The operations on leases and locks, and the checks of the handles that a node holds.

use super::client::{MapClient, NodeHandles, call, now_ns};
use super::waits::await_within;
use super::workload::{Api, Delay, Edit, Expiry, Key, LeaseTtl, LockMethod, ReleaseMethod, Slot, Test};
use aidb::Result;
use aidb::env::{Env, Mono};
use aidb::replicated::{Condition, Lease, LeaseId, Lock};
use aidb_sim::Simulated;
use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

/// The lock whose holders and waiters have a TTL of an hour, and the one that the others share.
pub(super) const LASTING_LOCK: &str = "lasting";
const BRIEF_LOCK: &str = "lock";
const WAITERS_MAX: u32 = 2;
/// Lower bound on elapsed simulated time, as a percentage of the time measured by a node's clock.
const TRUE_TIME_PERCENT: u64 = 98;

enum Grant {
    Lease(Lease),
    Lock(Lock, &'static str),
}

/// A lease or lock that a node holds.
pub(super) struct Holder {
    grant: Grant,
    /// The latest time until which the handle has guaranteed the lease.
    promised: Cell<Mono>,
}

impl Holder {
    fn lease(&self) -> &Lease {
        match &self.grant {
            Grant::Lease(lease) => lease,
            Grant::Lock(lock, _) => lock.lease(),
        }
    }

    pub(super) fn id(&self) -> u64 {
        self.lease().id().0
    }

    pub(super) fn condition(&self) -> Condition {
        match &self.grant {
            Grant::Lease(lease) => Condition::lease(lease.id()),
            Grant::Lock(lock, _) => lock.held(),
        }
    }

    pub(super) fn is_lasting_lock(&self) -> bool {
        matches!(self.grant, Grant::Lock(_, LASTING_LOCK))
    }
}

fn lock_name(ttl: LeaseTtl) -> &'static str {
    if ttl == LeaseTtl::Hour { LASTING_LOCK } else { BRIEF_LOCK }
}

impl NodeHandles {
    pub(super) fn holder(&self, slot: Slot) -> Option<Rc<Holder>> {
        self.holders[slot.get()].borrow().clone()
    }

    /// Empties a slot. The caller must drop or close the holder.
    fn give_up(&self, slot: Slot) -> Option<Rc<Holder>> {
        let holder = self.holders[slot.get()].take()?;
        self.run.history.borrow_mut().note_drop(self.number, holder.id());
        Some(holder)
    }

    fn store(&self, slot: Slot, grant: Grant) {
        let previous = self.give_up(slot);
        self.holders[slot.get()].replace(Some(Rc::new(Holder { grant, promised: Cell::new(Mono(0)) })));
        drop(previous);
        self.audit_holders();
    }

    /// Drops the holders that the node no longer keeps, and checks that the others are not lost while they are valid.
    pub(super) fn audit_holders(&self) {
        for slot in [Slot::First, Slot::Second] {
            match self.holder(slot) {
                Some(holder) if self.keeps.get()(&holder) => self.audit(&holder),
                Some(_) => drop(self.give_up(slot)),
                None => {}
            }
        }
    }

    fn audit(&self, holder: &Holder) {
        // The evidence is read before the clocks, since the process may be paused in between.
        let lock = if let Grant::Lock(_, name) = holder.grant { Some(name) } else { None };
        let is_lost = self.run.history.borrow().is_lost(holder.id(), lock);
        let now_ns = now_ns();
        let now = Env::current().now();
        let remaining = holder.lease().remaining();

        holder.promised.update(|promised| promised.max(now.after(remaining)));
        if is_lost && holder.promised.get() > now {
            self.run
                .enforce::<()>(Err(("false-holder", format!("a valid lease has lost its keys or its lock; {lock:?}"))));
        }
        let until_ns = now_ns + remaining.as_nanos() as u64 * TRUE_TIME_PERCENT / 100;
        self.run.history.borrow_mut().note_promise(holder.id(), until_ns);
    }

    /// Runs `acquire`, checks the token that it gets, and stores the lock. Returns whether there was one.
    fn acquire(
        &self,
        slot: Slot,
        ttl: LeaseTtl,
        acquire: impl FnOnce(&str, Duration) -> Result<Option<Lock>>,
    ) -> Result<bool> {
        let name = lock_name(ttl);
        let last_token = self.run.history.borrow().last_token(name);
        self.run.with(|state| state.uses_lasting_lock |= name == LASTING_LOCK);

        let outcome = acquire(name, Duration::from_millis(ttl.get()));
        if outcome.is_err() && name == LASTING_LOCK && !self.is_exiting.get() {
            // The call may have been granted a lease that nobody received, which only expiry removes.
            self.run.with(|state| state.may_block_lasting_lock = true);
        }
        let Some(lock) = outcome? else { return Ok(false) };

        if lock.token() <= last_token {
            self.run.enforce::<()>(Err(("false-holder", format!("token {} follows token {last_token}", lock.token()))));
        }
        self.run.history.borrow_mut().note_holder(self.number, name, lock.token());
        self.store(slot, Grant::Lock(lock, name));
        Ok(true)
    }

    /// Checks that closing the node has ended its waits and its leases.
    pub(super) fn await_ended_waits(&self, env: &Env) {
        let no_waiters = poll_fn(|_| if self.waiters.get() == 0 { Poll::Ready(()) } else { Poll::Pending });
        await_within(env, Duration::ZERO, "a lock wait outlived its node", no_waiters);
        for holder in [Slot::First, Slot::Second].into_iter().filter_map(|slot| self.holder(slot)) {
            await_within(env, Duration::ZERO, "a lease handle outlived its node", holder.lease().ended());
        }
    }
}

impl MapClient {
    pub(super) fn grant(&self, slot: Slot, ttl: LeaseTtl, key: Key, api: Api) -> Result<()> {
        let lease = call!(self, api, grant(Duration::from_millis(ttl.get())))?;
        self.handles.store(slot, Grant::Lease(lease));
        self.put(key, Expiry::Lease(slot), false, Api::Blocking)
    }

    pub(super) fn lock(&self, slot: Slot, ttl: LeaseTtl, method: LockMethod, hold: Option<Delay>) -> Result<()> {
        drop(self.handles.give_up(slot));
        let timed = |delay: Delay| self.db.to_async().with_timeout(Duration::from_millis(100 + delay.get()));
        let is_held = self.handles.acquire(slot, ttl, |name, ttl| match method {
            LockMethod::Try(api) => call!(self, api, try_lock(name, ttl)),
            _ if name == LASTING_LOCK => self.db.try_lock(name, ttl),
            LockMethod::Wait(delay) => timed(delay).lock(name, ttl).wait().map(Some),
            LockMethod::Campaign(delay) => {
                self.node.block_on(timed(delay).election(name).campaign("candidate", ttl)).map(Some)
            }
        })?;
        let (Some(hold), true) = (hold, is_held) else { return Ok(()) };

        let fence = self.guard(Key::C, Test::Held(slot), false)?;
        self.sleep_ms(hold.get());
        let written = self.transact(&fence, [&[Edit::Put(Key::C)], &[]], None, Api::Blocking);
        written.and(self.release(slot, ReleaseMethod::Close))
    }

    pub(super) fn queue(&self, slot: Slot, ttl: LeaseTtl) -> Result<()> {
        let handles = self.handles.clone();
        if handles.waiters.get() < WAITERS_MAX {
            handles.waiters.update(|count| count + 1);
            let db = self.db.to_async();
            self.node.env().spawn_local("waiter", move || {
                let _ = handles.acquire(slot, ttl, |name, ttl| db.lock(name, ttl).wait().map(Some));
                handles.waiters.update(|count| count - 1);
            });
        }
        Ok(())
    }

    pub(super) fn release(&self, slot: Slot, method: ReleaseMethod) -> Result<()> {
        // If another thread is looking at the holder, that thread drops it.
        let Some(holder) = self.handles.give_up(slot).and_then(Rc::into_inner) else { return Ok(()) };
        let id = holder.id();
        match (method, holder.grant) {
            (ReleaseMethod::Drop, _) => return Ok(()),
            (ReleaseMethod::Revoke(api), _grant) => call!(self, api, revoke(LeaseId(id)))?,
            (ReleaseMethod::Close, Grant::Lease(lease)) => lease.close()?,
            (ReleaseMethod::Close, Grant::Lock(lock, _)) => lock.unlock()?,
            (ReleaseMethod::CloseAsync, Grant::Lease(lease)) => self.node.block_on(lease.close_async())?,
            (ReleaseMethod::CloseAsync, Grant::Lock(lock, _)) => self.node.block_on(lock.unlock_async())?,
        }
        self.check(|history| history.check_ended(id));
        Ok(())
    }

    /// Returns whether the lock had a holder.
    pub(super) fn look_up_leader(&self, ttl: LeaseTtl, revokes: bool, api: Api) -> Result<bool> {
        let name = lock_name(ttl);
        let last_token = self.history(|history| history.last_token(name));
        let token = self.db.election(name).leader().wait()?.map(|leader| leader.token);
        let is_right = token == Some(last_token)
            || token.is_none_or(|token| token > last_token)
                && !self.history(|history| history.is_promised(last_token, now_ns()));
        self.require(is_right, "false-holder", || format!("an election reports token {token:?} after {last_token}"));

        if revokes && let Some(token) = token {
            self.history(|history| history.release(token));
            call!(self, api, revoke(LeaseId(token)))?;
            self.check(|history| history.check_ended(token));
        }
        Ok(token.is_some())
    }
}
