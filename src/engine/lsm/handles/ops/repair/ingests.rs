//! [`Ingests`] determines whether an orphaned ingest table was ever installed. Such a table is not listed in any
//! MANIFEST, and its entries have no sequence numbers.
//!
//! An ingest writes its tables, then durably appends a WAL record that allocates sequence numbers, and finally adds the
//! tables to the MANIFEST. If no such record follows the point where a table was started, it was never installed,
//! provided that the WAL is complete from that point on.

use super::report::RepairReport;
use crate::base::key::SeqNum;
use crate::base::{Error, Result};
use crate::log::salvage::salvage;
use crate::lsm::data::batch::format::NOWHERE;
use crate::lsm::data::batch::frame::records_of;
use crate::lsm::files::crypt::KeyRing;
use crate::lsm::files::file_names::WAL_DIR;
use aidb_env::Env;
use std::io;
use std::path::Path;

/// The WAL's ingest records, loaded lazily.
pub(super) struct Ingests {
    /// The keys needed if the WAL is encrypted.
    keys: Option<KeyRing>,
    logged: Option<LoggedIngests>,
}

#[derive(Clone, Copy)]
struct LoggedIngests {
    /// The first sequence number from which the log is complete, or `None` if the log has gaps or is empty.
    complete_from: Option<SeqNum>,
    /// The highest sequence number reserved by an ingest.
    last: SeqNum,
}

impl Ingests {
    pub(super) fn new(keys: Option<KeyRing>) -> Ingests {
        Ingests { keys, logged: None }
    }

    /// Returns false if ingested table `number` was definitely never installed, and adds a note to the report either
    /// way. `after` is the last commit before the table was started.
    pub(super) fn may_be_installed(
        &mut self,
        env: &Env,
        dir: &Path,
        number: u64,
        after: SeqNum,
        report: &mut RepairReport,
    ) -> Result<bool> {
        let logged = match self.logged {
            Some(logged) => logged,
            None => *self.logged.insert(LoggedIngests::from_log(env, &dir.join(WAL_DIR), self.keys.as_ref())?),
        };
        let never_installed = logged.last <= after && logged.complete_from.is_some_and(|first| first.0 <= after.0 + 1);
        report.notes.push(match never_installed {
            true => format!("{number:06}.sst is from an unfinished ingest and is quarantined"),
            false => format!("{number:06}.sst is from an ingest that may not have finished: its entries are kept"),
        });
        Ok(!never_installed)
    }
}

impl LoggedIngests {
    fn from_log(env: &Env, wal_dir: &Path, keys: Option<&KeyRing>) -> Result<LoggedIngests> {
        let mut first = None;
        let mut last = SeqNum(0);
        let mut next = None;
        let mut is_complete = true;
        match env.disk().list(wal_dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(LoggedIngests { complete_from: None, last });
            }
            listed => listed.map_err(|error| Error::io("list", wal_dir, error))?,
        };

        let gaps = salvage(env, wal_dir, keys, &mut |frame| {
            for record in records_of(frame) {
                let Ok((_, record)) = record else {
                    is_complete = false;
                    break;
                };
                first.get_or_insert(record.first);
                is_complete &= next.is_none_or(|next| next == record.first.0);
                let end = record.first.0 + u64::from(record.count);
                next = Some(end);
                if record.operations().any(|operation| operation.is_ok_and(|operation| operation.keyspace == NOWHERE)) {
                    last = SeqNum(end - 1);
                }
            }
            Ok(())
        })?;
        let complete_from = if is_complete && gaps.is_empty() { first } else { None };
        Ok(LoggedIngests { complete_from, last })
    }
}
