//! Locates the system files.

use block::{IoError, IoErrorKind};

use crate::journal::file_reader::{FileReader, FsReadError};
use crate::ondisk::resource_group::Index;
use crate::ondisk::{Disk, FieldFault, Geometry, Inum, SUPERBLOCK_OFFSET, Superblock};

/// The files that belong to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PerNodeFiles {
    /// `inum_rangeN`.
    pub inum_range: Inum,
    /// `statfs_changeN`.
    pub statfs_change: Inum,
    /// `quota_changeN`.
    pub quota_change: Inum,
}

/// The superblock, and the system files that the master directory lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemFiles {
    /// The superblock.
    pub superblock: Superblock,
    /// The block size and the sizes derived from it.
    pub geometry: Geometry,
    /// The size of the device in whole blocks.
    pub blocks: u64,
    /// The journals, indexed by ID.
    pub journals: Vec<Inum>,
    /// The per-node files, indexed by journal ID.
    pub nodes: Vec<PerNodeFiles>,
    /// The next inode number (`inum`).
    pub inum: Inum,
    /// The block and inode totals (`statfs`).
    pub statfs: Inum,
    /// The resource group index (`rindex`).
    pub rindex: Inum,
    /// The usage and limits of users and groups (`quota`).
    pub quota: Inum,
    /// The entries of `rindex`, sorted by address.
    pub groups: Vec<Index>,
}

impl SystemFiles {
    /// Reads and validates the superblock. The caller must check the lock protocol, which may show an interrupted fsck.
    pub fn superblock(disk: &mut dyn Disk) -> Result<(Superblock, Geometry, u64), FsReadError> {
        let mut bytes = [0; 512];
        if disk.size_bytes() < SUPERBLOCK_OFFSET + 512 {
            return Err(IoError::at(IoErrorKind::OutOfRange, SUPERBLOCK_OFFSET).into());
        }

        disk.read(SUPERBLOCK_OFFSET, &mut bytes)?;
        let superblock = Superblock::read(&bytes);
        let blocks = disk.size_bytes() / u64::from(superblock.block_bytes.max(1));
        let faults = superblock.check(&bytes, blocks).list();
        let is_lock_field = |fault: &FieldFault| ["sb_lockproto", "sb_locktable"].contains(&fault.field);
        if let Some(fault) = faults.into_iter().find(|fault| !is_lock_field(fault)) {
            return Err(fault.into());
        }

        let block = superblock.block();
        let invalid_size = FieldFault {
            block,
            field: "sb_bsize",
            found: superblock.block_bytes.into(),
            expected: "must be a power of two".into(),
        };

        Ok((superblock, superblock.geometry().ok_or(invalid_size)?, blocks))
    }

    /// Reads the superblock and locates all system files.
    pub fn find(disk: &mut dyn Disk) -> Result<SystemFiles, FsReadError> {
        let (system, rest) = SystemFiles::read(disk)?;
        rest.map(|()| system)
    }

    /// Reads what a replay needs. Omits the resource groups and per-node files if they are unreadable, because an interrupted
    /// gfs2_grow or gfs2_jadd can leave them incomplete until the journal is replayed.
    pub fn find_for_replay(disk: &mut dyn Disk) -> Result<SystemFiles, FsReadError> {
        match SystemFiles::read(disk)? {
            (_, Err(e @ FsReadError::Io(_))) => Err(e),
            (system, _) => Ok(system),
        }
    }

    fn read(disk: &mut dyn Disk) -> Result<(SystemFiles, Result<(), FsReadError>), FsReadError> {
        let (superblock, geometry, blocks) = SystemFiles::superblock(disk)?;
        let mut files = FileReader { disk, geometry };
        let master = SystemDirectory::read(&mut files, superblock.master.addr)?;
        let jindex = SystemDirectory::read(&mut files, master.lookup("jindex")?.addr)?;
        let count = jindex.names.iter().filter(|(name, _)| name.starts_with(b"journal")).count();
        let journals =
            (0..count).map(|jid| jindex.lookup(&format!("journal{jid}"))).collect::<Result<_, _>>()?;

        let mut system = SystemFiles {
            superblock,
            geometry,
            blocks,
            journals,
            nodes: Vec::new(),
            inum: master.lookup("inum")?,
            statfs: master.lookup("statfs")?,
            rindex: master.lookup("rindex")?,
            quota: master.lookup("quota")?,
            groups: Vec::new(),
        };

        let nodes = SystemDirectory::read(&mut files, master.lookup("per_node")?.addr).and_then(|per_node| {
            let node = |jid: usize| {
                Ok(PerNodeFiles {
                    inum_range: per_node.lookup(&format!("inum_range{jid}"))?,
                    statfs_change: per_node.lookup(&format!("statfs_change{jid}"))?,
                    quota_change: per_node.lookup(&format!("quota_change{jid}"))?,
                })
            };
            (0..count).map(node).collect()
        });

        let rest = nodes.and_then(|nodes| {
            (system.nodes, system.groups) = (nodes, system.read_rindex(&mut files)?);
            Ok(())
        });

        Ok((system, rest))
    }

    /// Reads the resource group index, sorts it, and checks that no groups overlap.
    fn read_rindex(&self, files: &mut FileReader<'_>) -> Result<Vec<Index>, FsReadError> {
        let content = files.read_all(self.rindex.addr)?;
        let mut groups: Vec<Index> = content.chunks_exact(Index::BYTES).map(Index::read).collect();
        groups.sort_by_key(|group| group.addr);

        let mut end = 0;
        for group in &groups {
            group.check(self.rindex.addr, self.geometry, self.blocks).first()?;
            if group.addr < end {
                let expected = format!("must be at least {end}, where the previous resource group ends");
                let block = self.rindex.addr;
                return Err(FieldFault { block, field: "ri_addr", found: group.addr, expected }.into());
            }

            end = group.end();
        }

        Ok(groups)
    }
}

struct SystemDirectory {
    at: u64,
    names: Vec<(Vec<u8>, Inum)>,
}

impl SystemDirectory {
    fn read(files: &mut FileReader<'_>, at: u64) -> Result<Self, FsReadError> {
        Ok(SystemDirectory { at, names: files.names(at)? })
    }

    fn lookup(&self, name: &str) -> Result<Inum, FsReadError> {
        let found = self.names.iter().find(|(found, _)| found == name.as_bytes());
        found
            .map(|(_, inum)| *inum)
            .ok_or_else(|| FsReadError::Missing { name: name.into(), directory: self.at })
    }
}
