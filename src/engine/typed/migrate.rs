//! The log event of a migration. It is here because applications filter by its target, `aidb::typed::migrate`.

use crate::base::logging;

pub(super) fn log_migration(map: &str, from: u32, to: u32) {
    logging::info!(map = %map, from = %from, to = %to, "migrating a map");
}
