use std::fs;

use gfs2_core::fs::namespace::{self, NewInode};
use gfs2_core::fs::xattr::{self, XattrPrecondition};
use gfs2_core::fs::{BlockingMount, FsOptions, Timestamp, file_data};
use gfs2_formats::journal::SystemFiles;
use gfs2_formats::ondisk::{Dinode, DinodeFlags, Disk};

use super::*;
use crate::edit::run;

const SECRET: &[u8] = b"confidential";
const ENTRIES: usize = 200;

fn mount(image: &ImageFile) -> BlockingMount<ToolDevice> {
    BlockingMount::open(image.open(DeviceAccess::Change), FsOptions::default(), Timestamp(1, 0)).unwrap().0
}

/// A file system with a hashed directory, a large attribute, and stuffed, large and journaled files that contain [`SECRET`].
/// Unless `is_clean`, the changes are only in the journal.
fn populated(is_clean: bool) -> (ImageFile, u64) {
    let image = ImageFile::formatted("-p lock_nolock");
    let mut mount = mount(&image);
    let root = mount.file_system().system().superblock.root.addr;
    let new = NewInode { mode: 0o100_644, ..NewInode::default() };
    let mut create =
        |name: String| mount.change(&[], |change| namespace::create(change, root, name.as_bytes(), &new));
    let files: Vec<u64> =
        (0..ENTRIES).map(|number| create(format!("file-{number}")).unwrap().inum.addr).collect();

    mount.change(&[], |change| file_data::set_flags(change, files[2], DinodeFlags::JDATA)).unwrap();
    for (file, count) in [(0, 1), (1, 200_000), (2, 2000)] {
        mount.write(files[file], 0, &SECRET.repeat(count)).unwrap();
    }

    mount
        .change(&[], |change| xattr::set(change, files[1], b"user.a", &[5; 9000], XattrPrecondition::Any))
        .unwrap();
    mount.sync().unwrap();
    drop(if is_clean { mount.close().unwrap() } else { mount.abandon() });

    (image, files[1])
}

fn succeed(image: &ImageFile, line: &str) {
    let (code, _, err) = image.run(run, line, "");
    assert_eq!((code, err.as_str()), (0, ""), "{line}");
}

fn restored(source: &ImageFile) -> ImageFile {
    let copy = ImageFile::empty(0);
    succeed(&copy, &format!("restoremeta {}.meta IMAGE", source.path));
    copy
}

#[test]
fn restored_metadata_is_consistent_and_has_no_file_contents() {
    for (command, is_clean) in [("savemeta -z 1", true), ("savemeta -z0", false), ("savemetaslow -z0", true)]
    {
        let (image, large) = populated(is_clean);
        succeed(&image, &format!("{command} IMAGE IMAGE.meta"));

        if command.ends_with('0') {
            let dump = fs::read(format!("{}.meta", image.path)).unwrap();
            assert!(!dump.windows(SECRET.len()).any(|bytes| bytes == SECRET), "{command}");
        }

        let mut mount = mount(&restored(&image));
        assert_eq!(mount.run_read_only(|view| xattr::get(view, large, b"user.a")).unwrap(), [5; 9000]);

        let root = mount.file_system().system().superblock.root.addr;
        assert_eq!(mount.run_read_only(|view| view.inode(root)).unwrap().entries as usize, ENTRIES + 2);

        let report = gfs2_formats::check::check(&mut mount.close().unwrap()).unwrap();
        assert!(report.is_clean(), "{command}: {:?}", report.faults);
    }
}

#[test]
fn savergs_saves_the_resource_groups_but_no_user_inodes() {
    let (image, large) = populated(true);
    succeed(&image, "savergs -z0 IMAGE IMAGE.meta");

    let copy = ImageFile::empty(40);
    succeed(&copy, &format!("restoremeta {}.meta IMAGE", image.path));
    assert_eq!(copy.run(run, "-p rindex rgs IMAGE", ""), image.run(run, "-p rindex rgs IMAGE", ""));
    assert!(copy.run(run, &format!("-p {large} blocktype IMAGE"), "").1.contains("has no header"));
}

#[test]
fn corrupt_pointers_are_reported_and_skipped() {
    let (image, large) = populated(true);
    let mut device = image.open(DeviceAccess::Change);
    let mut block = [0; 4096];
    device.read(large * 4096, &mut block).unwrap();
    let indirect = u64::from_be_bytes(block[Dinode::BYTES..][..8].try_into().unwrap());
    Dinode { height: 10, attributes: u64::MAX, ..Dinode::read(&block) }.write(&mut block);
    device.write(large * 4096, &block).unwrap();
    device.write(indirect * 4096 + 24, &indirect.to_be_bytes().repeat(509)).unwrap();
    let (code, _, err) = image.run(run, "savemeta -z0 IMAGE IMAGE.meta", "");
    assert!(code == 0 && err.contains("outside the file system"), "{err}");

    let rindex = SystemFiles::find(&mut device).unwrap().rindex.addr;
    device.write(rindex * 4096, &[0; 4096]).unwrap();
    assert!(image.run(run, "savemeta IMAGE IMAGE.meta", "").2.contains("run `gfs2_edit savemetaslow`"));
    assert_eq!(image.run(run, "savemetaslow -z0 IMAGE IMAGE.meta", "").0, 0);
    assert!(restored(&image).run(run, &format!("-p {large} blocktype IMAGE"), "").1.contains("inode"));
}

#[test]
fn invalid_metadata_file_leaves_the_device_unchanged() {
    let image = ImageFile::formatted("-p lock_nolock");
    let target = ImageFile::empty(0);
    succeed(&image, "savergs -z0 IMAGE IMAGE.plain");
    succeed(&image, "savergs -z1 IMAGE IMAGE.gz");

    let [plain, gzip] = ["plain", "gz"].map(|suffix| fs::read(format!("{}.{suffix}", image.path)).unwrap());
    let with_record = |block: u64, len: u16| {
        [&plain[..], &block.to_be_bytes(), &len.to_be_bytes(), &vec![1; len.into()]].concat()
    };
    let with_byte = |file: &[u8], at: usize| [&file[..at], &[!file[at]], &file[at + 1..]].concat();

    for (file, expected) in [
        (plain[..plain.len() - 1].to_vec(), "truncated"),
        (gzip[..gzip.len() - 4].to_vec(), "truncated"),
        (with_byte(&gzip, gzip.len() - 5), "checksum"),
        (with_byte(&plain, 7), "format version 254"),
        (with_byte(&plain, 138), "valid GFS2 superblock"),
        (with_record(u64::MAX, 1), "has blocks 16 to"),
        (with_record(0, 1), "has blocks 16 to"),
        (with_record(20, 4097), "at most 4096"),
        (b"BZh9".to_vec(), "bunzip2"),
    ] {
        fs::write(format!("{}.meta", target.path), file).unwrap();
        let (code, _, err) = target.run(run, "restoremeta IMAGE.meta IMAGE", "");
        assert!(code == 1 && err.contains(expected), "{expected}: {err}");
        assert_eq!(fs::metadata(&target.path).unwrap().len(), 0);
    }

    fs::write(format!("{}.meta", target.path), &plain[128..]).unwrap();
    succeed(&target, "restoremeta IMAGE.meta IMAGE");
}

#[test]
fn file_of_a_loop_device_is_not_overwritten_needs_root() {
    let image = ImageFile::formatted("-p lock_nolock");
    let other = ImageFile::formatted("-p lock_nolock");
    let losetup = |args: &[&str]| std::process::Command::new("losetup").args(args).output().unwrap();
    let before = std::fs::read(&other.path).unwrap();
    let device = String::from_utf8(losetup(&["--find", "--show", &other.path]).stdout).unwrap();
    let (code, _, err) = image.run(run, &format!("savemeta IMAGE {}", other.path), "");

    assert!(losetup(&["--detach", device.trim()]).status.success());
    assert!(code == 1 && err.contains(device.trim()), "{err}");
    assert!(std::fs::read(&other.path).unwrap() == before, "the file has changed");
}

#[test]
fn devices_in_use_are_not_overwritten() {
    let image = ImageFile::formatted("-p lock_nolock");
    let other = ImageFile::formatted("-p lock_nolock");
    succeed(&image, "savergs IMAGE IMAGE.meta");

    let _mount = other.lock_as_mounted();
    for (line, expected) in [
        ("savemeta IMAGE IMAGE".to_owned(), "refusing to overwrite"),
        (format!("savemeta IMAGE {}", other.path), "refusing to overwrite"),
        (format!("restoremeta IMAGE.meta {}", other.path), "busy"),
        ("restoremeta IMAGE.meta IMAGE.meta".to_owned(), "busy"),
        ("savemeta -z 10 IMAGE IMAGE.meta".to_owned(), "expected 0 to 9"),
        ("savergs IMAGE /dev/full".to_owned(), "No space left"),
    ] {
        let (code, _, err) = image.run(run, &line, "");
        assert!(code == 1 && err.contains(expected), "{line}: {err}");
    }

    assert!([image, other].iter().all(|image| image.run(run, "-p journals IMAGE", "").0 == 0));
}
