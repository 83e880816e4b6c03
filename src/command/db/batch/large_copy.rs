//! Copies the elements of a value for `COPY` and `MOVE`. A value on disk may be larger than the memory.
//!
//! A single server writes the elements of a large value in parts, ahead of its batch. No record refers to their new id until that batch
//! commits, so no reader sees them. The first part also writes a [mark](crate::command::db::format::copy_key), and the batch deletes it.
//!
//! **Invariant:** elements without a record have a mark. A mark whose key is not locked belongs to a copy that has failed, was undone, or
//! was ended by a crash. Maintenance deletes it together with its elements.
//!
//! **Limits:** in a cluster the copy is one write, since all pending writes wait in memory. It counts as [collected](super::collected).

use crate::base::Result;
use crate::command::Failure;
use crate::command::db::format::{copy_key, copy_keys, parse_copy_key};
use crate::command::db::{Ctx, Databases, Plan, damaged, records};
use crate::env::Env;
use crate::lsm::WriteBatch;
use std::sync::atomic::Ordering;

/// The bytes of elements that are written together.
const PART_BYTES: u64 = 1 << 20;

impl Ctx<'_> {
    /// Copies the elements of an epoch and an id to a new id for `key`, in the selected database. Returns that id.
    pub(super) fn copy_elements(&mut self, epoch: u32, id: u64, key: &[u8]) -> Result<u64, Failure> {
        let new = self.new_id(key)?;
        let (low, high) = records::element_range(epoch, id);
        let prefix = self.element_key(new);
        let mark = copy_key(self.epoch, new);
        let in_parts = self.shared.copies_in_parts();
        let part_bytes = if in_parts { self.internal_limit("cmd.copy_part_bytes", PART_BYTES) } else { u64::MAX };
        let mut copies = Vec::new();
        let mut bytes = 0;
        let mut is_marked = false;
        let mut walk = self.elements(&low, &high, false)?.counted((!in_parts).then_some(&self.work.collected), true);

        while let Some((raw, value)) = walk.next()? {
            copies.push(([&prefix, &raw[prefix.len()..]].concat(), value.to_vec()));
            bytes += (raw.len() + value.len()) as u64;
            if bytes >= part_bytes {
                let mut writes = WriteBatch::new();
                if !is_marked {
                    writes.put(&mark, key);
                }
                for (raw, value) in copies.drain(..) {
                    writes.put(raw, value);
                }
                let written = self.store.write(&mut writes);
                self.shared.note_copy_mark();
                written?;
                bytes = 0;
                is_marked = true;
            }
        }

        drop(walk);
        for (raw, value) in copies {
            self.put_element(&raw, value);
        }

        if is_marked {
            self.delete_element(&mark);
        }
        Ok(new)
    }
}

impl<E: Env> Databases<E> {
    /// Lists the marks of copies, each with the key that it is for.
    pub(in crate::command::db) fn copy_marks(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let (low, high) = copy_keys();
        let mut marks = Vec::new();
        let mut walk = self.store.walk(&low, &high, false)?;
        while let Some(mark) = walk.key() {
            marks.push((mark.to_vec(), walk.value()?.to_vec()));
            walk.next()?;
        }
        Ok(marks)
    }

    /// Deletes the elements of copies that no batch has completed. After a failure the next call tries again.
    pub(in crate::command::db) fn delete_abandoned_copies(&self, plan: &mut Plan) -> Result<()> {
        if !self.leftovers.may_have_copy_marks.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        let delete = |(mark, key): (Vec<u8>, Vec<u8>)| {
            plan.clear();
            plan.add_key(&key);
            let _locked = self.lock(plan);
            if self.store.get(&mark)?.is_none() {
                return Ok(());
            }
            let (epoch, id) = parse_copy_key(&mark).ok_or_else(|| damaged("unknown mark of a copy"))?;
            let (low, high) = records::element_range(epoch, id);
            let mut writes = WriteBatch::new();
            writes.delete_range(low..high);
            writes.delete(&mark);
            self.store.write(&mut writes).map(drop)
        };
        let deleted = self.copy_marks().and_then(|marks| marks.into_iter().try_for_each(delete));
        deleted.inspect_err(|_| self.leftovers.may_have_copy_marks.store(true, Ordering::Release))
    }
}
