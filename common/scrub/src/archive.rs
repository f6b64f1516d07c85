//! The archive of the blocks that were replaced after a crash, although they may have been the good copies.
//!
//! `TIME.blocks` holds raw blocks. Each line of `TIME.index-v1` has a block's number on the disk and its position in that file. Both
//! files only grow, and a line is written only after its block is durable.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use checksums::{ARCHIVE_REQUESTS_MAX, ArchiveFn, ArchiveRequest, BLOCK_BYTES};
use runtime::{state, task};

use crate::unix_time;

/// The free space that is left for the node's other state.
pub(crate) const RESERVED_BYTES: u64 = 16 << 20;
const INDEX_EXTENSION: &str = "index-v1";

/// Starts the thread that writes to `directory`. It ends when the result is dropped.
pub(crate) fn start(directory: PathBuf) -> io::Result<ArchiveFn> {
    let (sender, requests) = sync_channel::<ArchiveRequest>(ARCHIVE_REQUESTS_MAX);
    task::detach("block-archive", move || {
        let mut current = None;
        for first in &requests {
            let batch = Vec::from_iter([first].into_iter().chain(requests.try_iter()));
            let path = current.take().filter(|path: &PathBuf| path.exists()).unwrap_or_else(|| {
                tracing::warn!(directory = %directory.display(), "the peer's data replaces blocks whose checksums a crash has left in doubt; saving their previous contents");
                directory.join(format!("{}.blocks", unix_time()))
            });

            let blocks = Vec::from_iter(batch.iter().flat_map(|request| &request.blocks));
            match state::make_dir(&directory).and_then(|()| append(&path, &blocks)) {
                Ok(()) => {
                    current = Some(path);
                    batch.into_iter().for_each(ArchiveRequest::confirm);
                }
                Err(error) => {
                    tracing::error!(directory = %directory.display(), %error, "cannot save the blocks that the peer's data would overwrite; free some space there, then run `drbdadm attach`");
                }
            }
        }
    })?;

    Ok(Arc::new(move |request| drop(sender.try_send(request))))
}

fn append(path: &Path, blocks: &[&(u64, Vec<u8>)]) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
    let space = rustix::fs::fstatvfs(&file)?;
    if space.f_bavail.saturating_mul(space.f_frsize) < RESERVED_BYTES + blocks.len() as u64 * BLOCK_BYTES {
        return Err(io::ErrorKind::StorageFull.into());
    }

    let mut lines = Vec::new();
    for (position, (block, data)) in (file.metadata()?.len().div_ceil(BLOCK_BYTES)..).zip(blocks) {
        file.write_all_at(data, position * BLOCK_BYTES)?;
        writeln!(lines, "{block} {position}")?;
    }

    file.sync_data()?;
    let mut index =
        File::options().append(true).create(true).mode(0o600).open(path.with_extension(INDEX_EXTENSION))?;
    let end = index.metadata()?.len();

    index
        .write_all(&lines)
        .and_then(|()| index.sync_data())
        .or_else(|error| index.set_len(end).and(Err(error)))?;

    path.ancestors().skip(1).take(2).try_for_each(|directory| File::open(directory)?.sync_all())
}

/// The number of blocks in `directory`.
pub(crate) fn count_blocks(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.path().extension() != Some(INDEX_EXTENSION.as_ref()))
        .filter_map(|entry| Some(entry.metadata().ok()?.len() / BLOCK_BYTES))
        .sum()
}
