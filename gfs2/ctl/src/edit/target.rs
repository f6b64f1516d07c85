//! The file system being inspected, which may be partly unreadable.

use gfs2_journal::{Files, Trouble};
use gfs2_ondisk::group::Index;
use gfs2_ondisk::{Disk, Geometry, Kind, SUPERBLOCK_AT, Superblock};
use tool::{Stop, Terminal};

use crate::device::Device;

pub type Done<T = ()> = Result<T, Stop>;

/// Block type names, indexed by `mh_type`.
pub const WHAT: [&str; 15] = [
    "",
    "superblock",
    "resource group",
    "allocation bitmap",
    "inode",
    "indirect",
    "leaf",
    "journal data",
    "log header",
    "log descriptor",
    "extended attribute",
    "extended attribute data",
    "log buffer",
    "",
    "quota change",
];

pub struct Target<'a, 't> {
    pub device: Device,
    t: &'a mut Terminal<'t>,
    pub superblock: Superblock,
    pub geometry: Geometry,
    pub blocks: u64,
    pub is_hex: bool,
    /// Print only each block's type (`identify`).
    pub is_brief: bool,
}

impl<'a, 't> Target<'a, 't> {
    pub fn new(mut device: Device, t: &'a mut Terminal<'t>, is_hex: bool, is_brief: bool) -> Done<Self> {
        let mut sector = [0; 512];
        device.read(SUPERBLOCK_AT, &mut sector).map_err(|error| Stop::new(255, device.explain(&error)))?;
        let superblock = Superblock::read(&sector);
        let geometry = superblock.geometry().filter(|_| Kind::Superblock.is(&sector));
        let geometry = geometry.ok_or_else(|| {
            Stop::new(255, "there is no superblock of GFS2 at byte 65536; fsck.gfs2 makes a lost one anew")
        })?;
        Ok(Target {
            blocks: device.size_bytes() / geometry.bytes(),
            device,
            t,
            superblock,
            geometry,
            is_hex,
            is_brief,
        })
    }

    pub fn say(&mut self, text: &str) {
        self.t.print(text);
    }

    pub fn read<T>(&mut self, work: impl FnOnce(&mut Files<'_>) -> Result<T, Trouble>) -> Done<T> {
        let done = work(&mut Files { disk: &mut self.device, geometry: self.geometry });
        done.map_err(|trouble| Stop::new(255, self.device.explain(&trouble)))
    }

    pub fn block(&mut self, at: u64) -> Done<Vec<u8>> {
        if at >= self.blocks {
            return Err(Stop::new(255, format!("there is no block {at}: the device has {}", self.blocks)));
        }
        self.read(|files| Ok(files.block(at)?))
    }

    /// Looks up a name in a directory, and returns the inode's block.
    pub fn named(&mut self, directory: u64, name: &str) -> Done<u64> {
        self.read(|files| {
            let found = files.names(directory)?.into_iter().find(|(found, _)| found == name.as_bytes());
            found.map(|(_, inum)| inum.addr).ok_or_else(|| Trouble::Missing { name: name.into(), directory })
        })
    }

    /// The block that a keyword such as `root` refers to, or `None` if the word is not a keyword.
    pub fn place(&mut self, word: &str) -> Done<Option<u64>> {
        Ok(Some(match word {
            "sb" | "superblock" => self.superblock.block(),
            "master" => self.superblock.master.addr,
            "root" | "rootdir" => self.superblock.root.addr,
            "jindex" | "per_node" | "inum" | "statfs" | "rindex" | "quota" => {
                self.named(self.superblock.master.addr, word)?
            }
            _ => return Ok(None),
        }))
    }

    pub fn groups(&mut self) -> Done<Vec<Index>> {
        let at = self.named(self.superblock.master.addr, "rindex")?;
        let content = self.read(|files| match files.dinode(at)? {
            (dinode, block) if dinode.is_stuffed() => {
                Ok(block.into_iter().skip(gfs2_ondisk::Dinode::BYTES).take(dinode.size as usize).collect())
            }
            _ => files.content(at),
        })?;
        Ok(content.chunks_exact(Index::BYTES).map(Index::read).collect())
    }

    pub fn group(&mut self, number: u64) -> Done<Index> {
        let all = self.groups()?;
        let found = usize::try_from(number).ok().and_then(|number| all.get(number)).copied();
        found.ok_or_else(|| {
            format!("there is no resource group {number}: the file system has {}, from 0 on", all.len())
                .into()
        })
    }
}
