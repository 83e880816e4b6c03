//! Copies a value's elements for `COPY` and `MOVE`, including on-disk values that are larger than RAM.
//!
//! A standalone server writes a large value's elements in chunks before the batch commits. Readers cannot see them,
//! because no record refers to the new id until then. The first chunk also writes a
//! [copy marker](crate::command::db::format::copy_key), which the batch deletes.
//!
//! **Invariant:** elements without a record have a marker. A marker whose key is not locked belongs to a copy that
//! failed, was rolled back or was interrupted by a crash. [Maintenance](crate::command::db::upkeep::leftovers) deletes
//! it along with its elements. **Checked by** `parts_of_a_copy_without_a_commit_are_deleted`.
//!
//! **Limits:** in a cluster the copy is a single write, because all pending writes are held in memory anyway. It counts
//! toward the [per-command memory limit](super::collected).

use crate::command::Failure;
use crate::command::db::format::copy_key;
use crate::command::db::{Ctx, records};
use crate::lsm::WriteBatch;

/// The chunk size for a large copy.
const PART_BYTES: u64 = 1 << 20;

impl Ctx<'_> {
    /// Copies collection `id` in `epoch` to a new id for `key`, in the selected database. Returns that id.
    pub(super) fn copy_elements(&mut self, epoch: u32, id: u64, key: &[u8]) -> Result<u64, Failure> {
        let new_id = self.new_id(key)?;
        let prefix = self.element_key(new_id);
        let marker = copy_key(self.epoch, new_id);

        // A copy in one part is held in memory whole, so it counts towards the limit of the command.
        let in_parts = self.shared.copies_in_parts();
        let part_bytes = if in_parts { self.internal_limit("cmd.copy_part_bytes", PART_BYTES) } else { u64::MAX };
        let collected = if in_parts { None } else { Some(&self.work.collected) };

        let mut copies = Vec::new();
        let mut bytes = 0;
        let mut is_marked = false;
        let (low, high) = records::element_range(epoch, id);
        let mut walk = self.elements(&low, &high, false)?.counted(collected, true);
        while let Some((raw, value)) = walk.next()? {
            copies.push(([&prefix, &raw[prefix.len()..]].concat(), value.to_vec()));
            bytes += (raw.len() + value.len()) as u64;
            if bytes < part_bytes {
                continue;
            }

            let mut writes = WriteBatch::new();
            if !is_marked {
                writes.put(&marker, key);
            }
            for (raw, value) in copies.drain(..) {
                writes.put(raw, value);
            }

            // Maintenance deletes the parts if the batch does not commit.
            let written = self.store.write(&mut writes);
            self.shared.note_copy_marker();
            written?;
            bytes = 0;
            is_marked = true;
        }
        drop(walk);

        // The last chunk and the marker deletion commit with the batch.
        for (raw, value) in copies {
            self.put_element(&raw, value);
        }
        if is_marked {
            self.delete_element(&marker);
        }
        Ok(new_id)
    }
}
