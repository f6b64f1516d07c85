//! The file system being inspected, which may be partly unreadable.

use gfs2_formats::journal::{FileReader, FsReadError};
use gfs2_formats::ondisk::resource_group::Index;
use gfs2_formats::ondisk::{Disk, Geometry, MetaType, SUPERBLOCK_OFFSET, Superblock};
use tool::{ExitError, Terminal};

use crate::device::{DeviceAccess, ToolDevice};

pub type EditResult<T = ()> = Result<T, ExitError>;

/// Block type names, indexed by `mh_type`.
pub const BLOCK_TYPE_NAMES: [&str; 15] = [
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

pub struct InspectedFs<'a, 't> {
    pub device: ToolDevice,
    t: &'a mut Terminal<'t>,
    pub superblock: Superblock,
    pub geometry: Geometry,
    pub blocks: u64,
    pub is_hex: bool,
    /// Print only each block's type (`identify`).
    pub is_brief: bool,
}

impl<'a, 't> InspectedFs<'a, 't> {
    pub fn open(name: &str, t: &'a mut Terminal<'t>, is_hex: bool, is_brief: bool) -> EditResult<Self> {
        let mut device = ToolDevice::open(&t.root, name, DeviceAccess::Inspect)
            .map_err(|error| ExitError::new(255, format!("can't open {name}: {}", error.reason)))?;
        let mut sector = [0; 512];
        device
            .read(SUPERBLOCK_OFFSET, &mut sector)
            .map_err(|error| ExitError::new(255, device.explain(&error)))?;

        let superblock = Superblock::read(&sector);
        let geometry = superblock.geometry().filter(|_| MetaType::Superblock.is(&sector));
        let geometry = geometry.ok_or_else(|| {
            ExitError::new(255, "no GFS2 superblock at byte 65536; fsck.gfs2 can rebuild a lost superblock")
        })?;

        Ok(InspectedFs {
            blocks: device.size_bytes() / geometry.bytes(),
            device,
            t,
            superblock,
            geometry,
            is_hex,
            is_brief,
        })
    }

    pub fn print(&mut self, text: &str) {
        self.t.print(text);
    }

    pub fn read<T>(
        &mut self,
        work: impl FnOnce(&mut FileReader<'_>) -> Result<T, FsReadError>,
    ) -> EditResult<T> {
        let result = work(&mut FileReader { disk: &mut self.device, geometry: self.geometry });
        result.map_err(|error| ExitError::new(255, self.device.explain(&error)))
    }

    pub fn block(&mut self, at: u64) -> EditResult<Vec<u8>> {
        if at >= self.blocks {
            return Err(ExitError::new(
                255,
                format!("block {at} is out of range: the device has {} blocks", self.blocks),
            ));
        }
        self.read(|files| Ok(files.block(at)?))
    }

    /// Looks up a name in a directory, and returns the inode's block.
    pub fn lookup(&mut self, directory: u64, name: &str) -> EditResult<u64> {
        self.read(|files| {
            let found = files.names(directory)?.into_iter().find(|(found, _)| found == name.as_bytes());
            found
                .map(|(_, inum)| inum.addr)
                .ok_or_else(|| FsReadError::Missing { name: name.into(), directory })
        })
    }

    /// The block that a keyword such as `root` refers to, or `None` if the word is not a keyword.
    pub fn resolve_keyword(&mut self, keyword: &str) -> EditResult<Option<u64>> {
        Ok(Some(match keyword {
            "sb" | "superblock" => self.superblock.block(),
            "master" => self.superblock.master.addr,
            "root" | "rootdir" => self.superblock.root.addr,
            "jindex" | "per_node" | "inum" | "statfs" | "rindex" | "quota" => {
                self.lookup(self.superblock.master.addr, keyword)?
            }
            _ => return Ok(None),
        }))
    }

    pub fn groups(&mut self) -> EditResult<Vec<Index>> {
        let at = self.lookup(self.superblock.master.addr, "rindex")?;
        let content = self.read(|files| match files.dinode(at)? {
            (dinode, block) if dinode.is_stuffed() => Ok(block
                .into_iter()
                .skip(gfs2_formats::ondisk::Dinode::BYTES)
                .take(dinode.size as usize)
                .collect()),
            _ => files.read_all(at),
        })?;

        Ok(content.chunks_exact(Index::BYTES).map(Index::read).collect())
    }

    pub fn group(&mut self, number: u64) -> EditResult<Index> {
        let all = self.groups()?;
        let found = usize::try_from(number).ok().and_then(|number| all.get(number)).copied();
        found.ok_or_else(|| {
            format!(
                "resource group {number} does not exist: the file system has {}, numbered from 0",
                all.len()
            )
            .into()
        })
    }
}
