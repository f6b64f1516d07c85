//! A target for tests/fuzz that parses untrusted blocks.

use crate::ondisk::dinode::{Dinode, InodeType, Leaf};
use crate::ondisk::dirents;
use crate::ondisk::geometry::Geometry;
use crate::ondisk::header::{HEADER_BYTES, MetaType};
use crate::ondisk::log::{Descriptor, LogHeader};
use crate::ondisk::record::Inum;
use crate::ondisk::resource_group::{self, BlockState, Group, Index};
use crate::ondisk::superblock::{FORMAT_XATTR, Superblock};
use crate::ondisk::xattr::{self, XattrNamespace, XattrStorage};

const BLOCK: usize = 512;
const BLOCKS: u64 = 1000;

fn fuzz_dirents(block: &mut [u8], start: usize) {
    let parse = |block: &[u8]| {
        let names: Result<Vec<_>, _> = dirents::entries(1, block, start)
            .map(|entry| entry.map(|entry| (entry.is_used(), entry.name.to_vec())))
            .collect();
        names.ok().map(|names| {
            names.into_iter().filter_map(|(used, name)| used.then_some(name)).collect::<Vec<_>>()
        })
    };

    let Some(before) = parse(block) else { return };
    let inum = Inum { formal: 5, addr: 9 };
    if dirents::insert(block, start, inum, InodeType::File, b"new") {
        let names = parse(block).expect("the entries are still valid after an insert");
        assert_eq!(names.len(), before.len() + 1);

        let position = dirents::entries(1, block, start)
            .flatten()
            .find(|entry| entry.dirent.inum == inum && entry.name == b"new");
        let at = position.expect("the inserted entry exists").at;

        dirents::remove(block, start, at);
        assert_eq!(parse(block).map(|names| names.len()), Some(before.len()));
    }
}

fn fuzz_xattrs(block: &mut [u8]) {
    let parse = |block: &[u8]| {
        let list: Result<Vec<_>, _> = xattr::entries(1, block, FORMAT_XATTR)
            .map(|entry| {
                entry.map(|entry| (entry.at, entry.space, entry.name.to_vec(), entry.blocks().count()))
            })
            .collect();
        list.ok().map(|list| list.into_iter().filter(|entry| entry.1.is_some()).collect::<Vec<_>>())
    };

    let Some(before) = parse(block) else { return };
    for content in [XattrStorage::Stuffed(b"value"), XattrStorage::Blocks(900, &[3, 4])] {
        if xattr::insert(block, FORMAT_XATTR, XattrNamespace::User, b"a name", content) {
            let after = parse(block).expect("the attributes are still valid after an insert");
            assert_eq!(after.len(), before.len() + 1);

            let new =
                after.iter().find(|entry| !before.iter().any(|old| old.0 == entry.0)).unwrap_or(&after[0]);
            xattr::remove(block, FORMAT_XATTR, new.0);
            assert_eq!(parse(block).map(|list| list.len()), Some(before.len()));
        }
    }
}

/// Parses `input` as a block of each kind, and modifies those that are valid.
///
/// # Panics
/// If a modification turns a valid block into an invalid one.
pub fn fuzz(input: &[u8]) {
    let Some(geometry) = Geometry::new(BLOCK as u32) else { return };
    let mut block = [0; BLOCK];
    let len = input.len().min(BLOCK);
    block[..len].copy_from_slice(&input[..len]);
    drop(Superblock::read(&block).check(&block, BLOCKS));
    drop(Dinode::read(&block).check(1, &block, geometry, BLOCKS));
    drop(Leaf::read(&block).check(1, &block, 3, BLOCKS));
    drop(LogHeader::read(&block).check(1, &block, 1, 9));

    let descriptor = Descriptor::read(&block);
    for index in 0..descriptor.count.min(70) as usize {
        descriptor.entry(&block, index);
        descriptor.is_escaped(&block, index);
    }

    let index = Index::read(&block);
    if index.check(1, geometry, BLOCKS).first().is_ok() {
        for at in index.data0..index.end() {
            let (part, position) =
                index.bitmap_position(geometry, at).expect("every block of the group has a bitmap slot");
            assert!(part < index.data0 && (position as usize) < BLOCK * 4);
        }
    }

    drop(Group::read(&block).check(&block, &index, None));
    let states = resource_group::bitmap_mut(&mut block, false);
    if let Some(free) = resource_group::find_free(states, 3, 1900) {
        resource_group::set_state(states, free, BlockState::Unlinked);
        assert_eq!(resource_group::find_unlinked(states, free, 1900), Some(free));
        resource_group::set_state(states, free, BlockState::Free);
    }

    for (kind, start) in [
        (MetaType::Dinode, Dinode::BYTES),
        (MetaType::Leaf, Leaf::BYTES),
        (MetaType::Attributes, HEADER_BYTES),
    ] {
        let mut block = block;
        kind.write_header(&mut block);
        if kind == MetaType::Attributes { fuzz_xattrs(&mut block) } else { fuzz_dirents(&mut block, start) }
    }
}
