//! A session whose client is blocked on a key, as in `BLPOP`.
//!
//! The batch that changes the key executes the request and delivers its reply. The session races with that batch when
//! it times out or is unblocked, so it first leaves the key, and takes the reply instead if it was too late.

use std::time::Duration;

use super::{Parked, Session};
use crate::clients::call;
use crate::commands::subscribe;
use crate::storage::run::BlockedRequest;
use aidb_consensus::runtime::tasks::Instant;
use aidb_env::hooks;
use aidb_env::planted;

/// When a blocked request times out, if it ever does.
#[derive(Clone, Copy)]
pub(super) struct Deadline(Option<Instant>);

/// The times at which a blocked session wakes up without having been served.
pub(super) struct KeyTimer {
    deadline: Deadline,
    /// Set if the request may succeed before its deadline just because time passes, as when it claims idle entries.
    retry_at: Option<Instant>,
}

impl KeyTimer {
    pub(super) fn due(&self) -> Option<Instant> {
        self.retry_at.or(self.deadline.0)
    }
}

impl Session {
    /// Parks the session until `request` is served. A request that was blocked before keeps its `earlier` deadline.
    pub(super) fn block(&mut self, request: BlockedRequest, earlier: Option<Deadline>) {
        let timeout = self.note_blocked(&request, Duration::from_millis(request.empty.timeout_ms));
        let deadline = earlier.unwrap_or(Deadline((!timeout.is_zero()).then(|| Instant::now() + timeout)));
        let retry_at = request.retry_after().map(|pause| Instant::now() + pause);
        let retry_at = retry_at.filter(|at| deadline.0.is_none_or(|deadline| *at < deadline));

        self.state.client.withdraw(call::UNBLOCK | call::UNBLOCK_ERROR);
        if request.binding.is_some() {
            // The leadership may have ended already.
            self.state.client.call(call::LEAD);
        }
        self.parked = Parked::Key(request, KeyTimer { deadline, retry_at });
    }

    /// Unblocks the client to retry its request, if a retry is due. Returns false if the request already has a reply.
    pub(super) fn repeat(&mut self) -> bool {
        let Parked::Key(waiting, timer) = &self.parked else { return false };
        let is_unblocked = self.state.client.called(call::UNBLOCK | call::UNBLOCK_ERROR) != 0;
        if timer.retry_at.is_none() || is_unblocked || !self.server.backend.leave(waiting) {
            return false;
        }
        self.repeated = Some(timer.deadline);
        // The request is still in the input buffer.
        self.parked = Parked::No;
        self.next -= 1;
        self.more = true;
        true
    }

    /// Writes the reply to a request that was blocked on a key.
    pub(super) async fn answer(&mut self, mut waiting: BlockedRequest, reply: Option<Result<Vec<u8>, String>>) {
        let now = self.server.env.now();
        self.state.client.notes(|notes| {
            notes.blocked = false;
            notes.active = now;
        });
        let served = reply.is_some() || !self.server.backend.leave(&waiting);
        planted!("srv_served_taken_for_late" => let served = reply.is_some());
        let reply = match reply {
            Some(reply) => Some(reply),
            None if served => {
                hooks::reached("server.served_at_timeout");
                let reply = (&mut waiting.reply).await.ok();
                self.state.gather();
                reply
            }
            None => None,
        };

        if served {
            self.server.backend.leave(&waiting);
        }

        // A resumable connection retries a request that has failed only because the leadership ended.
        if reply.as_ref().is_some_and(|reply| reply.is_ok() || self.transport.is_resumable()) {
            hooks::reached("server.element_served");
            if let Some((cluster, binding)) = self.server.cluster.as_ref().zip(waiting.binding)
                && !binding.holds(cluster).await
            {
                // The element served to the client may be lost.
                hooks::reached("server.element_in_doubt");
                return self.abandon();
            }
        }

        match reply {
            None if waiting.needs_sync
                && let Err(error) = self.server.syncer.synced().await =>
            {
                self.state.out.error(format!("MISCONF Errors writing to storage: {error}"));
            }
            None => waiting.empty.reply(&mut self.state.out),
            Some(Err(text)) => self.state.out.error(text),
            Some(Ok(reply)) => {
                if self.server.awaits_syncs()
                    && let Err(error) = self.server.syncer.synced().await
                {
                    self.server.backend.write_failed(&error);
                    if self.transport.is_resumable() {
                        return self.abandon();
                    }
                    return self.state.out.error(format!("MISCONF Errors writing to storage: {error}"));
                }

                self.state.note_write(&self.server);
                match reply.strip_prefix(b"-") {
                    Some(text) => self.state.out.error(text.trim_ascii_end()),
                    None => waiting.waiter.write_reply(&reply, &mut self.state.out),
                }
                waiting.invalidate_outdated(&self.server.tracking, self.state.client.id);
                self.note_served();
            }
        }
    }

    /// Cancels a blocking command. If it was already served, writes its reply and returns false.
    pub(super) async fn leave_key(&mut self) -> bool {
        let Parked::Key(waiting, _) = &self.parked else { return false };
        if !self.server.backend.leave(waiting) {
            self.release(None).await;
            return false;
        }
        self.parked = Parked::No;
        self.state.client.notes(|notes| notes.blocked = false);
        true
    }

    /// Unblocks the client after `CLIENT UNBLOCK`, or because another node leads the key's slot.
    pub(super) async fn unblock(&mut self) {
        let client = self.state.client.clone();
        let server = self.server.clone();
        let asked = client.called(call::UNBLOCK | call::UNBLOCK_ERROR) != 0;
        let with_error = client.called(call::UNBLOCK_ERROR) != 0;
        client.withdraw(call::UNBLOCK | call::UNBLOCK_ERROR | call::LEAD);
        let Parked::Key(waiting, _) = &self.parked else { return };
        let moved = server.cluster.as_ref().zip(waiting.binding).filter(|(cluster, binding)| binding.is_over(cluster));
        if moved.is_some() && self.transport.is_resumable() {
            client.drain();
            if !asked {
                return;
            }
        }
        let moved = if self.transport.is_resumable() { None } else { moved };
        if moved.is_none() && !with_error {
            if asked {
                self.release(None).await;
            }
            return;
        }

        if !self.leave_key().await {
            return;
        }
        let text = match moved {
            Some((cluster, binding)) => binding.redirection(cluster, client.has_tls()).await,
            None if server.replication.follows() => Some(
                "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)"
                    .to_owned(),
            ),
            None => Some("UNBLOCKED client unblocked via CLIENT UNBLOCK".to_owned()),
        };

        match text {
            Some(text) if !self.executor.reply_off => self.state.out.error(text),
            Some(_) => {}
            None => self.ending = true,
        }
    }

    /// Rechecks subscriptions, monitoring and any blocked command after an ACL change. Returns false to close the
    /// session.
    pub(super) fn observe_permissions(&mut self) -> bool {
        self.state.client.withdraw(call::ACCESS);
        if !self.state.refresh_permissions() || !subscribe::are_permitted(&self.state) {
            return false;
        }
        if self.state.client.notes(|notes| notes.monitors) && !self.state.principal.may_still(&[b"monitor"]) {
            return false;
        }
        let Parked::Key(waiting, _) = &self.parked else { return true };

        // The blocked request is still in the input buffer.
        let mut args: Vec<&[u8]> = self.parser.request(self.next - 1, &self.input).iter().collect();
        let command = self.server.names.find(&mut args).and_then(|command| command.called(&args).ok());
        let principal = &self.state.principal;
        let denied = command.and_then(|command| Some((command, principal.check(command, &args).err()?)));
        if let Some((command, denial)) = denied
            && self.server.backend.leave(waiting)
        {
            hooks::reached("server.waiter_lost_rights");
            principal.note(denial, "toplevel", command, &args);
            let text = denial.reply(&principal.user, command);
            self.parked = Parked::No;
            self.state.client.notes(|notes| notes.blocked = false);
            if !self.executor.reply_off {
                self.state.out.error(text);
            }
        }
        true
    }
}
