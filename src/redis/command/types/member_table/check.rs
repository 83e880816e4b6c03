//! Checks the invariants of hashes and sets; part of [`Databases::check`](crate::command::Databases::check).

use super::format::{self, Cell, SORT_KEY_AT, decode_element};
use super::{PackedMember, Sample, Table};
use crate::command::db::{Report, StoredValue};
use crate::command::model::format::{ELEMENT_PREFIX_BYTES, Encoding, Header, Kind};
use crate::command::model::number::parse_integer;
use crate::command::types::packed::{self, PackedItems};
use aidb_engine::base::Result;
use std::collections::BTreeSet;

/// Reports invariant violations in a value and in its cached in-memory state (its companion).
pub(in crate::command) fn check(value: &StoredValue<'_>, report: &mut Report<'_>) -> Result<()> {
    let StoredValue { header, payload, .. } = *value;
    let sample = value.companion::<Sample>();
    let mut contents = TableContents { all_integers: true, ..TableContents::default() };
    match packed::checked_items(value, report)? {
        Some(items) => contents.packed(header, items, report),
        None => contents.elements(value, report)?,
    }

    let cached =
        sample.zip(format::decode_removed(payload)).into_iter().flat_map(|(sample, removed)| sample.members(removed));
    for member in cached.filter(|member| !contents.contains_member(member)) {
        report(format!("{member:?} is cached but missing from {header:?}"));
    }

    if contents.expiries.first().map(|(time, _)| *time) != header.fields {
        report(format!("next field expiry is {:?} in {header:?}", contents.expiries.first()));
    }
    if header.kind == Kind::Set && header.encoding == Encoding::ByValue && !contents.all_integers {
        report(format!("non-integer member in intset {header:?}"));
    }
    Ok(())
}

/// State accumulated while scanning a table's members.
#[derive(Default)]
struct TableContents {
    members: BTreeSet<Vec<u8>>,
    all_integers: bool,
    /// Field expiry times, with their sort keys.
    expiries: BTreeSet<(u64, Vec<u8>)>,
}

impl TableContents {
    fn member(&mut self, member: &[u8], cell: Cell<'_>) {
        let mut sort_key = Vec::new();
        format::put_sort_key(&mut sort_key, member);
        self.all_integers &= parse_integer(member).is_some();
        self.expiries.extend(cell.expiry.map(|expiry| (expiry, sort_key.clone())));
        self.members.insert(sort_key);
    }

    fn contains_member(&self, member: &[u8]) -> bool {
        let mut sort_key = Vec::new();
        format::put_sort_key(&mut sort_key, member);
        self.members.contains(&sort_key)
    }

    fn packed(&mut self, header: &Header, items: Vec<u8>, report: &mut Report<'_>) {
        let bytes = items.len();
        let table = Table::with(&[], *header, PackedItems::new(items, 0));
        let mut len = 0;
        for entry in table.entries() {
            match entry {
                Ok(PackedMember { member, cell, .. }) => self.member(member, cell),
                Err(failure) => report(format!("{} in {header:?}", failure.text())),
            }
            len += 1;
        }

        if len != self.members.len() || len == 0 || !packed::may_hold(header.encoding, bytes, len) {
            report(format!("{len} packed members, {} of them distinct, in {header:?}", self.members.len()));
        }
    }

    fn elements(&mut self, value: &StoredValue<'_>, report: &mut Report<'_>) -> Result<()> {
        let kind = value.header.kind;
        let payload = value.payload;
        value.check_count(report)?;
        if format::decode_removed(payload).is_none() {
            report(format!("unknown payload {payload:?}"));
        }

        let mut expiry_index = BTreeSet::new();
        value.visit_elements(|raw, stored| {
            let rest = &raw[ELEMENT_PREFIX_BYTES..];
            if rest.first() == Some(&format::MEMBERS) {
                let sort_key = &raw[SORT_KEY_AT..];
                match decode_element(kind, sort_key, stored) {
                    Some((member, cell)) => self.member(member, cell),
                    None => report(format!("unknown element {raw:?}")),
                }
                if !self.members.contains(sort_key) {
                    report(format!("member stored under the wrong sort key: {raw:?}"));
                }
            } else {
                match format::parse_time(rest) {
                    Some((time, sort_key)) => {
                        expiry_index.insert((time, sort_key.to_vec()));
                    }
                    None => report(format!("unknown element {raw:?}")),
                }
            }
        })?;

        if expiry_index != self.expiries {
            report(format!("expiry index: {expiry_index:?}, field expiry times: {:?}", self.expiries));
        }
        Ok(())
    }
}
