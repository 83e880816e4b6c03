//! All commands of the server by name: the data commands of the `command` module, and the session commands of this one.

mod acl;
mod admin;
mod change_users;
mod client;
mod cluster;
mod config;
mod connection;
mod debug;
mod describe;
mod info;
mod latency;
mod memory;
pub(crate) mod observe;
mod replconf;
mod replica;
mod save;
mod script;
pub(crate) mod sentinel;
pub(crate) mod state;
pub(crate) mod subscribe;
mod tracking;
pub(crate) mod transaction;
pub(crate) mod wait;

use std::sync::LazyLock;

use crate::command;
use crate::command::registry::{self, Registry};
use crate::server::Server;
use crate::server::table::request::Dispatch;

/// The index of all commands.
pub(crate) static COMMANDS: LazyLock<Registry<Dispatch>> = LazyLock::new(|| {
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
        describe::COMMANDS,
        info::COMMANDS,
        save::COMMANDS,
        sentinel::COMMANDS,
        script::COMMANDS,
        observe::COMMANDS,
        replica::COMMANDS,
        crate::server::replication::failover::COMMANDS,
        replconf::COMMANDS,
        subscribe::COMMANDS,
        transaction::COMMANDS,
        wait::COMMANDS,
    ];
    let data = Registry::new(&[])
        .and(command::COMMANDS, Dispatch::Data)
        .and(&[crate::server::script::run::COMMANDS], Dispatch::Data);
    data.and(&session, Dispatch::Session)
});

pub(crate) use state::{Flow, SYNTAX, SessionState, integer};

/// Executes a session command. The number of arguments matches its row.
pub(super) type Handler = fn(&Server, &mut SessionState, &[&[u8]]) -> Flow;

/// The row of a session command.
pub(super) type Command = registry::Command<Handler>;
