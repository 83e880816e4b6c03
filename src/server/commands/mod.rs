//! All commands of the server by name: the data commands of the `command` module, and the session commands of this one.

mod acl;
mod admin;
mod change_users;
mod client;
pub(crate) mod cluster;
mod config;
mod connection;
mod corruption;
mod debug;
mod describe;
mod failover;
mod guest;
pub(crate) mod info;
mod latency;
mod memory;
pub(crate) mod observe;
mod pinned;
mod replconf;
mod replica;
mod save;
mod saved_state;
mod script;
pub(crate) mod sentinel;
pub(crate) mod state;
pub(crate) mod subscribe;
pub(crate) mod task;
mod tracking;
pub(crate) mod transaction;
pub(crate) mod wait;

use std::cell::RefCell;
use std::sync::LazyLock;

use crate::Server;
use crate::table::{CommandTable, Dispatch, HandlerId};
use aidb_redis::command;
use aidb_redis::command::registry;
use aidb_redis::command::registry::tags::PUBLISHES;
use aidb_redis::command::registry::{Registry, Spec};
use aidb_redis::resp::Encoder;

/// The index of all commands.
pub(crate) static COMMANDS: LazyLock<Commands> = LazyLock::new(|| {
    let session = [
        acl::COMMANDS,
        admin::COMMANDS,
        debug::COMMANDS,
        latency::COMMANDS,
        memory::COMMANDS,
        client::COMMANDS,
        cluster::COMMANDS,
        config::COMMANDS,
        connection::COMMANDS,
        corruption::COMMANDS,
        describe::COMMANDS,
        info::COMMANDS,
        save::COMMANDS,
        sentinel::COMMANDS,
        script::COMMANDS,
        observe::COMMANDS,
        replica::COMMANDS,
        failover::COMMANDS,
        replconf::COMMANDS,
        subscribe::COMMANDS,
        transaction::COMMANDS,
        wait::COMMANDS,
    ];

    let data =
        Registry::new(&[]).and(command::COMMANDS, Dispatch::Data).and(&[crate::script::run::COMMANDS], Dispatch::Data);
    let handlers = RefCell::new(Vec::new());
    let table = data.and(&session, |handler| {
        let mut handlers = handlers.borrow_mut();
        handlers.push(handler);
        Dispatch::Session(HandlerId(handlers.len() - 1))
    });
    Commands { table, handlers: handlers.into_inner() }
});

/// The command table, together with the session command handlers.
pub(crate) struct Commands {
    table: CommandTable,
    handlers: Vec<Handler>,
}

impl Commands {
    /// Executes a session command.
    pub(crate) fn run(&self, id: HandlerId, server: &Server, state: &mut SessionState, args: &[&[u8]]) -> Flow {
        self.handlers[id.0](server, state, args)
    }
}

impl std::ops::Deref for Commands {
    type Target = CommandTable;

    fn deref(&self) -> &CommandTable {
        &self.table
    }
}

pub(crate) use state::{Flow, SYNTAX, SessionState, Wait, integer};

/// A session command handler. The request has already passed the arity check.
pub(super) type Handler = fn(&Server, &mut SessionState, &[&[u8]]) -> Flow;

/// A session command's entry in the command table.
pub(super) type Command = registry::Command<Handler>;

/// Finds the handler for a replicated command. Published messages join the batch, which keeps them in order with
/// keyspace events.
pub(crate) fn find_data(args: &[&[u8]]) -> Option<(command::CommandFn, &'static Spec)> {
    let command = COMMANDS.get(args[0])?.called(args).ok()?;
    match command.run {
        Dispatch::Data(run) => Some((run, command)),
        Dispatch::Session(_) if command.has_tag(PUBLISHES) => Some((publish_in_batch, command)),
        Dispatch::Session(_) => None,
    }
}

fn publish_in_batch(ctx: &mut command::Ctx<'_>, args: &[&[u8]], _: &mut Encoder) -> command::Outcome {
    ctx.publish(command::Message {
        shard: ctx.command == "spublish",
        channel: args[1].to_vec(),
        text: args[2].to_vec(),
    });
    Ok(())
}
