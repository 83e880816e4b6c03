//! Compares the name index with the records, for [`Databases::check`](crate::command::Databases::check).

use super::{BuildPoint, NameIndex, NameIndexState};
use crate::command::db::format::{Layout, NAME_KEYS, parse_name_key, put_name_key};
use crate::command::db::{Report, records};
use crate::command::model::format::Zone;
use crate::command::store::Store;
use aidb_engine::base::Result;

/// Reports entries without a record, and records that lack their entry. No batch may be running.
pub(in crate::command::db) fn check(
    index: &NameIndex,
    store: &dyn Store,
    layout: &Layout,
    report: &mut Report<'_>,
) -> Result<()> {
    let state = index.state();
    let built = match state {
        NameIndexState::Off | NameIndexState::Invalid => return Ok(()),
        NameIndexState::Building(point) => point,
        NameIndexState::Ready => BuildPoint::END,
    };
    let stored = NameIndexState::read(store)?;
    if stored != state {
        report(format!("the name index has the wrong stored state; {stored:?} instead of {state:?}"));
    }

    let mut other = Vec::new();
    let mut walk = store.walk(NAME_KEYS.0, NAME_KEYS.1, false)?;
    while let Some(raw) = walk.key() {
        other.clear();
        if let Some((epoch, name)) = parse_name_key(raw) {
            records::put_record_key(&mut other, epoch, records::position(name, records::key_hash(name)), name);
        }
        if other.is_empty() || store.peek(&other)?.is_none() {
            report(format!("a name index entry has no record; {}", raw.escape_ascii()));
        }
        walk.next()?;
    }

    for &epoch in &layout.epochs {
        let (low, high) = records::epoch_range(Zone::Record, epoch);
        let mut walk = store.walk(&low, &high, false)?;
        while let Some((position, name)) = walk.key().and_then(records::parse_record_key) {
            other.clear();
            put_name_key(&mut other, epoch, name);
            if (BuildPoint { epoch, position }) < built && store.peek(&other)?.is_none() {
                report(format!("the name index lacks a key; {}", name.escape_ascii()));
            }
            walk.next()?;
        }
    }
    Ok(())
}
