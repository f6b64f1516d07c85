//! Lists the out-of-sync blocks for an administrator.

use std::ops::Range;

use replicator_formats::ondisk::bitmap::{BitmapCursor, CursorResult};

use super::LocalDisk;

/// One batch of the list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutOfSyncBatch {
    /// Runs of 4 KiB blocks. A run may start where the previous one ends.
    pub runs: Vec<Range<u64>>,
    /// The block from which to continue, if there are more runs or their page is still being read. `None` at the end.
    pub next: Option<u64>,
}

impl LocalDisk {
    /// Lists up to `max_runs` runs of out-of-sync blocks, starting at `from`. `None` if there is no disk with a readable bitmap.
    pub fn differing(&mut self, from: u64, max_runs: usize) -> Option<OutOfSyncBatch> {
        let bitmap = self.bitmap()?;
        let mut cursor = BitmapCursor::at(from);
        let mut found = OutOfSyncBatch::default();
        while found.next.is_none() {
            if found.runs.len() >= max_runs {
                found.next = Some(cursor.position());
                break;
            }
            match bitmap.next_blocks(&mut cursor).ok()? {
                CursorResult::Blocks(run) => found.runs.push(run),
                CursorResult::Wait => found.next = Some(cursor.position()),
                CursorResult::End => break,
            }
        }
        // A page that is being read stays cached for the next call.
        bitmap.close(&mut cursor);

        Some(found)
    }
}
