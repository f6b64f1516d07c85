//! The queues in which the peer's writes wait before they reach the local disk.

use std::collections::VecDeque;

use replicator_formats::ondisk::Bitmap;
use replicator_formats::ondisk::bitmap::BitmapVersion;

use crate::peer::operation::PeerWriteKey;

/// Maximum amount of peer data waiting for the local disk. Beyond it, the peer's packets are not read.
const PEER_WRITE_BYTES_MAX: u64 = 64 << 20;

/// The peer's writes in flight.
#[derive(Debug, Default)]
pub struct PeerWriteQueues {
    /// Writes that wait for the peer's earlier acknowledgements, in order of arrival.
    unsequenced: VecDeque<PeerWriteKey>,
    behind_superblock: Vec<PeerWriteKey>,
    /// Writes that wait for the end of an epoch.
    behind_epoch: Vec<PeerWriteKey>,
    /// Writes of a diskless peer that wait for the next bitmap write, because their bits must be on stable storage first.
    unmarked: Vec<PeerWriteKey>,
    /// Writes whose bits are in the bitmap write in flight.
    awaiting_bitmap_write: Vec<PeerWriteKey>,
    /// The pages of that bitmap write that are not yet on stable storage.
    pages: Vec<(u32, BitmapVersion)>,
    /// The total payload, including writes that are already submitted to the disk.
    bytes: u64,
}

impl PeerWriteQueues {
    /// Adds a write that has arrived.
    pub fn add(&mut self, key: PeerWriteKey, data_bytes: u64) {
        self.bytes += data_bytes;
        self.unsequenced.push_back(key);
    }

    /// Accounts for a write that has finished or was dropped.
    pub fn removed(&mut self, data_bytes: u64) {
        self.bytes -= data_bytes;
    }

    /// Whether the peer writes faster than this node's disk.
    pub fn is_full(&self) -> bool {
        self.bytes > PEER_WRITE_BYTES_MAX
    }

    pub fn first_unsequenced(&self) -> Option<PeerWriteKey> {
        self.unsequenced.front().copied()
    }

    pub fn pop_unsequenced(&mut self) {
        self.unsequenced.pop_front();
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn iter(&self) -> impl Iterator<Item = PeerWriteKey> {
        let others =
            [&self.behind_superblock, &self.behind_epoch, &self.unmarked, &self.awaiting_bitmap_write];

        self.unsequenced.iter().chain(others.into_iter().flatten()).copied()
    }

    pub fn wait_for_superblock(&mut self, key: PeerWriteKey) {
        self.behind_superblock.push(key);
    }

    pub fn take_superblock_waiters(&mut self) -> Vec<PeerWriteKey> {
        std::mem::take(&mut self.behind_superblock)
    }

    pub fn wait_for_epoch(&mut self, key: PeerWriteKey) {
        self.behind_epoch.push(key);
    }

    pub fn take_epoch_waiters(&mut self) -> Vec<PeerWriteKey> {
        std::mem::take(&mut self.behind_epoch)
    }

    pub fn wait_for_bitmap(&mut self, key: PeerWriteKey) {
        self.unmarked.push(key);
    }

    /// Tracks the bitmap pages that are being saved. Once the next batch of writes has its bits set, starts saving the pages for that
    /// batch.
    pub fn save_marks(&mut self, bitmap: &mut Bitmap, are_bits_set: bool) {
        self.pages.retain(|&(page, version)| !bitmap.is_saved(page, version));
        if self.awaiting_bitmap_write.is_empty() && !self.unmarked.is_empty() && are_bits_set {
            self.awaiting_bitmap_write = std::mem::take(&mut self.unmarked);
            self.pages = bitmap.save_pages_with_set_bits();
        }
    }

    /// Takes the batch of writes whose bits are on stable storage, or never will be because the disk is gone.
    pub fn take_marked(&mut self, has_disk: bool) -> Vec<PeerWriteKey> {
        if !self.pages.is_empty() && has_disk {
            return Vec::new();
        }

        self.pages.clear();
        std::mem::take(&mut self.awaiting_bitmap_write)
    }

    /// Empties the queues. Each write's payload still counts until the write is removed.
    pub fn connection_lost(&mut self) {
        *self = PeerWriteQueues { bytes: self.bytes, ..PeerWriteQueues::default() };
    }
}
