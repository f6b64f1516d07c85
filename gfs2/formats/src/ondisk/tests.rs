use proptest::prelude::*;

use crate::ondisk::dirents::{self, Dirent};
use crate::ondisk::log::{Descriptor, LogHeader};
use crate::ondisk::resource_group::{self, BlockState, Group, Index};
use crate::ondisk::xattr::{self, XattrNamespace, XattrStorage};
use crate::ondisk::*;

const GEOMETRY: Geometry = Geometry { block_bytes: 4096 };

/// The sizes that the GFS2 documentation and tools give for 4 KiB blocks.
#[test]
fn geometry_matches_documented_gfs2_sizes() {
    assert_eq!(GEOMETRY.stuffed_bytes(), 3864);
    assert_eq!((GEOMETRY.dinode_pointers(), GEOMETRY.pointers()), (483, 509));
    assert_eq!(GEOMETRY.table_pointers(), 256);
    assert_eq!(Descriptor::entries_max(log::METADATA, GEOMETRY), 503);
    assert_eq!(Descriptor::entries_max(log::JDATA, GEOMETRY), 251);

    for (height, bytes) in [(1, 1_978_368), (2, 1_978_368 * 509), (5, 1_978_368 * 509u64.pow(4))] {
        assert_eq!(height_for(GEOMETRY, bytes, 4096), height);
        assert_eq!(height_for(GEOMETRY, bytes + 1, 4096), height + 1);
    }

    assert_eq!((height_for(GEOMETRY, 3864, 4096), height_for(GEOMETRY, 3865, 4096)), (0, 1));
    assert_eq!([511, 513, 0, 1 << 17].map(Geometry::new), [None; 4]);
}

#[test]
fn name_hashes_match_known_values() {
    assert_eq!([dirents::hash(b"."), dirents::hash(b"journal0")], [0x0ed4_e242, 0xfc77_45eb]);
}

fn fields() -> Vec<(&'static str, usize, &'static [Field])> {
    vec![
        ("superblock", Superblock::BYTES, Superblock::FIELDS),
        ("dinode", Dinode::BYTES, Dinode::FIELDS),
        ("leaf", Leaf::BYTES, Leaf::FIELDS),
        ("dirent", Dirent::BYTES, Dirent::FIELDS),
        ("attribute", xattr::Attribute::BYTES, xattr::Attribute::FIELDS),
        ("index", Index::BYTES, Index::FIELDS),
        ("group", Group::BYTES, Group::FIELDS),
        ("log header", LogHeader::BYTES, LogHeader::FIELDS),
        ("descriptor", Descriptor::BYTES, Descriptor::FIELDS),
        ("inum range", InumRange::BYTES, InumRange::FIELDS),
        ("statfs", StatfsChange::BYTES, StatfsChange::FIELDS),
        ("quota", Quota::BYTES, Quota::FIELDS),
        ("quota change", QuotaChange::BYTES, QuotaChange::FIELDS),
    ]
}

#[test]
fn fields_do_not_overlap_or_exceed_structure() {
    for (name, bytes, fields) in fields() {
        for pair in fields.windows(2) {
            assert!(pair[0].at + pair[0].bytes <= pair[1].at, "{name}: {pair:?}");
        }
        assert!(fields.last().is_some_and(|last| last.at + last.bytes <= bytes), "{name}");
    }
}

/// Decodes a structure and encodes it into a different buffer. Checks that its fields are copied and that no other byte changes.
fn assert_round_trip(bytes: &[u8], filler: u8, fields: &[Field], write: impl Fn(&[u8], &mut [u8])) {
    let mut other = vec![filler; bytes.len()];
    write(bytes, &mut other);

    for (at, byte) in other.iter().enumerate() {
        let is_field = fields.iter().any(|field| (field.at..field.at + field.bytes).contains(&at));
        assert_eq!(*byte, if is_field { bytes[at] } else { filler }, "byte {at}");
    }
}

proptest! {
    #[test]
    fn structures_round_trip_and_preserve_unknown_bytes(bytes in prop::collection::vec(any::<u8>(), 352), filler: u8) {
        assert_round_trip(&bytes, filler, Superblock::FIELDS, |from, to| Superblock::read(from).write(to));
        assert_round_trip(&bytes, filler, Dinode::FIELDS, |from, to| Dinode::read(from).write(to));
        assert_round_trip(&bytes, filler, Leaf::FIELDS, |from, to| Leaf::read(from).write(to));
        assert_round_trip(&bytes, filler, Index::FIELDS, |from, to| Index::read(from).write(to));
        assert_round_trip(&bytes, filler, Group::FIELDS, |from, to| Group::read(from).write(to));
        assert_round_trip(&bytes, filler, LogHeader::FIELDS, |from, to| LogHeader::read(from).write(to));
        assert_round_trip(&bytes, filler, Quota::FIELDS, |from, to| Quota::read(from).write(to));
    }

    /// Inserting and removing directory entries matches a model list, both in a leaf block and in a dinode block.
    #[test]
    fn directory_entries_match_list_model(steps in prop::collection::vec((any::<bool>(), 1u8..60, 0usize..40), 1..120), leaf: bool) {
        let start = if leaf { Leaf::BYTES } else { Dinode::BYTES };
        let mut block = vec![0xaa; 1024];
        dirents::clear(&mut block, start);
        let mut model: Vec<Vec<u8>> = Vec::new();
        for (insert, length, which) in steps {
            let name = vec![length; usize::from(length)];
            if insert && !model.contains(&name) {
                let inum = Inum { formal: length.into(), addr: 7 };
                let used: usize = model.iter().map(|name| dirents::needed(name.len())).sum();
                let inserted = dirents::insert(&mut block, start, inum, InodeType::File, &name);
                prop_assert!(inserted || used + dirents::needed(name.len()) + 60 * model.len() > 1024 - start - 100);
                if inserted { model.push(name) }
            } else if !insert && !model.is_empty() {
                let name = model.swap_remove(which % model.len());
                let at = dirents::entries(1, &block, start).flatten().find(|entry| entry.is_used() && entry.name == name).unwrap().at;
                dirents::remove(&mut block, start, at);
            }
            let mut names = Vec::new();
            for entry in dirents::entries(1, &block, start) {
                let entry = entry.unwrap();
                if entry.is_used() { names.push(entry.name.to_vec()) }
            }
            names.sort();
            model.sort();
            prop_assert_eq!(&names, &model);
        }
    }

    #[test]
    fn xattrs_match_map_model(steps in prop::collection::vec((any::<bool>(), 1usize..40, 0usize..200), 1..80)) {
        let mut block = vec![0xaa; 1024];
        xattr::clear(&mut block);
        let mut model = std::collections::BTreeMap::new();
        for (insert, key, length) in steps {
            let (name, value) = (vec![b'a'; key], vec![key as u8; length]);
            let found = xattr::entries(1, &block, 1801).flatten().find(|entry| entry.space.is_some() && entry.name == name);
            prop_assert_eq!(found.is_some(), model.contains_key(&name));
            match found.map(|entry| entry.at) {
                Some(at) => {
                    xattr::remove(&mut block, 1801, at);
                    model.remove(&name);
                }
                None if insert => {
                    if xattr::insert(&mut block, 1801, XattrNamespace::System, &name, XattrStorage::Stuffed(&value)) {
                        model.insert(name, value);
                    }
                }
                None => {
                    let pointers: Vec<u64> = (0..length as u64 % 9 + 1).collect();
                    if xattr::insert(&mut block, 1801, XattrNamespace::User, &name, XattrStorage::Blocks(9, &pointers)) {
                        let bytes = pointers.iter().flat_map(|pointer| pointer.to_be_bytes()).collect();
                        model.insert(name, bytes);
                    }
                }
            }
            for entry in xattr::entries(1, &block, 1801) {
                let entry = entry.unwrap();
                let Some(space) = entry.space else { continue };
                let blocks: Vec<u8> = entry.blocks().flat_map(u64::to_be_bytes).collect();
                let value = if space == XattrNamespace::User { &blocks } else { entry.value().unwrap() };
                prop_assert_eq!(value, &model[entry.name]);
            }
        }
    }

    #[test]
    fn bitmap_states_match_model(states in prop::collection::vec(0u8..4, 1..300), from in 0u32..300) {
        let of = |bits: u8| [BlockState::Free, BlockState::Used, BlockState::Unlinked, BlockState::Dinode][usize::from(bits)];
        let mut bitmap = vec![0x55; 80];
        for (index, bits) in states.iter().enumerate() {
            resource_group::set_state(&mut bitmap, index as u32, of(*bits));
        }
        let end = states.len() as u32;
        let first = |wanted| (from..end).find(|at| of(states[*at as usize]) == wanted);
        prop_assert_eq!(resource_group::find_free(&bitmap, from, end), first(BlockState::Free));
        prop_assert_eq!(resource_group::find_unlinked(&bitmap, from, end), first(BlockState::Unlinked));
        let mut counts = [0; 4];
        states.iter().for_each(|bits| counts[usize::from(*bits)] += 1);
        prop_assert_eq!(resource_group::count(&bitmap, end), counts);
    }

    /// Each block of a planned resource group has its own bitmap position, and the group stays within its allotted size.
    #[test]
    fn resource_group_layout_is_valid_for_any_size(blocks in 2u32..200_000, shift in 0u32..4) {
        let geometry = Geometry::new(512 << shift).unwrap();
        let addr = SUPERBLOCK_OFFSET / geometry.bytes() + 1;
        let Some(index) = Index::plan(geometry, addr, blocks) else {
            prop_assert!(blocks < 6);
            return Ok(());
        };
        prop_assert!(index.end() <= addr + u64::from(blocks) && index.end() + 4 > addr + u64::from(blocks));
        prop_assert_eq!(index.check(1, geometry, index.end()).list(), vec![]);
        let mut expected = index.data0;
        for part in 0..index.length {
            let (first, count) = index.bitmap_range(geometry, part);
            prop_assert_eq!((first, count > 0), (expected, true));
            prop_assert_eq!(index.bitmap_position(geometry, first), Some((addr + u64::from(part), 0)));
            prop_assert_eq!(index.bitmap_position(geometry, first + u64::from(count) - 1), Some((addr + u64::from(part), count - 1)));
            expected += u64::from(count);
        }
        prop_assert_eq!(expected, index.end());
        prop_assert_eq!(index.bitmap_position(geometry, index.end()), None);
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
        fuzz(&bytes);
    }
}

#[test]
fn log_header_checksums_detect_corruption() {
    let mut block = vec![0; 4096];
    let header = LogHeader { sequence: 7, tail: 3, blkno: 9, seconds: 5, ..LogHeader::default() };
    header.write_with_checksums(&mut block);
    assert_eq!(LogHeader::read(&block).check(1, &block, 9, 20).list(), []);

    for (at, field) in [(30, "lh_hash"), (100, "lh_crc"), (4000, "lh_crc"), (40, "lh_blkno")] {
        let mut block = block.clone();
        block[at] ^= 1;
        let fault = LogHeader::read(&block).check(1, &block, 9, 20).first().unwrap_err();
        assert_eq!(fault.field, field);
    }
}

#[test]
fn overlay_holds_writes_without_changing_base() {
    let mut base = (4096, block::SparseBytes::default());
    base.write(500, &[7; 100]).unwrap();

    let mut disk = Overlay::new(&mut base);
    disk.write(510, &[9; 600]).unwrap();

    let mut bytes = [1; 700];
    disk.read(490, &mut bytes).unwrap();

    let expected: Vec<u8> = (490..1190)
        .map(|at| match at {
            510..1110 => 9,
            500..510 => 7,
            _ => 0,
        })
        .collect();

    assert_eq!(bytes.to_vec(), expected);
    base.read(490, &mut bytes).unwrap();
    assert_eq!(bytes[20..110], [7; 90]);
}
