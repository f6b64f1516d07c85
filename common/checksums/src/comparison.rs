//! The checksums with which two disks are compared without sending their data.

use std::ops::Range;

use block::{IoError, IoErrorKind, Request};
use zerocopy::FromBytes;

use crate::executor::Io;
use crate::format::{BLOCK_BYTES, LOST, PAGE_DATA_BYTES, Page, by_page};
use crate::locks::LockMode;

/// The checksums of this much aligned data are compared together. They are in one page, and fit in one packet.
pub const WINDOW_BYTES: u64 = PAGE_DATA_BYTES / 3;

/// The checksums of a window's blocks. A block without a settled checksum has 0.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct WindowSums(Vec<u32>);

impl WindowSums {
    /// The window that contains an offset.
    pub fn window(offset: u64) -> Range<u64> {
        let start = offset / WINDOW_BYTES * WINDOW_BYTES;

        start..start.saturating_add(WINDOW_BYTES)
    }

    /// Decodes the result of a read at `offset` with [`crate::Access::Sums`].
    pub fn decode(offset: u64, block: &[u8]) -> Option<WindowSums> {
        let (page, _) = Page::read_from_prefix(block).ok()?;
        let window = WindowSums::window(offset);
        let settled =
            |block| if page.sum(block) > LOST && !page.is_marked(block) { page.sum(block) } else { 0 };

        Some(WindowSums((window.start / BLOCK_BYTES..window.end / BLOCK_BYTES).map(settled).collect()))
    }

    /// The checksum of the block at an offset within the window.
    pub fn get(&self, offset: u64) -> Option<u32> {
        self.0.get((offset % WINDOW_BYTES / BLOCK_BYTES) as usize).copied().filter(|sum| *sum != 0)
    }
}

impl Io {
    /// See [`crate::Access::Sums`].
    pub async fn read_page(&self, request: &mut Request) -> Result<(), IoError> {
        let is_covered = !self.state().covered(request.offset, 1).is_empty();
        let out = request
            .bufs
            .first_mut()
            .and_then(|buf| buf.get_mut(..size_of::<Page>()))
            .filter(|_| is_covered)
            .ok_or(IoErrorKind::OutOfRange)?;

        self.inspect(request.offset / PAGE_DATA_BYTES, |page| {
            out.copy_from_slice(zerocopy::IntoBytes::as_bytes(page));
        })
        .await;
        Ok(())
    }

    /// See [`crate::Access::Doubt`].
    pub async fn doubt(&self, request: &mut Request) -> Result<(), IoError> {
        let guard = self.lock(request.offset, request.len, LockMode::Exclusive).await;
        if guard.blocks.is_empty() {
            return Ok(());
        }

        self.begin_change(&guard.blocks).await?;
        for (index, blocks) in by_page(&guard.blocks) {
            self.update(index, |page, _| {
                for block in blocks {
                    if !page.is_marked(block) {
                        page.store(block, LOST);
                        page.in_doubt.set(block, true);
                    }
                }
            })
            .await;
        }
        self.end_change(&guard.blocks);
        Ok(())
    }
}
