//! Finds out whether a disk has a replica's metadata.
use std::io;
use std::time::Duration;

use base::Root;
use linux::disks::RawDisk;
use replicator_formats::ondisk::{
    BLOCK_BYTES, LogStripes, MetadataLayout, MetadataLocation, Superblock, SuperblockError,
};
use runtime::task;

/// A hung disk must not block a command that concerns other disks.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

fn read_superblock(path: &str, location: MetadataLocation, former_bytes: Option<u64>) -> io::Result<bool> {
    let disk = RawDisk::inspect(path)?;
    let size = disk.size_bytes();

    for bytes in [size].into_iter().chain(former_bytes.filter(|bytes| *bytes < size)) {
        // A disk that is too small for metadata has none.
        let Ok(layout) = MetadataLayout::new(location, bytes, LogStripes::default()) else { continue };
        let block = disk.io().read(layout.superblock, BLOCK_BYTES as usize).map_err(io::Error::other)?;

        if !matches!(Superblock::decode(&block, location, bytes), Err(SuperblockError::Magic(_))) {
            return Ok(true);
        }
    }

    Ok(false)
}

/// Whether the disk has metadata, even a damaged one. That of a disk that has grown is still at its end of `former_bytes`.
pub(crate) fn exists(path: &str, location: MetadataLocation, former_bytes: Option<u64>) -> io::Result<bool> {
    let (reply, replies) = task::reply_channel(1);
    let path = path.to_owned();
    task::detach("replica-guard", move || reply.send(read_superblock(&path, location, former_bytes)))?;

    replies.recv_timeout(READ_TIMEOUT).map_err(io::Error::other)?
}

/// The size that a device's disk had when its internal metadata was last written.
pub(crate) fn last_known_bytes(root: &Root, minor: u32) -> Option<u64> {
    let record = std::fs::read_to_string(root.join(format!("/var/lib/drbd/drbd-minor-{minor}.lkbd"))).ok()?;

    record.split_once('\t')?.0.parse().ok()
}
