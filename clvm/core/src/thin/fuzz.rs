//! The fuzz target (tests/fuzz) for arbitrary pool metadata with valid checksums.

use std::cell::RefCell;
use std::sync::{Arc, OnceLock};

use block::{Buf, IoError, IoErrorKind, MemoryDevice};

use crate::thin::block_bytes::{BLOCK_BYTES, BlockBytes};
use crate::thin::layout::BlockKind;
use crate::thin::{Pool, PoolIoFn, PoolIoRequest, PoolMessage, PoolOptions};

const BLOCKS: usize = 128;
const DATA_BYTES: u64 = 512 << 16;

/// Performs a pool's I/O on this buffer.
fn io(metadata: &RefCell<Vec<u8>>) -> Box<PoolIoFn<'_>> {
    Box::new(|request| {
        let mut bytes = metadata.borrow_mut();
        match request {
            PoolIoRequest::Read(at, len) => {
                let found = bytes.get(at as usize..at as usize + len);
                return found.map(Buf::copy_of).ok_or(IoError::at(IoErrorKind::OutOfRange, at));
            }
            PoolIoRequest::Write(blocks) => {
                for (at, new) in blocks {
                    bytes[*at as usize..][..new.len()].copy_from_slice(new);
                }
            }
            PoolIoRequest::Flush(_) | PoolIoRequest::Discard(..) => {}
            PoolIoRequest::Pause => return Err(IoErrorKind::TimedOut.into()),
        }

        Ok(Buf::zeroed(0))
    })
}

fn open(metadata: &RefCell<Vec<u8>>) -> Option<Arc<Pool>> {
    let device = Arc::new(MemoryDevice::new((BLOCKS * BLOCK_BYTES) as u64, 512));
    let data = Arc::new(MemoryDevice::new(DATA_BYTES, 512));
    Pool::open(device, data, PoolOptions::default(), &mut io(metadata)).ok()
}

/// Exercises the volumes by mapping some blocks and unmapping others.
fn exercise(pool: &Pool, io: &mut PoolIoFn<'_>) {
    for volume in 1..4 {
        for block in [0, 7, 150, 151, 9000] {
            let Ok(Some(reservation)) =
                pool.until_done(io, |pool| pool.write().reserve(volume, block, false))
            else {
                continue;
            };

            assert!(reservation.data < DATA_BYTES >> 16, "allocated a data block beyond the device");

            // An error is expected if the metadata is corrupt.
            if pool.until_done(io, |pool| pool.write().map(&reservation)).is_err() {
                pool.write().release_reserved(&reservation);
            }
        }
        drop(pool.until_done(io, |pool| pool.write().unmap(volume, 100..160)));
    }
}

/// Walks everything as an offline check does.
fn inspect(metadata: &[u8]) {
    let read = |at: u64| {
        metadata.chunks(BLOCK_BYTES).nth(at as usize).map(Buf::copy_of).ok_or(IoErrorKind::OutOfRange.into())
    };
    let Ok(Some(inspection)) = crate::thin::Inspection::open(&read) else { return };
    let used = inspection.space_maps(&mut Vec::new());

    for root in inspection.volumes(&mut Vec::new()).into_values() {
        let mut next = 0;
        inspection.mappings(root, &mut std::collections::HashSet::new(), |item| {
            let crate::thin::MappingItem::Mapped(block, data) = item else { return false };
            assert!(block >= next, "mappings are out of order");
            next = block + 1;
            !used.is_free(data)
        });
    }
}

/// Builds a valid pool with volumes that share blocks.
fn valid_pool_image() -> Vec<u8> {
    let metadata = RefCell::new(vec![0; BLOCKS * BLOCK_BYTES]);
    if let Some(pool) = open(&metadata) {
        let mut io = io(&metadata);
        for message in [PoolMessage::CreateThin(1), PoolMessage::CreateThin(2)] {
            drop(pool.execute_message(message, &mut io));
        }

        for block in 0..300 {
            if let Ok(Some(reservation)) =
                pool.until_done(&mut io, |pool| pool.write().reserve(1, block, false))
            {
                drop(pool.until_done(&mut io, |pool| pool.write().map(&reservation)));
            }
        }

        for volume in 3..7 {
            drop(pool.execute_message(PoolMessage::CreateSnap { volume, origin: 1 }, &mut io));
            exercise(&pool, &mut io);
        }

        drop(pool.commit(&mut io));
    }

    metadata.into_inner()
}

/// Determines a block's kind from its checksum.
fn kind(at: u64, bytes: &BlockBytes) -> Option<BlockKind> {
    let kinds = [
        BlockKind::Superblock,
        BlockKind::Node(8),
        BlockKind::Node(24),
        BlockKind::Node(16),
        BlockKind::Node(4),
        BlockKind::Bitmap,
        BlockKind::Index,
    ];
    kinds.into_iter().find(|kind| kind.check(at, bytes).is_ok())
}

/// Mutates a valid pool's metadata as `input` specifies, and exercises the result.
///
/// # Panics
/// A data block beyond the device was allocated, or the committed metadata cannot be opened.
pub fn fuzz(input: &[u8]) {
    static VALID_POOL_IMAGE: OnceLock<Vec<u8>> = OnceLock::new();
    let mut bytes = VALID_POOL_IMAGE.get_or_init(valid_pool_image).clone();
    for patch in input.chunks_exact(8) {
        let block = usize::from(patch[0]) % BLOCKS;
        let offset = usize::from(u16::from_le_bytes([patch[1], patch[2]]));
        let Some(whole) = bytes[block * BLOCK_BYTES..].first_chunk_mut::<BLOCK_BYTES>() else { continue };
        let Some(kind) = kind(block as u64, whole) else { continue };
        let offset = 16 + offset % (BLOCK_BYTES - 21);

        whole[offset..offset + 5].copy_from_slice(&patch[3..]);
        kind.seal(block as u64, whole);
    }
    inspect(&bytes);

    let metadata = RefCell::new(bytes);
    let Some(pool) = open(&metadata) else { return };
    let mut io = io(&metadata);
    drop(pool.volumes(&mut io));
    exercise(&pool, &mut io);
    for message in
        [PoolMessage::CreateSnap { volume: 9, origin: 3 }, PoolMessage::Delete(4), PoolMessage::Delete(1)]
    {
        drop(pool.execute_message(message, &mut io));
    }
    exercise(&pool, &mut io);
    if pool.commit(&mut io).is_ok() {
        assert!(open(&metadata).is_some(), "cannot open the committed metadata");
    }
}
