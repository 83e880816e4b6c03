//! Generic key commands and database-wide commands, one family per file.

mod database;
mod expire;
mod keys;
mod memory;
mod random;
mod scan;
mod sort;

use super::Command;

pub(super) const COMMANDS: &[&[Command]] =
    &[keys::COMMANDS, memory::COMMANDS, expire::COMMANDS, scan::COMMANDS, database::COMMANDS, sort::COMMANDS];
