//! Executes session commands for scripts and masters, which have no session.

use std::time::Duration;

use super::{COMMANDS, SessionState, observe};
use crate::Server;
use crate::auth::Principal;
use crate::script::{GuestCall, SessionCommands};
use crate::table::Registered;
use aidb_redis::command::slot::{part_of, slot};

impl SessionCommands for Server {
    fn call(&self, call: &mut GuestCall<'_>) {
        let mut state =
            SessionState::new(call.client.clone(), Principal::unlimited(&self.users, call.client.clone()), 0);
        state.db = call.db;
        state.messages = call.messages.take();
        std::mem::swap(&mut state.out, call.out);
        COMMANDS.run(call.handler, self, &mut state, call.args);
        std::mem::swap(&mut state.out, call.out);
        call.db = state.db;
        call.messages = state.messages;
    }

    fn is_observed(&self, command: &Registered, took: Duration) -> bool {
        observe::is_seen(self, command, took)
    }

    fn stale_refusal(&self) -> Option<&'static [u8]> {
        self.replication.stale_refusal()
    }

    fn is_stepping_down(&self, key: Option<&[u8]>) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| match key {
            Some(key) => cluster.lead(part_of(slot(key), cluster.groups())).is_none(),
            None => cluster.leads().is_empty(),
        })
    }
}
