//! Tracks which clients hold buffers or messages, so that periodic work never visits an idle connection.
//!
//! A client lists itself after its memory has grown, which costs one load while it is already listed. Housekeeping
//! clears the flag before it checks the memory, so at least one of them sees the other.
//!
//! **Invariant:** a client that holds more than [`IDLE_BYTES_MAX`] is listed. **Checked by**
//! `only_clients_with_buffers_or_messages_stay_active`.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use super::{Client, Clients};

/// What an idle client may hold without being counted, such as the request in which it is blocked.
const IDLE_BYTES_MAX: usize = 256;

impl Client {
    /// Lists the client as active. Call this after its buffers or its outbox have grown.
    #[inline]
    pub(crate) fn note_active(&self) {
        if !self.is_active.load(SeqCst) {
            self.activate();
        }
    }

    #[cold]
    fn activate(&self) {
        let mut active = self.shared.active.lock();
        self.is_active.store(true, SeqCst);
        active.insert(self.id);
    }
}

impl Clients {
    /// Returns the clients that may hold buffers or messages, oldest first.
    pub(crate) fn active(&self) -> Vec<Arc<Client>> {
        let all = self.all.lock();
        self.shared.active.lock().iter().filter_map(|id| all.get(id).cloned()).collect()
    }

    /// Takes idle and closed clients off the list. Called once a second.
    pub(crate) fn retire_idle(&self) {
        for client in self.active() {
            client.is_active.store(false, SeqCst);
            let buffer_bytes = client.notes(|notes| notes.input_bytes + notes.buffer_bytes);
            if buffer_bytes > IDLE_BYTES_MAX || client.outbox.lock().bytes > 0 {
                client.is_active.store(true, SeqCst);
            }
        }

        let all = self.all.lock();
        self.shared.active.lock().retain(|id| all.get(id).is_some_and(|client| client.is_active.load(SeqCst)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aidb_env::Mono;

    #[test]
    fn only_clients_with_buffers_or_messages_stay_active() {
        let clients = Arc::new(Clients::default());
        let join = |_| clients.register("p".into(), "l".into(), Mono(0), 5000).unwrap();
        let mut all: Vec<_> = (0..5000).map(join).collect();
        let active_ids = || {
            clients.retire_idle();
            Vec::from_iter(clients.active().iter().map(|client| client.id))
        };

        all[0].client.notes(|notes| notes.buffer_bytes = 1000);
        for registration in &all {
            registration.client.note_active();
        }
        assert_eq!(active_ids(), [1]);
        all[6].client.post("message".into());
        assert_eq!(active_ids(), [1, 7]);

        all[6].client.collect();
        all.remove(0);
        assert!(active_ids().is_empty() && clients.shared.active.lock().is_empty());
    }
}
