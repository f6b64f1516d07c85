//! Builds a directory tree that uses every feature of the file system.

use gfs2_core::fs::namespace::{NewInode, RenameMode};
use gfs2_core::fs::xattr::XattrPrecondition;
use gfs2_core::fs::{BlockingMount, BlockingOpError, file_data, namespace, xattr};
use gfs2_formats::ondisk::{DinodeFlags, Disk, FORMAT_OLD};

const DIRECTORY: u32 = 0o40_755;
const FILE: u32 = 0o100_644;

/// `len` bytes of a pattern that identifies the file.
fn pattern(name: &str, len: usize) -> Vec<u8> {
    let line = format!("{name} {len}\n");
    line.bytes().cycle().take(len).collect()
}

struct TreeBuilder<'a, D> {
    mount: &'a mut BlockingMount<D>,
}

impl<D: Disk> TreeBuilder<'_, D> {
    fn create_inode(&mut self, at: u64, name: &str, new: &NewInode) -> Result<u64, BlockingOpError> {
        self.mount.now.1 = (self.mount.now.1 + 1000) % 1_000_000_000;
        Ok(self.mount.change(&[], |change| namespace::create(change, at, name.as_bytes(), new))?.inum.addr)
    }

    fn directory(&mut self, at: u64, name: &str) -> Result<u64, BlockingOpError> {
        self.create_inode(at, name, &NewInode { mode: DIRECTORY, ..NewInode::default() })
    }

    fn file(&mut self, at: u64, name: &str, offset: u64, len: usize) -> Result<u64, BlockingOpError> {
        let file = self.create_inode(at, name, &NewInode { mode: FILE, ..NewInode::default() })?;
        self.mount.write(file, offset, &pattern(name, len))?;
        Ok(file)
    }

    fn create_files(&mut self, top: u64) -> Result<(), BlockingOpError> {
        let geometry = self.mount.file_system().system().geometry;
        let bytes = geometry.bytes();
        let stuffed = geometry.stuffed_bytes() as usize;
        let sizes = self.directory(top, "sizes")?;

        for len in [0, 1, stuffed, stuffed + 1, bytes as usize + 1, 3_000_000] {
            self.file(sizes, &format!("size-{len}"), 0, len)?;
        }

        let heights = self.directory(top, "heights")?;
        for height in 1..6 {
            let end = geometry.blocks_at_height(height).saturating_mul(bytes).min(i64::MAX as u64 / 2);
            self.file(heights, &format!("last-of-{height}"), end - 100, 100)?;
            self.file(heights, &format!("first-above-{height}"), end, 100)?;
        }

        let cut = self.directory(top, "cut")?;
        for (number, size) in [0, 5000, 400_000].into_iter().enumerate() {
            let file = self.file(cut, &format!("cut-{number}"), 0, 900_000)?;
            self.mount.change(&[], |change| file_data::truncate(change, file, size))?;
            self.mount.until_done(|change| file_data::continue_truncate(change, file))?;
        }

        let punched = self.file(cut, "punched", 0, 900_000)?;
        self.mount.until_done(|change| file_data::punch(change, punched, 100_001, 500_000))?;

        let reserved = self.file(cut, "reserved", 0, 10)?;
        self.mount.change(&[], |change| file_data::allocate(change, reserved, 0, 300_000, true))?;

        let journaled =
            self.create_inode(cut, "journaled", &NewInode { mode: FILE, ..NewInode::default() })?;
        self.mount.change(&[], |change| file_data::set_flags(change, journaled, DinodeFlags::JDATA))?;

        // Start the second block with the magic number, so that it looks like metadata.
        let mut content = pattern("journaled", 300_000);
        content[bytes as usize..bytes as usize + 4]
            .copy_from_slice(&gfs2_formats::ondisk::MAGIC.to_be_bytes());
        self.mount.write(journaled, 0, &content)
    }

    fn create_directories(&mut self, top: u64, count: usize) -> Result<(), BlockingOpError> {
        let many = self.directory(top, "many")?;
        for number in 0..count {
            let name = format!("{number:0width$}", width = 1 + number % 60);
            self.file(many, &name, 0, number % 3)?;
        }

        for number in (0..count).step_by(3) {
            let name = format!("{number:0width$}", width = 1 + number % 60).into_bytes();
            let unlinked = self.mount.change(&[], |change| namespace::remove(change, many, &name, false))?;
            self.mount.release(unlinked)?;
        }

        let mut deep = self.directory(top, "deep")?;
        for level in 0..20 {
            deep = self.directory(deep, &format!("level-{level}"))?;
        }

        let file = self.file(deep, "bottom", 0, 99)?;
        self.mount.change(&[], |change| namespace::link(change, top, b"second name", file))?;

        let old = (top, &b"second name"[..]);
        let new = (many, &b"third name"[..]);
        self.mount.change(&[], |change| namespace::rename(change, old, new, RenameMode::Replace)).map(drop)
    }

    fn create_special_files(&mut self, top: u64) -> Result<(), BlockingOpError> {
        let special = self.directory(top, "special")?;
        let target = pattern("target", 200);
        self.create_inode(special, "link", &NewInode { mode: 0o120_777, target, ..NewInode::default() })?;
        self.create_inode(special, "fifo", &NewInode { mode: 0o10_600, ..NewInode::default() })?;

        self.create_inode(
            special,
            "device",
            &NewInode { mode: 0o60_600, device: (8, 17), ..NewInode::default() },
        )?;

        let owned = NewInode { mode: 0o100_640, uid: 1000, gid: 70_000, ..NewInode::default() };
        let owned = self.create_inode(special, "owned", &owned)?;
        self.mount.write(owned, 0, &pattern("owned", 50_000))?;

        let format = self.mount.file_system().system().superblock.format;
        let max = if self.mount.file_system().system().geometry.block_bytes > 512 { 65536 } else { 20_000 };
        for (name, len) in [("user.small", 9), ("user.empty", 0), ("user.large", max), ("trusted.t", 3000)] {
            if format > FORMAT_OLD || !name.starts_with("trusted") {
                let value = pattern(name, len);
                let set = |change: &mut gfs2_core::fs::FsChange<'_>| {
                    xattr::set(change, owned, name.as_bytes(), &value, XattrPrecondition::Any)
                };

                self.mount.change(&[], set)?;
            }
        }

        // An access ACL that gives mode rw-rw-r--, and rw- to user 1001.
        let mut acl = 2u32.to_le_bytes().to_vec();
        for (tag, permissions, id) in
            [(1u16, 6u16, u32::MAX), (2, 6, 1001), (4, 4, u32::MAX), (16, 6, u32::MAX), (32, 4, u32::MAX)]
        {
            acl.extend([tag.to_le_bytes(), permissions.to_le_bytes()].concat());
            acl.extend(id.to_le_bytes());
        }

        let name = b"system.posix_acl_access";
        self.mount.change(&[], |change| xattr::set(change, owned, name, &acl, XattrPrecondition::Any))
    }
}

/// Creates the directory `name` in the root and fills it. The largest subdirectory gets two thirds of `count` entries.
pub fn fill<D: Disk>(mount: &mut BlockingMount<D>, name: &[u8], count: usize) -> Result<(), BlockingOpError> {
    let root = mount.file_system().system().superblock.root.addr;
    let mut builder = TreeBuilder { mount };
    let top = builder.directory(root, &String::from_utf8_lossy(name))?;
    builder.create_files(top)?;
    builder.create_directories(top, count)?;

    builder.create_special_files(top)
}
