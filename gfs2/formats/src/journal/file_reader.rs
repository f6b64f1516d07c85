//! Reads whole files and directories directly from a disk, for the few system files that are needed before mounting.

use block::IoError;

use crate::ondisk::pointers;
use crate::ondisk::{
    Dinode, DinodeFlags, Disk, FieldFault, Geometry, HEADER_BYTES, Inum, Leaf, MetaType, dirents,
};

/// The maximum size of a file that is read whole. It equals the maximum size of a journal.
pub const SYSTEM_BYTES_MAX: u64 = 1 << 30;

/// The reason why a file system cannot be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FsReadError {
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] IoError),
    /// An on-disk structure is corrupt.
    #[error(transparent)]
    Corrupt(#[from] FieldFault),
    /// A system directory lacks a required entry.
    #[error(
        "{name} is missing from the directory at block {directory}: the file system is corrupt; run fsck.gfs2 to recreate it"
    )]
    Missing {
        /// The missing name.
        name: String,
        /// The block of the directory that should contain it.
        directory: u64,
    },
}

/// Reads blocks and files.
pub struct FileReader<'a> {
    /// The disk to read.
    pub disk: &'a mut dyn Disk,
    /// The block size and the sizes derived from it.
    pub geometry: Geometry,
}

impl FileReader<'_> {
    /// Reads one block.
    pub fn block(&mut self, at: u64) -> Result<Vec<u8>, IoError> {
        let mut bytes = vec![0; self.geometry.block_bytes];
        self.disk.read(at.saturating_mul(self.geometry.bytes()), &mut bytes)?;
        Ok(bytes)
    }

    /// Reads an inode, and returns it with its block.
    pub fn dinode_of_any_size(&mut self, at: u64) -> Result<(Dinode, Vec<u8>), FsReadError> {
        let block = self.block(at)?;
        let dinode = Dinode::read(&block);
        dinode.check_structure(at, &block, self.geometry).first()?;
        Ok((dinode, block))
    }

    /// Reads an inode that is small enough to be read whole, and returns it with its block.
    pub fn dinode(&mut self, at: u64) -> Result<(Dinode, Vec<u8>), FsReadError> {
        let (dinode, block) = self.dinode_of_any_size(at)?;
        let is_small_enough = dinode.size <= SYSTEM_BYTES_MAX;
        let expected = || format!("must be at most {SYSTEM_BYTES_MAX} for a system file");

        if !is_small_enough {
            return Err(
                FieldFault { block: at, field: "di_size", found: dinode.size, expected: expected() }.into()
            );
        }

        Ok((dinode, block))
    }

    /// The addresses of a file's data blocks, with 0 for a hole. Each block holds `bytes_per_block` bytes of data.
    pub fn blocks(
        &mut self,
        dinode: &Dinode,
        block: &[u8],
        bytes_per_block: u64,
    ) -> Result<Vec<u64>, FsReadError> {
        let wanted = dinode.size.div_ceil(bytes_per_block) as usize;
        let mut level: Vec<u64> = pointers(&block[Dinode::BYTES..]).collect();

        for height in (1..dinode.height).rev() {
            // The number of data blocks that one pointer at this level covers.
            let span = (1..=height).fold(1u64, |all, _| all.saturating_mul(self.geometry.pointers() as u64));
            level.truncate(wanted.div_ceil(span.min(usize::MAX as u64) as usize));

            let mut below = Vec::new();
            for at in level {
                if at == 0 {
                    below.resize(below.len() + self.geometry.pointers(), 0);
                    continue;
                }

                let block = self.block(at)?;
                MetaType::Indirect.check(at, &block).first()?;
                below.extend(pointers(&block[HEADER_BYTES..]));
            }

            level = below;
        }

        level.resize(wanted, 0);
        Ok(level)
    }

    /// Reads a whole file. Strips the block headers of a directory's hash table.
    pub fn read_all(&mut self, at: u64) -> Result<Vec<u8>, FsReadError> {
        let (dinode, block) = self.dinode(at)?;
        let size = dinode.size as usize;
        if dinode.is_stuffed() {
            // The size of a file that is being truncated may exceed what fits in a dinode.
            return Ok(block[Dinode::BYTES..].iter().copied().take(size).collect());
        }

        let header = if dinode.is_directory() { HEADER_BYTES } else { 0 };
        let bytes_per_block = self.geometry.block_bytes - header;
        let mut content = Vec::with_capacity(size);

        for at in self.blocks(&dinode, &block, bytes_per_block as u64)? {
            match at {
                0 => content.resize(content.len() + bytes_per_block, 0),
                at => content.extend(&self.block(at)?[header..]),
            }
        }

        content.truncate(size);
        Ok(content)
    }

    /// The entries of a directory, including "." and "..".
    pub fn names(&mut self, at: u64) -> Result<Vec<(Vec<u8>, Inum)>, FsReadError> {
        let (dinode, block) = self.dinode(at)?;
        let mut names = Vec::new();
        if !dinode.has(DinodeFlags::EXHASH) {
            append_entries(at, &block, Dinode::BYTES, &mut names)?;
            return Ok(names);
        }

        let table = self.read_all(at)?;
        let mut leaves: Vec<u64> = pointers(&table).collect();
        leaves.dedup();

        // Bound the walk. Leaf chains are short, because they start only after the hash table has reached its full size.
        let mut budget = leaves.len() * 2 + 1024;
        for mut leaf in leaves {
            while leaf != 0 && budget > 0 {
                let block = self.block(leaf)?;
                MetaType::Leaf.check(leaf, &block).first()?;
                append_entries(leaf, &block, Leaf::BYTES, &mut names)?;
                leaf = Leaf::read(&block).next;
                budget -= 1;
            }
        }

        Ok(names)
    }
}

fn append_entries(
    at: u64,
    block: &[u8],
    start: usize,
    names: &mut Vec<(Vec<u8>, Inum)>,
) -> Result<(), FieldFault> {
    for entry in dirents::entries(at, block, start) {
        let entry = entry?;
        if entry.is_used() {
            names.push((entry.name.to_vec(), entry.dirent.inum));
        }
    }
    Ok(())
}
