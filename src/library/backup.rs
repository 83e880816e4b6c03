//! Incremental backups. A backup directory holds several past states of a database, which share unchanged tables.
//!
//! [`DB::backup`](crate::DB::backup) adds the current state, [`restore`] creates a database from a backup,
//! [`verify`] reads every byte, and [`purge`] keeps the newest backups. One process at a time may add or remove backups,
//! and any number may read them.
//!
//! With [`Options::encryption`](crate::Options::encryption), backups are encrypted like the database. Restoring and
//! verifying need the keys, but listing and purging do not. Tables are not re-encrypted, so keep an old key for as long
//! as any backup uses it.

pub use aidb_engine::backup::{
    BackupInfo, BackupReport, Backups, PurgeReport, RestoreReport, VerifyReport, list, list_in, purge, purge_in,
    restore, restore_in, verify, verify_in,
};
