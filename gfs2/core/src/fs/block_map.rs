//! Block mapping: the pointer trees that locate an inode's data.

use gfs2_formats::ondisk::{Dinode, Geometry, HEADER_BYTES, MetaType};

use crate::fs::block_map;
use crate::fs::error::{OpResult, corruption_error};
use crate::fs::view::BlockView;

/// A run of data blocks that are contiguous on the disk, or a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The first block, or `None` for a hole.
    pub block: Option<u64>,
    /// The length in blocks.
    pub count: u64,
}

impl Extent {
    /// A hole that never ends.
    pub const UNBOUNDED_HOLE: Extent = Extent { block: None, count: u64::MAX };
}

/// How an inode's data is journaled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JournalingMode {
    /// Written in place, without the journal.
    Unjournaled,
    /// Written through the journal.
    Journaled,
    /// A directory's hash table, whose blocks are metadata with headers.
    Table,
}

impl JournalingMode {
    pub fn of(inode: &Dinode) -> JournalingMode {
        match inode.has(gfs2_formats::ondisk::DinodeFlags::JDATA) {
            _ if inode.is_directory() => JournalingMode::Table,
            true => JournalingMode::Journaled,
            false => JournalingMode::Unjournaled,
        }
    }

    /// The number of data bytes in one block.
    pub fn bytes(self, geometry: Geometry) -> u64 {
        if self == JournalingMode::Table { geometry.bytes_after_header() } else { geometry.bytes() }
    }
}

pub(crate) fn pointer(block: &[u8], at: usize) -> u64 {
    block.get(at..).and_then(|rest| rest.first_chunk()).map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// The number of data blocks that one pointer covers if it has `level` levels below it.
pub(crate) fn span(geometry: Geometry, level: u16) -> u64 {
    (0..level).fold(1, |span: u64, _| span.saturating_mul(geometry.pointers() as u64))
}

/// The byte offset of the pointer at `level` on the path to data block `index`.
pub(crate) fn pointer_offset(geometry: Geometry, inode: &Dinode, level: u16, index: u64) -> usize {
    let slot = index / span(geometry, level);
    let is_top_level = level + 1 == inode.height;
    let slot = if is_top_level { slot } else { slot % geometry.pointers() as u64 };
    slot as usize * 8 + if is_top_level { Dinode::BYTES } else { HEADER_BYTES }
}

/// Maps data block `index` of an inode that is not stuffed.
pub fn find(view: &dyn BlockView, inode: &Dinode, index: u64) -> OpResult<Extent> {
    let geometry = view.geometry();
    if index >= geometry.blocks_at_height(inode.height) {
        return Ok(Extent { block: None, count: u64::MAX - index });
    }

    let mut at = inode.inum.addr;
    for level in (0..inode.height).rev() {
        let kind = if level + 1 == inode.height { MetaType::Dinode } else { MetaType::Indirect };
        let block = view.metadata(inode.inum.addr, at, kind)?;
        let offset = pointer_offset(geometry, inode, level, index);
        at = pointer(block, offset);

        let run_length = |next: &dyn Fn(u64) -> u64| {
            let more = (offset..block.len() - 7).step_by(8).zip(0..);
            more.take_while(|(offset, number)| pointer(block, *offset) == next(*number)).count() as u64
        };

        let span = span(geometry, level);
        if at == 0 {
            return Ok(Extent {
                block: None,
                count: (run_length(&|_| 0) * span).saturating_sub(index % span).max(1),
            });
        }

        let blocks = view.file_system().system.blocks;
        if at >= blocks {
            return Err(corruption_error(
                at,
                "a pointer",
                at,
                "must point to a block within the file system",
            ));
        }

        if level == 0 {
            return Ok(Extent {
                block: Some(at),
                count: run_length(&|number| at.wrapping_add(number)).min(blocks - at),
            });
        }
    }

    Ok(Extent { block: None, count: 1 })
}

/// Reads journaled or stuffed data, which is accessed through the block cache.
pub(crate) fn read_bytes(view: &dyn BlockView, inode: &Dinode, offset: u64, len: usize) -> OpResult<Vec<u8>> {
    let mut out = vec![0; len];
    if inode.is_stuffed() {
        let content = &view.metadata(inode.inum.addr, inode.inum.addr, MetaType::Dinode)?[Dinode::BYTES..];
        let available = content.get(offset as usize..).unwrap_or_default();
        let len = available.len().min(len);
        out[..len].copy_from_slice(&available[..len]);
        return Ok(out);
    }

    let journaling = JournalingMode::of(inode);
    let bytes_per_block = journaling.bytes(view.geometry());
    let header = view.geometry().block_bytes - bytes_per_block as usize;
    let mut done = 0;
    while done < len {
        let at = offset + done as u64;
        let block_offset = (at % bytes_per_block) as usize;
        let chunk_len = (bytes_per_block as usize - block_offset).min(len - done);

        if let Some(block) = block_map::find(view, inode, at / bytes_per_block)?.block {
            let block = if journaling == JournalingMode::Table {
                view.metadata(inode.inum.addr, block, MetaType::Table)?
            } else {
                view.block(inode.inum.addr, block)?
            };
            out[done..done + chunk_len]
                .copy_from_slice(&block[header + block_offset..header + block_offset + chunk_len]);
        }

        done += chunk_len;
    }

    Ok(out)
}
