//! Directory growth. Entries start in the dinode. When it is full, they move to leaves that a hash table points to. A full leaf is
//! split, which may double the table. Once the table has its maximum size, full leaves are chained instead.

use gfs2_formats::ondisk::{Dinode, DinodeFlags, InodeType, Inum, Leaf, MetaType, dirents};

use crate::fs::block_map::read_bytes;
use crate::fs::change::FsChange;
use crate::fs::directory::{chain, index, leaf};
use crate::fs::error::OpResult;
use crate::fs::file_data::write_bytes;
use crate::fs::view::{BlockView, require_blocks};

/// `GFS2_DIR_MAX_DEPTH`
const DEPTH_MAX: u16 = 17;
/// The maximum number of leaves that one change frees.
const LEAVES_MAX: usize = 1024;

/// The directory entries of one block.
type BlockEntries = Vec<(Inum, InodeType, Vec<u8>)>;

fn used_entries(view: &dyn BlockView, inode: u64, block: u64, start: usize) -> OpResult<BlockEntries> {
    let mut entries = Vec::new();
    for entry in dirents::entries(block, view.block(inode, block)?, start) {
        let entry = entry?;
        let kind = InodeType::ALL.into_iter().find(|kind| *kind as u16 == entry.dirent.kind);
        if let (true, Some(kind)) = (entry.is_used(), kind) {
            entries.push((entry.dirent.inum, kind, entry.name.to_vec()));
        }
    }

    Ok(entries)
}

impl FsChange<'_> {
    /// Replaces the entries of a leaf.
    fn fill_leaf(&mut self, inode: u64, at: u64, header: Leaf, entries: &BlockEntries) -> OpResult<()> {
        let block = self.edit_metadata(inode, at, MetaType::Leaf)?;
        dirents::clear(block, Leaf::BYTES);

        for (inum, kind, name) in entries {
            dirents::insert(block, Leaf::BYTES, *inum, *kind, name);
        }

        Leaf { entries: entries.len() as u16, ..header }.write(block);
        Ok(())
    }

    fn new_leaf(
        &mut self,
        inode: &mut Dinode,
        depth: u16,
        distance: u32,
        entries: &BlockEntries,
    ) -> OpResult<u64> {
        let at = self.allocate_metadata_block(inode, MetaType::Leaf)?;
        let changed = self.now.0;
        let changed_ns = self.now.1;
        let inode = inode.inum.addr;
        let header =
            Leaf { depth, dirent_format: 1200, inode, distance, changed, changed_ns, ..Leaf::default() };

        self.fill_leaf(inode, at, header, entries)?;
        Ok(at)
    }

    /// Moves the entries from the dinode to a leaf, and creates a hash table whose slots all point to that leaf.
    pub(crate) fn convert_to_exhash(&mut self, inode: &mut Dinode) -> OpResult<()> {
        let addr = inode.inum.addr;
        let entries = used_entries(self, addr, addr, Dinode::BYTES)?;
        let leaf = self.new_leaf(inode, 0, 1, &entries)?;
        let pointers = self.geometry().table_pointers();
        let block = self.edit_metadata(addr, addr, MetaType::Dinode)?;

        block[Dinode::BYTES..].fill(0);
        for pointer in block[Dinode::BYTES..].chunks_exact_mut(8).take(pointers) {
            pointer.copy_from_slice(&leaf.to_be_bytes());
        }

        inode.size = pointers as u64 * 8;
        inode.depth = pointers.trailing_zeros() as u16;
        inode.flags |= DinodeFlags::EXHASH;
        inode.payload_format = 0;
        Ok(())
    }

    /// Finds or creates a leaf for this hash with space for a name of `name_len` bytes.
    pub(crate) fn leaf_with_space(
        &mut self,
        inode: &mut Dinode,
        hash: u32,
        name_len: usize,
    ) -> OpResult<u64> {
        loop {
            let first = leaf(self, inode, index(inode, hash))?;
            let leaves = chain(self, inode.inum.addr, first)?;
            for at in &leaves {
                if dirents::has_space(self.block(inode.inum.addr, *at)?, Leaf::BYTES, name_len) {
                    return Ok(*at);
                }
            }

            let depth = Leaf::read(self.block(inode.inum.addr, first)?).depth;
            if depth < inode.depth {
                self.split_leaf(inode, index(inode, hash), first)?;
            } else if inode.depth < DEPTH_MAX {
                self.double_table(inode)?;
            } else {
                let last = leaves.last().copied().unwrap_or(first);
                let next = self.new_leaf(inode, depth, leaves.len() as u32 + 1, &BlockEntries::new())?;
                let block = self.edit_metadata(inode.inum.addr, last, MetaType::Leaf)?;
                Leaf { next, ..Leaf::read(block) }.write(block);
            }
        }
    }

    /// Moves the lower half of a leaf's slots, and their entries, to a new leaf.
    fn split_leaf(&mut self, inode: &mut Dinode, index: u64, old: u64) -> OpResult<()> {
        let header = Leaf::read(self.metadata(inode.inum.addr, old, MetaType::Leaf)?);
        let slots = 1u64 << (inode.depth - header.depth);
        let start = index / slots * slots;
        let middle = start + slots / 2;
        let entries = used_entries(self, inode.inum.addr, old, Leaf::BYTES)?;
        let is_low = |name: &[u8]| crate::fs::directory::index(inode, dirents::hash(name)) < middle;
        let (low, high): (BlockEntries, BlockEntries) =
            entries.into_iter().partition(|(_, _, name)| is_low(name));
        let new = self.new_leaf(inode, header.depth + 1, 1, &low)?;

        self.fill_leaf(inode.inum.addr, old, Leaf { depth: header.depth + 1, ..header }, &high)?;
        let pointers = new.to_be_bytes().repeat((slots / 2) as usize);
        write_bytes(self, inode, start * 8, &pointers)
    }

    /// Doubles the hash table, so that it uses one more bit of the hash.
    fn double_table(&mut self, inode: &mut Dinode) -> OpResult<()> {
        let old = read_bytes(self, inode, 0, inode.size as usize)?;
        let new: Vec<u8> = old.chunks_exact(8).flat_map(|pointer| [pointer, pointer].concat()).collect();
        write_bytes(self, inode, 0, &new)?;
        inode.depth += 1;
        Ok(())
    }

    /// Frees leaves of an unlinked directory. Returns true when none remain.
    pub(crate) fn free_leaves(&mut self, inode: &mut Dinode) -> OpResult<bool> {
        let table = read_bytes(self, inode, 0, inode.size as usize)?;
        let pointers =
            table.chunks_exact(8).map(|bytes| bytes.first_chunk().map_or(0, |b| u64::from_be_bytes(*b)));
        let mut leaves: Vec<(u64, u64, u64)> = Vec::new();

        for (slot, leaf) in (0..).zip(pointers) {
            match leaves.last_mut() {
                Some((last, _, count)) if *last == leaf => *count += 1,
                _ => leaves.push((leaf, slot, 1)),
            }
        }

        leaves.retain(|(leaf, ..)| *leaf != 0);
        require_blocks(
            self,
            inode.inum.addr,
            &leaves.iter().take(LEAVES_MAX).map(|(leaf, ..)| *leaf).collect::<Vec<_>>(),
        )?;

        for (leaf, slot, count) in leaves.iter().take(LEAVES_MAX) {
            if self.is_large() {
                return Ok(false);
            }

            for at in chain(self, inode.inum.addr, *leaf)? {
                self.free_inode_block(inode, at)?;
            }

            write_bytes(self, inode, slot * 8, &vec![0; *count as usize * 8])?;
        }

        Ok(leaves.len() <= LEAVES_MAX)
    }
}
