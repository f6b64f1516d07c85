//! Tests of individual operations and their results.

use gfs2_formats::ondisk::{DinodeFlags, Owner, dirents};

use super::*;
use crate::fs::file_data::InodeAttributes;
use crate::fs::namespace::RenameMode;
use crate::fs::xattr::XattrPrecondition;

/// Writes the last byte that each metadata tree height can address, and the byte after it.
#[test]
fn files_work_at_every_metadata_tree_height() {
    for block_bytes in [512, 4096] {
        let mut mount = mount_fs(make_fs(24, block_bytes, 1));
        let root_dir = root(&mount);
        let geometry = mount.file_system().system().geometry;
        let mut sizes = vec![(0, 0), (geometry.stuffed_bytes(), 0), (geometry.stuffed_bytes() + 1, 1)];

        for height in 1..8 {
            let end = geometry.blocks_at_height(height).saturating_mul(geometry.bytes());
            if end < i64::MAX as u64 {
                sizes.extend([(end, height), (end + 1, height + 1)]);
            }
        }

        for (number, (size, height)) in sizes.iter().enumerate() {
            let at = create(&mut mount, root_dir, format!("f{number}").as_bytes(), FILE).unwrap();
            if *size > 0 {
                mount.write(at, size - 1, b"x").unwrap();
            }

            let inode = mount.run_read_only(|view| view.inode(at)).unwrap();
            assert_eq!((inode.size, inode.height), (*size, *height), "block size {block_bytes}");

            let from = size.saturating_sub(9);
            let mut end = vec![0; (size - from) as usize];
            if let Some(last) = end.last_mut() {
                *last = b'x';
            }

            assert_eq!(mount.read(at, from, 99).unwrap(), end);
            let data = mount.run_read_only(|view| file_data::seek(view, at, 0, true)).unwrap();
            let block = if *height == 0 { 0 } else { (size - 1) / geometry.bytes() * geometry.bytes() };
            assert_eq!(data, (*size > 0).then_some(block));
        }

        assert_eq!(check(&mut mount.close().unwrap()).unwrap().faults, []);
    }
}

/// A directory converts from linear to hashed, its leaves split and its hash table doubles. Removing it frees all of its blocks.
#[test]
fn directories_grow_and_are_emptied() {
    for (block_bytes, count) in [(512, 3000), (1024, 3000), (4096, 12_000)] {
        let mut mount = mount_fs(make_fs(48, block_bytes, 1));
        let root_dir = root(&mount);
        let at = create(&mut mount, root_dir, b"many", DIRECTORY).unwrap();
        let file = create(&mut mount, root_dir, b"file", FILE).unwrap();
        let name = |number: usize| format!("name-{number:0width$}", width = 1 + number % 40).into_bytes();

        for number in 0..count {
            mount.change(&[], |change| namespace::link(change, at, &name(number), file)).unwrap();
        }

        let inode = mount.run_read_only(|view| view.inode(at)).unwrap();
        assert!(inode.has(DinodeFlags::EXHASH) && inode.depth > 8, "depth {}", inode.depth);
        assert_eq!(inode.entries as usize, count + 2);

        let mut found = Vec::new();
        let mut cookie = 0;

        loop {
            let names = mount.run_read_only(|view| directory::read(view, at, cookie, 100)).unwrap();
            let Some(last) = names.last() else { break };
            cookie = last.cookie;
            found.extend(names);
        }

        assert!(found.windows(2).all(|pair| pair[0].cookie < pair[1].cookie));
        assert!(found.iter().all(|entry| entry.cookie >> 16 == u64::from(dirents::hash(&entry.name))));

        let mut found: Vec<_> = found.into_iter().map(|entry| entry.name).collect();
        let mut expected: Vec<_> = (0..count).map(name).chain([b".".to_vec(), b"..".to_vec()]).collect();
        found.sort();
        expected.sort();
        assert!(found == expected);

        mount.sync().unwrap();
        let mut disk = mount.abandon();
        assert_eq!(replay_and_check(&mut disk).faults, []);

        let mut mount = mount_fs(disk);
        for number in 0..count {
            let unlinked =
                mount.change(&[], |change| namespace::remove(change, at, &name(number), false)).unwrap();
            assert_eq!(unlinked, None);
        }

        let unlinked =
            mount.change(&[], |change| namespace::remove(change, root_dir, b"many", true)).unwrap();
        assert_eq!(unlinked, Some(at));

        mount.release(unlinked).unwrap();
        let report = check(&mut mount.close().unwrap()).unwrap();
        assert_eq!((report.faults, report.unlinked), (vec![], vec![]));
    }
}

#[test]
fn xattrs_of_all_sizes_round_trip() {
    for block_bytes in [512, 4096] {
        let mut mount = mount_fs(make_fs(24, block_bytes, 1));
        let root_dir = root(&mount);
        let at = create(&mut mount, root_dir, b"f", FILE).unwrap();
        let max = if block_bytes == 512 { 20_000 } else { 65536 };
        let sizes = [0, 1, 200, 450, 500, 3000, 4030, 4060, 9000, max];

        let name = |number: usize| {
            let namespace = ["user.", "trusted.", "security.", "system."][number % 4];
            format!("{namespace}{}", "n".repeat(1 + number * 9)).into_bytes()
        };

        let set = |mount: &mut BlockingMount<MemoryDisk>, number: usize, value: &[u8], precondition| {
            mount.change(&[], |change| xattr::set(change, at, &name(number), value, precondition))
        };

        for round in 0..2 {
            for (number, size) in sizes.iter().enumerate() {
                let value = vec![number as u8 + round; *size];
                let precondition =
                    if round == 0 { XattrPrecondition::Absent } else { XattrPrecondition::Present };
                set(&mut mount, number, &value, precondition).unwrap();
            }
        }

        assert_eq!(set(&mut mount, 3, b"", XattrPrecondition::Absent), Err(UserError::Exists.into()));
        assert_eq!(set(&mut mount, 20, b"", XattrPrecondition::Present), Err(UserError::NoAttribute.into()));
        assert_eq!(
            set(&mut mount, 3, &vec![0; 65537], XattrPrecondition::Any),
            Err(UserError::ValueTooLarge.into())
        );

        let is_too_large = set(&mut mount, 3, &vec![0; 65536], XattrPrecondition::Any).is_err();
        assert_eq!(is_too_large, block_bytes == 512);

        set(&mut mount, 3, &vec![4; sizes[3]], XattrPrecondition::Present).unwrap();
        for (number, size) in sizes.iter().enumerate() {
            let value = mount.run_read_only(|view| xattr::get(view, at, &name(number))).unwrap();
            assert_eq!(value, vec![number as u8 + 1; *size]);
        }

        mount.sync().unwrap();
        let mut disk = mount.abandon();
        assert_eq!(replay_and_check(&mut disk).faults, []);

        let mut mount = mount_fs(disk);
        assert_eq!(mount.run_read_only(|view| xattr::list(view, at)).unwrap().len(), sizes.len());

        mount.change(&[], |change| xattr::remove(change, at, &name(4))).unwrap();
        let again = mount.change(&[], |change| xattr::remove(change, at, &name(4)));
        assert_eq!(again, Err(UserError::NoAttribute.into()));

        let unlinked = mount.change(&[], |change| namespace::remove(change, root_dir, b"f", false)).unwrap();
        mount.release(unlinked).unwrap();

        let report = check(&mut mount.close().unwrap()).unwrap();
        assert_eq!((report.faults, report.inodes), (vec![], 12));
    }
}

/// The last free block can be allocated, df then reports no free space, and deleting the files frees their blocks.
#[test]
fn file_system_fills_to_last_block_and_frees_on_delete() {
    let mut mount = mount_fs(make_fs(14, 4096, 1));
    let root_dir = root(&mount);
    let free = |mount: &mut BlockingMount<MemoryDisk>| mount.run_read_only(quota::statfs).unwrap().free;
    let before = free(&mut mount);
    let mut created = 0;

    let failure = loop {
        match create(&mut mount, root_dir, format!("{created}").as_bytes(), FILE) {
            Ok(at) => match mount.write(at, 0, &[7; 8192]) {
                Ok(()) => created += 1,
                Err(failure) => break failure,
            },
            Err(failure) => break failure,
        }
    };

    assert_eq!(failure, UserError::NoSpace.into());
    for small in 0.. {
        if create(&mut mount, root_dir, format!("s{small}").as_bytes(), FILE).is_err() {
            break;
        }
    }

    assert_eq!(free(&mut mount), 0);
    let names = mount.run_read_only(|view| directory::read(view, root_dir, 0, usize::MAX)).unwrap();
    for entry in names.iter().filter(|entry| entry.kind == InodeType::File) {
        let unlinked =
            mount.change(&[], |change| namespace::remove(change, root_dir, &entry.name, false)).unwrap();
        mount.release(unlinked).unwrap();
    }

    // The directory keeps its leaves.
    let retained = mount.run_read_only(|view| view.inode(root_dir)).unwrap().blocks as i64 - 1;
    assert_eq!(free(&mut mount), before - retained);
    assert_eq!(check(&mut mount.close().unwrap()).unwrap().faults, []);
}

#[test]
fn quotas_are_accounted_and_enforced() {
    let mut mount = mount_fs(make_fs(24, 4096, 1));
    let root_dir = root(&mount);
    mount.change(&[], |change| quota::set(change, Owner::User(70_000), 12, 8)).unwrap();

    let new = NewInode { mode: FILE, uid: 70_000, gid: 5, ..NewInode::default() };
    let at = mount.change(&[], |change| namespace::create(change, root_dir, b"f", &new)).unwrap().inum.addr;
    mount.write(at, 0, &vec![1; 11 * 4096]).unwrap();
    assert_eq!(mount.write(at, 11 * 4096, b"x"), Err(UserError::Quota.into()));

    mount.is_privileged = true;
    mount.write(at, 11 * 4096, b"x").unwrap();
    mount.is_privileged = false;

    let used = |mount: &mut BlockingMount<MemoryDisk>, owner| {
        mount.run_read_only(|view| quota::of(view, owner)).unwrap().value
    };
    assert_eq!([Owner::User(70_000), Owner::Group(5)].map(|owner| used(&mut mount, owner)), [13, 13]);

    let attributes = InodeAttributes { uid: Some(8), gid: Some(9), ..InodeAttributes::default() };
    mount.change(&[], |change| file_data::set(change, at, &attributes)).unwrap();

    let mut mount = mount_fs(mount.close().unwrap());
    let owners = [Owner::User(70_000), Owner::Group(5), Owner::User(8), Owner::Group(9)];
    assert_eq!(owners.map(|owner| used(&mut mount, owner)), [0, 0, 13, 13]);

    let quota = mount.run_read_only(|view| quota::of(view, Owner::User(70_000))).unwrap();
    assert_eq!((quota.limit, quota.warn), (12, 8));
}

#[test]
fn renames_keep_namespace_consistent() {
    let mut mount = mount_fs(make_fs(24, 1024, 1));
    let root_dir = root(&mount);
    let [a, b] = [b"a", b"b"].map(|name| create(&mut mount, root_dir, name, DIRECTORY).unwrap());
    let inside = create(&mut mount, a, b"in", DIRECTORY).unwrap();
    let file = create(&mut mount, a, b"file", FILE).unwrap();

    let mut rename = |from, old: &str, to, new: &str, mode| {
        let old = old.as_bytes();
        let new = new.as_bytes();
        mount.change(&[], |change| namespace::rename(change, (from, old), (to, new), mode))
    };

    assert_eq!(rename(root_dir, "a", inside, "x", RenameMode::Replace), Err(UserError::Invalid.into()));
    assert_eq!(rename(root_dir, "b", root_dir, "a", RenameMode::Replace), Err(UserError::NotEmpty.into()));
    assert_eq!(rename(a, "file", root_dir, "b", RenameMode::Replace), Err(UserError::IsDirectory.into()));
    assert_eq!(rename(root_dir, "b", a, "file", RenameMode::Replace), Err(UserError::NotDirectory.into()));
    assert_eq!(rename(a, "file", root_dir, "b", RenameMode::NoReplace), Err(UserError::Exists.into()));
    assert_eq!(rename(a, "none", root_dir, "x", RenameMode::Replace), Err(UserError::NotFound.into()));

    // Replace an empty directory, exchange two entries, and move an entry to another directory.
    assert_eq!(rename(a, "in", root_dir, "b", RenameMode::Replace), Ok(Some(b)));
    assert_eq!(rename(a, "file", root_dir, "b", RenameMode::Exchange), Ok(None));
    assert_eq!(rename(root_dir, "b", inside, "moved", RenameMode::Replace), Ok(None));

    mount.release(Some(b)).unwrap();
    assert_eq!(
        mount.run_read_only(|view| directory::lookup(view, inside, b"moved")).unwrap().unwrap().0.addr,
        file
    );
    assert_eq!(
        mount.run_read_only(|view| directory::lookup(view, a, b"file")).unwrap().unwrap().0.addr,
        inside
    );
    assert_eq!(check(&mut mount.close().unwrap()).unwrap().faults, []);
}

/// The next mount frees files that were unlinked while open.
#[test]
fn next_mount_frees_unlinked_open_files() {
    let mut mount = mount_fs(make_fs(24, 4096, 2));
    let root_dir = root(&mount);

    for number in 0..20 {
        let name = format!("{number}").into_bytes();
        let at = create(&mut mount, root_dir, &name, FILE).unwrap();
        mount.write(at, 0, &vec![3; 30_000]).unwrap();

        let unlinked = mount.change(&[], |change| namespace::remove(change, root_dir, &name, false)).unwrap();
        assert_eq!(unlinked, Some(at));
        assert_eq!(mount.read(at, 29_990, 100).unwrap(), [3; 10]);
    }

    mount.sync().unwrap();
    let mut disk = mount.abandon();
    let report = replay_and_check(&mut disk);
    assert_eq!((report.faults, report.unlinked.len()), (vec![], 20));

    let mut mount = mount_fs(disk);
    assert_eq!(mount.reap(), Ok(20));

    let report = check(&mut mount.close().unwrap()).unwrap();
    assert_eq!((report.faults, report.unlinked.len()), (vec![], 0));
}

/// Grows the file system and adds journals while it is mounted, then checks a copy taken while it is frozen.
#[test]
fn file_system_grows_and_adds_journals_while_mounted() {
    for block_bytes in [512, 4096] {
        let (_, bytes) = make_fs(24, block_bytes, 1);
        let mut mount = mount_fs((64 << 20, bytes));
        let root_dir = root(&mount);
        let before = mount.run_read_only(quota::statfs).unwrap().free;

        assert!(mount.grow().unwrap() > 0);
        assert_eq!(mount.grow(), Ok(0));

        let added_bytes =
            (mount.run_read_only(quota::statfs).unwrap().free - before) * i64::from(block_bytes);
        assert!((38 << 20..40 << 20).contains(&added_bytes), "{added_bytes}");
        assert_eq!((mount.add_journal(8), mount.add_journal(9)), (Ok(1), Ok(2)));

        let at = create(&mut mount, root_dir, b"f", FILE).unwrap();
        mount.write(at, 0, &vec![6; 12 << 20]).unwrap();
        mount.freeze().unwrap();
        assert_eq!(mount.write(at, 0, b"x"), Err(UserError::Frozen.into()));

        let copy = &mut mount.abandon();
        let report = check(copy).unwrap();
        assert_eq!((report.faults, report.dirty), (vec![], vec![]));

        let options = FsOptions { jid: 2, ..FsOptions::default() };
        let (mut mount, replayed) = BlockingMount::open(copy, options, Timestamp(2000, 0)).unwrap();
        assert_eq!(replayed, []);
        assert_eq!(mount.read(at, (12 << 20) - 3, 9).unwrap(), [6; 3]);

        mount.write(at, 0, b"x").unwrap();
        assert_eq!(check(mount.close().unwrap()).unwrap().faults, []);
    }
}
