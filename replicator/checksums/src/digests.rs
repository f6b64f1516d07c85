//! Summaries of checksums, with which a scrub compares two disks without sending their data.
use std::ops::Range;

use block::{IoError, IoErrorKind, Request};
use serde::{Deserialize, Serialize};

use crate::executor::Io;
use crate::format::{BLOCK_BYTES, LOST, PAGE_BLOCKS, PAGE_DATA_BYTES, Page, by_page};
use crate::locks::LockMode;

/// The amount of data that one digest covers.
pub const DIGEST_DATA_BYTES: u64 = 64 << 10;
const DIGEST_BLOCKS: u64 = DIGEST_DATA_BYTES / BLOCK_BYTES;

/// The digests of [`PAGE_DATA_BYTES`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PageDigests {
    /// A digest is missing if one of its blocks has no settled checksum.
    pub digests: Vec<Option<u32>>,
}

impl PageDigests {
    /// Decodes the result of a read with [`crate::Access::Digests`].
    pub fn decode(block: &[u8]) -> Option<PageDigests> {
        let (page, _) = <Page as zerocopy::FromBytes>::read_from_prefix(block).ok()?;
        let digest = |mut blocks: Range<u64>| {
            blocks.try_fold(0, |crc, block| {
                (page.sum(block) > LOST && !page.is_marked(block))
                    .then(|| crc32c::crc32c_append(crc, &page.sum(block).to_be_bytes()))
            })
        };
        let digests = (0..PAGE_BLOCKS)
            .step_by(DIGEST_BLOCKS as usize)
            .map(|first| digest(first..first + DIGEST_BLOCKS));

        Some(PageDigests { digests: digests.collect() })
    }
}

impl Io {
    /// See [`crate::Access::Digests`].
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
