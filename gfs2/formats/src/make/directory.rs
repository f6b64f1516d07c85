//! Builds complete directories: linear if the entries fit in the dinode, and hashed otherwise.

use crate::ondisk::{Dinode, Geometry, InodeType, Inum, Leaf, MetaType, dirents};

pub type DirEntries = Vec<(String, Inum, InodeType)>;

/// A hashed directory. Its table holds indexes into `leaves`.
pub struct HashedDirectory {
    pub depth: u16,
    pub table: Vec<usize>,
    pub leaves: Vec<Vec<u8>>,
}

/// Writes the entries after the dinode in `block`. Returns false if they do not fit.
pub fn linear(block: &mut [u8], names: &DirEntries) -> bool {
    dirents::clear(block, Dinode::BYTES);
    names
        .iter()
        .all(|(name, inum, kind)| dirents::insert(block, Dinode::BYTES, *inum, *kind, name.as_bytes()))
}

/// Distributes the entries over leaves.
pub fn build_hashed(geometry: Geometry, directory: Inum, names: &DirEntries) -> HashedDirectory {
    let depth = geometry.table_pointers().trailing_zeros() as u16;
    let mut leaves: Vec<(u16, Vec<u8>)> = Vec::new();
    let mut pending = vec![(0u32, 0u16)];
    while let Some((prefix, bits)) = pending.pop() {
        let has_prefix =
            |name: &str| bits == 0 || dirents::hash(name.as_bytes()) >> (32 - u32::from(bits)) == prefix;
        let mut leaf = vec![0; geometry.block_bytes];
        MetaType::Leaf.write_header(&mut leaf);
        dirents::clear(&mut leaf, Leaf::BYTES);

        let mut matching = names.iter().filter(|(name, ..)| has_prefix(name));
        let fits = matching
            .all(|(name, inum, kind)| dirents::insert(&mut leaf, Leaf::BYTES, *inum, *kind, name.as_bytes()));
        if !fits {
            pending.extend([(prefix << 1 | 1, bits + 1), (prefix << 1, bits + 1)]);
            continue;
        }

        let entries = names.iter().filter(|(name, ..)| has_prefix(name)).count() as u16;
        let header =
            Leaf { depth: bits, entries, dirent_format: 1200, inode: directory.addr, ..Leaf::default() };
        header.write(&mut leaf);
        leaves.push((bits, leaf));
    }

    let depth = leaves.iter().map(|(bits, _)| *bits).max().unwrap_or(0).max(depth);
    let pointers = leaves.iter().enumerate().flat_map(|(index, (bits, _))| vec![index; 1 << (depth - bits)]);
    let table = pointers.collect();
    HashedDirectory { depth, table, leaves: leaves.into_iter().map(|(_, leaf)| leaf).collect() }
}
