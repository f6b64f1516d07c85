//! Reads the source of a live import for the hosts of its volume.

use std::sync::Arc;

use anyhow::Result;
use block::{BlockDevice, IoError, IoErrorKind};
use pool_api::worker_link::{SourceRead, WorkerReport};
use pool_catalog::stream::Blob;
use reactor::BlockingDevice;

use crate::node_link::NodeLink;

/// The number of reads that the source gets at a time.
const READERS: usize = 16;

/// Reads whole blocks of the source, and returns the bytes that were asked for.
fn read(
    source: &BlockingDevice,
    block_bytes: u64,
    SourceRead { offset, len, .. }: SourceRead,
) -> Result<Vec<u8>, IoError> {
    let start = offset / block_bytes * block_bytes;
    let end = (offset + u64::from(len)).next_multiple_of(block_bytes);
    let blocks = source.read(start, (end - start) as usize)?;

    Ok(blocks[(offset - start) as usize..][..len as usize].to_vec())
}

/// Returns once the node has closed the link, or the source is gone.
fn serve(device: Arc<dyn BlockDevice>, link: &NodeLink) -> Result<()> {
    let block_bytes = device.geometry().logical_block_bytes.into();
    let source = BlockingDevice::open(device)?;

    loop {
        let request: SourceRead = link.receive()?;
        let data = match read(&source, block_bytes, request) {
            Err(error) if error.kind == IoErrorKind::Medium => None,
            result => Some(Blob(result?)),
        };

        link.report(&WorkerReport::Data(request.id, data))?;
    }
}

/// Answers the node's reads in the background. If that fails, the process ends, and the node sends the reads to the next one.
pub fn answer_reads(device: &Arc<dyn BlockDevice>, link: &Arc<NodeLink>) -> Result<()> {
    for _ in 0..READERS {
        let device = Arc::clone(device);
        let link = Arc::clone(link);

        runtime::task::detach("import-read", move || {
            if let Err(error) = serve(device, &link) {
                link.abort(&format!("cannot read the source: {error:#}"));
            }
        })?;
    }

    Ok(())
}
