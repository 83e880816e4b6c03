//! Checks how blocked clients are served.
//!
//! **Invariants.** Blocked clients are served in order, by the batch that fills their key, and never after they have
//! left. No client stays blocked on a node that has lost leadership. A replica serves them only from a state that
//! was visible on its master.

use super::batch::RanCommand;
use super::content::{Content, DbKey};
use super::{CheckResult, Place, ServerModel, Words, ensure, has_bad_disk, now_ns, show};
use crate::check::evidence::Time;
use crate::check::redis::model::Call;
use crate::check::redis::reply::Reply;
use aidb_redis::resp::Protocol;
use aidb_sim::runtime::exemptions::{DISK_OR_STALL, Nodes, applies, count, since};
use std::rc::Rc;

/// Time limit for a deposed leader to redirect its blocked clients.
const REDIRECT_TIMEOUT_NS: u64 = 1_500_000_000;

/// A blocked client.
pub(super) struct Waiter {
    id: usize,
    pub(super) place: Place,
    pub(super) since: Time,
    /// The request as the client sent it.
    pub(super) request: RanCommand,
    /// The arguments with which the server retries the request.
    args: Words,
    keys: Vec<DbKey>,
}

impl ServerModel {
    /// Records that the batch's client blocked on its latest command. `keys` holds indexes into `args`.
    pub(super) fn note_blocked(&mut self, place: Place, id: usize, args: &[Vec<u8>], keys: &[usize]) {
        let since = self.tick();
        let request = self.batches.entry(place.fiber).or_default().block();
        let keys = keys.iter().map(|at| (request.db, args[*at].clone())).collect();
        self.waiters.push(Rc::new(Waiter { id, place, since, request, args: args.to_vec(), keys }));
    }

    /// Removes a client that has been served or has stopped waiting.
    pub(super) fn take_waiter(&mut self, id: usize) -> Option<Rc<Waiter>> {
        self.waiters.extract_if(.., |other| other.id == id).last()
    }

    pub(super) fn forget_waiters(&mut self, node: u8) {
        self.waiters.retain(|waiter| waiter.place.node != node);
    }

    /// Removes a waiter and checks that it did not stay blocked for too long on a deposed leader.
    pub(super) fn check_leaving(&mut self, id: usize) -> CheckResult {
        let Some(waiter) = self.take_waiter(id) else { return Ok(()) };
        let is_cluster = self.is_cluster;
        let copy = self.copy(waiter.place);
        if !is_cluster || copy.content.is_some() {
            return Ok(());
        }

        let node = Nodes::One(waiter.place.node);
        let deadline_applies =
            applies("a deposed leader redirects its blocked clients", DISK_OR_STALL, node, since(copy.deposed_ns));
        let is_late = now_ns() - copy.deposed_ns >= REDIRECT_TIMEOUT_NS;
        ensure(!(deadline_applies && is_late), "wrong-wait", || {
            format!("a client is still blocked on a deposed leader; {}", show(&waiter.args))
        })
    }

    /// Checks that a replica serves the blocked request `args` from `content` that lies between two atomic writes.
    pub(super) fn check_served_state(&mut self, place: Place, content: &Content, args: &Words) -> CheckResult {
        let horizon_ms = self.advance_horizon();
        match self.history.explain(place.group, content, horizon_ms) {
            Ok(_) => Ok(()),
            Err(why) => {
                Err(("wrong-wait", format!("a blocked client saw part of a transaction; {}: {why}", show(args))))
            }
        }
    }

    /// Records any client that blocked earlier than `before` and could have been served from an offered key in
    /// `content`.
    pub(super) fn note_passed_over(
        &mut self,
        place: Place,
        content: &Content,
        is_offered: &dyn Fn(&DbKey) -> bool,
        before: Time,
        now_ms: u64,
    ) {
        for waiter in &self.waiters {
            let is_queued = waiter.place.node == place.node && waiter.since < before;
            if !is_queued || !waiter.keys.iter().any(is_offered) {
                continue;
            }
            // A client stays blocked if it has lost its permissions, or if its command is rejected or fails in the
            // store.
            if !count(
                "no blocked client is passed over",
                !self.is_restricted(waiter.place) && !has_bad_disk(place.node),
            ) {
                continue;
            }

            // Hide the client's other keys, so that only an offered key can serve it.
            let mut content = content.clone();
            content.retain(|key, _| is_offered(key) || !waiter.keys.contains(key));

            let call = Call { args: &waiter.args, now_ms, given: &Reply::Null };
            match self.reference.run(&content, waiter.request.db, call, Protocol::Resp2).reply {
                None | Some(Reply::Null | Reply::Error(_)) => {}
                Some(reply) => {
                    let reason =
                        format!("a blocked client was skipped; {} could have received {reply}", show(&waiter.args));
                    self.passed_over.insert(place.fiber, reason);
                }
            }
        }
    }
}
