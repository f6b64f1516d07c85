//! Saves blocks before a resync or a repair replaces them, if a crash has left it open which copy is right.

use std::sync::Arc;

use block::{IoError, IoErrorKind, Request};

use super::Io;
use crate::format::{BLOCK_BYTES, PAGE_BLOCKS, checksum, checksums};
use crate::locks::LockMode;
use crate::state::{ARCHIVE_REQUESTS_MAX, ArchiveRequest};

impl Io {
    /// See [`crate::Access::Preserve`]. Blocks of zeroes are left out, because most of them have never been used.
    pub async fn preserve(&self, request: &mut Request) -> Result<(), IoError> {
        let guard = self.lock(request.offset, request.len, LockMode::Shared).await;
        let old = self.fetch(&self.disk, request.offset, request.len).await;
        let mut old_blocks = old.iter().flat_map(|old| old.chunks_exact(BLOCK_BYTES as usize));
        let mut blocks = Vec::new();

        for (block, new_sum) in guard.blocks.clone().zip(checksums(request.offset, &request.bufs)) {
            let single;
            let data = if let Some(data) = old_blocks.next() {
                data
            } else {
                // An unreadable block holds nothing to save, but its neighbors may.
                single = self.fetch(&self.disk, block * BLOCK_BYTES, BLOCK_BYTES).await;
                let Ok(data) = &single else { continue };
                &data[..]
            };

            let sum = checksum(block, data);
            if sum != new_sum
                && !base::bytes::is_zero(data)
                && self.inspect(block / PAGE_BLOCKS, |page| page.sum(block) == sum).await
            {
                blocks.push((block, data.to_vec()));
            }
        }

        drop(guard);
        if blocks.is_empty() { Ok(()) } else { self.archive(blocks).await }
    }

    pub async fn archive(&self, blocks: Vec<(u64, Vec<u8>)>) -> Result<(), IoError> {
        let archive = self.state().archive.clone().ok_or(IoErrorKind::Other)?;
        self.wait_for(|state| {
            (state.archive_requests < ARCHIVE_REQUESTS_MAX).then(|| state.archive_requests += 1)
        })
        .await;

        let is_saved = Arc::default();
        archive(ArchiveRequest::new(blocks, Arc::clone(&is_saved), &self.state));

        self.wait_for(|_| is_saved.get().copied()).await.then_some(()).ok_or(IoErrorKind::Other.into())
    }
}
